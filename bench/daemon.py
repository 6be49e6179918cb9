"""Measure the daemon's startup time against bare imports, and its memory use when idle.

python -m bench.daemon
"""

import argparse
import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

import httpx
import hvac

from bench.rotate import time_command
from bench.servers import FIELD, Servers, start_servers
from tests.support.paths import ROOT

IMPORTS = "import apscheduler, httpx, hvac, structlog, pydantic"
STARTUP_TARGETS = 1000
READY_TIMEOUT_SECONDS = 60.0
IDLE_SECONDS = 90.0
"""How long a daemon idles after its first resync. It lists the account's keys once in that time."""


class Duration(NamedTuple):
    """The seconds that a process took, by the wall clock and in CPU time."""

    wall: float
    cpu: float


def median_duration(samples: Iterable[Duration]) -> Duration:
    """Return the median of the wall-clock times, and the median of the CPU times."""
    return Duration(*map(median, zip(*samples, strict=True)))


def measure_imports() -> Duration:
    """Return the time that a new interpreter takes to import the libraries and exit."""
    return Duration(*time_command([sys.executable, "-c", IMPORTS]))


def measure_startup(services: Servers, command: list[str], source: Path = ROOT) -> Duration:
    """Return the time from starting the daemon in `source` until it sends READY=1 to systemd."""
    address = services.folder / "notify"
    environment = {**services.environment, "NOTIFY_SOCKET": str(address)}
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify_socket,
        tempfile.TemporaryFile("w+") as log,
    ):
        notify_socket.bind(str(address))
        notify_socket.settimeout(READY_TIMEOUT_SECONDS)
        started = time.perf_counter()
        with subprocess.Popen(command, cwd=source, env=environment, stderr=log) as daemon:
            try:
                while b"READY=1" not in notify_socket.recv(65536):
                    pass
                duration = Duration(time.perf_counter() - started, cpu_seconds(daemon.pid))
            except TimeoutError:
                log.seek(0)
                sys.exit(f"the daemon in {source} did not become ready:\n{log.read()}")
            finally:
                daemon.terminate()
    address.unlink()
    return duration


def cpu_seconds(pid: int) -> float:
    """Return the user and system time that a running process has used so far."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    user_ticks, system_ticks = map(int, fields[11:13])
    return (user_ticks + system_ticks) / os.sysconf("SC_CLK_TCK")


def resident_memory(process: subprocess.Popen[str], *, peak: bool = False) -> float:
    """Return a process's resident memory in MiB, now or at its peak."""
    status = Path(f"/proc/{process.pid}/status").read_text()
    return int(status.partition("VmHWM:" if peak else "VmRSS:")[2].split()[0]) / 1024


@contextmanager
def run_until_resynced(services: Servers, command: list[str]) -> Iterator[subprocess.Popen[str]]:
    """Start a daemon, and yield it after its first resync of all targets."""
    with subprocess.Popen(
        command, env=services.environment, stderr=subprocess.PIPE, text=True
    ) as daemon:
        assert daemon.stderr is not None
        for line in daemon.stderr:
            if "listed" in json.loads(line):
                break
        threading.Thread(target=daemon.stderr.read, daemon=True).start()
        try:
            yield daemon
        finally:
            daemon.terminate()


def measure_idle_memory(services: Servers, target_count: int, idle_seconds: float) -> float:
    """Return the memory in MiB of an idle daemon whose targets all serve a key."""
    names = [f"target-{number:05}" for number in range(target_count)]
    bearer = {"Authorization": f"Bearer {services.management_key}"}
    openrouter = httpx.Client(headers=bearer, timeout=60)
    vault = hvac.Client(services.vault, token=services.vault_token).secrets.kv.v2

    def serve_key(name: str) -> None:
        key = openrouter.post(f"{services.openrouter}/keys", json={"name": name}).json()["key"]
        vault.create_or_update_secret(f"apps/{name}", {FIELD: key})

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(serve_key, names))
    command = [*services.configure(names), "run"]
    with run_until_resynced(services, command):
        pass  # The first daemon only creates the ledgers.
    with run_until_resynced(services, command) as daemon:
        threading.Event().wait(idle_seconds)
        return resident_memory(daemon)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--runs", type=int, default=9)
    parser.add_argument("--targets", type=int, default=10_000)
    parser.add_argument("--idle", type=float, default=IDLE_SECONDS, metavar="SECONDS")
    arguments = parser.parse_args()
    with start_servers() as services:
        names = (f"target-{number}" for number in range(STARTUP_TARGETS))
        command = [*services.configure(names), "run"]
        runs = [
            (measure_imports(), measure_startup(services, command)) for _ in range(arguments.runs)
        ]
    bare, ready = (median_duration(samples).wall for samples in zip(*runs, strict=True))
    print(f"\nstart with {STARTUP_TARGETS} targets, medians of {arguments.runs}")
    print(f"  imports of its libraries  {bare:5.2f} s")
    print(f"  rotator run, until ready  {ready:5.2f} s   {ready / bare:.2f} times")

    print("\nmemory of an idle daemon")
    with subprocess.Popen(
        [sys.executable, "-c", f"{IMPORTS}; input()"], stdin=subprocess.PIPE, text=True
    ) as libraries:
        threading.Event().wait(2)
        print(f"  its libraries    {resident_memory(libraries):6.0f} MiB")
        libraries.communicate("\n")
    for targets in (arguments.targets // 10, arguments.targets):
        with start_servers() as services:
            memory = measure_idle_memory(services, targets, arguments.idle)
            print(f"  {targets:6} targets   {memory:6.0f} MiB", flush=True)
    print("  target: 180 MiB for 10,000 targets, growing linearly")


if __name__ == "__main__":
    main()
