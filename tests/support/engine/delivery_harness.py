"""The engine's harness for a target with `files` and hooks, and the faults of its deliveries."""

from collections.abc import Callable
from copy import replace
from dataclasses import dataclass, field
from typing import Any

from rotator.core.keys.model import NewKeySpec
from rotator.core.model.request import OperatorRequest
from rotator.core.target import HookInfo, Target
from rotator.engine.context import Context
from rotator.engine.fleet import Fleet
from rotator.engine.operations.deliver import deliver_key, finish_emergency
from rotator.engine.operations.emergency import stop_leak
from rotator.engine.operations.rollback import roll_back_key
from rotator.engine.operations.rotate import rotate_key
from rotator.engine.resync import resync
from rotator.errors import TransientError
from rotator.secret import Secret
from tests.support.engine.delivery_invariants import DeliveryChecker, format_file
from tests.support.engine.faults import (
    HOUR,
    OUTAGE_DURATION,
    Effect,
    Fault,
    for_a_while,
    later,
    out_of_band,
)
from tests.support.engine.harness import PATH, EngineHarness, operation, target
from tests.support.engine.invariants import FIELD, BrokenInvariantError
from tests.support.fakes.applications import PUSH, RESTART, FakeApplications
from tests.support.fakes.faults import Faults

FILES = ("/app/.env", "/app/worker.env")


@dataclass
class DeliveryHarness(EngineHarness):
    """A harness whose target has imported its application's key, and delivers each later key.

    Attributes:
        hooks: the target's hooks.
        imported_key: the plaintext of the key that the application had before.
    """

    targets: tuple[Target, ...] = field(default_factory=lambda: (replace(target(), files=FILES),))
    hooks: tuple[HookInfo, ...] = (RESTART, PUSH)

    def set_up_applications(self) -> None:
        self.applications = FakeApplications({"app": self.hooks})
        self.delivery = DeliveryChecker(self.checker, self.applications)
        minted = self.account.make(NewKeySpec("imported", limit=50.0, limit_reset="daily"))
        self.imported_key = minted.secret.reveal()
        self.vault.put(PATH, {"OTHER": "stays", FIELD: self.imported_key})
        self.applications.pushed["app"] = minted.key.hash
        for path in self.targets[0].files:
            self.applications.write(path, format_file(self.imported_key))

    def connect_applications(self, context: Context, faults: Faults) -> Context:
        return self.delivery.connect(context, faults, lambda _: True)

    def check_steady_state(self) -> None:
        super().check_steady_state()
        if problem := self.delivery.why_not_delivered("app"):
            raise BrokenInvariantError(f"app did not converge: {problem}")

    def converge(self) -> None:
        """Converge, and first copy the served key into the files if the ledger advises that.

        A ledger that is lost during the imported key's rotation forgets that key, which has no
        marker. rotator then rightly leaves it in the files, and asks the operator to replace it.
        """
        ledger = self.ledger()
        imported = Secret(self.imported_key).sha256()
        is_known = ledger is None or any(
            key.hash == imported for key in (*ledger.list_tracked_keys(), *ledger.deleted)
        )
        if not is_known and ledger.failure and "Copy the served key" in ledger.failure.detail:
            for path in FILES:
                self.delivery.deploy(path, self.vault.current(PATH)[FIELD])
            self.command(deliver_key)
        super().converge()

    def command(self, work: Callable[..., Any], *arguments: object) -> Any:
        """Run an operator's command for the target in a new process, and return its outcome."""
        context = self.start_process(f"operator{self.new_id()}").context
        return work(operation(context, self.targets[0]), *arguments)


# What operators and deployments do.


def rotate(harness: DeliveryHarness) -> None:
    """An operator rotates the key."""
    harness.command(rotate_key, OperatorRequest())


def roll_back(harness: DeliveryHarness) -> None:
    """An operator serves the previous key again, if there is one."""
    ledger = harness.ledger()
    if ledger is not None and ledger.retiring:
        harness.command(roll_back_key, None)


