"""What all commands share: one pass after the other, until there is an outcome or the time is over."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TypeVar

from rotator.core.ledger import edits
from rotator.core.ledger.model import Ledger, Removal
from rotator.core.model.actions import Finding, Record
from rotator.core.model.request import Demand
from rotator.core.reasons import NO_NEW_KEY, Reason
from rotator.core.target import Target
from rotator.engine.actions.attempt import Attempt, ChangeFailed
from rotator.engine.actions.execute import carry_out
from rotator.engine.context import Context
from rotator.engine.observation.observe import Observation, observe, secret_of
from rotator.engine.observation.resolve_plan import settled_plan
from rotator.engine.operations.outcome import Outcome, Verdict, why_of
from rotator.engine.reconcile import Report, reconcile
from rotator.engine.storage.audit import note
from rotator.errors import Refused, ServiceError

T = TypeVar("T")

HOPELESS = NO_NEW_KEY | {
    Reason.NOT_AS_ORDERED,
    Reason.REFUSED,
    Reason.UNAUTHORISED,
    Reason.AUDIT_UNAVAILABLE,
}
"""Failures that the same command would meet again at once: a definite no is not repeated."""

_NAP = 0.2

SHORTEST_WAIT = 0.5

CLAIM_POLL = 2.0

_LONGEST_WAIT = 5.0

_TRIES = 5

_LEAK_CONTINUES = (
    "the leaked key is not disabled yet and may still work. To stop it without waiting for a "
    "replacement, run `rotator leaked`"
)


class Passes:
    """One command for one target, and how long it may take."""

    def __init__(
        self,
        context: Context,
        target: Target,
        *,
        by: str,
        limit: float,
        tell: Callable[[str], None] = lambda _: None,
    ) -> None:
        """Count the time from now.

        Args:
            by: who gives the command, as ``account@host``.
            limit: seconds after which it gives up.
            tell: prints a line of progress if there is something to wait for.
        """
        self._context = self._unhurried = context
        self._target = target
        self._by = by
        self._limit = limit
        self._tell = tell
        self._give_up = context.clock.monotonic() + limit
        self._elsewhere: tuple[Outcome, ...] = ()
        self._published: Ledger | None = None
        self._gives_up = False

    @property
    def name(self) -> str:
        """The target's."""
        return self._target.name

    def _until(
        self,
        demand: Demand | None,
        judge: Callable[[Report], T | None],
        seen: Observation | None = None,
    ) -> T | Outcome:
        """Make one pass after the other until there is an outcome, or the time is over."""
        context, failure, told = self._context, None, ""
        has_warned = False
        while True:
            report = reconcile(
                context, self._target, demand=demand, observation=seen, earlier=failure
            )
            seen, elsewhere = None, self._elsewhere
            if (found := judge(report)) is not None:
                return found
            failure, why = report.failure, why_of(report)
            wait = context.patience.for_one(self._wait_after(report))
            if demand is not None:
                # What the ledger said at first is what the command asked for.
                demand = replace(report.demand or demand, takes_over=False)
            claimed = report.plan is not None and report.plan.reason is Reason.CLAIMED
            if demand is not None and demand.compromised and claimed:
                left = context.patience.left
                demand = replace(demand, takes_over=left <= SHORTEST_WAIT)
                wait = min(left, SHORTEST_WAIT) if left > 0 else SHORTEST_WAIT
            if (over := self._over(wait)) is not None:
                reason = failure.reason if failure is not None else None
                old = served_before(demand)
                return self._not_done(Verdict.FAILED, reason, f"{over}: {why}", old)
            # After keys were replaced elsewhere, the report's reason to wait is over.
            if why != told and self._elsewhere == elsewhere:
                is_emergency = demand is not None and demand.compromised and not self._gives_up
                if is_emergency and failure is not None and not has_warned:
                    has_warned = True
                    self._tell(f"{self._target.name}: {_LEAK_CONTINUES}")
                told = why
                self._tell(f"{self._target.name}: waiting: {why}")
            with context.patience.waiting():
                self._sleep(wait)

    def _wait_after(self, report: Report) -> float:
        """Return seconds until it makes sense to try again."""
        if report.wake_at is None:
            return SHORTEST_WAIT
        longest = _LONGEST_WAIT if report.failure is not None else CLAIM_POLL
        left = (report.wake_at - self._context.clock.now()).total_seconds()
        return min(longest, max(SHORTEST_WAIT, left))

    def _over(self, wait: float) -> str | None:
        """Return why the command gives up, or None."""
        if self._context.stopping():
            return "asked to stop"
        if self._context.clock.monotonic() + wait > self._give_up:
            return f"not done within {self._limit:.0f} s"
        return None

    def _sleep(self, seconds: float) -> None:
        """Wait in naps, so that a stop is noticed."""
        clock = self._context.clock
        ends = clock.monotonic() + seconds
        while not self._context.stopping() and (left := ends - clock.monotonic()) > 0:
            clock.sleep(min(_NAP, left))

    def _proved(
        self, report: Report | None, ledger: Ledger, old: str | None, verdict: Verdict
    ) -> Outcome:
        """Return the outcome with the proof that Vault serves the key: a read of the secret.

        The read that followed the publish is one.
        """
        served, name = ledger.served, self._target.name
        assert served is not None  # that is what is to be proved
        seen = report.snapshot.secret if report is not None and report.snapshot else None
        if seen is not None and seen.value is not None:
            version, digest = seen.version, seen.value.sha256
        else:
            try:
                read = self._context.secrets.read(self._target.secret.path)
            except ServiceError as error:
                detail = f"done, but the secret could not be read back: {error}"
                reason = Reason.UNAVAILABLE
                return Outcome(name, Verdict.FAILED, old, served.hash, None, reason, detail)
            text = secret_of(read.fields, self._target.secret)
            version, digest = read.version, text.sha256() if text is not None else None
        if digest != served.value_sha256:
            detail = f"done, but version {version} of the secret already holds another value"
            reason = Reason.FIELD_CHANGED
            return Outcome(name, Verdict.FAILED, old, served.hash, None, reason, detail)
        failure, detail = ledger.failure, ""
        if failure is not None and failure.reason is Reason.HOOK_FAILED:
            detail = failure.reason.because(failure.detail)
        if served.unguarded:
            detail = f"{detail} {Reason.UNGUARDED.meaning}".strip()
        detail = " ".join((detail, *self._context.fleet.inheritance.pop_warnings(name))).strip()
        former = ledger.entry(old or "")
        stays = former is not None and former.removal is Removal.AFTER_GRACE
        until = former.since + self._target.policy.grace if former and stays else None
        return Outcome(name, verdict, old, served.hash, version, detail=detail, until=until)

    def _not_done(
        self, verdict: Verdict, reason: Reason | None, detail: str, old: str | None = None
    ) -> Outcome:
        return Outcome(self._target.name, verdict, old, reason=reason, detail=detail)

    def _failed(self, report: Report, old: str | None = None) -> Outcome:
        reason = report.failure.reason if report.failure is not None else None
        return self._not_done(Verdict.FAILED, reason, why_of(report), old)

    def _refused(self, finding: Finding) -> Outcome:
        verdict = Verdict.ATTENTION if finding.attention else Verdict.FAILED
        return self._not_done(verdict, finding.reason, finding.sentence)

    def _observed(self, target: Target | None = None) -> Observation:
        """Observe the target; if it has no ledger yet, make the first one.

        Raises:
            Refused: the ledger cannot be used.
            ServiceError: Vault could not be asked.
        """
        context, target = self._context, target or self._target
        for _ in range(_TRIES):
            observation = observe(context, target)
            stored = observation.snapshot.stored
            if stored.ledger is not None:
                return observation
            if stored.trouble is not None:
                why = stored.trouble.because(stored.detail)
                raise Refused("vault", f"change {target.name}", why)
            chosen = settled_plan(context, observation)
            if isinstance(chosen.change, Record):
                carry_out(context, observation, chosen)
        raise Refused("vault", f"change {target.name}", "its first ledger cannot be written")

    def _write(self, edit: edits.Edit, target: Target | None = None) -> None:
        """Change the ledger as it is, and once more if another process was first.

        A claim stays: its holder reads the ledger again and goes on.

        Raises:
            Refused: the ledger cannot be used.
            ChangeFailed: it keeps changing.
            ServiceError: Vault could not be asked.
        """
        for tries_left in reversed(range(_TRIES)):
            attempt = Attempt.of(self._context, self._observed(target), Reason.REQUESTED)
            attempt.op = self._context.draw()
            try:
                attempt.write(edit)
            except ChangeFailed:
                if not tries_left:
                    raise
            else:
                return

    def _note(self, command: str, detail: str = "", key: str | None = None) -> None:
        note(self._context, command, self._target.name, self._by, detail, key)


def served_before(demand: Demand | None) -> str | None:
    """Return the hash of the key that the ledger named when the command first read it."""
    return demand.before.served if demand is not None and demand.before is not None else None
