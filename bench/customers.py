"""Measure thousands of customers: their first keys, an idle daemon and a round of rotations.

python -m bench.customers --members 10000

During the round of rotations, some customers call OpenRouter with their served key, daemons are
killed at random, and new customers sign up.
"""

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx
import hvac

from bench.servers import FIELD, Servers, start_servers
from tests.support.programs import find_program
from tests.support.servers.vault_cluster import VaultCluster

GROUP_TEMPLATE = """
[daemon]
heartbeat = "2s"
watch = "{watch}"
max_dead = "100%"
[policy.standard]
{policy}
[[group]]
name = "customers"
members = ["secret/customers", "secret/more-customers"]
secret = "secret/customer-keys/{{member}}"
policy = "standard"
key = {{ limit = 20.0, limit_reset = "monthly" }}
"""
IDLE_POLICY = 'every = "30d"'
ROTATING_POLICY = 'every = "30s"\nmin_age = "29s"\ngrace = "1h"'
CUSTOMERS_PER_LIST = 5000
NEVER_SET = threading.Event()
RANDOM = random.Random(7)  # noqa: S311 - not used for secrets


class CustomerLoad:
    """Simulates the customers and the sign-up service."""

    def __init__(self, services: Servers) -> None:
        self.services = services
        self.kv = hvac.Client(services.vault, token=services.vault_token).secrets.kv.v2
        self.http = httpx.Client(timeout=60)
        self.rejected: list[str] = []
        self.calls = 0
        self._names = 0

    def write_lists(self, count: int) -> None:
        """Write `count` customers to the two customer lists."""
        names = [f"c{number:05}" for number in range(count)]
        for path, listed_names in (
            ("customers", names[:CUSTOMERS_PER_LIST]),
            ("more-customers", names[CUSTOMERS_PER_LIST:]),
        ):
            settings = {name: {"state": "active", "limit": 20 + len(name)} for name in listed_names}
            self.kv.create_or_update_secret(path, settings)

    def read_key(self, name: str) -> str | None:
        """Return a customer's served key, or None if the customer has no key yet."""
        try:
            response = self.kv.read_secret_version(
                f"customer-keys/{name}", raise_on_deleted_version=True
            )
        except hvac.exceptions.InvalidPath:
            return None
        key: str = response["data"]["data"][FIELD]
        return key

    def sign_up(self, name: str) -> float:
        """Add a customer, and return the seconds until its key is in Vault."""
        url = f"{self.services.vault}/v1/secret/data/more-customers"
        headers = {
            "X-Vault-Token": self.services.vault_token,
            "Content-Type": "application/merge-patch+json",
        }
        self.http.patch(url, headers=headers, json={"data": {name: {}}}).raise_for_status()
        started = time.perf_counter()
        while self.read_key(name) is None:
            NEVER_SET.wait(0.05)
        return time.perf_counter() - started

    def consume(self, count: int, stopped: threading.Event) -> None:
        """Call OpenRouter as random customers with their served keys, until `stopped` is set."""
        client = httpx.Client(timeout=60)
        while not stopped.is_set():
            name = f"c{RANDOM.randrange(count):05}"
            if key := self.read_key(name):
                headers = {"Authorization": f"Bearer {key}"}
                response = client.get(f"{self.services.openrouter}/key", headers=headers)
                self.calls += 1
                if response.status_code != 200:
                    self.rejected.append(name)
            NEVER_SET.wait(0.02)


class Daemon:
    """A ``rotator run`` process with its own configuration, log and audit trail."""

    def __init__(self, services: Servers, name: str, policy: str, watch: str) -> None:
        self._path = services.folder / f"{name}.toml"
        command = services.configure(())
        head = Path(command[-1]).read_text().replace("audit.jsonl", f"{name}.jsonl")
        head = head.replace("6000", "6000\nwrites_per_day = 1000000")
        self._path.write_text(head + GROUP_TEMPLATE.format(policy=policy, watch=watch))
        self._command = [*command[:-1], str(self._path), "run"]
        self._environment = services.environment
        self._log = (services.folder / f"{name}.log").open("a")
        self.start()

    def start(self) -> None:
        self.process = subprocess.Popen(
            self._command, env=self._environment, stderr=self._log, stdout=subprocess.DEVNULL
        )

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def usage(self) -> tuple[float, float]:
        """Return the daemon's CPU time in seconds and its resident memory in MiB."""
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(") ")[2].split()
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        ticks = int(fields[11]) + int(fields[12])
        memory = int(status.partition("VmRSS:")[2].split()[0]) / 1024
        return ticks / os.sysconf("SC_CLK_TCK"), memory


