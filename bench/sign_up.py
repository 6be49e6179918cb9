"""Measure the time from a backend's write to the customer list until its effect at OpenRouter.

python -m bench.sign_up [--customers 10000] [--replicas 2] [--no-baseline]

The daemons have default settings and a real Vault. The same run measures the direct call to
OpenRouter, and 0.7.0, which only polls. It fails if a median is above a tenth of that of 0.7.0.
A sign-up counts as done once OpenRouter has accepted the key that the backend read from Vault.
"""

from __future__ import annotations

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
from tests.compatibility.history import unpack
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
MAX_RATIO = 0.1
POLL_SECONDS = 15.0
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


class Backend:
    """A sign-up service, with its Vault and its simulated OpenRouter account."""

    def __init__(self, sandbox: Sandbox, servers: Servers, http: httpx.Client) -> None:
        self.sandbox = sandbox
        self.servers = servers
        self.http = http
        self.authorization = f"Bearer {sandbox.management_key}"
        self.daemon_addresses: Iterator[str] = iter(())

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

    def suspend(self, number: int) -> None:
        key = self.read_key(customer_id(number))
        self.write_and_ask(customer_id(number), {"state": "suspended"})
        wait_until(lambda: self.get_record(key)["disabled"])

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
    for path, listed in (
        ("more-customers", customers[: size // 2]),
        ("customers", customers[size // 2 :]),
    ):
        backend.call_vault("POST", path, {customer: {"plan": "standard"} for customer in listed})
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
            wait_until(partial(has_resynced, log), 0.5)
            addresses += re.findall(r'"address":"([^"]+)"', log.read_text())[:1]
        backend.daemon_addresses = cycle(addresses)
        yield


def has_resynced(log: Path) -> bool:
    return '"event":"resync"' in log.read_text()


def measure_daemon(source: Path, size: int, replicas: int, pauses: list[float]) -> list[float]:
    """Return the medians of the three changes, and the time for six simultaneous sign-ups."""
    results = []
    with start_backend() as backend, run_daemons(backend, source, size, replicas):
        for change in (backend.sign_up, backend.upgrade, backend.suspend):
            samples = []
            for number, pause in enumerate(pauses):
                NEVER_SET.wait(pause)
                samples.append(measure(partial(change, number)))
            results.append(statistics.median(samples))
        NEVER_SET.wait(statistics.median(pauses))
        with ThreadPoolExecutor(6) as pool:
            results.append(measure(lambda: list(pool.map(backend.sign_up, range(10, 16)))))
    return results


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
    parser.add_argument("--no-baseline", action="store_true", help="do not measure 0.7.0")
    arguments = parser.parse_args()
    size = arguments.customers
    columns = ("sign-up", "upgrade", "suspension", "six sign-ups")
    print(f"{'seconds':12}" + "".join(f"{column:>14}" for column in columns))
    print_row("direct call", measure_direct_calls())
    current = measure_daemon(ROOT, size, arguments.replicas, [IDLE_SECONDS] * SAMPLES)
    print_row("rotator", current)
    if arguments.no_baseline:
        return
    # A change ends just after a poll, so these pauses spread the writes evenly between two polls.
    pauses = [POLL_SECONDS * (number + 0.5) / SAMPLES for number in range(SAMPLES)]
    with tempfile.TemporaryDirectory() as folder:
        baseline = measure_daemon(unpack(7, Path(folder)), size, arguments.replicas, pauses)
    print_row("0.7.0", baseline)
    ratios = [seconds / before for seconds, before in zip(current, baseline, strict=True)]
    print_row("ratio", ratios)
    if max(ratios[:3]) > MAX_RATIO:
        raise SystemExit(f"a single change took more than {MAX_RATIO} times as long as with 0.7.0")


if __name__ == "__main__":
    main()
