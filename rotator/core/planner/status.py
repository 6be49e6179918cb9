"""How a target is: one answer for every command, the status page, the metrics and messages.

They only show it. What needs attention is a finding, and the gravest one gives the target its state.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import datetime

from rotator.core.formatting import format_timestamp
from rotator.core.keys.model import KeyLimit, find_invalid_reason
from rotator.core.ledger.model import Claim, FailureRecord, Hold, Ledger, RetiringKey, ServedKey
from rotator.core.model.actions import Finding, Plan
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.retirement import check_retiring_key
from rotator.core.planner.rotation import check_overdue, compute_rotation_due
from rotator.core.reasons import REJECTING_STATES, SEVERITY_BY_STATE, Reason, Severity, TargetState
from rotator.core.rules.conditions import check_foreign_value, check_key_served_twice
from rotator.core.rules.desired_state import compute_desired_state
from rotator.core.rules.drain import (
    RetirementProgress,
    RetirementStage,
    compute_stage_with_peers,
    get_retirement_policy,
)
from rotator.core.rules.spending_readings import apply_reading
from rotator.core.spending.byok import check_byok_over_limit
from rotator.core.spending.limits import build_configured_budget, build_served_key_budget
from rotator.core.spending.thresholds import check_limit_exhausted
from rotator.core.target import AccessState, Target

DEFERRAL_REASONS = frozenset({Reason.CONFLICT, Reason.STOPPING, Reason.CLAIMED})
"""Why a target may be left for later without anything having failed."""

_FULL_PERIOD_FRACTION = 0.9
"""Share of `every`. A key that was created a little after its slot still counts as lasting the period."""


@dataclass(frozen=True, slots=True)
class RetiringKeyStatus:
    """A key on its way out.

    Attributes:
        key: what is remembered of it.
        progress: where it is, and until when.
        grace_ends_at: when its grace period ends, or ended.
    """

    key: RetiringKey
    progress: RetirementProgress
    grace_ends_at: datetime


@dataclass(frozen=True, slots=True)
class TargetStatus:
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
        claim_expires_at: from when on, by Vault's clock, any process may finish that change.
        limit: what the target may spend: the configured limit, or else the served key's own.
        consumer_impact: what consumers are served meanwhile, in one sentence, as far as that is known.
        failure: what fails, or None.
        findings: what a person should see.
        observed_at: when that was.
    """

    target: Target
    state: TargetState = TargetState.UNSEEN
    ledger: Ledger | None = None
    next_due: datetime | None = None
    due_why: Reason | None = None
    max_age_at: datetime | None = None
    retiring: tuple[RetiringKeyStatus, ...] = ()
    hold: Hold | None = None
    claim: Claim | None = None
    claim_expires_at: datetime | None = None
    limit: KeyLimit | None = None
    consumer_impact: str = "The value in Vault stays as it is."
    failure: FailureRecord | None = None
    findings: tuple[Finding, ...] = ()
    observed_at: datetime | None = None

    @property
    def served(self) -> ServedKey | None:
        """The key that it serves."""
        return self.ledger.served if self.ledger is not None else None

    @property
    def displayed_findings(self) -> tuple[Finding, ...]:
        """What is to be said beside the failure."""
        said = {Reason.BACKING_OFF} if self.failure is not None else set()
        return tuple(each for each in self.findings if each.reason not in said)

    @property
    def attention_findings(self) -> tuple[Finding, ...]:
        """Those findings for which somebody has to act."""
        return tuple(each for each in self.findings if each.attention)

    @property
    def rejections(self) -> tuple[Finding, ...]:
        """Why applications' requests are rejected. The state may name another, graver finding."""
        return tuple(finding for finding in self.findings if finding.state in REJECTING_STATES)

    @property
    def is_due_early(self) -> bool:
        """Whether the next rotation comes before `every` has passed, to spread customers' rotations."""
        policy, served = self.target.policy, self.served
        if self.due_why is not Reason.EVERY or not policy.spread or policy.every is None:
            return False
        if served is None or self.next_due is None:
            return False
        return self.next_due - served.due_from < policy.every * _FULL_PERIOD_FRACTION

    @property
    def severity(self) -> Severity:
        """How much its state matters."""
        return SEVERITY_BY_STATE[self.state]

    @property
    def problem_reasons(self) -> frozenset[Reason]:
        """Why somebody has to act, or what fails."""
        failing = {self.failure.reason} if self.failure is not None else set()
        return frozenset(each.reason for each in self.attention_findings) | failing

    def with_current_time(self, now: datetime) -> TargetStatus:
        """Return how the target is if only time has passed since the look."""
        findings = self.findings
        found = {self.state, *(each.state for each in findings)}
        if self.next_due is not None and self.next_due <= now:
            found.add(TargetState.DUE)
        if (
            self.max_age_at is not None
            and self.max_age_at < now
            and TargetState.OVERDUE not in found
        ):
            findings = (*findings, Finding(Reason.MAX_AGE))
            found.add(TargetState.OVERDUE)
        state = next(each for each in TargetState if each in found)
        return replace(self, state=state, findings=findings)


