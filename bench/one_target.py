"""Compare the CPU time of commands on one customer, among 100 and among 10,000 customers.

python -m bench.one_target [COMMAND ...] [--runs 5] [--customers 10000]

Exits with 1 if a command has no effect, or if its ratio is above its limit.
"""

import argparse
import signal
import sys
from collections.abc import Callable
from itertools import count
from statistics import median
from typing import NamedTuple

from bench.fleet import Fleet, customer_id, start_fleet
from rotator.sandbox.openrouter.records import key_hash

SMALL_FLEET = 100


def require(condition: bool, problem: str, output: str) -> None:  # noqa: FBT001
    """Exit unless the condition holds, because a command that did less is not comparable."""
    if not condition:
        sys.exit(f"{problem}:\n{output}")


def run_completely(fleet: Fleet, *arguments: str, stdin: str = "") -> tuple[float, str]:
    """Run a command like `Fleet.run`, and require that it skipped no target for lack of time."""
    seconds, output = fleet.run(*arguments, stdin=stdin)
    is_complete = "could not check" not in " ".join(output.split())
    require(is_complete, f"`rotator {' '.join(arguments)}` did not check every target", output)
    return seconds, output


def time_status(fleet: Fleet, customer: str) -> float:
    seconds, output = run_completely(fleet, "status", customer)
    key_id = key_hash(fleet.read_key(customer))[:12]
    require(key_id in output, "`status` does not show the served key", output)
    return seconds


def time_rotate(fleet: Fleet, customer: str) -> float:
    old_key = fleet.read_key(customer)
    seconds, output = run_completely(fleet, "rotate", customer)
    new_key = fleet.read_key(customer)
    require(new_key != old_key and fleet.accepts(new_key), "`rotate` served no new key", output)
    return seconds


def time_leaked(fleet: Fleet, customer: str) -> float:
    leaked_key = fleet.read_key(customer)
    seconds, output = run_completely(fleet, "leaked", "--yes", stdin=leaked_key)
    require(not fleet.accepts(leaked_key), "`leaked` did not revoke the key", output)
    require(fleet.accepts(fleet.read_key(customer)), "`leaked` served no new key", output)
    return seconds


def time_add(fleet: Fleet, customer: str) -> float:
    new_customer = f"new-{customer}"
    seconds, output = run_completely(fleet, "customer", "add", new_customer, "--plan", "standard")
    require(fleet.accepts(fleet.read_key(new_customer)), "`customer add` served no key", output)
    return seconds


def time_suspend(fleet: Fleet, customer: str) -> float:
    key = fleet.read_key(customer)
    seconds, output = run_completely(fleet, "customer", "suspend", customer)
    require(not fleet.accepts(key), "`customer suspend` did not disable the key", output)
    return seconds


def time_spend(fleet: Fleet, customer: str) -> float:
    fleet.sandbox.account.spend(key_hash(fleet.read_key(customer)), 1.25)
    seconds, output = run_completely(fleet, "spend", customer)
    require("1.25" in output, "`spend` does not show the spending", output)
    return seconds


class Measurement(NamedTuple):
    """One command of the benchmark.

    Attributes:
        run: runs the command for a customer, checks its effect, and returns its CPU seconds.
        max_ratio: the highest acceptable ratio, or None if the ratio is only reported.
    """

    label: str
    run: Callable[[Fleet, str], float]
    max_ratio: float | None


# The commands that change a customer list are first, so that the others read a list with a history.
MEASUREMENTS = {
    "add": Measurement("customer add", time_add, 3),
    "suspend": Measurement("customer suspend", time_suspend, 3),
    "status": Measurement("status NAME", time_status, 2),
    "rotate": Measurement("rotate NAME", time_rotate, 2),
    "leaked": Measurement("leaked", time_leaked, 4),  # It lists the account after the revocation.
    "spend": Measurement("spend NAME", time_spend, None),  # It has to list the whole account.
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("commands", nargs="*", metavar="COMMAND", help=", ".join(MEASUREMENTS))
    parser.add_argument("--runs", type=int, default=5, choices=range(1, 16), metavar="1..15")
    parser.add_argument("--customers", type=int, default=10_000)
    arguments = parser.parse_args()
    if unknown := set(arguments.commands) - MEASUREMENTS.keys():
        parser.error(f"unknown command {min(unknown)}: choose from {', '.join(MEASUREMENTS)}")
    if arguments.customers < SMALL_FLEET:
        parser.error(f"--customers must be at least {SMALL_FLEET}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # Unwind, to remove the stores.
    customers = map(customer_id, count(1))  # Each run changes another customer.
    too_slow = []
    with start_fleet(SMALL_FLEET) as small, start_fleet(arguments.customers) as large:
        print(f"\nCPU seconds by number of customers, medians of {arguments.runs}, embedded store")
        print(f"{'':18}{SMALL_FLEET:8}{arguments.customers:8,}{'ratio':>8}{'limit':>8}", flush=True)
        for name in dict.fromkeys(arguments.commands or MEASUREMENTS):
            label, run, max_ratio = MEASUREMENTS[name]
            pairs = [
                (run(small, customer), run(large, customer))
                for _, customer in zip(range(arguments.runs), customers, strict=False)
            ]
            few, many = map(median, zip(*pairs, strict=True))
            print(
                f"{label:18}{few:8.2f}{many:8.2f}{many / few:8.2f}{max_ratio or '-':>8}", flush=True
            )
            if max_ratio is not None and many / few > max_ratio:
                too_slow.append(label)
    if too_slow:
        sys.exit(f"above the limit: {', '.join(too_slow)}")


if __name__ == "__main__":
    main()
