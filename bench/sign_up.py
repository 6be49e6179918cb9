"""Measure the time from a backend's write to the customer list until its effect at OpenRouter.

python -m bench.sign_up [--customers 10000] [--replicas 2]

The daemons have default settings and a real Vault. The same run measures the direct call to
OpenRouter. It fails if a customer waits for bulk work.
A sign-up counts as done once OpenRouter has accepted the key that the backend read from Vault.
"""

import argparse
import json
import re
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import datetime
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any

import httpx

from bench.customers import NEVER_SET
from bench.fleet import GROUP, customer_id
from bench.servers import FIELD, Servers
from rotator.sandbox.openrouter.records import key_hash
from rotator.sandbox.server import Sandbox
from tests.support.paths import ROOT
from tests.support.programs import find_program
from tests.support.servers.vault_server import VaultServer

SETTINGS = f"""{GROUP}
[group.plan.pro]
limit = 50.0
limit_reset = "monthly"
[http]
listen = "127.0.0.1:0"
allowances = {{ env = "BENCH_VAULT_TOKEN" }}
"""
SAMPLES = 5
"""The default safeguard would defer a sixth suspension in a list of 50 customers."""
WRITES_PER_MINUTE = 30
PENDING_CHANGES = 200
MAX_WRITES_AHEAD = 3
IDLE_SECONDS = 2.5
"""Longer than the default interval between two writes to OpenRouter."""


def wait_until(is_done: Callable[[], object], interval: float = 0.01) -> None:
    deadline = time.perf_counter() + 900
    while not is_done():
        if time.perf_counter() > deadline:
            raise SystemExit("rotator did not finish a step within 15 minutes")
        NEVER_SET.wait(interval)


def measure(work: Callable[[], object]) -> float:
    started = time.perf_counter()
    work()
    return time.perf_counter() - started


def measure_cpu(pid: int, work: Callable[[], object]) -> float:
    """Return the CPU time that all threads of a process use during the work."""
    clock = ~pid << 3 | 2  # Linux's id of that process's CPU clock, as from clock_getcpuclockid.
    started = time.clock_gettime(clock)
    work()
    return time.clock_gettime(clock) - started


