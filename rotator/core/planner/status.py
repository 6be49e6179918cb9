"""How a target is: one answer for every command, the status page, the metrics and messages.

They only show it. What needs attention is a finding, and the gravest one gives the target its state.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import datetime

from rotator.core.formatting import moment
from rotator.core.keys.model import KeyLimit, cause_of_death
from rotator.core.ledger.model import Claim, Failure, Hold, Ledger, RetiringKey, ServedKey
from rotator.core.model.actions import Finding, Plan
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.retirement import findings_about
from rotator.core.planner.rotation import due, overdue
from rotator.core.reasons import REJECTING, TONES, Reason, State, Tone
from rotator.core.rules.conditions import key_served_twice, value_is_foreign
from rotator.core.rules.desired_state import wish
from rotator.core.rules.drain import CurrentStage, Stage, durations, stage_by_all
from rotator.core.rules.spending_readings import with_reading
from rotator.core.spending.byok import byok_exceeds_limit
from rotator.core.spending.limits import budget_of, served_key_budget
from rotator.core.spending.thresholds import limit_is_spent
from rotator.core.target import Access, Target

NO_FAILURE = frozenset({Reason.CONFLICT, Reason.STOPPING, Reason.CLAIMED})
"""Why a target may be left for later without anything having failed."""

_NEARLY_ALL = 0.9
"""Share of `every`. A key that was created a little after its slot still counts as lasting the period."""


@dataclass(frozen=True, slots=True)
class RetiringView:
    """A key on its way out.

    Attributes:
        key: what is remembered of it.
        place: where it is, and until when.
        grace_ends: when its grace period ends, or ended.
    """

    key: RetiringKey
    place: CurrentStage
    grace_ends: datetime


@dataclass(frozen=True, slots=True)
class TargetView:
    """How a target is.

    Attributes:
        target: as it is configured.
        state: in one word.
        ledger: what is remembered of it, or None.
        next_due: when it is rotated next, or None where no time can be told.
        due_why: why it is due then, or None.
        max_age_at: when the served key reaches the policy's `max_age`, or None.
        retiring: its predecessors.
        hold: what holds it, or None.
        claim: the change in progress, or one that was interrupted, or None.
        claim_ends: from when on, by Vault's clock, any process may finish that change.
        limit: what the target may spend: the configured limit, or else the served key's own.
        safe: what consumers are served meanwhile, in one sentence, as far as that is known.
        failure: what fails, or None.
        findings: what a person should see.
        looked_at: when that was.
    """

    target: Target
    state: State = State.UNSEEN
    ledger: Ledger | None = None
    next_due: datetime | None = None
    due_why: Reason | None = None
    max_age_at: datetime | None = None
    retiring: tuple[RetiringView, ...] = ()
    hold: Hold | None = None
    claim: Claim | None = None
    claim_ends: datetime | None = None
    limit: KeyLimit | None = None
    safe: str = "The value in Vault stays as it is."
    failure: Failure | None = None
    findings: tuple[Finding, ...] = ()
    looked_at: datetime | None = None

    @property
    def served(self) -> ServedKey | None:
        """The key that it serves."""
        return self.ledger.served if self.ledger is not None else None

    @property
    def notes(self) -> tuple[Finding, ...]:
        """What is to be said beside the failure."""
        said = {Reason.BACKING_OFF} if self.failure is not None else set()
        return tuple(each for each in self.findings if each.reason not in said)

    @property
    def troubles(self) -> tuple[Finding, ...]:
        """Those findings for which somebody has to act."""
        return tuple(each for each in self.findings if each.attention)

    @property
    def rejections(self) -> tuple[Finding, ...]:
        """Why applications' requests are rejected. The state may name another, graver finding."""
        return tuple(finding for finding in self.findings if finding.state in REJECTING)

    @property
    def is_due_early(self) -> bool:
        """Whether the next rotation comes before `every` has passed, to spread customers' rotations."""
        policy, served = self.target.policy, self.served
        if self.due_why is not Reason.EVERY or not policy.spread or policy.every is None:
            return False
        if served is None or self.next_due is None:
            return False
        return self.next_due - served.due_from < policy.every * _NEARLY_ALL

    @property
    def tone(self) -> Tone:
        """How much its state matters."""
        return TONES[self.state]

    @property
    def reasons(self) -> frozenset[Reason]:
        """Why somebody has to act, or what fails."""
        failing = {self.failure.reason} if self.failure is not None else set()
        return frozenset(each.reason for each in self.troubles) | failing

    def at(self, now: datetime) -> TargetView:
        """Return how the target is if only time has passed since the look."""
        findings = self.findings
        found = {self.state, *(each.state for each in findings)}
        if self.next_due is not None and self.next_due <= now:
            found.add(State.DUE)
        if self.max_age_at is not None and self.max_age_at < now and State.OVERDUE not in found:
            findings = (*findings, Finding(Reason.MAX_AGE))
            found.add(State.OVERDUE)
        state = next(each for each in State if each in found)
        return replace(self, state=state, findings=findings)