def build_target_status(
    snapshot: Snapshot, plan: Plan, failure: FailureRecord | None = None
) -> TargetStatus:
    """Return how a target is.

    Args:
        plan: what was planned from it.
        failure: what failed since, if the ledger does not say it.
    """
    ledger = snapshot.observed_ledger.ledger
    failure = failure or (ledger.failure if ledger is not None else None)
    if failure is not None and failure.reason in DEFERRAL_REASONS:
        failure = None
    rotates = (
        ledger is not None
        and snapshot.target.is_configured
        and not check_key_served_twice(snapshot)
    )
    when = compute_rotation_due(snapshot) if rotates else None
    state = (
        TargetState.NEW
        if ledger is None and snapshot.observed_ledger.error is None
        else TargetState.OK
    )
    if failure is not None or plan.urgent:
        state = TargetState.FAILING if failure is not None else TargetState.DUE
    retiring = tuple(
        _build_retiring_status(snapshot, entry) for entry in (ledger.retiring if ledger else ())
    )
    facts = tuple(_collect_observed_findings(snapshot, plan, retiring))
    # The plan describes a blocked key by the ledger, whose last use may be older than the listing's.
    blocked = {fact.key for fact in facts if fact.reason is Reason.BLOCKED}
    planned = (f for f in plan.findings if f.reason is not Reason.BLOCKED or f.key not in blocked)
    seen = TargetStatus(
        target=replace(snapshot.target, access=snapshot.access),
        state=state,
        ledger=ledger,
        next_due=when.at if when is not None else None,
        due_why=when.reason if when is not None else None,
        max_age_at=_compute_max_age_time(snapshot),
        retiring=retiring,
        hold=snapshot.hold,
        claim=snapshot.claim,
        claim_expires_at=snapshot.observed_ledger.claim_expires_at()
        if snapshot.claim is not None
        else None,
        limit=_get_effective_limit(snapshot),
        consumer_impact=_describe_consumer_impact(snapshot),
        failure=failure,
        findings=tuple(dict.fromkeys((*planned, *facts))),
        observed_at=snapshot.now,
    )
    return seen.with_current_time(snapshot.now)


def _collect_observed_findings(
    snapshot: Snapshot, plan: Plan, retiring: tuple[RetiringKeyStatus, ...]
) -> Iterator[Finding]:
    """Yield what is wrong whatever is done about the target first, and may thus be missing in the plan."""
    if foreign := check_foreign_value(snapshot):
        yield foreign
    if not any(each.state is TargetState.REFUSED for each in plan.findings):
        yield from _check_served_key_rejected(snapshot)
        yield from _check_key_removed(snapshot)
    paused = snapshot.ledger.paused if snapshot.observed_ledger.ledger is not None else None
    if paused is not None and not any(found.reason is paused.why for found in plan.findings):
        yield Finding(paused.why)
    yield from filter(None, (check_limit_exhausted(snapshot), check_byok_over_limit(snapshot)))
    yield from check_overdue(snapshot)
    for each in retiring:
        yield from check_retiring_key(snapshot, each.key, each.progress.why)


