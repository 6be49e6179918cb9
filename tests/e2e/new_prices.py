"""``python -m tests.e2e.new_prices CUSTOMERS``: change the plans' limits beside the previous release.

Customers on four plans have their keys in a real Vault. A daemon of the current version knows the
plans. A daemon of the previous release manages the same customers, but its configuration has no
plans yet, as in a rolling update. Then the plans' limits change. A proxy for each daemon records
the limits that it sets.
"""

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
from rotator.sandbox.server import Sandbox
from tests.compatibility.history import PREVIOUS, HistoryMissingError, unpack
from tests.support.network.proxy import Forward, Proxy, Request, Response
from tests.support.paths import ROOT
from tests.support.processes.harness import CommandResult, JsonClient, RotatorProcess, eventually
from tests.support.programs import find_program
from tests.support.servers.vault_server import VaultServer
from tests.support.stand import ORGANIZATION_ID

PLANS = {"free": 5.0, "starter": 20.0, "pro": 50.0, "team": 200.0}
GROUP_LIMIT = 20.0
"""The limit that the previous release would give to every customer whose plan it does not know."""

RAISED_LIMIT, LOWERED_LIMIT, HALVED_LIMIT = 60.0, 15.0, 100.0
"""The new limits of `pro`, `starter` and `team`."""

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
policy = "standard"
key = {{ limit = {limit}, limit_reset = "monthly" }}
"""


@dataclass(frozen=True, slots=True)
class RunOptions:
    """The parameters of a run. The intervals default to those of the daemon."""

    customers: int
    writes_per_minute: int = 1200
    heartbeat: str = "15s"
    watch: str = "1m"
    timeout: float = 1800.0


@dataclass(frozen=True, slots=True)
class LimitWrite:
    """A key's limit that a process set."""

    at: float
    by: str
    key: str
    limit: float | None
    listings: int
    """How many key listings that process had started by then."""


@dataclass(slots=True)
class LimitRecorder:
    """Interceptor that records which limits a process sets, and how often it lists the keys."""

    name: str
    changes: list[LimitWrite]
    listings: int = 0

    def __call__(self, request: Request, forward: Forward) -> Response | None:
        response = forward()
        if request.method == "PATCH" and "limit" in request.json and response.status == 200:
            key = request.route.rpartition("/")[2]
            self.changes.append(
                LimitWrite(time.monotonic(), self.name, key, request.json["limit"], self.listings)
            )
        if request.method == "GET" and request.route.endswith("/keys"):
            self.listings += "offset=0" in request.path or "offset" not in request.path
        return response


class Program:
    """One release of rotator with its own configuration. All programs share the state in Vault."""

    def __init__(self, shop: Shop, name: str, release: Path) -> None:
        self.name, self.folder = name, shop.folder / f"of-{name.replace(' ', '-')}"
        self.folder.mkdir()
        self.recorder = LimitRecorder(name, shop.changes)
        self._shop = shop
        self._proxy = shop.stack.enter_context(Proxy(shop.sandbox.openrouter_url, record=False))
        self._proxy.meddle = self.recorder
        self._environment = {
            "SHOP_VAULT_TOKEN": shop.vault.root_token,
            "SHOP_MANAGEMENT_KEY": shop.sandbox.management_key,
            "PYTHONPATH": str(release),
        }
        self._count = 0

    def configure(self, plans: Mapping[str, float]) -> None:
        options = self._shop.options
        text = CONFIG.format(
            openrouter=self._proxy.url,
            vault=self._shop.vault_url,
            folder=self.folder,
            limit=GROUP_LIMIT,
            writes_per_minute=options.writes_per_minute,
            heartbeat=options.heartbeat,
            watch=options.watch,
        )
        text += "".join(
            f'[group.plan.{name}]\nlimit = {limit}\nlimit_reset = "monthly"\n'
            for name, limit in plans.items()
        )
        (self.folder / "config.toml").write_text(text, encoding="utf-8")

    def start(self, *arguments: str) -> RotatorProcess:
        self._count += 1
        config = f"{self.folder}/config.toml"
        process = RotatorProcess(
            ["--config", config, *arguments],
            self._environment,
            self.folder / f"{self._count:03}",
            fork=False,
            module=self._shop.program,
        )
        self._shop.stack.callback(process.kill)  # does nothing if the process has exited
        return process

    def run(self, *arguments: str) -> CommandResult:
        return self.start(*arguments).wait(self._shop.options.timeout)

    def wait_for_listing(self) -> None:
        """Wait for two more key listings, so that the daemon has acted on a complete one."""
        listings_needed = self.recorder.listings + 2
        enough = lambda: self.recorder.listings >= listings_needed  # noqa: E731
        eventually(enough, "a listing", self._shop.options.timeout, pause=0.2)

    def rosters_written(self) -> int:
        """Return how often this program wrote the roster, according to its audit trail."""
        trail = (self.folder / "audit.jsonl").read_text(encoding="utf-8")
        return sum('"members.change"' in line for line in trail.splitlines())


