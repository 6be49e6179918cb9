"""Count the requests of `rotate`, and compare its time with a bare loop of the same requests.

python -m bench.rotate
"""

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

from bench.servers import FIELD, Servers, start_servers
from rotator.adapters.clock import SystemClock
from rotator.sandbox.config import write_config
from rotator.sandbox.server import Sandbox

THREADS = 8  # rotator's default


def print_vault_calls() -> None:
    """Print the Vault requests of one `rotate NAME` for a target that was rotated before."""
    with Sandbox() as sandbox, tempfile.TemporaryDirectory() as folder:
        target = f'[[target]]\nname = "app"\nsecret = "secret/apps/app"\nfield = "{FIELD}"\n'
        config = write_config(sandbox, Path(folder), target)
        command = [sys.executable, "-m", "rotator", "--config", str(config), "rotate", "app"]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        sandbox.calls.reset()
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        calls = [
            f"{call.method} {call.path}" for call in sandbox.calls.last() if call.api == "vault"
        ]
    startup_calls = [call for call in calls if call.endswith("/installation")]
    print(
        f"Vault calls of one rotate: {len(calls) - len(startup_calls)}, and {len(startup_calls)} at its start"
    )
    for call in calls:
        print(f"  {call}")


def print_calls_per_rotation() -> None:
    """Print the requests that a second target adds to `rotate --all`: the cost per rotation."""
    counts = []
    for names in (["a"], ["a", "b"]):
        with Sandbox() as sandbox, tempfile.TemporaryDirectory() as folder:
            targets = (
                f'[[target]]\nname = "{name}"\nsecret = "secret/apps/{name}"\n' for name in names
            )
            config = write_config(sandbox, Path(folder), "".join(targets))
            command = [sys.executable, "-m", "rotator", "--config", str(config), "rotate", "--all"]
            subprocess.run(command, check=True, capture_output=True)
            # Advance the clock, because rotator repeats listings for a key under a second old.
            sandbox.vault.now = lambda: SystemClock().now() + timedelta(seconds=5)
            sandbox.calls.reset()
            subprocess.run(command, check=True, capture_output=True)
            counts.append(Counter(call.api for call in sandbox.calls.last()))
    added = counts[1] - counts[0]
    print(
        f"Each additional rotation: {added['vault']} calls to Vault, {added['openrouter']} to OpenRouter"
    )


def children_cpu_seconds() -> float:
    """Return the CPU time of all child processes that have exited."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def time_command(command: list[str], *, check: bool = True, **options: Any) -> tuple[float, float]:
    """Run a command, and return its wall-clock time and its CPU time in seconds."""
    before = children_cpu_seconds()
    started = time.perf_counter()
    options.setdefault("stdout", subprocess.DEVNULL)
    subprocess.run(command, check=check, text=True, **options)
    return time.perf_counter() - started, children_cpu_seconds() - before


def prepare_bare_loop(services: Servers, names: list[str]) -> str:
    """Write the secrets for `bench.bare`, and return its parameters as JSON.

    The baseline writes the same ledger documents that rotator wrote in its last rotation.
    """
    vault = hvac.Client(services.vault, token=services.vault_token).secrets.kv.v2

    def ledger(version: int | None = None) -> dict[str, Any]:
        path = f"rotator/targets/{names[0]}"
        response = vault.read_secret_version(path, version=version, raise_on_deleted_version=True)
        data: dict[str, Any] = response["data"]
        return data

    latest = ledger()
    promoted, claimed = latest["data"], ledger(latest["metadata"]["version"] - 1)["data"]
    for name in names:
        vault.create_or_update_secret(f"bare/ledgers/{name}", promoted)
        vault.create_or_update_secret(f"bare/apps/{name}", {FIELD: "none yet"})
    parameters = {
        "openrouter": services.openrouter,
        "management_key": services.management_key,
        "vault": services.vault,
        "vault_token": services.vault_token,
        "field": FIELD,
        "names": names,
        "threads": THREADS,
        "old_key": promoted["served"]["hash"],
        "new_key": {"name": f"bare/{promoted['served']['hash']}", "limit": None},
        "claimed": claimed,
        "promoted": promoted,
    }
    return json.dumps(parameters)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--targets", type=int, default=400)
    parser.add_argument("--runs", type=int, default=5)
    arguments = parser.parse_args()
    print_vault_calls()
    print_calls_per_rotation()
    names = [f"target-{number:04}" for number in range(arguments.targets)]
    with start_servers() as services:
        rotate = [*services.configure(names), "rotate", "--all"]
        for _ in range(2):  # Warm up: the first run creates the ledgers, the second replaces a key.
            time_command(rotate, env=services.environment)
        parameters = prepare_bare_loop(services, names)
        bare, product = [], []
        for _ in range(arguments.runs):
            bare.append(time_command([sys.executable, "-m", "bench.bare"], input=parameters))
            product.append(time_command(rotate, env=services.environment))
    print(f"\nrotate --all: {arguments.targets} targets, {THREADS} threads, a real Vault")
    print(f"{'':12}{'seconds':>9}{'CPU':>11}   medians of {arguments.runs}")
    rows = [[median(samples) for samples in zip(*runs, strict=True)] for runs in (bare, product)]
    for name, row in zip(("bare loop", "rotator"), rows, strict=True):
        print(f"{name:12}{row[0]:9.2f}{row[1]:11.2f}")
    ratios = [measured / baseline for baseline, measured in zip(*rows, strict=True)]
    print(f"{'ratio':12}{ratios[0]:9.2f}{ratios[1]:11.2f}   target: 1.25")


if __name__ == "__main__":
    main()