class Backend:
    """A sign-up service, with its Vault and its simulated OpenRouter account."""

    def __init__(self, sandbox: Sandbox, servers: Servers, http: httpx.Client) -> None:
        self.sandbox = sandbox
        self.servers = servers
        self.http = http
        self.authorization = f"Bearer {sandbox.management_key}"
        self.daemon_addresses: Iterator[str] = iter(())
        self.daemon_pids: list[int] = []

    def call_vault(self, method: str, path: str, data: object = None) -> Any:
        """Return the response's data, or None if the secret does not exist."""
        headers = {"X-Vault-Token": self.servers.vault_token}
        if method == "PATCH":
            headers["Content-Type"] = "application/merge-patch+json"
        url = f"{self.servers.vault}/v1/secret/data/{path}"
        body = None if data is None else {"data": data}
        response = self.http.request(method, url, headers=headers, json=body)
        return None if response.status_code == 404 else response.raise_for_status().json()["data"]

    def read_key(self, customer: str) -> str:
        secret = self.call_vault("GET", f"customer-keys/{customer}")
        return secret["data"][FIELD] if secret else ""

    def get_record(self, key: str) -> Any:
        return self.sandbox.account.get_key(self.authorization, key_hash(key))["data"]

    def copy_customer(self, model: str, customers: list[str]) -> None:
        """Give each customer a key and a copy of the model's ledger, which is quicker than a run."""
        record = self.get_record(self.read_key(model))
        ledger = self.call_vault("GET", f"rotator/targets/customers/{model}")["data"]
        for customer in customers:
            settings = {name: record[name] for name in ("limit", "limit_reset", "expires_at")}
            settings["name"] = record["name"].replace(model, customer)
            key = self.sandbox.account.create_key(self.authorization, settings)["key"]
            written = self.call_vault("POST", f"customer-keys/{customer}", {FIELD: key})
            text = json.dumps(ledger).replace(model, customer)
            copy = json.loads(text.replace(record["hash"], key_hash(key)))
            written_at = datetime.fromisoformat(written["created_time"])
            copy["served"]["secret_created_time"] = written_at.isoformat()
            self.call_vault("POST", f"rotator/targets/customers/{customer}", copy)

    def write_and_ask(self, customer: str, settings: dict[str, str]) -> None:
        version = self.call_vault("PATCH", "more-customers", {customer: settings})["version"]
        self.http.get(
            f"http://{next(self.daemon_addresses)}/allowances/customers/{customer}",
            params={"list_version": version},
            headers={"Authorization": f"Bearer {self.servers.vault_token}"},
        )

    def sign_up(self, number: int) -> None:
        customer = f"new-{number}"
        self.write_and_ask(customer, {"plan": "standard"})
        wait_until(partial(self.read_key, customer), 0.05)
        headers = {"Authorization": f"Bearer {self.read_key(customer)}"}
        self.http.get(f"{self.servers.openrouter}/key", headers=headers).raise_for_status()

    def upgrade(self, number: int) -> None:
        key = self.read_key(customer_id(number))
        self.write_and_ask(customer_id(number), {"plan": "pro"})
        wait_until(lambda: self.get_record(key)["limit_remaining"] > 0)

    def stop(self, state: str, number: int) -> None:
        key = self.read_key(customer_id(number))
        self.write_and_ask(customer_id(number), {"state": state})
        wait_until(lambda: self.get_record(key)["disabled"])

    def sign_up_six(self) -> None:
        with ThreadPoolExecutor(6) as pool:
            list(pool.map(self.sign_up, range(SAMPLES, SAMPLES + 6)))

    def count_upgraded_keys(self) -> int:
        return sum(key["limit"] == 50 for key in self.sandbox.account.all_keys())

    def write_all(self, size: int, plan: str) -> None:
        """Replace both customer lists, with half of the customers in each."""
        halves = {"more-customers": range(size // 2), "customers": range(size // 2, size)}
        for path, numbers in halves.items():
            self.call_vault(
                "POST", path, {customer_id(number): {"plan": plan} for number in numbers}
            )

    def call_directly(self, method: str, path: str, body: object) -> Any:
        headers = {"Authorization": self.authorization}
        url = f"{self.servers.openrouter}/{path}"
        return self.http.request(method, url, headers=headers, json=body).raise_for_status().json()


@contextmanager
def start_backend() -> Iterator[Backend]:
    with (
        tempfile.TemporaryDirectory() as folder,
        Sandbox() as sandbox,
        VaultServer(find_program("vault")) as vault,
        httpx.Client(timeout=60) as http,
    ):
        servers = Servers(
            Path(folder),
            sandbox.openrouter_url,
            sandbox.management_key,
            vault.address,
            vault.root_token,
        )
        yield Backend(sandbox, servers, http)


@contextmanager
def run_daemons(backend: Backend, source: Path, size: int, replicas: int) -> Iterator[None]:
    """Create the customers, exhaust the first few, and run idle daemons from the given source."""
    servers = backend.servers
    command = servers.configure(())
    config = Path(command[-1])
    text = config.read_text().replace("writes_per_minute = 6000\n", "") + SETTINGS
    config.write_text(text)
    options: dict[str, Any] = {
        "env": servers.environment,
        "cwd": source,
        "stdout": subprocess.DEVNULL,
    }
    customers = [customer_id(number) for number in range(size)]
    subprocess.run(
        [*command, "customer", "add", customers[0], "--plan", "standard"], check=True, **options
    )
    backend.copy_customer(customers[0], customers[1:])
    backend.write_all(size, "standard")
    for customer in customers[:SAMPLES]:
        backend.sandbox.account.spend(key_hash(backend.read_key(customer)), 20.0)
    with ExitStack() as stack:
        addresses = []
        for replica in range(replicas):
            config.write_text(text.replace("audit.jsonl", f"audit-{replica}.jsonl"))
            log = servers.folder / f"{replica}.log"
            with log.open("w") as stderr:
                daemon = stack.enter_context(
                    subprocess.Popen([*command, "run"], stderr=stderr, **options)
                )
            stack.callback(daemon.terminate)
            backend.daemon_pids.append(daemon.pid)
            wait_until(partial(has_resynced, log), 0.5)
            addresses += re.findall(r'"address":"([^"]+)"', log.read_text())[:1]
        backend.daemon_addresses = cycle(addresses)
        yield


def has_resynced(log: Path) -> bool:
    return '"listed":' in log.read_text()


def measure_when_idle(change: Callable[[int], None], number: int) -> float:
    NEVER_SET.wait(IDLE_SECONDS)
    return measure(partial(change, number))


def measure_daemons(size: int, replicas: int) -> list[float]:
    """Return the medians of the three changes, and the time for six sign-ups at once."""
    with start_backend() as backend, run_daemons(backend, ROOT, size, replicas):
        medians = [
            statistics.median(measure_when_idle(change, number) for number in range(SAMPLES))
            for change in (backend.sign_up, backend.upgrade, partial(backend.stop, "suspended"))
        ]
        NEVER_SET.wait(6 * IDLE_SECONDS)  # The minute must have room for six writes.
        return [*medians, measure(backend.sign_up_six)]


def count_writes_ahead() -> list[int]:
    """Return how many pending limit changes precede a simultaneous sign-up and cancellation."""
    size = PENDING_CHANGES + WRITES_PER_MINUTE
    with start_backend() as backend, run_daemons(backend, ROOT, size, 1):
        backend.write_all(size, "pro")
        # The worst case: the bulk work has used up the minute, so that no burst is possible.
        wait_until(lambda: backend.count_upgraded_keys() >= WRITES_PER_MINUTE, 0.1)
        before = backend.count_upgraded_keys()

        def count_during(change: Callable[[int], None]) -> int:
            change(size // 2 - 1)
            return backend.count_upgraded_keys() - before

        with ThreadPoolExecutor(2) as pool:
            return list(pool.map(count_during, (backend.sign_up, partial(backend.stop, "ended"))))


def measure_direct_calls() -> list[float]:
    with start_backend() as backend, ThreadPoolExecutor(6) as pool:
        create = partial(backend.call_directly, "POST", "keys", {"name": "direct", "limit": 20})
        update = partial(backend.call_directly, "PATCH", f"keys/{create()['data']['hash']}")
        calls: tuple[Callable[[], object], ...] = (
            create,
            partial(update, {"limit": 50}),
            partial(update, {"disabled": True}),
            lambda: list(pool.map(lambda _: create(), range(6))),
        )
        return [statistics.median(measure(call) for _ in range(SAMPLES)) for call in calls]


def print_row(label: str, values: list[float]) -> None:
    print(f"{label:12}" + "".join(f"{value:14.3f}" for value in values), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--customers", type=int, default=100)
    parser.add_argument("--replicas", type=int, default=1)
    arguments = parser.parse_args()
    size = arguments.customers
    columns = ("sign-up", "upgrade", "suspension", "six sign-ups")
    print(f"{'seconds':12}" + "".join(f"{column:>14}" for column in columns))
    print_row("direct call", measure_direct_calls())
    print_row("rotator", measure_daemons(size, arguments.replicas))
    sign_up, cancellation = count_writes_ahead()
    print(
        f"of {PENDING_CHANGES} pending limit changes, a sign-up waited for {sign_up}, "
        f"and a cancellation for {cancellation}"
    )
    if max(sign_up, cancellation) + 1 > MAX_WRITES_AHEAD:  # One also waits for the other.
        raise SystemExit(f"a customer waited for more than {MAX_WRITES_AHEAD} other writes")


if __name__ == "__main__":
    main()
