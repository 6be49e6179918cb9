"""What `rotate` costs: its calls, and its time beside a bare loop of the same calls.

python -m bench.rotate
"""

from __future__ import annotations

import argparse
import json
import resource
import subprocess
import sys
import tempfile
import time
from collections import Counter
from datetime import timedelta
from pathlib import Path
from statistics import median
from typing import Any

import hvac

from bench.servers import FIELD, Servers, servers
from rotator.adapters.clock import SystemClock
from sandbox.config import write_config
from sandbox.server import Sandbox

THREADS = 8  # rotator's default


def vault_calls() -> None:
    """Print the calls to Vault of one `rotate NAME` whose target has been rotated before."""
    with Sandbox() as sandbox, tempfile.TemporaryDirectory() as folder:
        target = f'[[target]]\nname = "app"\nsecret = "secret/apps/app"\nfield = "{FIELD}"\n'
        config = write_config(sandbox, Path(folder), target)
        command = [sys.executable, "-m", "rotator", "--config", str(config), "rotate", "app"]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        sandbox.calls.reset()
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        calls = [
            f"{each.method} {each.path}" for each in sandbox.calls.last() if each.api == "vault"
        ]
    once = [each for each in calls if each.endswith("/installation")]
    print(f"Vault calls of one rotate: {len(calls) - len(once)}, and {len(once)} at its start")
    for each in calls:
        print(f"  {each}")


def calls_for_each_rotation() -> None:
    """Print the calls that a second target adds to `rotate --all`: those that are not shared."""
    counts = []
    for names in (["a"], ["a", "b"]):
        with Sandbox() as sandbox, tempfile.TemporaryDirectory() as folder:
            targets = (
                f'[[target]]\nname = "{name}"\nsecret = "secret/apps/{name}"\n' for name in names
            )
            config = write_config(sandbox, Path(folder), "".join(targets))
            command = [sys.executable, "-m", "rotator", "--config", str(config), "rotate", "--all"]
            subprocess.run(command, check=True, capture_output=True)
            # Listings are repeated for a key that is less than a second old.
            sandbox.vault.now = lambda: SystemClock().now() + timedelta(seconds=5)
            sandbox.calls.reset()
            subprocess.run(command, check=True, capture_output=True)
            counts.append(Counter(call.api for call in sandbox.calls.last()))
    added = counts[1] - counts[0]
    print(
        f"Each further rotation: {added['vault']} calls to Vault, {added['openrouter']} to OpenRouter"
    )


def timed(command: list[str], *, check: bool = True, **options: Any) -> tuple[float, float]:
    """Run a command; return its seconds, and those for which it kept a processor busy."""
    before, started = resource.getrusage(resource.RUSAGE_CHILDREN), time.perf_counter()
    subprocess.run(command, check=check, stdout=subprocess.DEVNULL, text=True, **options)
    seconds, after = time.perf_counter() - started, resource.getrusage(resource.RUSAGE_CHILDREN)
    return seconds, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def bare_loop(place: Servers, names: list[str]) -> str:
    """Prepare the bare loop's own secrets, and return what it is given.

    Its documents are those that rotator wrote in its last rotation.
    """
    vault = hvac.Client(place.vault, token=place.vault_token).secrets.kv.v2

    def ledger(version: int | None = None) -> dict[str, Any]:
        path = f"rotator/targets/{names[0]}"
        found = vault.read_secret_version(path, version=version, raise_on_deleted_version=True)
        data: dict[str, Any] = found["data"]
        return data

    last = ledger()
    promoted, claimed = last["data"], ledger(last["metadata"]["version"] - 1)["data"]
    for name in names:
        vault.create_or_update_secret(f"bare/ledgers/{name}", promoted)
        vault.create_or_update_secret(f"bare/apps/{name}", {FIELD: "none yet"})
    given = {
        "openrouter": place.openrouter,
        "management_key": place.management_key,
        "vault": place.vault,
        "vault_token": place.vault_token,
        "field": FIELD,
        "names": names,
        "threads": THREADS,
        "old_key": promoted["served"]["hash"],
        "new_key": {"name": f"bare/{promoted['served']['hash']}", "limit": None},
        "claimed": claimed,
        "promoted": promoted,
    }
    return json.dumps(given)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--targets", type=int, default=400)
    parser.add_argument("--runs", type=int, default=5)
    chosen = parser.parse_args()
    vault_calls()
    calls_for_each_rotation()
    names = [f"target-{number:04}" for number in range(chosen.targets)]
    with servers() as place:
        rotate = [*place.configure(names), "rotate", "--all"]
        for _ in range(2):  # the first one makes the ledgers, the second has a key to replace
            timed(rotate, env=place.environment)
        given = bare_loop(place, names)
        bare, product = [], []
        for _ in range(chosen.runs):
            bare.append(timed([sys.executable, "-m", "bench.bare"], input=given))
            product.append(timed(rotate, env=place.environment))
    print(f"\nrotate --all: {chosen.targets} targets, {THREADS} threads, a real Vault")
    print(f"{'':12}{'seconds':>9}{'processor':>11}   medians of {chosen.runs}")
    rows = [[median(each) for each in zip(*runs, strict=True)] for runs in (bare, product)]
    for name, row in zip(("bare loop", "rotator"), rows, strict=True):
        print(f"{name:12}{row[0]:9.2f}{row[1]:11.2f}")
    ratios = [theirs / ours for ours, theirs in zip(*rows, strict=True)]
    print(f"{'ratio':12}{ratios[0]:9.2f}{ratios[1]:11.2f}   wanted: 1.25")


if __name__ == "__main__":
    main()
