"""One rotation whose process is killed with SIGKILL at a given step, and the recovery from that.

The configuration makes the key due only once the test is ready, and stops further rotations once
the new key is served. So no other rotation is in progress during the final checks, however slow the
machine is.
"""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rotator.sandbox.consumers import ConsumerFleet, Report
from tests.support.network.proxy import KillAtStep, Proxy, Request, pass_through
from tests.support.processes.harness import (
    CommandResult,
    Installation,
    eventually,
    has_open_intents,
)

TARGET = "billing"
NOT_DUE, DUE = '"1h"', '"4s"'
POLICY = {
    "every": NOT_DUE,
    "grace": '"2s"',
    "drain": '{ quiet_for = "1s", deadline = "60s", then = "keep" }',
    "quarantine": '"1s"',
}
DAEMON = {"claim_timeout": '"12s"', "resync": '"3s"', "heartbeat": '"1s"'}
TIMEOUT = "3s"
WAIT_SECONDS = 240.0
"""The timeout of each wait, in seconds. An idle machine needs a tenth of it."""
POLL_INTERVAL = 0.3
"""Seconds between polls. It is long because several of these rotations run concurrently."""

STEPS = (
    "claim the rotation",
    "mint",
    "verify",
    "publish",
    "promote",
    "claim the disable",
    "disable",
    "record the disable",
    "claim the delete",
    "delete",
    "record the delete",
)
"""Every step of a rotation that writes something or verifies the new key, in order."""

CLAIMS = {"rotate": "claim the rotation", "disable": STEPS[5], "delete": STEPS[8]}


class StepClassifier:
    """Maps a request to its step. A ledger write is classified by comparison with the last one."""

    def __init__(self, installation: Installation) -> None:
        self._management_key = installation.sandbox.management_key
        self._previous_ledger = installation.ledger(TARGET) or {}

    def __call__(self, request: Request) -> str | None:
        """Return the request's step, or None if it is not a step."""
        match request.method, request.route.split("/")[1:]:
            case "POST", ["api", "v1", "keys"]:
                return "mint"
            case "PATCH", ["api", "v1", "keys", _]:
                return "disable" if request.json["disabled"] else "enable"
            case "DELETE", ["api", "v1", "keys", _]:
                return "delete"
            case "GET", ["api", "v1", "key"]:
                return None if request.bearer == self._management_key else "verify"
            case "POST" | "PUT", ["v1", "secret", "data", _, "apps", _]:
                return "publish"
            case "POST" | "PUT", ["v1", "secret", "data", _, "state", "targets", _]:
                return self._classify_ledger_write(request.json["data"])
        return None

    def _classify_ledger_write(self, ledger: dict[str, Any]) -> str | None:
        before, self._previous_ledger = self._previous_ledger, ledger
        if ledger["claim"] is not None:
            kind = ledger["claim"]["kind"]
            return CLAIMS.get(kind, f"claim the {kind}")
        if ledger["served"]["hash"] != before["served"]["hash"]:
            return "promote"
        if len(ledger["retiring"]) < len(before["retiring"]):
            return "record the delete"
        if _count_disabled(ledger) > _count_disabled(before):
            return "record the disable"
        return None  # This only records a lookup of a key that is still in use.


def _count_disabled(ledger: dict[str, Any]) -> int:
    return sum(entry["disabled_at"] is not None for entry in ledger["retiring"])


@dataclass(frozen=True, slots=True)
class RecoveryResult:
    """The state after the recovery.

    Attributes:
        steps: the steps that were seen until the kill, each once, with the fatal step last.
        first, served: the hashes of the key that was served before and after the rotation.
        problems: what `Installation.leftovers` returned.
        consumers: the consumers' report.
        stopped: the result of the last daemon.
        audit: the path of the audit trail.
        logs: the standard error of all processes.
    """

    steps: tuple[str, ...]
    first: str | None
    served: str | None
    problems: tuple[str, ...]
    consumers: Report
    stopped: CommandResult
    audit: Path
    logs: str


def rotate_and_kill(
    installation: Installation, openrouter: Proxy, vault: Proxy, step: str | None, after: bool
) -> RecoveryResult:
    """Start a rotation, kill the daemon at a step, restart it, and wait until it is idle.

    Args:
        installation: an installation that reaches its services through the two proxies.
        openrouter, vault: the proxies.
        step: the step at which to kill the daemon, or None to let the rotation finish.
        after: whether the server processes the request first, so that only the response is lost.
    """
    daemon = installation.start("run")
    _wait_for(lambda: installation.is_idle(TARGET), "a first key")
    first = installation.served(TARGET).hash
    killer = KillAtStep(StepClassifier(installation), step, after, daemon.kill)
    openrouter.meddle = vault.meddle = killer
    installation.configure(every=DUE)
    daemon.reload(WAIT_SECONDS)
    with ConsumerFleet(
        [installation.consumer_of(TARGET)],
        openrouter_url=installation.sandbox.url,
        vault_url=installation.real_vault.address,
        vault_token=installation.real_vault.root_token,
        rate=5,
        cache_for=0.3,
    ) as fleet:

        def rotated() -> bool:
            return installation.served(TARGET).hash != first

        _wait_for(lambda: killer.triggered or rotated(), "another key, or the fatal step")
        if rotated():
            installation.configure(every=NOT_DUE)
            daemon.reload(WAIT_SECONDS)
        if step is not None:
            _wait_for(lambda: killer.triggered and not daemon.alive(), "the fatal step")
            openrouter.meddle = vault.meddle = pass_through
            due = not rotated()
            installation.configure(every=DUE if due else NOT_DUE)
            daemon = installation.start("run")
            _wait_for(rotated, "another key")
            if due:
                installation.configure(every=NOT_DUE)
                daemon.reload(WAIT_SECONDS)
        _wait_for(
            lambda: installation.is_idle(TARGET) and not installation.leftovers(TARGET),
            "a clean end",
        )
        served, problems = installation.served(TARGET).hash, installation.leftovers(TARGET)
        _wait_for(lambda: not has_open_intents(installation.audit), "an outcome for every intent")
        stopped = daemon.stop(WAIT_SECONDS)
    return RecoveryResult(
        steps=tuple(dict.fromkeys(killer.steps_seen)),
        first=first,
        served=served,
        problems=tuple(problems),
        consumers=fleet.report(),
        stopped=stopped,
        audit=installation.audit,
        logs=installation.logs(),
    )


def _wait_for(probe: Callable[[], bool], what: str) -> None:
    eventually(probe, what, WAIT_SECONDS, pause=POLL_INTERVAL)
