"""Fault injection: every port call of a simulated process passes through one `Faults`."""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Any

from rotator.errors import (
    AuditUnavailableError,
    OutcomeUnknownError,
    RejectedError,
    RotatorError,
    TransientError,
    UnauthorizedError,
)


class Kind(StrEnum):
    """A fault that affects one call. The values are also seeds of the simulator.

    Some ports read the state back after a lost response, to find out whether the write took effect.
    That read succeeds unless the fault is `UNSETTLED`.

    Attributes:
        DIE_BEFORE: the process is killed before the call takes effect.
        DIE_AFTER: the process is killed after the call took effect.
        ERROR: HTTP 503.
        LIMITED: HTTP 429.
        REFUSED: HTTP 400.
        FORBIDDEN: HTTP 403.
        UNAUTHORISED: HTTP 401.
        ANSWER_LOST: the call takes effect, but its response is lost.
        UNSETTLED: the call takes effect, but both its response and the read-back are lost.
        NO_EFFECT_LOST: the call has no effect and gets no response.
        LATE: the write gets no response, and takes effect after `Faults.late_by`.
        VERY_LATE: like `LATE`, but after `Faults.very_late_by`.
        SLOW: the process stalls for `Faults.slow_by` before the call takes effect.
        SLOW_AFTER: the process stalls between the effect and the response.
    """

    DIE_BEFORE = "die_before"
    DIE_AFTER = "die_after"
    ERROR = "error"
    LIMITED = "limited"
    REFUSED = "refused"
    FORBIDDEN = "forbidden"
    UNAUTHORISED = "unauthorised"
    ANSWER_LOST = "answer_lost"
    UNSETTLED = "unsettled"
    NO_EFFECT_LOST = "no_effect_lost"
    LATE = "late"
    VERY_LATE = "very_late"
    SLOW = "slow"
    SLOW_AFTER = "slow_after"


_LOST = frozenset({Kind.ANSWER_LOST, Kind.UNSETTLED, Kind.NO_EFFECT_LOST})
_DELAYED = frozenset({Kind.LATE, Kind.VERY_LATE})


def next_write(kind: Kind) -> Callable[[str, str, bool], Kind | None]:
    """Return a `Faults.choose` callback that injects a fault into the next write only."""
    pending = [kind]
    return lambda _service, _name, is_write: pending.pop() if is_write and pending else None


def nth(call: str, number: int, kind: Kind) -> Callable[[str, str, bool], Kind | None]:
    """Return a `Faults.choose` callback that injects a fault into the nth call with a name."""
    matches = []

    def choose(service: str, name: str, is_write: bool) -> Kind | None:
        if f"{service}.{name}" == call:
            matches.append(call)
            if len(matches) == number:
                return kind
        return None

    return choose


class ProcessDeath(BaseException):
    """Simulates a killed process. It is a `BaseException`, so no error handler catches it."""


@dataclass
class DelayedEffects:
    """Writes that are still in flight, shared by all simulated processes.

    Attributes:
        effects: each pending effect, with the time at which it is applied.
        after_each: called after each effect was applied.
    """

    effects: list[tuple[datetime, Callable[[], object]]] = field(default_factory=list)
    after_each: Callable[[], None] = lambda: None

    def next_at(self) -> datetime | None:
        """Return when the next effect is due, or None."""
        return min((at for at, _ in self.effects), default=None)

    def land(self, now: datetime) -> None:
        """Apply the effects that are due. Errors are dropped, because no caller is waiting."""
        due = [entry for entry in self.effects if entry[0] <= now]
        self.effects = [entry for entry in self.effects if entry[0] > now]
        for _, effect in due:
            with contextlib.suppress(RotatorError):
                effect()
            self.after_each()


