"""A target in each stage of its life: brought there by one program, to be taken on by another one."""

from __future__ import annotations

import json
import signal
import subprocess
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

from sandbox.consumers import ConsumerFleet, ConsumerTarget
from sandbox.faults import Fault, FaultKind
from tests.support.forkserver import Process
from tests.support.stand import FIELD, Stand, eventually

KEYS = "/api/v1/keys"

PATIENT = 'every = "30d"\ngrace = "1d"'
"""A policy under which an old key stays in its grace period."""

STAYING = {
    "in-drain": 'grace = "10ms"\ndrain = { quiet_for = "1d", deadline = "2d" }',
    "blocked": 'grace = "10ms"\ndrain = { quiet_for = "10ms", deadline = "10ms" }',
    # A look at the key allows its removal for half of the grace period: on a busy machine, longer than 1 s.
    "in-quarantine": 'grace = "8s"\ndrain = { quiet_for = "1s", deadline = "1d" }\nquarantine = "1d"',
}
"""By target, the policy under which its old key stays in a later stage."""

QUICK = """\
every = "30d"
grace = "2s"
drain = { quiet_for = "1s", deadline = "1d" }
quarantine = "1s"
"""
"""A policy under which an old key goes within seconds."""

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
"""Targets whose applications call all the time. Of the last three, a process dies in a change."""

TARGETS = (*CALLING, "blocked", "foreign", "refused")

FIRST = "first-key"
"""A target whose first key is being made when the daemon is killed."""

CUSTOMERS = ("customers/active", "customers/suspended", "customers/ended", "customers/over")

GROUP = """
[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/apps/customers/{member}"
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
"""How each target that no process holds is: its state, or the stage of its old key if all is well."""

BEHIND = timedelta(seconds=295)
"""How far the services' clock is behind until the next program comes; five minutes are too much.