def view(snapshot: Snapshot, plan: Plan, failure: Failure | None = None) -> TargetView:
    """Return how a target is.

    Args:
        plan: what was planned from it.
        failure: what failed since, if the ledger does not say it.
    """
    ledger = snapshot.stored.ledger
    failure = failure or (ledger.failure if ledger is not None else None)
    if failure is not None and failure.reason in NO_FAILURE:
        failure = None
    rotates = ledger is not None and snapshot.target.configured and not key_served_twice(snapshot)
    when = due(snapshot) if rotates else None
    state = State.NEW if ledger is None and snapshot.stored.trouble is None else State.OK
    if failure is not None or plan.urgent:
        state = State.FAILING if failure is not None else State.DUE
    retiring = tuple(_retiring(snapshot, entry) for entry in (ledger.retiring if ledger else ()))
    facts = tuple(_facts(snapshot, plan, retiring))
    # The plan describes a blocked key by the ledger, whose last use may be older than the listing's.
    blocked = {fact.key for fact in facts if fact.reason is Reason.BLOCKED}
    planned = (f for f in plan.findings if f.reason is not Reason.BLOCKED or f.key not in blocked)
    seen = TargetView(
        target=replace(snapshot.target, access=snapshot.access),
        state=state,
        ledger=ledger,
        next_due=when.at if when is not None else None,
        due_why=when.reason if when is not None else None,
        max_age_at=_max_age_at(snapshot),
        retiring=retiring,
        hold=snapshot.hold,
        claim=snapshot.claim,
        claim_ends=snapshot.stored.claim_expires_at() if snapshot.claim is not None else None,
        limit=_limit(snapshot),
        safe=_safe(snapshot),
        failure=failure,
        findings=tuple(dict.fromkeys((*planned, *facts))),
        looked_at=snapshot.now,
    )
    return seen.at(snapshot.now)


def _facts(snapshot: Snapshot, plan: Plan, retiring: tuple[RetiringView, ...]) -> Iterator[Finding]:
    """Yield what is wrong whatever is done about the target first, and may thus be missing in the plan."""
    if foreign := value_is_foreign(snapshot):
        yield foreign
    if not any(each.state is State.REFUSED for each in plan.findings):
        yield from _served_key_is_refused(snapshot)
        yield from _key_was_removed(snapshot)
    paused = snapshot.ledger.paused if snapshot.stored.ledger is not None else None
    if paused is not None and not any(found.reason is paused.why for found in plan.findings):
        yield Finding(paused.why)
    yield from filter(None, (limit_is_spent(snapshot), byok_exceeds_limit(snapshot)))
    yield from overdue(snapshot)
    for each in retiring:
        yield from findings_about(snapshot, each.key, each.place.why)