@dataclass
class Shop:
    """The services and the customer list. Use it as a context manager."""

    options: RunOptions
    folder: Path
    binary: Path
    changes: list[LimitWrite] = field(default_factory=list)
    stack: ExitStack = field(default_factory=ExitStack)
    sandbox: Sandbox = field(
        default_factory=lambda: Sandbox(with_vault=False, organization_id=ORGANIZATION_ID)
    )
    program: tuple[str, ...] = ("rotator",)

    def __enter__(self) -> Self:
        self.stack.enter_context(self.sandbox)
        self.vault = VaultServer(self.binary)
        self.stack.callback(self.vault.close)
        self.vault.start()
        self.vault_url = self.vault.address
        token = {"X-Vault-Token": self.vault.root_token}
        patches = {"Content-Type": "application/merge-patch+json"}
        self.client = JsonClient(self.vault.address, token)
        self.service = JsonClient(self.vault.address, token | patches)
        self.stack.callback(self.client.close)
        self.stack.callback(self.service.close)
        return self

    def __exit__(self, *_: object) -> None:
        self.stack.close()

    def sign_up(self) -> dict[str, str]:
        """Write the customer list as a sign-up service would, and return each customer's plan."""
        plans = list(PLANS)
        plan_by_customer = {
            f"c{number:05}": plans[number % len(plans)] for number in range(self.options.customers)
        }
        data = {name: {"plan": plan} for name, plan in plan_by_customer.items()}
        status, body = self.client.call("POST", "/v1/secret/data/customers", {"data": data})
        assert status == 200, body
        return plan_by_customer

    def change(self, data: Mapping[str, Mapping[str, str]]) -> None:
        """Update the settings of some customers, as a sign-up service would."""
        status, body = self.service.call("PATCH", "/v1/secret/data/customers", {"data": data})
        assert status == 200, body

    def served(self) -> int:
        """Return how many customers have a key in Vault."""
        status, body = self.client.call("GET", "/v1/secret/metadata/keys?list=true")
        return len(body["data"]["keys"]) if status == 200 else 0

    def keys(self) -> dict[str, dict[str, Any]]:
        """Return each customer's key as the account stores it."""
        keys = {}
        for key in self.sandbox.account.all_keys():
            marker = parse_marker(key["name"])
            if marker is not None and not key["deleted"]:
                keys[marker.target.partition("/")[2]] = key
        return keys


