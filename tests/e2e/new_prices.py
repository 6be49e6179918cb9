"""``python -m tests.e2e.new_prices CUSTOMERS``: plans get new prices beside release 2.

Customers on four plans have their keys in a real Vault. One daemon of today's program knows the
plans; one of release 2 follows the same customers and knows none, as in a rolling update. Then the
prices change. What each daemon does to the account is read from what it sends.
"""

from __future__ import annotations

import re
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from rotator.core.keys.marker import parse_marker
from sandbox.server import Sandbox
from tests.compatibility.history import HistoryMissingError, unpack
from tests.e2e.harness import Client, Done, Running, eventually
from tests.e2e.proxy import Answer, Forward, Proxy, Request
from tests.support.paths import ROOT
from tests.support.programs import find_program
from tests.support.servers.vault_server import VaultServer

PLANS = {"free": 5.0, "starter": 20.0, "pro": 50.0, "team": 200.0}
GROUP_LIMIT = 20.0
"""What release 2 would give to everybody whose plan it does not know."""

DEARER, CHEAPER, FAR_CHEAPER = 60.0, 15.0, 100.0
"""The new prices of `pro`, `starter` and `team`."""

CONFIG = """\
instance = "shop"
[openrouter]
base_url = "{openrouter}"
management_key = {{ env = "SHOP_MANAGEMENT_KEY" }}
writes_per_minute = {writes_per_minute}
writes_per_day = 1000000
timeout = "20s"
[vault]
address = "{vault}"
auth = {{ method = "token", token = {{ env = "SHOP_VAULT_TOKEN" }} }}
state = "secret/rotator"
timeout = "20s"
[daemon]
heartbeat = "{heartbeat}"
watch = "{watch}"
[audit]
path = "{folder}/audit.jsonl"
[policy.standard]
cron = "0 12 29 2 *"  # no rotation disturbs the count
[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/keys/{{member}}"
key = {{ limit = {limit}, limit_reset = "monthly" }}
"""


@dataclass(frozen=True, slots=True)
class Wanted:
    """What a run is to be: by default with a daemon's own intervals."""

    customers: int
    writes_per_minute: int = 1200
    heartbeat: str = "15s"
    watch: str = "1m"
    patience: float = 1800.0


@dataclass(frozen=True, slots=True)
class Change:
    """A limit that a process set."""

    at: float
    by: str
    key: str
    limit: float | None
    listings: int
    """How many key listings that process had begun by then."""


@dataclass(slots=True)
class Ear:
    """Hears at a proxy which limits a process sets, and how often it lists the account."""

    name: str
    changes: list[Change]
    listings: int = 0

    def __call__(self, request: Request, forward: Forward) -> Answer | None:
        answer = forward()
        if request.method == "PATCH" and "limit" in request.json and answer.status == 200:
            key = request.route.rpartition("/")[2]
            self.changes.append(
                Change(time.monotonic(), self.name, key, request.json["limit"], self.listings)
            )
        if request.method == "GET" and request.route.endswith("/keys"):
            self.listings += "offset=0" in request.path or "offset" not in request.path
        return answer


