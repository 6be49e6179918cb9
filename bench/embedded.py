"""Measure the embedded store: rotations beside Vault, and the memory of many customers.

python -m bench.embedded rotations [--targets 400] [--runs 5] [--raft]
python -m bench.embedded memory [--customers 10000] [--copies [--release VERSION]]
"""

import argparse
import signal
import subprocess
import sys
import threading
import time
from contextlib import closing
from pathlib import Path
from statistics import median

import httpx

from bench.customers import (
    CUSTOMERS_PER_LIST,
    GROUP_TEMPLATE,
    IDLE_POLICY,
    start_raft_servers,
    wait_for_count,
)
from bench.daemon import IDLE_SECONDS, resident_memory, run_until_resynced
from bench.fleet import Fleet, customer_id, start_fleet
from bench.release import open_source
from bench.rotate import THREADS, time_command
from bench.servers import Servers, start_servers
from rotator.adapters.clock import SystemClock
from rotator.adapters.embedded.database import Database
from rotator.adapters.embedded.secret_store import EmbeddedSecretStore
from rotator.sandbox.openrouter.records import key_hash
from rotator.secret import SecretFields
from tests.compatibility.history import COMMITS
from tests.support.servers.vault_server import free_port

MAX_IDLE_MEBIBYTES = 180
MAX_PEAK_MEBIBYTES = 320

ROTATIONS = 7
"""After this many, a ledger has all the deleted keys that it remembers, and stops growing."""

RESYNCS = 5
"""Two resyncs must follow a poll that sees new spending. 10,000 keys are polled every six minutes."""


def compare_rotations(target_count: int, runs: int, *, raft: bool) -> None:
    """Time `rotate --all` on both stores in turns, against one simulated account."""
    names = [f"target-{number:04}" for number in range(target_count)]
    with start_raft_servers() if raft else start_servers() as services:
        commands = {
            store: [*services.configure(names, embedded=store == "embedded"), "rotate", "--all"]
            for store in ("Vault", "embedded")
        }
        samples: dict[str, list[tuple[float, float]]] = {store: [] for store in commands}
        # Two rounds warm up: the first creates the ledgers, and the second replaces a key.
        for round_number in range(-2, runs):
            # Alternate the order, because each run makes the account's key listing longer.
            for store in sorted(commands, reverse=bool(round_number % 2)):
                sample = time_command(commands[store], env=services.environment)
                samples[store] += [sample] if round_number >= 0 else []
    storage = "on disk (Raft)" if raft else "in memory"
    print(f"\nrotate --all: {target_count} targets, {THREADS} threads, a real Vault {storage}")
    print(f"{'':12}{'seconds':>9}{'CPU':>11}   medians of {runs}; CPU of rotator alone")
    rows = [[median(column) for column in zip(*samples[store], strict=True)] for store in commands]
    for store, (seconds, cpu) in zip(commands, rows, strict=True):
        print(f"{store:12}{seconds:9.2f}{cpu:11.2f}")
    ratios = [embedded / vault for vault, embedded in zip(*rows, strict=True)]
    print(f"{'ratio':12}{ratios[0]:9.2f}{ratios[1]:11.2f}   target: 1.00 for the seconds")


def write_customer_lists(services: Servers, count: int) -> None:
    """Write the two customer lists, as `rotator customer import` would."""
    names, clock = [f"c{number:05}" for number in range(count)], SystemClock()
    with closing(Database(services.store, timeout=10)) as database:
        secrets = EmbeddedSecretStore(database, clock.now, clock, lambda _: False)
        for path, listed in (
            ("secret/customers", names[:CUSTOMERS_PER_LIST]),
            ("secret/more-customers", names[CUSTOMERS_PER_LIST:]),
        ):
            settings = {name: {"state": "active", "limit": 20 + len(name)} for name in listed}
            secrets.write(path, SecretFields(settings), 0)