def count_served_customers(services: Servers, *daemons: str) -> int:
    """Count the original customers for whom the daemons' audit trails record a published key."""
    trails = [services.folder / f"{name}.jsonl" for name in daemons]
    lines = [line for trail in trails if trail.exists() for line in trail.read_text().splitlines()]
    complete_lines = (line for line in lines if '"secret.publish"' in line and line.endswith("}"))
    events = (json.loads(line) for line in complete_lines)
    targets = {event["target"] for event in events if event["phase"] == "outcome"}
    return sum(target.startswith("customers/c") for target in targets)  # Excludes new sign-ups.


def wait_for_count(
    count_done: Callable[[], int], goal: int, label: str, on_poll: Callable[[], None]
) -> float:
    """Poll until `count_done` reaches `goal`, print progress, and return the elapsed seconds."""
    started = last_printed = time.perf_counter()
    while (count := count_done()) < goal:
        on_poll()
        NEVER_SET.wait(1)
        if time.perf_counter() - last_printed > 15:
            last_printed = time.perf_counter()
            print(f"    {count} of {goal} {label} after {last_printed - started:.0f} s", flush=True)
    return time.perf_counter() - started


@contextmanager
def start_raft_servers() -> Iterator[Servers]:
    """Yield a simulated OpenRouter, and a real Vault with Raft storage on disk as in production."""
    binary = find_program("vault")
    with ExitStack() as stack:
        services = stack.enter_context(start_servers())
        cluster = stack.enter_context(VaultCluster(binary, services.folder, 1, raft=True))
        yield Servers(
            services.folder,
            services.openrouter,
            services.management_key,
            cluster.address,
            cluster.root_token,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--members", type=int, default=10_000)
    customer_count = parser.parse_args().members
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # Unwind, to stop the child processes.
    with start_raft_servers() as services, ExitStack() as daemons:
        customers, stopped = CustomerLoad(services), threading.Event()
        customers.write_lists(customer_count)
        print(f"{customer_count} customers")
        first_daemon = Daemon(services, "one", IDLE_POLICY, "1m")
        daemons.callback(first_daemon.kill)
        seconds = wait_for_count(
            lambda: count_served_customers(services, "one"),
            customer_count,
            "first keys",
            lambda: None,
        )
        print(
            f"  first keys          {seconds:7.0f} s   {customer_count / seconds:.0f} a second",
            flush=True,
        )
        NEVER_SET.wait(65)
        before = first_daemon.usage()[0]
        NEVER_SET.wait(50)
        after, memory = first_daemon.usage()
        print(f"  idle                {(after - before) / 0.5:7.2f} % of a core")
        print(f"  memory              {memory:7.0f} MiB", flush=True)
        first_daemon.kill()

        consumer = threading.Thread(target=customers.consume, args=(customer_count, stopped))
        consumer.start()
        replicas = [Daemon(services, name, ROTATING_POLICY, "1m") for name in "ab"]
        for replica in replicas:
            daemons.callback(replica.kill)
        latencies: list[float] = []

        def sign_up_and_crash() -> None:
            if not count_served_customers(services, "a", "b"):
                return
            latencies.append(customers.sign_up(f"new-{len(latencies)}"))
            if RANDOM.random() < 0.01:
                victim = RANDOM.choice(replicas)
                victim.kill()
                victim.start()

        seconds = wait_for_count(
            lambda: count_served_customers(services, "a", "b"),
            customer_count,
            "rotations",
            sign_up_and_crash,
        )
        for replica in replicas:
            replica.kill()
        stopped.set()
        consumer.join()
        latencies.sort()
        median_latency, max_latency = latencies[len(latencies) // 2], latencies[-1]
        print(f"  a round, 2 daemons  {seconds:7.0f} s   {customer_count / seconds:.0f} a second")
        print(
            f"  sign-up to key      {median_latency:7.1f} s   at most {max_latency:.1f} s, of {len(latencies)}"
        )
        print(f"  calls rejected      {len(customers.rejected):7}     of {customers.calls}")


if __name__ == "__main__":
    main()