@dataclass
class Faults:
    """Records the port calls of one process, and injects faults into selected calls.

    Attributes:
        now: returns the true time.
        sleep: advances the time during a slow call.
        plan: the fault to inject, by call number (starting at 1).
        choose: selects the fault for a call that is not in `plan`. It receives the service, the
            call's name and whether the call is a write.
        calls: the names of all calls so far.
        hit: the faults that were injected, as (call name, kind).
        late: the writes that are still in flight.
        before_each: called before every call, with the same arguments as `choose`.
        intercept: executes every call that reaches the service, and may return another response. It
            receives the arguments of `choose`, followed by the call's effect.
        after_each: called after every call that took effect.
        late_by: the delay of a `Kind.LATE` write.
        very_late_by: the delay of a `Kind.VERY_LATE` write.
        slow_by: the duration of a slow call.
    """

    now: Callable[[], datetime]
    sleep: Callable[[float], None]
    plan: dict[int, Kind] = field(default_factory=dict)
    choose: Callable[[str, str, bool], Kind | None] = lambda *_: None
    calls: list[str] = field(default_factory=list)
    hit: list[tuple[str, Kind]] = field(default_factory=list)
    late: DelayedEffects = field(default_factory=DelayedEffects)
    before_each: Callable[[str, str, bool], None] = lambda *_: None
    intercept: Callable[[str, str, bool, Callable[[], Any]], Any] = lambda *call: call[-1]()
    after_each: Callable[[], None] = lambda: None
    late_by: timedelta = timedelta(seconds=5)
    very_late_by: timedelta = timedelta(minutes=15)
    slow_by: timedelta = timedelta(minutes=10)

    def call[T](
        self,
        service: str,
        name: str,
        effect: Callable[[], T],
        *,
        is_write: bool,
        read_back: Callable[[], tuple[T] | None] = lambda: None,
    ) -> T:
        """Execute one port call, and inject the fault that was selected for it, if any.

        Args:
            service: the name of the service.
            name: the name of the call.
            effect: performs the call and returns its response.
            is_write: whether the call changes state.
            read_back: checks the state after a lost response. It returns the response in a tuple if
                the write took effect, and None otherwise.
        """
        self.before_each(service, name, is_write)
        self.calls.append(f"{service}.{name}")
        kind = self.plan.get(len(self.calls)) or self.choose(service, name, is_write)
        if kind is not None:
            self.hit.append((f"{service}.{name}", kind))
        if kind is Kind.DIE_BEFORE:
            raise ProcessDeath
        if kind is Kind.SLOW:
            self.sleep(self.slow_by.total_seconds())
        if kind in (
            Kind.ERROR,
            Kind.LIMITED,
            Kind.REFUSED,
            Kind.FORBIDDEN,
            Kind.UNAUTHORISED,
        ):
            raise self._build_error(service, name, kind)
        if kind in _DELAYED and is_write and service != "audit":
            delay = self.late_by if kind is Kind.LATE else self.very_late_by
            self.late.effects.append((self.now() + delay, effect))
            return self._confirm_or_raise(service, name, read_back)
        if kind is Kind.NO_EFFECT_LOST:
            return self._handle_lost_response(service, name, kind, read_back, is_write=is_write)
        response: T = self.intercept(service, name, is_write, effect)
        self.after_each()
        if kind is Kind.DIE_AFTER:
            raise ProcessDeath
        if kind is Kind.SLOW_AFTER:
            self.sleep(self.slow_by.total_seconds())
        if kind in _LOST:
            return self._handle_lost_response(service, name, kind, read_back, is_write=is_write)
        return response

    def _build_error(self, service: str, name: str, kind: Kind) -> RotatorError:
        """Return the error that an adapter raises for a fault that has no effect on the service."""
        if service == "audit":
            return AuditUnavailableError(f"{name}: disk full")
        if kind in (Kind.REFUSED, Kind.FORBIDDEN):
            status = 403 if kind is Kind.FORBIDDEN else 400
            return RejectedError(service, name, "refused", status=status)
        if kind is Kind.UNAUTHORISED:
            return UnauthorizedError(service, name, "refused", status=401)
        limited = kind is Kind.LIMITED
        return TransientError(
            service,
            name,
            "not now",
            status=429 if limited else 503,
            retry_after=7.0 if limited else 1.0,
            pauses_writes=limited and service == "openrouter",
        )

    def _handle_lost_response[T](
        self,
        service: str,
        name: str,
        kind: Kind,
        read_back: Callable[[], tuple[T] | None],
        *,
        is_write: bool,
    ) -> T:
        """Handle a lost response as an adapter does: a read fails, and a write is read back."""
        if service == "audit":
            raise AuditUnavailableError(f"{name}: written, but not acknowledged")
        if not is_write:
            raise TransientError(service, name, "no answer")
        return self._confirm_or_raise(
            service, name, read_back if kind is not Kind.UNSETTLED else lambda: None
        )

    def _confirm_or_raise[T](
        self, service: str, name: str, read_back: Callable[[], tuple[T] | None]
    ) -> T:
        """Return the response of a write if the read-back confirms it, and raise otherwise."""
        confirmed = read_back()
        if confirmed is None:
            raise OutcomeUnknownError(service, name, "no answer")
        return confirmed[0]