def measure_memory(count: int, idle_seconds: float) -> float:
    """Print the idle memory after creating the keys and after a restart. Return the higher one."""
    with start_servers() as services:
        write_customer_lists(services, count)
        command = [*services.configure((), embedded=True), "run"]
        config = Path(command[-2])
        head = config.read_text().replace(
            "minute = 6000", "minute = 6000\nwrites_per_day = 1000000"
        )
        config.write_text(head + GROUP_TEMPLATE.format(policy=IDLE_POLICY, watch="1m"))
        print(f"\n{count} customers on the embedded store", flush=True)
        with subprocess.Popen(
            command, env=services.environment, stderr=subprocess.DEVNULL, text=True
        ) as daemon:

            def require_running() -> None:
                if daemon.poll() is not None:
                    sys.exit(f"the daemon exited with {daemon.returncode}")

            try:
                files = services.store / "secret" / "customer-keys"
                seconds = wait_for_count(
                    lambda: sum(1 for _ in files.glob("*.env")), count, "keys", require_running
                )
                print(f"  first keys          {seconds:7.0f} s   {count / seconds:.0f} a second")
                threading.Event().wait(idle_seconds)
                first_memory = resident_memory(daemon)
                print(f"  memory after that   {first_memory:7.0f} MiB", flush=True)
            finally:
                daemon.terminate()
        return max(first_memory, measure_restarted_daemon(services, command, idle_seconds))


def spend_with_each_key(fleet: Fleet, count: int) -> None:
    """Let each customer spend a different amount, because equal amounts would share their memory."""
    for number in range(count):
        key = fleet.read_key(customer_id(number))
        fleet.sandbox.account.spend(key_hash(key), 0.01 + number / 1e6)


def measure_peak_memory(count: int, idle_seconds: float, release: str | None) -> float:
    """Print and return the peak memory of a daemon whose customers are copies of an aged customer."""
    with open_source(release) as source, start_fleet(count, rotations=ROTATIONS) as fleet:
        fleet.sandbox.account.total_credits = 1e9
        print(f"\n{count} copied customers, after {ROTATIONS} rotations each", flush=True)
        config = Path(fleet.command[-1])
        address = f"127.0.0.1:{free_port()}"
        tables = f'[daemon]\nresync = "{2 * idle_seconds:.0f}s"\n[http]\nlisten = "{address}"\n'
        config.write_text(config.read_text() + tables)
        # Only a resync that finds other keys is logged as `info`.
        command = [*fleet.command, "--log-level", "debug", "run"]
        with subprocess.Popen(
            command, cwd=source, env=fleet.services.environment, stderr=subprocess.PIPE, text=True
        ) as daemon:
            assert daemon.stderr is not None
            try:
                for number in range(1, RESYNCS + 1):
                    if not any("resync complete" in line for line in daemon.stderr):
                        sys.exit("the daemon has exited")
                    spend_with_each_key(fleet, count)
                    for route in ("/", "/metrics"):
                        httpx.get(f"http://{address}{route}", timeout=60).raise_for_status()
                    peak = resident_memory(daemon, peak=True)
                    print(f"  peak after resync {number} {peak:7.0f} MiB", flush=True)
            finally:
                daemon.kill()
        return peak


def measure_restarted_daemon(services: Servers, command: list[str], idle_seconds: float) -> float:
    """Start a daemon on existing state, and print and return its memory in MiB when it is idle."""
    started = time.perf_counter()
    with run_until_resynced(services, command) as daemon:
        print(f"  restart and resync  {time.perf_counter() - started:7.0f} s", flush=True)
        threading.Event().wait(idle_seconds)
        memory = resident_memory(daemon)
    print(f"  memory after that   {memory:7.0f} MiB")
    return memory


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parts = parser.add_subparsers(dest="part", required=True)
    rotations = parts.add_parser("rotations", help="time `rotate --all` on both stores")
    rotations.add_argument("--targets", type=int, default=400)
    rotations.add_argument("--runs", type=int, default=5)
    rotations.add_argument("--raft", action="store_true", help="let Vault write to disk, too")
    memory = parts.add_parser("memory", help="measure the memory of an idle daemon")
    memory.add_argument("--customers", type=int, default=10_000)
    memory.add_argument("--idle", type=float, default=IDLE_SECONDS, metavar="SECONDS")
    memory.add_argument(
        "--copies", action="store_true", help="copy an aged customer, and measure the peak"
    )
    memory.add_argument("--release", choices=COMMITS, help="with --copies, measure this release")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # Unwind, to stop the child processes.
    if arguments.part == "rotations":
        compare_rotations(arguments.targets, arguments.runs, raft=arguments.raft)
        return
    if arguments.copies:
        mebibytes = measure_peak_memory(arguments.customers, arguments.idle, arguments.release)
    elif arguments.release:
        parser.error("--release requires --copies")
    else:
        mebibytes = measure_memory(arguments.customers, arguments.idle)
    limit = MAX_PEAK_MEBIBYTES if arguments.copies else MAX_IDLE_MEBIBYTES
    if mebibytes >= limit:
        sys.exit(f"the memory is above the limit of {limit:.0f} MiB")


if __name__ == "__main__":
    main()
