"""Measure the daemon's CPU time for each route of the customer API, and 50 simultaneous payments.

python -m bench.api [--customers 10000] [--store vault]

It fails if a read takes more than 0.1 CPU seconds, or if the payments are not all counted once
within 30 seconds.
"""

import argparse
import re
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx

from bench.customers import NEVER_SET
from bench.rotate import time_command
from bench.servers import Servers, start_servers
from bench.sign_up import has_resynced, measure_cpu, wait_until
from tests.support.paths import ROOT

TOKEN = "the-token-of-the-benchmarks-backend"  # noqa: S105
SETTINGS = """
[[group]]
name = "customers"
members = {members}
secret = "secret/customer-keys/{{member}}"
policy = "on-request"
key = {{ limit = 2.0, limit_reset = "monthly", notify_at = [] }}
max_limit = 500.0
plan = {{ pro = {{ limit = 50.0 }}, team = {{ limit = 90.0 }}, credit = {{ prepaid = true }} }}
[http]
listen = "127.0.0.1:0"
api = {{ token = {{ env = "BENCH_API_TOKEN" }}, groups = ["customers"] }}
"""
SAMPLES = 5
PAYMENTS = 50
MAX_READ_SECONDS = 0.1
MAX_PAYMENTS_SECONDS = 30


class Api:
    """A client of a daemon whose customers with an odd number are prepaid."""

    def __init__(
        self, http: httpx.Client, pid: int, command: list[str], options: dict[str, Any]
    ) -> None:
        self.command = command
        self.options = options
        self.http = http
        self.pid = pid
        self.retries = 0

    def call(self, method: str, path: str, **body: object) -> Any:
        url = f"/v1/groups/customers/customers{path}"
        while (response := self.http.request(method, url, json=body or None)).status_code == 503:
            self.retries += 1
            NEVER_SET.wait(1)
        return response.raise_for_status().json()

    def pay(self, number: int, payment_id: str) -> Any:
        expires = "never" if number % 2 else "period_end"
        return self.call(
            "POST", f"/c{number}/credits", id=payment_id, amount_usd=5, expires=expires
        )

    def replace_key(self, number: int) -> None:
        key_hash = self.call("GET", f"/c{number}/key")["key_hash"]
        self.call("POST", f"/c{number}/key/replace", key_hash=key_hash)

    def measure(self, work: Callable[[], object]) -> tuple[float, float]:
        """Return the daemon's CPU time and the elapsed time."""
        started = time.perf_counter()
        return measure_cpu(self.pid, work), time.perf_counter() - started

    def measure_route(self, name: str, number: int) -> tuple[float, float]:
        """Measure one of `ROUTES`, in their order, for a subscriber who has an even number."""
        NEVER_SET.wait(0 if name.startswith("read") else 2)  # for the default write rate
        return self.measure(lambda: ROUTES[name](self, number))


ROUTES: dict[str, Callable[[Api, int], object]] = {
    "read a page": lambda api, number: api.call("GET", f"?after=c{number}"),
    "read a customer": lambda api, number: api.call("GET", f"/c{number}"),
    "read a key": lambda api, number: api.call("GET", f"/c{number}/key"),
    "create": lambda api, number: api.call("POST", "", id=f"new-{number}", plan="pro"),
    "upgrade": lambda api, number: api.call("PATCH", f"/c{number}", plan="team"),
    "prepaid credit": lambda api, number: api.pay(number + 1, "first"),
    "pack": lambda api, number: api.pay(number, "first"),
    "refund": lambda api, number: api.call("POST", f"/c{number}/refunds", id="back", amount_usd=1),
    "refill": lambda api, number: api.call("POST", f"/c{number}/refills", id="again"),
    "replace a key": Api.replace_key,
}


