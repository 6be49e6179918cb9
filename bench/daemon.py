"""Measure the daemon's startup time against bare imports, and its memory use when idle.

python -m bench.daemon
"""

from __future__ import annotations

import argparse
import json
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from statistics import median

import httpx
import hvac

from bench.servers import FIELD, Servers, start_servers

IMPORTS = "import apscheduler, httpx, hvac, structlog, pydantic"
IDLE_SECONDS = 90.0
"""How long a daemon idles after its first resync. It lists the account's keys once in that time."""


def measure_imports() -> float:
    """Return the seconds that a new interpreter takes to import the libraries and exit."""
    started = time.perf_counter()
    subprocess.run([sys.executable, "-c", IMPORTS], check=True)
    return time.perf_counter() - started


def measure_startup(services: Servers, command: list[str]) -> float:
    """Return the seconds from starting the daemon until it sends READY=1 to systemd's socket."""
    address = services.folder / "notify"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify_socket:
        notify_socket.bind(str(address))
        started = time.perf_counter()
        environment = {**services.environment, "NOTIFY_SOCKET": str(address)}
        with subprocess.Popen(command, env=environment, stderr=subprocess.DEVNULL) as daemon:
            while b"READY=1" not in notify_socket.recv(65536):
                pass
            seconds = time.perf_counter() - started
            daemon.terminate()
    address.unlink()
    return seconds


def resident_memory(process: subprocess.Popen[str]) -> float:
    """Return a process's resident memory in MiB."""
    status = Path(f"/proc/{process.pid}/status").read_text()
    return int(status.partition("VmRSS:")[2].split()[0]) / 1024


@contextmanager
def run_until_resynced(services: Servers, command: list[str]) -> Iterator[subprocess.Popen[str]]:
    """Start a daemon, and yield it after its first resync of all targets."""
    with subprocess.Popen(
        command, env=services.environment, stderr=subprocess.PIPE, text=True
    ) as daemon:
        assert daemon.stderr is not None
        for line in daemon.stderr:
            if json.loads(line)["event"] == "resync":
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
        command = [*services.configure(f"target-{number}" for number in range(1000)), "run"]
        runs = [
            (measure_imports(), measure_startup(services, command)) for _ in range(arguments.runs)
        ]
    bare, ready = (median(samples) for samples in zip(*runs, strict=True))
    print(f"\nstart with 1000 targets, medians of {arguments.runs}")
    print(f"  imports of its libraries  {bare:5.2f} s")
    print(f"  rotator run, until ready  {ready:5.2f} s   {ready / bare:.2f} times; target: 2")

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
    print("  target: 150 MiB for 10,000 targets, growing linearly")


if __name__ == "__main__":
    main()
