"""What thousands of customers cost: their first keys, a round of rotations, and an idle daemon.

python -m bench.customers --members 10000

Meanwhile a few customers call OpenRouter with the key that Vault serves, daemons are killed, and new
customers sign up.
"""

from __future__ import annotations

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

from bench.servers import FIELD, Servers, servers
from tests.support.programs import find_program
from tests.support.servers.vault_cluster import VaultCluster

GROUP = """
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
key = {{ limit = 20.0, limit_reset = "monthly" }}
"""
CALM = 'every = "30d"'
ROUND = 'every = "30s"\nmin_age = "29s"\ngrace = "1h"'
PER_SECRET = 5000
PAUSE = threading.Event()
CHANCE = random.Random(7)  # noqa: S311 - no secret depends on it


class Shop:
    """Customers, and what the benchmark does to them."""

    def __init__(self, place: Servers) -> None:
        self.place = place
        self.kv = hvac.Client(place.vault, token=place.vault_token).secrets.kv.v2
        self.http = httpx.Client(timeout=60)
        self.refused: list[str] = []
        self.calls = 0
        self._names = 0

    def fill(self, members: int) -> None:
        names = [f"c{number:05}" for number in range(members)]
        for path, some in (
            ("customers", names[:PER_SECRET]),
            ("more-customers", names[PER_SECRET:]),
        ):
            settings = {name: {"state": "active", "limit": 20 + len(name)} for name in some}
            self.kv.create_or_update_secret(path, settings)

    def key(self, name: str) -> str | None:
        try:
            read = self.kv.read_secret_version(
                f"customer-keys/{name}", raise_on_deleted_version=True
            )
        except hvac.exceptions.InvalidPath:
            return None
        found: str = read["data"]["data"][FIELD]
        return found

    def sign_up(self, name: str) -> float:
        """Add a customer, and return the seconds until its key is in Vault."""
        url = f"{self.place.vault}/v1/secret/data/more-customers"
        headers = {
            "X-Vault-Token": self.place.vault_token,
            "Content-Type": "application/merge-patch+json",
        }
        self.http.patch(url, headers=headers, json={"data": {name: {}}}).raise_for_status()
        began = time.perf_counter()
        while self.key(name) is None:
            PAUSE.wait(0.05)
        return time.perf_counter() - began

    def consume(self, members: int, over: threading.Event) -> None:
        """Call OpenRouter as random customers, each with the key that Vault serves now."""
        client = httpx.Client(timeout=60)
        while not over.is_set():
            name = f"c{CHANCE.randrange(members):05}"
            if key := self.key(name):
                headers = {"Authorization": f"Bearer {key}"}
                answer = client.get(f"{self.place.openrouter}/key", headers=headers)
                self.calls += 1
                if answer.status_code != 200:
                    self.refused.append(name)
            PAUSE.wait(0.02)


class Daemon:
    def __init__(self, place: Servers, name: str, policy: str, watch: str) -> None:
        self._path = place.folder / f"{name}.toml"
        command = place.configure(())
        head = Path(command[-1]).read_text().replace("audit.jsonl", f"{name}.jsonl")
        head = head.replace("6000", "6000\nwrites_per_day = 1000000")
        self._path.write_text(head + GROUP.format(policy=policy, watch=watch))
        self._command = [*command[:-1], str(self._path), "run"]
        self._environment = place.environment
        self._log = (place.folder / f"{name}.log").open("a")
        self.start()

    def start(self) -> None:
        self.process = subprocess.Popen(
            self._command, env=self._environment, stderr=self._log, stdout=subprocess.DEVNULL
        )

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def usage(self) -> tuple[float, float]:
        """Return the seconds of processor time so far, and the MiB of memory."""
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(") ")[2].split()
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        ticks = int(fields[11]) + int(fields[12])
        memory = int(status.partition("VmRSS:")[2].split()[0]) / 1024
        return ticks / os.sysconf("SC_CLK_TCK"), memory


def served(place: Servers, *daemons: str) -> int:
    """Return how many customers got a key from some daemons, by their audit trails."""
    trails = [place.folder / f"{name}.jsonl" for name in daemons]
    lines = [line for each in trails if each.exists() for line in each.read_text().splitlines()]
    whole = (line for line in lines if '"secret.publish"' in line and line.endswith("}"))
    events = (json.loads(line) for line in whole)
    found = {each["target"] for each in events if each["phase"] == "outcome"}
    return sum(each.startswith("customers/c") for each in found)  # and no new customers


def until(done: Callable[[], int], wanted: int, what: str, during: Callable[[], None]) -> float:
    """Wait until enough is done, telling how far it is; return the seconds that it took."""
    began = told = time.perf_counter()
    while (count := done()) < wanted:
        during()
        PAUSE.wait(1)
        if time.perf_counter() - told > 15:
            told = time.perf_counter()
            print(f"    {count} of {wanted} {what} after {told - began:.0f} s", flush=True)
    return time.perf_counter() - began


@contextmanager
def on_raft() -> Iterator[Servers]:
    """Give a simulated OpenRouter, and a real Vault that stores on disk as in production."""
    binary = find_program("vault")
    with ExitStack() as stack:
        place = stack.enter_context(servers())
        cluster = stack.enter_context(VaultCluster(binary, place.folder, 1, raft=True))
        yield Servers(
            place.folder,
            place.openrouter,
            place.management_key,
            cluster.address,
            cluster.root_token,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--members", type=int, default=10_000)
    members = parser.parse_args().members
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that nothing is left running
    with on_raft() as place, ExitStack() as daemons:
        shop, over = Shop(place), threading.Event()
        shop.fill(members)
        print(f"{members} customers")
        one = Daemon(place, "one", CALM, "1m")
        daemons.callback(one.kill)
        took = until(lambda: served(place, "one"), members, "first keys", lambda: None)
        print(f"  first keys          {took:7.0f} s   {members / took:.0f} a second", flush=True)
        PAUSE.wait(65)
        before = one.usage()[0]
        PAUSE.wait(50)
        used, memory = one.usage()
        print(f"  idle                {(used - before) / 0.5:7.2f} % of a processor")
        print(f"  memory              {memory:7.0f} MiB", flush=True)
        one.kill()

        consumer = threading.Thread(target=shop.consume, args=(members, over))
        consumer.start()
        two = [Daemon(place, name, ROUND, "1m") for name in "ab"]
        for each in two:
            daemons.callback(each.kill)
        latencies: list[float] = []

        def trouble() -> None:
            if not served(place, "a", "b"):
                return
            latencies.append(shop.sign_up(f"new-{len(latencies)}"))
            if CHANCE.random() < 0.01:
                victim = CHANCE.choice(two)
                victim.kill()
                victim.start()

        took = until(lambda: served(place, "a", "b"), members, "rotations", trouble)
        for each in two:
            each.kill()
        over.set()
        consumer.join()
        latencies.sort()
        middle, worst = latencies[len(latencies) // 2], latencies[-1]
        print(f"  a round, 2 daemons  {took:7.0f} s   {members / took:.0f} a second")
        print(f"  sign-up to key      {middle:7.1f} s   at most {worst:.1f} s, of {len(latencies)}")
        print(f"  calls refused       {len(shop.refused):7}     of {shop.calls}")


if __name__ == "__main__":
    main()