def _check_served_key_rejected(snapshot: Snapshot) -> Iterator[Finding]:
    """Yield why OpenRouter refuses the served key, so that applications fail now."""
    ledger, target = snapshot.observed_ledger.ledger, snapshot.target
    served = ledger.served if ledger is not None and ledger.paused is None else None
    if served is None or snapshot.served_key_accepted or not target.is_configured:
        return
    look, now = snapshot.find_lookup(served.hash), snapshot.vault_now
    cause = find_invalid_reason(look.key, now) if look is not None else None
    if cause is None and served.expires_at is not None and served.expires_at <= now:
        cause = Reason.EXPIRED
    if cause is not None:
        detail = f"Replace it now: `rotator rotate {target.name}`."
        yield Finding(cause, detail, served.hash)


def _check_key_removed(snapshot: Snapshot) -> Iterator[Finding]:
    """Yield that applications get no key any more, though they should. A first key may take its time."""
    ledger, target = snapshot.observed_ledger.ledger, snapshot.target
    if (
        ledger is None
        or ledger.served
        or ledger.foreign
        or ledger.paused
        or not target.is_configured
    ):
        return
    last = ledger.find_last_retired_key()
    if last is not None and last.why is Reason.WITHDRAWN and snapshot.access is AccessState.ACTIVE:
        yield Finding(last.why, f"Make another one now: `rotator rotate {target.name}`.")


def _build_retiring_status(snapshot: Snapshot, entry: RetiringKey) -> RetiringKeyStatus:
    place = compute_stage_with_peers(snapshot, entry)
    grace_ends = entry.since + get_retirement_policy(snapshot).grace
    if place.stage is RetirementStage.GRACE and place.until is not None:
        grace_ends = place.until
    look = snapshot.find_lookup(entry.hash)  # newer than the reading in the ledger
    if look is not None and look.key is not None:
        read = apply_reading(entry, look.key, get_retirement_policy(snapshot), snapshot.latest_now)
        entry = replace(entry, last_used_at=read.last_used_at)
    return RetiringKeyStatus(entry, place, grace_ends)


def _get_effective_limit(snapshot: Snapshot) -> KeyLimit | None:
    served = snapshot.served
    if served is None:
        return None
    look = snapshot.find_lookup(served.hash)
    budget = build_configured_budget(snapshot, look.key if look is not None else served.terms)
    budget = budget or build_served_key_budget(snapshot)
    return budget.limit if budget is not None else None


def _describe_consumer_impact(snapshot: Snapshot) -> str:
    """Say what applications can use while something fails."""
    ledger = snapshot.observed_ledger.ledger
    if ledger is None:
        return "The value in Vault stays as it is."
    if (paused := ledger.paused) is not None:
        off = (
            each
            for each in ledger.list_tracked_keys()
            if compute_desired_state(snapshot, each).why is paused.why
        )
        if any(snapshot.is_key_valid(each.hash) for each in off):
            return "A key that must be off still works. rotator keeps trying to disable it."
        if paused.why is Reason.OVER_LIMIT:
            return "The served key is off until the limit resets."
        return "All keys of the target are off, as they should be."
    if ledger.foreign is not None:
        return "The foreign value stays as it is."
    if ledger.served is None:
        return "Applications have no key yet."
    if ledger.served.compromised:
        if snapshot.find_lookup(ledger.served.hash) and not snapshot.is_key_valid(
            ledger.served.hash
        ):
            return "The served key is compromised, so it is replaced and not enabled."
        return "The served key is compromised and may still work: `rotator leaked` stops it now."
    if not snapshot.secret.live:
        return "The secret is deleted, so applications get no key."
    ends = ledger.served.expires_at
    for refused in _check_served_key_rejected(snapshot):
        what = (
            f"expired at {format_timestamp(ends)}"
            if refused.reason is Reason.EXPIRED
            else "does not work"
        )
        return f"The served key {what}, so OpenRouter refuses applications."
    if ledger.failure is not None and ledger.failure.reason is Reason.OUTAGE:
        return "The served key stays, but OpenRouter did not accept it either."
    until = f" until {format_timestamp(ends)}, when it expires" if ends is not None else ""
    return f"The served key keeps working{until}."


def _compute_max_age_time(snapshot: Snapshot) -> datetime | None:
    """Return when the served key reaches the policy's `max_age`, or None."""
    served, oldest = snapshot.served, snapshot.target.policy.max_age
    if served is None or snapshot.ledger.paused is not None or oldest is None:
        return None
    return served.due_from + oldest