@contextmanager
def run_daemon(
    servers: Servers, size: int, *, embedded: bool, source: Path = ROOT
) -> Iterator[Api]:
    """Give two lists half of the customers each, and run an idle daemon with default settings."""
    command = servers.configure((), embedded=embedded)
    config, log = Path(command[-1]), servers.folder / "daemon.log"
    head = config.read_text()
    environment = servers.environment | {"BENCH_API_TOKEN": TOKEN}
    options: dict[str, Any] = {"env": environment, "cwd": source, "stdout": subprocess.DEVNULL}
    members: list[str] = []
    for half in range(size // 2), range(size // 2, size):
        members.append(f"secret/customers-{half.start}")
        config.write_text(head + SETTINGS.format(members=members))
        rows = (f"c{number},{'credit,5' if number % 2 else 'pro,'}" for number in half)
        text = "\n".join(("member,plan,limit", *rows))
        subprocess.run(
            [*command, "customer", "import", "-"], input=text, text=True, check=True, **options
        )
    subprocess.run([*command, "run", "--once"], stderr=subprocess.DEVNULL, check=True, **options)
    config.write_text(config.read_text().replace("writes_per_minute = 6000\n", ""))
    with (
        log.open("w") as stderr,
        subprocess.Popen([*command, "run"], stderr=stderr, **options) as daemon,
    ):
        try:
            wait_until(lambda: has_resynced(log), 0.5)
            url = f"http://{re.findall(r'"address":"([^"]+)"', log.read_text())[0]}"
            headers = {"Authorization": f"Bearer {TOKEN}"}
            with httpx.Client(base_url=url, headers=headers, timeout=60) as http:
                yield Api(http, daemon.pid, [*command], options)
        finally:
            daemon.terminate()


def measure_routes(api: Api) -> Iterator[str]:
    """Print each route's medians, and yield each limit that is exceeded."""
    for name in ROUTES:
        times = [api.measure_route(name, 2 * number) for number in range(SAMPLES)]
        cpu, elapsed = map(statistics.median, zip(*times, strict=True))
        print(f"{name:20}{cpu:8.3f}{elapsed:10.3f}", flush=True)
        if name.startswith("read") and cpu > MAX_READ_SECONDS:
            yield f"to {name} takes more than {MAX_READ_SECONDS} CPU seconds"


def measure_commands(api: Api) -> None:
    """Print the CPU time of `customer credit`, beside that of another change of one customer."""
    commands = {
        "customer set": "set c{0} --plan team",
        "customer credit": "credit c{0} --amount 5 --expires period_end --id command",
    }
    for name, arguments in commands.items():
        times = [
            time_command(
                [*api.command, "customer", *arguments.format(number).split()], **api.options
            )
            for number in range(2 * SAMPLES, 4 * SAMPLES, 2)
        ]
        elapsed, cpu = map(statistics.median, zip(*times, strict=True))
        print(f"{name:20}{cpu:8.3f}{elapsed:10.3f}", flush=True)


def measure_payments(api: Api, size: int) -> Iterator[str]:
    """Print the time for simultaneous payments in both lists, and yield what is wrong with them."""
    numbers = range(size // 2 - PAYMENTS // 2, size // 2 + PAYMENTS // 2)
    before = [api.call("GET", f"/c{number}")["limit_usd"] for number in numbers]
    with ThreadPoolExecutor(PAYMENTS) as pool:
        cpu, elapsed = api.measure(lambda: [*pool.map(api.pay, numbers, ["burst"] * PAYMENTS)])
        after = [*pool.map(lambda number: api.call("GET", f"/c{number}")["limit_usd"], numbers)]
    print(f"{f'{PAYMENTS} payments at once':20}{cpu:8.2f}{elapsed:10.2f}  ({api.retries} retries)")
    if elapsed > MAX_PAYMENTS_SECONDS or after != [limit + 5 for limit in before]:
        yield f"the payments were not all counted once within {MAX_PAYMENTS_SECONDS} seconds"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--customers", type=int, default=100)
    parser.add_argument("--store", choices=("embedded", "vault"), default="embedded")
    arguments = parser.parse_args()
    size = arguments.customers
    with (
        start_servers() as servers,
        run_daemon(servers, size, embedded=arguments.store == "embedded") as api,
    ):
        print(f"{'seconds':20}{'CPU':>8}{'elapsed':>10}")
        failures = [*measure_routes(api), *measure_payments(api, size)]
        measure_commands(api)
    if failures:
        raise SystemExit("\n".join(failures))


if __name__ == "__main__":
    main()
