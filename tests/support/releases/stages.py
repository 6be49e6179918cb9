"""One release leaves a target in each lifecycle stage, so that another release can take over."""

import json
import signal
import subprocess
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

from packaging.version import Version

from rotator.sandbox.consumers import ConsumerFleet, ConsumerTarget
from rotator.sandbox.faults import Fault, FaultKind
from tests.support.forkserver import Process
from tests.support.stand import FIELD, Stand, eventually

KEYS = "/api/v1/keys"

LONG_GRACE = 'every = "30d"\ngrace = "1d"'
"""A policy under which an old key stays in its grace period."""

STAGE_POLICIES = {
    "in-drain": 'grace = "10ms"\ndrain = { quiet_for = "1d", deadline = "2d" }',
    # The daemon looks up a blocked key again after half of `quiet_for`. If a lookup took longer
    # than that, the next one would always be due, and the daemon would loop. The deadline, which
    # cannot be shorter, passes while the scenario waits for the quarantine.
    "blocked": 'grace = "10ms"\ndrain = { quiet_for = "6s", deadline = "6s" }',
    # A lookup justifies a removal for half of the grace period. On a busy machine, that must be
    # more than one second.
    "in-quarantine": 'grace = "8s"\ndrain = { quiet_for = "1s", deadline = "1d" }\nquarantine = "1d"',
}
"""By target, a policy that keeps its old key in a later stage."""

QUICK = """\
every = "30d"
grace = "2s"
drain = { quiet_for = "1s", deadline = "1d" }
quarantine = "1s"
"""
"""A policy under which an old key is deleted within seconds."""

CALLING = (
    "in-grace",
    "in-drain",
    "in-quarantine",
    "rolled-back",
    "on-hold",
    "failing",
    "created",
    "published",
    "disabling",
)
"""Targets whose applications call continuously. The last three have an interrupted action."""

TARGETS = (*CALLING, "blocked", "foreign", "refused")

FIRST = "first-key"
"""A target whose first key is being created when the daemon is killed."""

CUSTOMERS = ("customers/active", "customers/suspended", "customers/ended", "customers/over")

GROUP = """
[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/apps/customers/{member}"
policy = "standard"
key = { limit = 1.0, limit_reset = "monthly", over_limit = "disable" }
"""

STAGES = {
    "in-grace": "grace",
    "in-drain": "drain",
    "in-quarantine": "quarantine",
    "blocked": "blocked",
    "rolled-back": "grace",
    "on-hold": "held",
    "failing": "failing",
    "foreign": "foreign",
    "refused": "refused",
    "customers/active": "grace",
    "customers/suspended": "suspended",
    "customers/ended": "ended",
    "customers/over": "over_limit",
}
"""For each target without a claim: its state, or its old key's stage if the state is `ok`."""

CLOCK_LAG = timedelta(seconds=295)
"""How far the services' clock lags until the second release takes over. The limit is five minutes.

The clock is then corrected, which expires the claims of the killed processes. Claims last four
minutes so that no other process times out on a slow machine.
"""