def _served_key_is_refused(snapshot: Snapshot) -> Iterator[Finding]:
    """Yield why OpenRouter refuses the served key, so that applications fail now."""
    ledger, target = snapshot.stored.ledger, snapshot.target
    served = ledger.served if ledger is not None and ledger.paused is None else None
    if served is None or snapshot.served_works or not target.configured:
        return
    look, now = snapshot.look(served.hash), snapshot.vault_now
    cause = cause_of_death(look.key, now) if look is not None else None
    if cause is None and served.expires_at is not None and served.expires_at <= now:
        cause = Reason.EXPIRED
    if cause is not None:
        detail = f"Replace it now: `rotator rotate {target.name}`."
        yield Finding(cause, detail, served.hash)


def _key_was_removed(snapshot: Snapshot) -> Iterator[Finding]:
    """Yield that applications get no key any more, though they should. A first key may take its time."""
    ledger, target = snapshot.stored.ledger, snapshot.target
    if ledger is None or ledger.served or ledger.foreign or ledger.paused or not target.configured:
        return
    last = ledger.last_retired()
    if last is not None and last.why is Reason.WITHDRAWN and snapshot.access is Access.ACTIVE:
        yield Finding(last.why, f"Make another one now: `rotator rotate {target.name}`.")


def _retiring(snapshot: Snapshot, entry: RetiringKey) -> RetiringView:
    place = stage_by_all(snapshot, entry)
    grace_ends = entry.since + durations(snapshot).grace
    if place.stage is Stage.GRACE and place.until is not None:
        grace_ends = place.until
    look = snapshot.look(entry.hash)  # newer than the reading in the ledger
    if look is not None and look.key is not None:
        read = with_reading(entry, look.key, durations(snapshot), snapshot.late_now)
        entry = replace(entry, last_used_at=read.last_used_at)
    return RetiringView(entry, place, grace_ends)


def _limit(snapshot: Snapshot) -> KeyLimit | None:
    served = snapshot.served
    if served is None:
        return None
    look = snapshot.look(served.hash)
    budget = budget_of(snapshot, look.key if look is not None else served.terms)
    budget = budget or served_key_budget(snapshot)
    return budget.limit if budget is not None else None


def _safe(snapshot: Snapshot) -> str:
    """Say what applications can use while something fails."""
    ledger = snapshot.stored.ledger
    if ledger is None:
        return "The value in Vault stays as it is."
    if (paused := ledger.paused) is not None:
        off = (each for each in ledger.known_keys() if wish(snapshot, each).why is paused.why)
        if any(snapshot.works(each.hash) for each in off):
            return "A key that must be off still works. rotator keeps trying to disable it."
        if paused.why is Reason.OVER_LIMIT:
            return "The served key is off until the limit resets."
        return "All keys of the target are off, as they should be."
    if ledger.foreign is not None:
        return "The foreign value stays as it is."
    if ledger.served is None:
        return "Applications have no key yet."
    if ledger.served.compromised:
        if snapshot.look(ledger.served.hash) and not snapshot.works(ledger.served.hash):
            return "The served key is compromised, so it is replaced and not enabled."
        return "The served key is compromised and may still work: `rotator leaked` stops it now."
    if not snapshot.secret.live:
        return "The secret is deleted, so applications get no key."
    ends = ledger.served.expires_at
    for refused in _served_key_is_refused(snapshot):
        what = f"expired at {moment(ends)}" if refused.reason is Reason.EXPIRED else "does not work"
        return f"The served key {what}, so OpenRouter refuses applications."
    if ledger.failure is not None and ledger.failure.reason is Reason.OUTAGE:
        return "The served key stays, but OpenRouter did not accept it either."
    until = f" until {moment(ends)}, when it expires" if ends is not None else ""
    return f"The served key keeps working{until}."


def _max_age_at(snapshot: Snapshot) -> datetime | None:
    """Return when the served key reaches the policy's `max_age`, or None."""
    served, oldest = snapshot.served, snapshot.target.policy.max_age
    if served is None or snapshot.ledger.paused is not None or oldest is None:
        return None
    return served.due_from + oldest
