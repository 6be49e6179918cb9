"""Run the simulator: ``python -m tests.simulation SEEDS FIRST``."""

import os
import sys

from tests.simulation.campaign import format_summary, print_progress, run


def main(arguments: list[str]) -> int:
    """Run the seeds, in parallel if there are many, and print the failures and a summary."""
    seeds = int(arguments[0]) if arguments else 1000
    first = int(arguments[1]) if len(arguments) > 1 else 1
    workers = min(os.cpu_count() or 1, -(-seeds // 100))
    totals = run(range(first, first + seeds), workers=workers, progress=print_progress)
    print(format_summary(totals))
    return 0 if totals.passed() else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