class Program:
    """A release of rotator with its own configuration, on the state that all of them share."""

    def __init__(self, shop: Shop, name: str, release: Path) -> None:
        self.name, self.folder = name, shop.folder / f"of-{name.replace(' ', '-')}"
        self.folder.mkdir()
        self.ear = Ear(name, shop.changes)
        self._shop = shop
        self._proxy = shop.stack.enter_context(Proxy(shop.sandbox.openrouter_url, record=False))
        self._proxy.meddle = self.ear
        self._environment = {
            "SHOP_VAULT_TOKEN": shop.vault.root_token,
            "SHOP_MANAGEMENT_KEY": shop.sandbox.management_key,
            "PYTHONPATH": str(release),
        }
        self._count = 0

    def configure(self, plans: Mapping[str, float]) -> None:
        wanted = self._shop.wanted
        text = CONFIG.format(
            openrouter=self._proxy.url,
            vault=self._shop.vault_url,
            folder=self.folder,
            limit=GROUP_LIMIT,
            writes_per_minute=wanted.writes_per_minute,
            heartbeat=wanted.heartbeat,
            watch=wanted.watch,
        )
        text += "".join(
            f'[group.plan.{name}]\nlimit = {price}\nlimit_reset = "monthly"\n'
            for name, price in plans.items()
        )
        (self.folder / "config.toml").write_text(text, encoding="utf-8")

    def start(self, *arguments: str) -> Running:
        self._count += 1
        config = f"{self.folder}/config.toml"
        running = Running(
            ["--config", config, *arguments],
            self._environment,
            self.folder / f"{self._count:03}",
            fork=False,
            module=self._shop.program,
        )
        self._shop.stack.callback(running.kill)  # nothing to a process that has ended
        return running

    def run(self, *arguments: str) -> Done:
        return self.start(*arguments).wait(self._shop.wanted.patience)

    def listed(self) -> None:
        """Wait until it has looked at the whole account, and done what follows."""
        wanted = self.ear.listings + 2
        enough = lambda: self.ear.listings >= wanted  # noqa: E731
        eventually(enough, "a listing", self._shop.wanted.patience, pause=0.2)

    def rosters_written(self) -> int:
        """How often this program wrote down who the customers are, by its audit trail."""
        trail = (self.folder / "audit.jsonl").read_text(encoding="utf-8")
        return sum('"members.change"' in line for line in trail.splitlines())


@dataclass
class Shop:
    """The services, and the customers. Use it as a context manager."""

    wanted: Wanted
    folder: Path
    binary: Path
    changes: list[Change] = field(default_factory=list)
    stack: ExitStack = field(default_factory=ExitStack)
    sandbox: Sandbox = field(default_factory=lambda: Sandbox(with_vault=False))
    program: tuple[str, ...] = ("rotator",)

    def __enter__(self) -> Self:
        self.stack.enter_context(self.sandbox)
        self.vault = VaultServer(self.binary)
        self.stack.callback(self.vault.close)
        self.vault.start()
        self.vault_url = self.vault.address
        token = {"X-Vault-Token": self.vault.root_token}
        patches = {"Content-Type": "application/merge-patch+json"}
        self.client = Client(self.vault.address, token)
        self.service = Client(self.vault.address, token | patches)
        self.stack.callback(self.client.close)
        self.stack.callback(self.service.close)
        return self

    def __exit__(self, *_: object) -> None:
        self.stack.close()

    def sign_up(self) -> dict[str, str]:
        """Write each customer's plan as a sign-up service does, and return it."""
        plans = list(PLANS)
        chosen = {f"c{n:05}": plans[n % len(plans)] for n in range(self.wanted.customers)}
        data = {name: {"plan": plan} for name, plan in chosen.items()}
        status, said = self.client.call("POST", "/v1/secret/data/customers", {"data": data})
        assert status == 200, said
        return chosen

    def change(self, data: Mapping[str, Mapping[str, str]]) -> None:
        """Write settings of some customers as a sign-up service does."""
        status, said = self.service.call("PATCH", "/v1/secret/data/customers", {"data": data})
        assert status == 200, said

    def served(self) -> int:
        """How many customers have a key in Vault."""
        status, found = self.client.call("GET", "/v1/secret/metadata/keys?list=true")
        return len(found["data"]["keys"]) if status == 200 else 0

    def keys(self) -> dict[str, dict[str, Any]]:
        """Each customer's key, as the account has it."""
        found = {}
        for key in self.sandbox.account.all_keys():
            marker = parse_marker(key["name"])
            if marker is not None and not key["deleted"]:
                found[marker.target.partition("/")[2]] = key
        return found