Then it is put right, so that the claims of the killed processes are over, which are good for four
minutes: on a slow machine no other process must run out of time.
"""


@dataclass(frozen=True, slots=True)
class Program:
    """The command line of a release over a stand.

    Attributes:
        stand: the services and the configuration.
        folder: the release's files, None for today's.
    """

    stand: Stand
    folder: Path | None = None

    def start(self, *words: str, python: str | None = None) -> Process:
        path = {} if self.folder is None else {"PYTHONPATH": str(self.folder)}
        return self.stand.start(*words, python=python, **path)

    def run(self, *words: str, python: str | None = None) -> subprocess.CompletedProcess[str]:
        """Run a command to its end."""
        (done,) = finished([self.start(*words, python=python)])
        return done

    def do(self, *commands: str) -> None:
        """Run commands side by side; each must succeed."""
        for done in finished([self.start(*command.split()) for command in commands]):
            assert done.returncode == 0, f"{done.args}: {done.stdout}{done.stderr}"

    def stages(self) -> dict[str, str]:
        """What `status` says, as in `STAGES`."""
        targets = json.loads(self.run("status", "--json", "--all").stdout)["targets"]
        return {
            each["name"]: each["retiring"][0]["stage"] if each["state"] == "ok" else each["state"]
            for each in targets
            if each["name"] in STAGES
        }


def finished(
    running: Iterable[Process],
) -> list[subprocess.CompletedProcess[str]]:
    """Wait for processes, and return what they said."""
    said = [(each, *each.communicate(timeout=240)) for each in running]
    return [
        subprocess.CompletedProcess(each.args, each.returncode, out, err) for each, out, err in said
    ]


@dataclass(frozen=True, slots=True)
class Scene:
    """One configuration and state for two programs.

    Attributes:
        stand: the services and the configuration.
        daemon: lines of the daemon's table.
        customers: whether both programs know customers.
    """

    stand: Stand
    daemon: str
    customers: bool

    @property
    def everyone(self) -> tuple[str, ...]:
        """All targets but the one that comes last."""
        return (*TARGETS, *(CUSTOMERS if self.customers else ()))

    @property
    def calling(self) -> tuple[str, ...]:
        """The targets whose applications call all the time."""
        return (*CALLING, *(CUSTOMERS[:1] if self.customers else ()))

    def configure(self, policy: str, *targets: str, staying: bool = False) -> None:
        """Write the configuration, with or without the policies of `STAYING`."""
        apart = STAYING if staying else {}
        tables = [
            f'[policy.{name}]\nevery = "30d"\nmin_age = "10ms"\n{lines}\n[[target]]\n'
            f'name = "{name}"\nsecret = "secret/apps/{name}"\npolicy = "{name}"\n'
            for name, lines in apart.items()
        ]
        self.stand.write(
            [name for name in targets if name not in apart],
            policy,
            daemon=self.daemon,
            timeout="30s",
            claim_timeout="4m",
            more=(GROUP if self.customers else "") + "".join(tables),
        )

    def applications(self) -> ConsumerFleet:
        """One application for each target that calls; it holds a key for less than `QUICK` allows."""
        return ConsumerFleet(
            [ConsumerTarget(name, "secret", f"apps/{name}", FIELD) for name in self.calling],
            openrouter_url=self.stand.sandbox.openrouter_url,
            vault_url=self.stand.sandbox.vault_url,
            vault_token=self.stand.sandbox.vault_token,
            rate=5,
            cache_for=0.3,
        )

    def begin(self, program: Program) -> Process:
        """Let a daemon make the first key of each target, and return the daemon."""
        stand = self.stand
        stand.times.shift = -BEHIND
        stand.put(stand.make_key(), "blocked")
        stand.put("a value that is no key", "foreign")
        if self.customers:
            names = [name.removeprefix("customers/") for name in CUSTOMERS]
            stand.sandbox.vault.write("customers", {name: {} for name in names})
        self.configure(PATIENT, *TARGETS, staying=True)
        daemon = program.start("run")
        paths, secrets = {f"apps/{name}" for name in self.everyone}, stand.sandbox.vault.secrets
        eventually(lambda: paths <= secrets.keys() or daemon.poll() is not None, "first keys", 120)
        assert daemon.poll() is None, daemon.communicate()
        return daemon

    def bring_to_stages(self, program: Program, daemon: Process) -> None:
        """Bring each target to its stage, and kill what is left of the program."""
        stand, account = self.stand, self.stand.sandbox.account
        first = {name: stand.served(name) for name in self.everyone if name != "foreign"}
        # The wait after spending has grown starts by the later clock, so it would last `BEHIND` longer.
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
            eventually(partial(self.looked_at, name), f"a look at the old key of {name}", 120)
        self.configure(PATIENT, *TARGETS, FIRST, staying=True)
        self.kill(partial(told_to_reload, daemon), method="POST", path=KEYS)

        account.set_disabled(stand.served("refused"), disabled=True)
        program.do(
            "rollback rolled-back",
            "hold on-hold --why incident",
            *(("member suspend suspended", "member end ended") if self.customers else ()),
        )
        written = "/v1/secret/data/apps/{}"
        refused = Fault(
            kind=FaultKind.ERROR, status=403, method="POST", path=written.format("failing")
        )
        stand.sandbox.faults.add(refused)
        assert program.run("rotate", "failing").returncode == 1
        self.kill(partial(program.start, "retire", "disabling"), method="PATCH", path=f"{KEYS}/*")
        self.kill(partial(program.start, "rotate", "created"), method="GET", path="/api/v1/key")
        writes = written.format("published")
        self.kill(partial(program.start, "rotate", "published"), method="POST", path=writes)
        stand.times.shift = timedelta()

    def kill(self, act: Callable[[], Process], *, method: str, path: str) -> None:
        """Let a process act, and kill it while it waits for the answer to a call that took effect."""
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
        """The ledger of each target."""
        prefix, vault = "rotator/targets/", self.stand.sandbox.vault
        paths = [path for path in list(vault.secrets) if path.startswith(prefix)]
        return {path.removeprefix(prefix): vault.read(path)["data"] for path in paths}

    def looked_at(self, target: str) -> str | None:
        """When the use of a target's old key was last looked at."""
        found: str | None = self.ledgers()[target]["retiring"][0]["looked_at"]
        return found

    def unfinished(self) -> list[str]:
        """The targets for which something is left to do. Release 1 called a claim `pending`."""
        return [
            name
            for name, ledger in self.ledgers().items()
            if any(map(ledger.get, ("pending", "claim", "retiring", "failure", "hold")))
        ]


def told_to_reload(daemon: Process) -> Process:
    daemon.send_signal(signal.SIGHUP)
    return daemon