@dataclass(frozen=True, slots=True)
class Program:
    """The command line of one release.

    Attributes:
        stand: the services and the configuration.
        folder: the release's source, or None for this version.
    """

    stand: Stand
    folder: Path | None = None

    @property
    def customer_command(self) -> str:
        """The name of the command that manages customers, which was `member` before 0.5.0."""
        if self.folder is None:
            return "customer"
        release = self.folder.name.removeprefix("release-")
        return "member" if Version(release) < Version("0.5.0") else "customer"

    def start(self, *arguments: str, python: str | None = None) -> Process:
        path = {} if self.folder is None else {"PYTHONPATH": str(self.folder)}
        return self.stand.start(*arguments, python=python, **path)

    def run(self, *arguments: str, python: str | None = None) -> subprocess.CompletedProcess[str]:
        """Run a command and wait until it exits."""
        (result,) = wait_for_all([self.start(*arguments, python=python)])
        return result

    def run_shifted(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a command at the time of `stand.times`, instead of the system time."""
        seconds = self.stand.times.shift.total_seconds()
        program = f"""
from datetime import UTC, datetime, timedelta
from rotator.adapters.clock import SystemClock
from rotator.cli import main
SystemClock.now = lambda _: datetime.now(UTC) + timedelta(seconds={seconds})
main()
"""
        return self.run(*arguments, python=program)

    def do(self, *commands: str) -> None:
        """Run commands concurrently, and assert that each succeeds."""
        for result in wait_for_all([self.start(*command.split()) for command in commands]):
            assert result.returncode == 0, f"{result.args}: {result.stdout}{result.stderr}"

    def stages(self) -> dict[str, str]:
        """Return what `status` reports, in the format of `STAGES`."""
        targets = json.loads(self.run("status", "--json", "--all").stdout)["targets"]
        return {
            target["name"]: target["retiring"][0]["stage"]
            if target["state"] == "ok" or has_only_timing_findings(target)
            else target["state"]
            for target in targets
            if target["name"] in STAGES
        }


def has_only_timing_findings(target: dict[str, Any]) -> bool:
    """Return whether a target needs attention only for what depends on the machine's speed.

    An application may use an old key late, which 0.5.0 did not report. And a rollback does not wait
    for a slow listing of the attachments, but leaves them to the next run.
    """
    allowed = {"not_switched", "unguarded"} if target["name"] == "rolled-back" else {"not_switched"}
    findings = target["findings"] if target["state"] == "attention" else ()
    reasons = {finding["reason"] for finding in findings if finding["attention"]}
    return bool(reasons) and reasons <= allowed


def wait_for_all(
    processes: Iterable[Process],
) -> list[subprocess.CompletedProcess[str]]:
    """Wait for processes, and return their results."""
    outputs = [(process, *process.communicate(timeout=240)) for process in processes]
    return [
        subprocess.CompletedProcess(process.args, process.returncode, out, err)
        for process, out, err in outputs
    ]


@dataclass(frozen=True, slots=True)
class UpgradeScenario:
    """A configuration and a state that two releases share.

    Attributes:
        stand: the services and the configuration.
        daemon: TOML for the `[daemon]` table.
        customers: whether both releases support customers.
    """

    stand: Stand
    daemon: str
    customers: bool

    @property
    def all_targets(self) -> tuple[str, ...]:
        """All targets except `FIRST`, which is added last."""
        return (*TARGETS, *(CUSTOMERS if self.customers else ()))

    @property
    def calling(self) -> tuple[str, ...]:
        """The targets whose applications call continuously."""
        return (*CALLING, *(CUSTOMERS[:1] if self.customers else ()))

    def configure(self, policy: str, *targets: str, stage_policies: bool = False) -> None:
        """Write the configuration, optionally with the policies of `STAGE_POLICIES`."""
        own_policies = STAGE_POLICIES if stage_policies else {}
        tables = [
            f'[policy.{name}]\nevery = "30d"\nmin_age = "10ms"\n{lines}\n[[target]]\n'
            f'name = "{name}"\nsecret = "secret/apps/{name}"\npolicy = "{name}"\n'
            for name, lines in own_policies.items()
        ]
        self.stand.write(
            [name for name in targets if name not in own_policies],
            policy,
            daemon=self.daemon,
            timeout="30s",
            claim_timeout="4m",
            more=(GROUP if self.customers else "") + "".join(tables),
        )

    def applications(self) -> ConsumerFleet:
        """Return an application for each calling target. Its cache expires within any grace."""
        return ConsumerFleet(
            [ConsumerTarget(name, "secret", f"apps/{name}", FIELD) for name in self.calling],
            openrouter_url=self.stand.sandbox.openrouter_url,
            vault_url=self.stand.sandbox.vault_url,
            vault_token=self.stand.sandbox.vault_token,
            rate=5,
            cache_for=0.3,
        )

    def begin(self, program: Program) -> Process:
        """Start a daemon, wait until each target has its first key, and return the daemon."""
        stand = self.stand
        stand.times.shift = -CLOCK_LAG
        stand.put(stand.make_key(), "blocked")
        # A key that has spent something at an unknown time never counts as unused.
        stand.sandbox.account.add_delayed_spending(stand.served("blocked"), 0.01)
        stand.put("a value that is no key", "foreign")
        if self.customers:
            names = [name.removeprefix("customers/") for name in CUSTOMERS]
            stand.sandbox.vault.write("customers", {name: {} for name in names})
        self.configure(LONG_GRACE, *TARGETS, stage_policies=True)
        daemon = program.start("run")
        paths, secrets = {f"apps/{name}" for name in self.all_targets}, stand.sandbox.vault.secrets
        eventually(lambda: paths <= secrets.keys() or daemon.poll() is not None, "first keys", 120)
        assert daemon.poll() is None, daemon.communicate()
        return daemon

    def bring_to_stages(self, program: Program, daemon: Process) -> None:
        """Bring each target to its stage, and leave no process of the program running."""
        stand, account = self.stand, self.stand.sandbox.account
        first = {name: stand.served(name) for name in self.all_targets if name != "foreign"}
        # The wait after an increase in spending is measured from the later of the two clocks, so it
        # would last `CLOCK_LAG` longer. Calls that cost nothing avoid that wait.
        cost, account.completion_cost = account.completion_cost, 0.0
        daemon.send_signal(signal.SIGUSR1)
        for name, key in first.items():
            eventually(lambda: stand.served(name) != key, f"a second key of {name}", 120)  # noqa: B023
        if self.customers:
            over = stand.served("customers/over")
            account.spend(over, 2.0)
            eventually(lambda: not account.works(over), "a spent limit", 120)
        eventually(lambda: not account.works(first["in-quarantine"]), "a quarantine", 120)
        account.completion_cost = cost
        for name in ("in-drain", "blocked"):
            eventually(partial(self.looked_at, name), f"a lookup of the old key of {name}", 120)
        self.configure(LONG_GRACE, *TARGETS, FIRST, stage_policies=True)
        self.kill(partial(send_reload, daemon), method="POST", path=KEYS)

        account.set_disabled(stand.served("refused"), disabled=True)
        customer = program.customer_command
        program.do(
            "rollback rolled-back",
            "hold on-hold --why incident",
            *((f"{customer} suspend suspended", f"{customer} end ended") if self.customers else ()),
        )
        secret_path = "/v1/secret/data/apps/{}"
        forbidden = Fault(
            kind=FaultKind.ERROR, status=403, method="POST", path=secret_path.format("failing")
        )
        stand.sandbox.faults.add(forbidden)
        assert program.run("rotate", "failing").returncode == 1
        self.kill(partial(program.start, "retire", "disabling"), method="PATCH", path=f"{KEYS}/*")
        self.kill(partial(program.start, "rotate", "created"), method="GET", path="/api/v1/key")
        publish_path = secret_path.format("published")
        self.kill(partial(program.start, "rotate", "published"), method="POST", path=publish_path)
        stand.times.shift = timedelta()

    def kill(self, act: Callable[[], Process], *, method: str, path: str) -> None:
        """Start an action, and kill its process between a request's effect and the response."""
        faults = self.stand.sandbox.faults
        fault = faults.add(
            Fault(kind=FaultKind.LATENCY, seconds=600.0, effect=True, method=method, path=path)
        )
        process = act()
        eventually(lambda: faults.hits(fault) or process.poll() is not None, f"{path}", 120)
        process.kill()
        _, err = process.communicate()
        assert process.returncode == -signal.SIGKILL, err
        faults.clear()

    def ledgers(self) -> dict[str, dict[str, Any]]:
        """Return the ledger of each target."""
        prefix, vault = "rotator/targets/", self.stand.sandbox.vault
        paths = [path for path in list(vault.secrets) if path.startswith(prefix)]
        return {path.removeprefix(prefix): vault.read(path)["data"] for path in paths}

    def looked_at(self, target: str) -> str | None:
        """Return when the usage of a target's old key was last looked up."""
        looked_at: str | None = self.ledgers()[target]["retiring"][0]["looked_at"]
        return looked_at

    def unfinished(self) -> list[str]:
        """Return the targets with outstanding work. 0.1.0 called a claim `pending`."""
        return [
            name
            for name, ledger in self.ledgers().items()
            if any(map(ledger.get, ("pending", "claim", "retiring", "failure", "hold")))
        ]


def send_reload(daemon: Process) -> Process:
    daemon.send_signal(signal.SIGHUP)
    return daemon
