"""Compare an idle `run --once` on its first day with the same run after a year on the schedule.

python -m bench.audit_trail [--days 365] [--runs 9] [--release VERSION]

Exits with 1 if the long audit trail adds more than 20% to the CPU time.
"""

import argparse
import json
import sys
import tempfile
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from statistics import median

from bench.fleet import Fleet
from bench.release import open_source, run_in_turns
from bench.servers import FIELD, Servers
from rotator.adapters.audit.format import GENESIS_DIGEST, dump_canonical_json, hash_line
from rotator.env_file import parse_env_file
from rotator.sandbox.openrouter.records import key_hash
from rotator.sandbox.server import Sandbox
from tests.compatibility.history import COMMITS

MAX_RATIO = 1.2
INTERVAL = timedelta(minutes=15)
"""The time between the runs that `service install` schedules."""


def install(sandbox: Sandbox, folder: Path, source: Path) -> Fleet:
    """Return an installation on the embedded store whose one application has a key."""
    services = Servers(folder, sandbox.openrouter_url, sandbox.management_key, "", "")
    fleet = Fleet(sandbox, services, services.configure(["app"], embedded=True))
    fleet.run("run", "--once", source=source)
    time_idle_run(fleet, source)  # This run still stores the day's records.
    return fleet


def time_idle_run(fleet: Fleet, source: Path) -> float:
    """Let the application spend, and return the CPU time of the next run."""
    file = fleet.services.store / "secret" / "apps" / "app.env"
    fleet.sandbox.account.spend(key_hash(parse_env_file(file.read_text())[FIELD]), 0.01)
    return fleet.run("run", "--once", source=source)[0]


def lengthen_trail(fleet: Fleet, source: Path, days: int) -> None:
    """Prepend the events of a real idle run to the trail, once for each run of the past `days`."""
    trail = fleet.services.folder / "embedded.jsonl"
    known_bytes = trail.stat().st_size
    time_idle_run(fleet, source)
    content = trail.read_bytes()
    events = [json.loads(line) for line in content[known_bytes:].splitlines()]
    runs = ((age, event) for age in range(timedelta(days) // INTERVAL, 0, -1) for event in events)
    previous = GENESIS_DIGEST
    with trail.open("wb") as file:
        for seq, (age, event) in enumerate(runs, 1):
            changes = {
                "ts": datetime.fromisoformat(event["ts"]) - age * INTERVAL,
                "chain": "0" * 16,
                "seq": seq,
                "prev": previous,
                "op": f"{age:05x}{event['op'][5:]}",
            }
            line = dump_canonical_json(event | changes)
            previous = hash_line(line)
            file.write(line + b"\n")
        file.write(content)
    print(f"{len(events)} events a run, {trail.stat().st_size / 1e6:.0f} MB after {days} days")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--days", type=int, default=365)
    parser.add_argument("--runs", type=int, default=9)
    parser.add_argument("--release", choices=COMMITS, help="measure this release instead")
    arguments = parser.parse_args()
    with (
        open_source(arguments.release) as source,
        Sandbox(with_vault=False) as new_account,
        Sandbox(with_vault=False) as old_account,
        tempfile.TemporaryDirectory() as new_folder,
        tempfile.TemporaryDirectory() as old_folder,
    ):
        new = install(new_account, Path(new_folder), source)
        old = install(old_account, Path(old_folder), source)
        lengthen_trail(old, source, arguments.days)
        timers = [partial(time_idle_run, fleet, source) for fleet in (new, old)]
        first, last = map(median, run_in_turns(timers, arguments.runs))
    print(f"CPU seconds: {first:.2f} on the first day, {last:.2f} now; ratio {last / first:.2f}")
    if last > MAX_RATIO * first:
        sys.exit(f"the ratio is above the limit of {MAX_RATIO}")


if __name__ == "__main__":
    main()
