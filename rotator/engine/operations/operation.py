"""The arguments that operations share: the target, the operator, the deadline and a key prefix."""

from collections.abc import Callable
from datetime import timedelta

from rotator.core.formatting import format_age
from rotator.core.ledger.model import Ledger
from rotator.core.target import Target
from rotator.engine.context import Context
from rotator.engine.storage.audit import audit_command
from rotator.errors import RotatorError
from rotator.structs import Frozen

_STOP_CHECK_SECONDS = 0.2


class Operation(Frozen):
    """One operator's request for one target. Create it with `Operation.start`.

    Attributes:
        operator: who requested the operation, as ``account@host``.
        timeout: the seconds after which the operation gives up.
        deadline: the monotonic time at which the timeout ends.
        on_progress: receives a line for the operator whenever the operation has to wait.
    """

    context: Context
    target: Target
    operator: str
    timeout: float
    deadline: float
    on_progress: Callable[[str], None]

    @classmethod
    def start(
        cls,
        context: Context,
        target: Target,
        *,
        operator: str,
        timeout: float,
        on_progress: Callable[[str], None] = lambda _: None,
    ) -> Operation:
        """Return an operation whose timeout starts now."""
        deadline = context.clock.monotonic() + timeout
        return cls(context, target, operator, timeout, deadline, on_progress)

    @property
    def name(self) -> str:
        """The target's name."""
        return self.target.name

    def audit(self, command: str, detail: str = "", key: str | None = None) -> None:
        """Record in the audit trail who requested the operation.

        `detail` is free text such as the command's flags, and `key` is the hash of the key
        concerned.

        Raises:
            AuditUnavailableError: the event could not be written.
        """
        audit_command(self.context, command, self.name, self.operator, detail, key)

    def report_progress(self, message: str) -> None:
        """Send a line about the target to the operator."""
        self.on_progress(f"{self.name}: {message}")

    def report_wait(self, reason: str) -> None:
        """Tell the operator what the operation waits for, and until when at most."""
        clock = self.context.clock
        at = clock.now() + timedelta(seconds=self.deadline - clock.monotonic())
        until = f"until {at:%H:%M:%S} UTC, {format_age(self.timeout)} after its start"
        self.report_progress(f"waiting: {reason.rstrip('.')}. The command keeps trying {until}.")

    def reason_to_give_up(self, next_wait: float) -> str | None:
        """Return why the operation must end instead of waiting for `next_wait` seconds, or None."""
        if self.context.is_stopping():
            return "asked to stop"
        if self.context.clock.monotonic() + next_wait > self.deadline:
            return f"not done within {self.timeout:.0f} s"
        return None

    def sleep(self, seconds: float) -> None:
        """Sleep, but return early if the process is asked to stop."""
        clock = self.context.clock
        wake_at = clock.monotonic() + seconds
        with self.context.show_wait(f"{self.name}: waiting to try again"):
            while not self.context.is_stopping() and (remaining := wake_at - clock.monotonic()) > 0:
                clock.sleep(min(_STOP_CHECK_SECONDS, remaining))


class UnknownKeyError(RotatorError):
    """A hash prefix matches none of the target's keys, or more than one."""


def resolve_key_prefix(target: Target, ledger: Ledger, prefix: str, *, served: bool = True) -> str:
    """Return the full hash of the only key in the target's ledger that matches a prefix.

    Args:
        served: whether the served key may match, in addition to the retiring keys.

    Raises:
        UnknownKeyError: no key matches, or more than one.
    """
    candidates = {entry.hash for entry in ledger.retiring}
    if served and ledger.served is not None:
        candidates.add(ledger.served.hash)
    matches = [key_hash for key_hash in candidates if key_hash.startswith(prefix.lower())]
    if len(matches) != 1:
        kind = "key" if served else "old key"
        quantity = f"no {kind}" if not matches else f"more than one {kind}"
        problem = f"{target.name} has {quantity} whose hash begins with {prefix!r}"
        raise UnknownKeyError(f"{problem}; `rotator status {target.name}` shows them")
    return matches[0]