class PlanLimitScenario:
    """One run of the scenario. Each step logs its duration, and adds any failure to `problems`."""

    def __init__(self, shop: Shop, release: Path, log: Callable[[str], None]) -> None:
        self.shop, self.log = shop, log
        self.problems: list[str] = []
        self.limits = dict(PLANS)
        self.stale_until: dict[str, int] = {}
        """By plan, the last key listing at which the previous release may still use the old limit."""
        self.current = Program(shop, "today", ROOT)
        self.previous = Program(shop, "previous", release)

    def run(self) -> None:
        shop, options = self.shop, self.shop.options
        self.plans = shop.sign_up()
        self.current.configure(self.limits)
        self.previous.configure({})
        started = time.monotonic()
        self.daemon = self.current.start("run")
        eventually(
            lambda: shop.served() >= options.customers, "first keys", options.timeout, pause=1
        )
        self.log_duration("first keys", len(self.plans), time.monotonic() - started)
        self.spend()
        self.start_previous()
        self.raise_limit()
        self.lower_limit_for_few()
        self.lower_limit_for_many()
        self.current.wait_for_listing()
        self.previous.wait_for_listing()
        self.check_final_state()
        for daemon in (self.daemon, self.previous_daemon):
            result = daemon.stop(options.timeout)
            if result.code != 0:
                self.problems.append(f"a daemon exited with {result.code}: {result.err[-1000:]}")

    def log_duration(self, step: str, key_count: int, seconds: float) -> None:
        """Log how long a step took, and how long the rate limit requires at least."""
        minimum_seconds = 60 * key_count / self.shop.options.writes_per_minute
        self.log(
            f"{step:24} {key_count:6} keys in {seconds:6.1f} s; rate limit: at least {minimum_seconds:6.1f} s"
        )

    def customers_on(self, plan: str) -> list[str]:
        return [name for name, customer_plan in self.plans.items() if customer_plan == plan]

    def spend(self) -> None:
        """Let a few `starter` and many `team` customers spend more than their future limits."""
        keys, account = self.shop.keys(), self.shop.sandbox.account
        starter, team = self.customers_on("starter"), self.customers_on("team")
        self.few = starter[: max(1, len(self.plans) // 50)]
        self.many = team[: len(team) * 3 // 4]
        for names, usd in (
            (self.few, 17.0),
            (self.many, 120.0),
            (self.customers_on("pro")[::2], 30.0),
        ):
            for name in names:
                account.spend(keys[name]["hash"], usd)

    def start_previous(self) -> None:
        """Start the previous release next to the current daemon, and let it change customers, too.

        A customer who signs up meanwhile gets a key, although that daemon does not know the plan.
        """
        started = time.monotonic()
        self.previous_daemon = self.previous.start("run")
        self.previous.wait_for_listing()
        written = self.previous.rosters_written()
        self.suspended = self.customers_on("free")[0]
        for arguments in (("add", "late"), ("suspend", self.suspended)):
            result = self.previous.run("customer", *arguments)
            if result.code != 0:
                self.problems.append(
                    f"the previous release: customer {arguments}: {result.out}{result.err}"
                )
        self.shop.change({"new": {"plan": "pro"}})
        self.plans["new"] = "pro"
        keys = self.shop.keys
        eventually(
            lambda: "new" in set(keys()),
            "a new customer's key",
            self.shop.options.timeout,
            pause=0.5,
        )
        self.log(
            f"the previous release is running after {time.monotonic() - started:.0f} s, "
            f"and wrote the roster {self.previous.rosters_written() - written} times"
        )

    def change_limit(self, plan: str, limit: float) -> float:
        """Change a plan's limit, reload the current daemon, and return when the reload began."""
        self.limits[plan] = limit
        self.current.configure(self.limits)
        started = time.monotonic()
        self.daemon.reload(self.shop.options.timeout)
        return started

    def customers_with_wrong_limit(self, plan: str) -> list[str]:
        """Return the customers on a plan whose key does not have the plan's limit."""
        keys = self.shop.keys()
        return [
            name for name in self.customers_on(plan) if keys[name]["limit"] != self.limits[plan]
        ]

    def wait_for_limit(self, plan: str, started: float, step: str) -> None:
        """Wait until every key on a plan has the plan's limit."""
        within = self.shop.options.timeout
        # The other daemon reads the roster once a heartbeat, so its next listing can come first.
        self.stale_until[plan] = self.previous.recorder.listings + 1
        try:
            eventually(lambda: not self.customers_with_wrong_limit(plan), step, within, pause=1)
        except AssertionError:
            self.problems.append(
                f"{step}: {len(self.customers_with_wrong_limit(plan))} keys never had the new limit"
            )
        self.log_duration(step, len(self.customers_on(plan)), time.monotonic() - started)

    def raise_limit(self) -> None:
        self.wait_for_limit("pro", self.change_limit("pro", RAISED_LIMIT), "a higher limit")

    def lower_limit_for_few(self) -> None:
        self.wait_for_limit("starter", self.change_limit("starter", LOWERED_LIMIT), "a lower limit")
        self.check_status_shows_block(self.few[0])

    def lower_limit_for_many(self) -> None:
        """Check that a limit that would block many customers waits for an operator's release."""
        started = self.change_limit("team", HALVED_LIMIT)
        waits = lambda: "rotator release customers" in self.daemon.err  # noqa: E731
        try:
            eventually(waits, "the request for a release", 60, pause=0.2)
        except AssertionError:
            self.problems.append(
                "a lower limit blocks many customers without waiting for a release"
            )
        self.current.wait_for_listing()
        if lowered := set(self.many) - set(self.customers_with_wrong_limit("team")):
            self.problems.append(f"{len(lowered)} were blocked without a release: {min(lowered)}")
        self.log(
            f"{'too many blocked':24} {len(self.many):6} wait, after {time.monotonic() - started:.0f} s"
        )
        started = time.monotonic()
        result = self.current.run("release", "customers")
        if result.code != 0:
            self.problems.append(f"release customers: {result.out}{result.err}")
        self.wait_for_limit("team", started, "released by an operator")
        self.check_status_shows_block(self.many[0])

    def check_status_shows_block(self, name: str) -> None:
        """Check that `status` says until when a customer's requests are rejected."""
        result = self.current.run("status", f"customers/{name}")
        if "Requests are rejected until" not in " ".join(result.out.split()):
            self.problems.append(f"{name} is blocked, but status says: {result.out}{result.err}")

    def check_final_state(self) -> None:
        """Compare the keys with the plans, and check that no program restored an old limit."""
        keys = self.shop.keys()
        for plan, limit in self.limits.items():
            if wrong := self.customers_with_wrong_limit(plan):
                limits = Counter(keys[name]["limit"] for name in wrong)
                self.problems.append(f"{plan} is {limit:g}, and keys have {dict(limits)}")
        disabled = [
            name for name, key in keys.items() if key["disabled"] and name != self.suspended
        ]
        if disabled:
            self.problems.append(f"{len(disabled)} keys are disabled: {disabled[:5]}")
        logs = self.daemon.err + self.previous_daemon.err
        warned = set(re.findall(r"target customers/(\S+) has spent 100%", logs))
        blocked = {name for name, key in keys.items() if key["limit_remaining"] <= 0}
        if silent := blocked - {self.suspended} - warned:
            self.problems.append(f"{len(silent)} are blocked without a warning: {min(silent)}")
        self.log(f"{'blocked, with a warning':24} {len(blocked):6} customers")
        names = {key["hash"]: name for name, key in keys.items()}
        reverted: Counter[str] = Counter()
        for change in self.shop.changes:
            plan = self.plans.get(names.get(change.key, ""), "")
            limit_changed = self.limits.get(plan) != PLANS.get(plan)
            may_be_stale = (
                change.by == self.previous.recorder.name
                and change.listings <= self.stale_until.get(plan, 0)
            )
            reverted[change.by] += (
                limit_changed and change.limit == PLANS[plan] and not may_be_stale
            )
        for by, number in reverted.items():
            if number:
                self.problems.append(f"{by} set {number} limits back to an old limit")
        writes = Counter(change.by for change in self.shop.changes)
        self.log(f"limits set: {dict(writes)}; back to an old limit: {sum(reverted.values())}")


def run_plan_limit_scenario(
    options: RunOptions, vault: Path, release: Path, folder: Path, log: Callable[[str], None]
) -> list[str]:
    """Run the scenario, and return its problems."""
    with Shop(options, folder, vault) as shop:
        run = PlanLimitScenario(shop, release, log)
        run.run()
        return run.problems


def run_with_vault(
    scenario: Callable[[Path, Path, Callable[[str], None]], list[str]], success_message: str
) -> int:
    """Run a scenario with a real Vault in a new directory, and print its log and its problems.

    Returns:
        The exit code: 0 if there were no problems.
    """
    vault = find_program("vault")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that cleanup stops all processes
    folder = Path(tempfile.mkdtemp(prefix="rotator-customers-"))
    try:
        problems = scenario(vault, folder, lambda line: print(line, flush=True))
    except HistoryMissingError as error:
        print(error)
        return 2
    for problem in problems:
        print(f"FAILED: {problem}")
    if problems:
        print(f"the evidence is in {folder}")
        return 1
    shutil.rmtree(folder)
    print(success_message)
    return 0


def main(arguments: list[str]) -> int:
    """Run the scenario with the number of customers in the first argument."""
    options = RunOptions(int(arguments[0]) if arguments else 5000)
    return run_with_vault(
        lambda vault, folder, log: run_plan_limit_scenario(
            options, vault, unpack(PREVIOUS, folder), folder, log
        ),
        "every key has its plan's limit",
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