class Run:
    """One run, step by step. Each says how long it took; `problems` has what went wrong."""

    def __init__(self, shop: Shop, release: Path, say: Callable[[str], None]) -> None:
        self.shop, self.say = shop, say
        self.problems: list[str] = []
        self.prices = dict(PLANS)
        self.stale_until: dict[str, int] = {}
        """By plan, the last of release 2's key listings at which it may still have the old price."""
        self.today = Program(shop, "today", ROOT)
        self.before = Program(shop, "release 2", release)

    def whole(self) -> None:
        shop, wanted = self.shop, self.shop.wanted
        self.plans = shop.sign_up()
        self.today.configure(self.prices)
        self.before.configure({})
        began = time.monotonic()
        self.daemon = self.today.start("run")
        eventually(
            lambda: shop.served() >= wanted.customers, "first keys", wanted.patience, pause=1
        )
        self.tell("first keys", len(self.plans), time.monotonic() - began)
        self.spend()
        self.update()
        self.raise_price()
        self.lower_price_for_few()
        self.lower_price_for_many()
        self.today.listed()
        self.before.listed()
        self.judge()
        for daemon in (self.daemon, self.neighbour):
            done = daemon.stop(wanted.patience)
            if done.code != 0:
                self.problems.append(f"a daemon ended with {done.code}: {done.err[-1000:]}")

    def tell(self, what: str, number: int, seconds: float) -> None:
        pace = 60 * number / self.shop.wanted.writes_per_minute
        self.say(f"{what:24} {number:6} keys in {seconds:6.1f} s; by the pace {pace:6.1f} s")

    def on(self, plan: str) -> list[str]:
        return [name for name, each in self.plans.items() if each == plan]

    def spend(self) -> None:
        """A few on `starter` and many on `team` spend more than what these will cost."""
        keys, account = self.shop.keys(), self.shop.sandbox.account
        starter, team = self.on("starter"), self.on("team")
        self.few = starter[: max(1, len(self.plans) // 50)]
        self.many = team[: len(team) * 3 // 4]
        for names, usd in ((self.few, 17.0), (self.many, 120.0), (self.on("pro")[::2], 30.0)):
            for name in names:
                account.spend(keys[name]["hash"], usd)

    def update(self) -> None:
        """Release 2 begins beside today's daemon, and changes customers, too.

        Somebody who buys a plan meanwhile, of which release 2 knows nothing, has a key all the same.
        """
        began = time.monotonic()
        self.neighbour = self.before.start("run")
        self.before.listed()
        written = self.before.rosters_written()
        self.suspended = self.on("free")[0]
        for words in (("add", "late"), ("suspend", self.suspended)):
            done = self.before.run("member", *words)
            if done.code != 0:
                self.problems.append(f"release 2: member {words}: {done.out}{done.err}")
        self.shop.change({"new": {"plan": "pro"}})
        self.plans["new"] = "pro"
        keys = self.shop.keys
        eventually(
            lambda: "new" in set(keys()),
            "a new customer's key",
            self.shop.wanted.patience,
            pause=0.5,
        )
        self.say(
            f"release 2 is there after {time.monotonic() - began:.0f} s, "
            f"and wrote the roster {self.before.rosters_written() - written} times"
        )

    def change_price(self, plan: str, price: float) -> float:
        """Write it into the configuration of today's daemon, and return when it was told."""
        self.prices[plan] = price
        self.today.configure(self.prices)
        began = time.monotonic()
        self.daemon.reload(self.shop.wanted.patience)
        return began

    def wrong(self, plan: str) -> list[str]:
        """Who on a plan has a key with another limit than the plan's."""
        keys = self.shop.keys()
        return [name for name in self.on(plan) if keys[name]["limit"] != self.prices[plan]]

    def follow(self, plan: str, began: float, what: str) -> None:
        """Wait until each key of a plan has its price."""
        within = self.shop.wanted.patience
        # Release 2 reads the roster once a heartbeat, so its next listing can come first.
        self.stale_until[plan] = self.before.ear.listings + 1
        try:
            eventually(lambda: not self.wrong(plan), what, within, pause=1)
        except AssertionError:
            self.problems.append(f"{what}: {len(self.wrong(plan))} keys never had the new limit")
        self.tell(what, len(self.on(plan)), time.monotonic() - began)

    def raise_price(self) -> None:
        self.follow("pro", self.change_price("pro", DEARER), "a higher price")

    def lower_price_for_few(self) -> None:
        self.follow("starter", self.change_price("starter", CHEAPER), "a lower price")
        self.told(self.few[0])

    def lower_price_for_many(self) -> None:
        """Too many would be stopped: all wait for a person, and a note says so."""
        began = self.change_price("team", FAR_CHEAPER)
        waits = lambda: "rotator release customers" in self.daemon.err  # noqa: E731
        try:
            eventually(waits, "a note that many wait", 60, pause=0.2)
        except AssertionError:
            self.problems.append(
                "many are stopped by a lower price, and nothing waits for a person"
            )
        self.today.listed()
        if lowered := set(self.many) - set(self.wrong("team")):
            self.problems.append(f"{len(lowered)} were cut off without a person: {min(lowered)}")
        self.say(
            f"{'too many at once':24} {len(self.many):6} wait, after {time.monotonic() - began:.0f} s"
        )
        began = time.monotonic()
        done = self.today.run("release", "customers")
        if done.code != 0:
            self.problems.append(f"release customers: {done.out}{done.err}")
        self.follow("team", began, "released by a person")
        self.told(self.many[0])

    def told(self, name: str) -> None:
        """See that the program says until when a customer is refused."""
        done = self.today.run("status", f"customers/{name}")
        if "nothing until" not in done.out:
            self.problems.append(f"{name} is refused, and status says: {done.out}{done.err}")

    def judge(self) -> None:
        """Compare the account with the plans, and with what each program did to it."""
        keys = self.shop.keys()
        for plan, price in self.prices.items():
            if wrong := self.wrong(plan):
                found = Counter(keys[name]["limit"] for name in wrong)
                self.problems.append(f"{plan} is {price:g}, and keys have {dict(found)}")
        off = [name for name, key in keys.items() if key["disabled"] and name != self.suspended]
        if off:
            self.problems.append(f"{len(off)} keys are off: {off[:5]}")
        said = self.daemon.err + self.neighbour.err
        told = set(re.findall(r"target customers/(\S+) has spent 100 %", said))
        refused = {name for name, key in keys.items() if key["limit_remaining"] <= 0}
        if silent := refused - {self.suspended} - told:
            self.problems.append(f"{len(silent)} are refused without a word: {min(silent)}")
        self.say(f"{'refused, and said so':24} {len(refused):6} customers")
        names = {key["hash"]: name for name, key in keys.items()}
        back: Counter[str] = Counter()
        for change in self.shop.changes:
            plan = self.plans.get(names.get(change.key, ""), "")
            old = self.prices.get(plan) != PLANS.get(plan)
            may_be_stale = (
                change.by == self.before.ear.name
                and change.listings <= self.stale_until.get(plan, 0)
            )
            back[change.by] += old and change.limit == PLANS[plan] and not may_be_stale
        for by, number in back.items():
            if number:
                self.problems.append(f"{by} set {number} limits back to an old price")
        made = Counter(change.by for change in self.shop.changes)
        self.say(f"limits set: {dict(made)}; back to an old price: {sum(back.values())}")


def new_prices(
    wanted: Wanted, vault: Path, release: Path, folder: Path, say: Callable[[str], None]
) -> list[str]:
    """Run it, and return what went wrong."""
    with Shop(wanted, folder, vault) as shop:
        run = Run(shop, release, say)
        run.whole()
        return run.problems


def run_with_vault(
    work: Callable[[Path, Path, Callable[[str], None]], list[str]], well: str
) -> int:
    """Do something with a real Vault in a new folder, and print figures and problems.

    Returns:
        0 if there are no problems.
    """
    vault = find_program("vault")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that all processes are ended
    folder = Path(tempfile.mkdtemp(prefix="rotator-customers-"))
    try:
        problems = work(vault, folder, lambda line: print(line, flush=True))
    except HistoryMissingError as error:
        print(error)
        return 2
    for problem in problems:
        print(f"WRONG: {problem}")
    if problems:
        print(f"the evidence is in {folder}")
        return 1
    shutil.rmtree(folder)
    print(well)
    return 0


def main(arguments: list[str]) -> int:
    """Run with so many customers."""
    wanted = Wanted(int(arguments[0]) if arguments else 5000)
    return run_with_vault(
        lambda vault, folder, say: new_prices(wanted, vault, unpack(2, folder), folder, say),
        "every customer has what the plan says",
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