def report_leak(harness: DeliveryHarness) -> None:
    """An operator reports the served key as leaked."""
    key_hash = harness.served_hash() or ""
    harness.exempt_keys.add(key_hash)
    harness.command(lambda command: finish_emergency(command, stop_leak(command, key_hash)))


def run_without_target(harness: DeliveryHarness) -> None:
    """A process runs once with a configuration that lacks the target."""
    process = harness.start_process(f"stranger{harness.new_id()}")
    context = replace(process.context, fleet=Fleet.for_targets(()))
    resync(harness.delivery.connect(context, process.faults, lambda _: False), ())


def deploy_imported_key(harness: DeliveryHarness) -> None:
    """A deployment writes the key from before rotator back into a file."""
    harness.delivery.deploy(FILES[0], harness.imported_key)


def _deploy_and_expect_repair(harness: DeliveryHarness) -> None:
    """A deployment writes the imported key back. The file must work again after the next resync."""
    deploy_imported_key(harness)

    def check() -> None:
        if not any(map(harness.account.accepts, harness.applications.keys_in(FILES[0]))):
            raise BrokenInvariantError(f"{FILES[0]} was not repaired")

    later(harness, HOUR + OUTAGE_DURATION, check)


def _deploy_on_each_restart(harness: DeliveryHarness) -> None:
    """For a while, the restart hook is a deployment that writes the imported key back."""
    harness.applications.on_restart = lambda _: deploy_imported_key(harness)
    later(harness, 6 * HOUR, lambda: setattr(harness.applications, "on_restart", lambda _: None))


def _hide_file(harness: DeliveryHarness) -> None:
    harness.applications.unreadable.add(FILES[1])
    later(harness, 6 * HOUR, harness.applications.unreadable.clear)


def _failing(name: str) -> Callable[[EngineHarness, str, bool, Effect], Any]:
    """Return an interceptor that fails each call with a name."""

    def intercept(_harness: EngineHarness, call: str, _is_write: bool, effect: Effect) -> Any:
        if call == name:
            raise TransientError("application", call, "failed")
        return effect()

    return intercept


def _failing_beside_a_stranger(harness: DeliveryHarness, number: int) -> None:
    """The push hook fails for hours, while a process without the target runs from time to time."""
    for_a_while(_failing("hook.push"), 6 * HOUR)(harness, number)
    for hours in (2, 3, 5):
        later(harness, hours * HOUR, lambda: run_without_target(harness))


def is_delivery_call(call: str) -> bool:
    """Return whether a call reads or updates a file, or runs a hook."""
    return call.startswith(("files.", "hook."))


def _is_step(call: str) -> bool:
    """Return whether a call changes an application. No claim is held, so a command can run."""
    return is_delivery_call(call) and call != "files.inspect"


DELIVERY_FAULTS: tuple[Fault, ...] = (
    Fault("files read-only", for_a_while(_failing("files.replace"), 6 * HOUR), _is_step),
    Fault("restart fails", for_a_while(_failing("hook.restart"), 6 * HOUR), _is_step),
    Fault("push fails beside a stranger", _failing_beside_a_stranger, _is_step),
    Fault("file unreadable", out_of_band(_hide_file)),
    Fault("old key deployed", out_of_band(_deploy_and_expect_repair)),
    Fault("old key deployed by the hook", out_of_band(_deploy_on_each_restart), _is_step),
    Fault("run without the target", out_of_band(run_without_target)),
    Fault("overtaken by a rotation", out_of_band(rotate), _is_step),
    Fault("overtaken by a rollback", out_of_band(roll_back), _is_step),
    Fault("overtaken by a leak response", out_of_band(report_leak), _is_step),
    Fault("delivered again", out_of_band(lambda harness: harness.command(deliver_key)), _is_step),
)
"""The rows that the fault table has only for a target with `files` and hooks."""
