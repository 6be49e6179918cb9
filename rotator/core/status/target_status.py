"""A target's status, computed once for commands, the status page, metrics and notifications.

Those only present the status, so they cannot disagree. Every problem is a finding, and the most
severe finding determines the target's state.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from copy import replace
from datetime import datetime, timedelta

from rotator.core.formatting import format_timestamp
from rotator.core.keys.model import KeyLimit
from rotator.core.ledger.model import Claim, FailureRecord, Hold, Ledger, RetiringKey, ServedKey
from rotator.core.model.actions import Finding, Plan
from rotator.core.model.snapshot import Snapshot
from rotator.core.model.stops import Stop
from rotator.core.planner.delivery import compute_delivery_retry_time
from rotator.core.planner.drift import MISSING_KEY_ADVICE
from rotator.core.planner.findings import collect_standing_findings
from rotator.core.planner.next_rotation import NextRotation, compute_next_rotation
from rotator.core.planner.retirement_advice import check_retiring_key
from rotator.core.planner.rotation import check_overdue, check_unknown_limit
from rotator.core.reasons import CREATE_REJECTED_REASONS, REJECTING_STATES, Reason, TargetState
from rotator.core.rules.conditions import (
    check_foreign_value,
    check_key_served_twice,
    check_renewal_held,
)
from rotator.core.rules.deadline import add_deadline_findings
from rotator.core.rules.delivery_retries import (
    advise_delivery,
    check_delivery_retries,
    describe_failure_after_revocation,
    describe_slow_retries,
    has_failed_delivery,
    is_retry_held,
)
from rotator.core.rules.desired_state import (
    compute_deactivation,
    compute_desired_state,
    compute_effective_access,
)
from rotator.core.rules.drain import (
    RetirementProgress,
    RetirementStage,
    compute_stage_with_peers,
    is_drained,
)
from rotator.core.rules.drain_activity import is_use_after
from rotator.core.rules.known_files import check_files
from rotator.core.rules.old_keys import (
    apply_observed_reading,
    find_observed_stop,
    get_retirement_policy,
)
from rotator.core.rules.other_fields import check_other_fields
from rotator.core.rules.renames import check_detached_hooks
from rotator.core.rules.switching.evidence import (
    awaits_free_use,
    has_new_key_spent,
    is_awaiting_switch,
)
from rotator.core.rules.switching.findings import check_not_switched, check_unused_key
from rotator.core.rules.switching.forecast import describe_forecast
from rotator.core.scheduling.schedule import RotationDue
from rotator.core.spending.budget_usage import check_nearly_spent
from rotator.core.spending.byok import check_byok_over_limit
from rotator.core.spending.exemptions import describe_exemption
from rotator.core.spending.limit_in_force import check_lower_limit
from rotator.core.spending.reached_limits import build_limit_stop, check_limit_exhausted
from rotator.core.spending.target_budgets import build_reported_budget, find_configured_limit
from rotator.core.status.outages import (
    OutageKind,
    TargetOutage,
    describe_paused_lost_keys,
    leaves_no_usable_key,
    list_outages,
)
from rotator.core.status.waits import find_drain_end
from rotator.core.target import AccessState, Target
from rotator.structs import Frozen

_POLL_DELAY = timedelta(minutes=5)
"""For how long after a rotation an application that polls for its key may use the old one."""

HIDDEN_FAILURE_REASONS = frozenset({Reason.CONFLICT, Reason.STOPPING, Reason.CLAIMED})
"""Failures that only postpone a target's work, and so are not shown."""

_STATES = tuple(TargetState)
"""Iterating the enum itself is slow, and the status page does so for each target."""

_OLD_KEYS_KEPT = "Old keys stay enabled until the delivery succeeds."

_FULL_PERIOD_FRACTION = 0.9
"""The fraction of `every` that counts as a full period, since keys are created a little late."""


class RetiringKeyStatus(Frozen, kw_only=True):
    """The status of one retiring key.

    Attributes:
        key: its ledger record, with the latest observed use.
        progress: its stage, and when its next step is due.
        grace_ends_at: when its grace period ends or ended.
        is_in_use: whether it was used over `_POLL_DELAY` after its replacement, and within
            `quiet_for`.
        awaits_successor: whether it counts as unused, but stays enabled until a newer key is used.
        awaits_free_use: whether any use of a newer key, even without spending, is the missing proof.
        drains_until: the earliest end of its drain, or None. `progress` has only the next lookup.
        stop: `DISABLED` or `GONE` if OpenRouter shows that before the ledger does, or None.
        proof_wait: says that an idle key waits for proof of the switch, or is "".
        forecast: announces that wait, or an early end, before the key counts as idle; or is "".
    """

    key: RetiringKey
    progress: RetirementProgress
    grace_ends_at: datetime
    is_in_use: bool = False
    awaits_successor: bool = False
    awaits_free_use: bool = False
    drains_until: datetime | None = None
    stop: Reason | None = None
    proof_wait: str = ""
    forecast: str = ""


class ServedKeyUse(Frozen):
    """What OpenRouter reports about the use of the served key.

    Attributes:
        last_used_at: the key's last use, or None. rotator's own test of the key may count as a use.
        has_switched: whether the key's spending proves that an application has switched to it.
        has_spent: whether the key has ever spent, possibly before it was served.
    """

    last_used_at: datetime | None
    has_switched: bool
    has_spent: bool


class TargetStatus(Frozen):
    """The status of one target at one time.

    Attributes:
        target: its configuration, with `access` set to ended if its end date has passed.
        state: the most severe state that applies.
        ledger: its ledger, or None if it has no usable one.
        next_due: when the next rotation is due, or None if none is scheduled.
        due_why: the reason for that rotation, or None.
        max_age_at: when the served key reaches the policy's `max_age`, or None.
        served_use: the use of the served key, or None if OpenRouter was not asked.
        retiring: the status of each old key.
        hold: the hold in effect, or None.
        claim: the claim of an action that is in progress or was interrupted, or None.
        claim_expires_at: when any process may recover that claim, by the store's clock.
        limit: the configured spending limit, or else the served key's own limit.
        exemption: says that a key is exempt from the limit and what ends that, or is "".
        impact: one sentence on whether applications have a working key, as far as known.
        impact_advice: the next step that follows `impact`, or "".
        failure: the current failure, or None.
        is_retry_held: whether the hold stops the retries of that failure.
        is_retried: whether the failed work is tried again. A command's rotation is not.
        findings: the conditions to report to operators.
        failure_effects: the findings that only follow from a failed delivery, each with the text
            that it adds to a description of that failure.
        effects_advice: the next step that follows those texts, or "".
        observed_at: when the target was observed, or None if it was not.
        sibling_ledgers: a customer's ledgers in other groups that use the same field.
        next_rotation: the due time together with its blocker, or None if none is scheduled.
        outages: why the application is down, whatever its `state`. A customer has none.
        lost_key_warnings: by hash, about lost old keys that are no outage and affect no `state`.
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
    impact: str = "The value in the secret is unchanged."
    impact_advice: str = ""
    failure: FailureRecord | None = None
    findings: tuple[Finding, ...] = ()
    observed_at: datetime | None = None
    served_use: ServedKeyUse | None = None
    sibling_ledgers: tuple[Ledger, ...] = ()
    is_retry_held: bool = False
    failure_effects: tuple[tuple[Finding, str], ...] = ()
    effects_advice: str = ""
    is_retried: bool = True
    exemption: str = ""
    next_rotation: NextRotation | None = None
    outages: tuple[TargetOutage, ...] = ()
    lost_key_warnings: Mapping[str, str] = frozendict()

    @property
    def consumer_impact(self) -> str:
        """The impact on applications, followed by any advice."""
        return f"{self.impact} {self.impact_advice}".rstrip()

    def has_outage(self, *kinds: OutageKind) -> bool:
        return any(outage.kind in kinds for outage in self.outages)

    @property
    def old_key_outages(self) -> dict[str | None, str]:
        """The text of each outage that an old key causes, by its hash. No finding describes these."""
        kind = OutageKind.OLD_KEY_INVALID
        return {outage.key: outage.text for outage in self.outages if outage.kind is kind}

    @property
    def outage_sentences(self) -> tuple[str, ...]:
        """The sentences that name the outages as a page does. Views show them before the findings."""
        names = dict.fromkeys(outage.sentence for outage in self.outages)
        return (*names, *self.old_key_outages.values())

    @property
    def expected_rotation(self) -> datetime | None:
        """When the next rotation will take place, or None. Unlike `next_due`, this heeds blockers."""
        return self.next_due if self.next_rotation is None else self.next_rotation.expected_at

    @property
    def rotation_blocker(self) -> Finding | None:
        """What keeps the next rotation from starting at its due time, or None."""
        return self.next_rotation.blocker if self.next_rotation is not None else None

    @property
    def access(self) -> AccessState:
        """The effective access. `state` cannot tell it, because a hold or a failure comes first."""
        return compute_effective_access(self.target.access, self.ledger, self.sibling_ledgers)

    @property
    def served(self) -> ServedKey | None:
        """The ledger's record of the served key, or None."""
        return self.ledger.served if self.ledger is not None else None

    @property
    def displayed_findings(self) -> tuple[Finding, ...]:
        """The findings to display, an outage first, without repeating the failure or a remedy."""
        redundant = {Reason.BACKING_OFF} if self.failure is not None else set()
        explained = {finding.cause for finding in self.rejections}
        findings = (
            replace(finding, detail="") if finding.reason in explained else finding
            for finding in self.findings
            # An old key's findings assume that the key still works.
            if finding.reason not in redundant and finding.key not in self.old_key_outages
        )
        reworded = map(self._reword_wait_for_retry, findings)
        return tuple(sorted(reworded, key=lambda finding: finding.state is not TargetState.REFUSED))

    def _reword_wait_for_retry(self, finding: Finding) -> Finding:
        """Avoid suggesting a use of a key that waits for its turn. Scripts keep the code `blocked`."""
        is_only_late = finding.reason is Reason.BLOCKED and finding.is_expected
        if self.failure is None or not is_only_late or finding.cause is Reason.NOT_DUE:
            return finding
        return replace(finding, reason=Reason.BACKING_OFF)

    @property
    def attention_findings(self) -> tuple[Finding, ...]:
        """The findings that require an operator to act."""
        return tuple(finding for finding in self.findings if finding.attention)

    @property
    def blocked_findings(self) -> tuple[Finding, ...]:
        """The findings about old keys that stay enabled after their deadline, until someone acts."""
        return tuple(found for found in self.attention_findings if found.reason is Reason.BLOCKED)

    @property
    def rejections(self) -> tuple[Finding, ...]:
        """The findings that mean that requests are rejected. `state` may name a more severe one."""
        return tuple(finding for finding in self.findings if finding.state in REJECTING_STATES)

    @property
    def stop(self) -> Stop | None:
        """Why the target cannot spend, or None. Views first apply `mark_account_stops`."""
        if (access := self.access) is not AccessState.ACTIVE:
            return Stop(Reason(access))
        stops = (
            finding.stop or Stop(finding.reason)
            for finding in self.findings
            if finding.stop or finding.state in REJECTING_STATES
        )
        return max(stops, key=lambda stop: stop.rank, default=None)

    @property
    def is_key_missing(self) -> bool:
        """Whether the management key cannot see the served key, which may exist nevertheless."""
        keys = (finding.key for finding in self.findings if finding.reason is Reason.WRONG_ACCOUNT)
        return self.served is not None and self.served.hash in keys

    @property
    def is_due_early(self) -> bool:
        """Whether the policy's `spread` schedules the next rotation before `every` has passed."""
        policy = self.target.policy
        served = self.served
        if self.due_why is not Reason.EVERY or not policy.spread or policy.every is None:
            return False
        if served is None or self.next_due is None:
            return False
        return self.next_due - served.due_from < policy.every * _FULL_PERIOD_FRACTION

    @property
    def problem_reasons(self) -> frozenset[Reason]:
        """The reasons of the failure and of the findings that require an operator to act."""
        failing = {self.failure.reason} if self.failure is not None else set()
        return frozenset(finding.reason for finding in self.attention_findings) | failing

    def with_current_time(self, now: datetime) -> TargetStatus:
        """Return the status with its state recomputed for `now`, without a new observation.

        The state becomes the most severe of the current state, the findings' states, `DUE` if the
        next rotation has come, and `OVERDUE` if the served key has exceeded `max_age`.
        """
        findings = self.findings
        states = {self.state, *(finding.state for finding in findings)}
        if self.next_due is not None and self.next_due <= now:
            states.add(TargetState.DUE)
        if (
            self.max_age_at is not None
            and self.max_age_at < now
            and TargetState.OVERDUE not in states
        ):
            findings = (*findings, Finding(Reason.MAX_AGE))
            states.add(TargetState.OVERDUE)
        most_severe = next(filter(states.__contains__, _STATES))
        if most_severe is self.state and findings is self.findings:
            return self  # The status page and the metrics ask for thousands of unchanged targets.
        return replace(self, state=most_severe, findings=findings)


class CustomerCounts(Frozen):
    """The number of customers, by effective access and by target state."""

    by_access: Counter[AccessState]
    by_state: Counter[TargetState]


def count_customers(customers: Collection[TargetStatus]) -> CustomerCounts:
    """Return the counts that `status`, `check`, the status page and the metrics show for a group."""
    return CustomerCounts(
        Counter(customer.access for customer in customers),
        Counter(customer.state for customer in customers),
    )


def build_target_status(
    snapshot: Snapshot, plan: Plan, failure: FailureRecord | None = None
) -> TargetStatus:
    """Return a target's status from a snapshot and the plan that was made from it.

    A failure in `HIDDEN_FAILURE_REASONS` is left out. A target that shares its key or is no longer
    configured has no next rotation.

    Args:
        failure: a failure that is newer than the snapshot. It takes precedence over the ledger's.
    """
    observed_ledger = snapshot.observed_ledger
    ledger = observed_ledger.ledger
    failure = failure or (ledger.failure if ledger is not None else None)
    if failure is not None and failure.reason in HIDDEN_FAILURE_REASONS:
        failure = None
    has_schedule = ledger is not None and snapshot.target.is_configured
    rotation = compute_next_rotation(snapshot) if has_schedule else None
    # JSON and the metrics have no due time for a shared key, but keep it for any other blocker.
    due = rotation.due if rotation is not None and not check_key_served_twice(snapshot) else None
    state = TargetState.NEW if ledger is None and observed_ledger.error is None else TargetState.OK
    if failure is not None or plan.urgent:
        state = TargetState.FAILING if failure is not None else TargetState.DUE
    retiring = tuple(
        _build_retiring_status(snapshot, entry) for entry in (ledger.retiring if ledger else ())
    )
    observed = tuple(_collect_observed_findings(snapshot, plan, retiring, rotation))
    served_key = snapshot.find_served_key()
    findings = _merge_findings(snapshot, plan, observed)
    outages = list_outages(snapshot, findings)
    needs_repair = bool(outages) or any(map(leaves_no_usable_key, findings))
    impact, impact_advice = _describe_consumer_impact(snapshot, outages)
    status = TargetStatus(
        target=replace(snapshot.target, access=snapshot.access),
        state=state,
        ledger=ledger,
        next_due=due.at if due is not None else None,
        next_rotation=rotation,
        due_why=due.reason if due is not None else None,
        max_age_at=_compute_max_age_time(snapshot),
        retiring=retiring,
        hold=snapshot.hold,
        claim=snapshot.claim,
        claim_expires_at=observed_ledger.claim_expires_at() if snapshot.claim is not None else None,
        limit=_get_effective_limit(snapshot),
        exemption=describe_exemption(snapshot),
        impact=impact,
        impact_advice=impact_advice,
        failure=failure,
        is_retried=failure is None or needs_repair or _is_retried(snapshot, failure, due),
        findings=findings,
        outages=outages,
        lost_key_warnings=describe_paused_lost_keys(snapshot, outages),
        observed_at=snapshot.now,
        sibling_ledgers=snapshot.sibling_ledgers,
        served_use=ServedKeyUse(
            served_key.last_used_at, has_new_key_spent(snapshot), bool(served_key.usage)
        )
        if served_key is not None
        else None,
    )
    status = _add_delivery_wait(snapshot, status)
    if status.old_key_outages:
        impact = "The application probably still has an old key, which no longer works."
        status = replace(status, impact=impact, impact_advice="")
    return status.with_current_time(snapshot.now)


def _merge_findings(
    snapshot: Snapshot, plan: Plan, observed: tuple[Finding, ...]
) -> tuple[Finding, ...]:
    """Return the planned and the observed findings once each, with their deadlines and stops."""
    # Prefer the observed finding for a blocked key. The plan's has the ledger's last use, which may
    # be older than the listing's.
    blocked_keys = {finding.key for finding in observed if finding.reason is Reason.BLOCKED}
    planned = (
        finding
        for finding in plan.findings
        if finding.reason is not Reason.BLOCKED or finding.key not in blocked_keys
    )
    findings = add_deadline_findings(snapshot, dict.fromkeys((*planned, *observed)))
    return tuple(
        replace(finding, stop=build_limit_stop(snapshot, finding.reason))
        if finding.reason is Reason.OVER_LIMIT
        else finding
        for finding in findings
    )


def _is_retried(snapshot: Snapshot, failure: FailureRecord, due: RotationDue | None) -> bool:
    """Return False if a key could not be created, and no rotation is due. A command asked for it."""
    is_creation = failure.reason in CREATE_REJECTED_REASONS or " create key: " in failure.detail
    is_due = snapshot.served is None or (
        due is not None and due.at <= max(failure.next_try, snapshot.now)
    )
    return not is_creation or is_due or snapshot.request is not None


def _add_delivery_wait(snapshot: Snapshot, status: TargetStatus) -> TargetStatus:
    """Return the status with the real time of a failed delivery's retry, which the ledger lacks."""
    failure = status.failure
    if failure is None or failure.reason is not Reason.HOOK_FAILED or status.ledger is None:
        return status
    if not has_failed_delivery(snapshot):
        return status
    next_try = compute_delivery_retry_time(snapshot) or failure.next_try
    slow_retries = check_delivery_retries(snapshot)
    needs_advice = slow_retries is not None and not status.impact_advice
    return replace(
        status,
        state=TargetState.ATTENTION if slow_retries else status.state,
        failure_effects=tuple(_list_failure_effects(snapshot, status.findings, slow_retries)),
        effects_advice=advise_delivery(snapshot.target.name) if needs_advice else "",
        failure=replace(failure, next_try=next_try),
        is_retry_held=is_retry_held(snapshot),
    )


def _list_failure_effects(
    snapshot: Snapshot, findings: tuple[Finding, ...], slow_retries: Finding | None
) -> Iterator[tuple[Finding, str]]:
    """Yield each finding that restates a failed delivery, with the text that is new in it."""
    served = snapshot.served
    for finding in findings:
        if finding.reason is Reason.NOT_ANNOUNCED and finding.key is not None:
            is_about_old_key = served is None or finding.key != served.hash
            yield finding, _OLD_KEYS_KEPT if is_about_old_key else finding.detail
    if slow_retries is not None:
        yield slow_retries, describe_slow_retries(snapshot)


def _collect_observed_findings(
    snapshot: Snapshot,
    plan: Plan,
    retiring: tuple[RetiringKeyStatus, ...],
    rotation: NextRotation | None,
) -> Iterator[Finding]:
    """Yield findings that the plan may lack, because planning stops at the first step with work."""
    ledger = snapshot.observed_ledger.ledger
    deactivation = ledger.deactivation if ledger is not None else None
    planned = {finding.reason for finding in plan.findings}
    is_active = snapshot.access is AccessState.ACTIVE and deactivation is None
    if foreign := check_foreign_value(snapshot):
        yield foreign
    if not any(finding.state is TargetState.REFUSED for finding in plan.findings):
        yield from _check_served_key_rejected(snapshot)
        yield from _check_key_removed(snapshot)
    if ledger is not None and is_active and snapshot.target.is_configured:
        standing = collect_standing_findings(snapshot)
        yield from (finding for finding in standing if finding.reason not in planned)
    if deactivation is not None and snapshot.access is not AccessState.ACTIVE:
        # Until the next run, the ledger may record the suspension of a customer who has ended.
        deactivation = compute_deactivation(snapshot)
    if deactivation is not None and deactivation.why not in planned:
        yield Finding(deactivation.why)
    limit_finding = check_limit_exhausted(snapshot) or check_nearly_spent(snapshot)
    lower_limit = check_lower_limit(snapshot)
    yield from filter(None, (limit_finding, lower_limit, check_byok_over_limit(snapshot)))
    # A hold that ends before the next window blocks nothing any more, but explains the missed ones.
    if rotation is not None and not rotation.is_withheld and snapshot.hold is None:
        yield from check_overdue(snapshot)
    for key_status in retiring:
        yield from check_retiring_key(snapshot, key_status.key, key_status.progress.why)
        is_blocked = key_status.progress.why is Reason.BLOCKED
        if not_switched := check_not_switched(snapshot, key_status.key, is_blocked=is_blocked):
            yield not_switched
    yield from check_files(snapshot)
    yield from filter(None, (check_detached_hooks(snapshot), check_unused_key(snapshot)))
    yield from filter(None, (check_delivery_retries(snapshot), check_renewal_held(snapshot)))


def _check_served_key_rejected(snapshot: Snapshot) -> Iterator[Finding]:
    """Yield a finding if an active target's served key is disabled, missing or expired."""
    ledger = snapshot.observed_ledger.ledger
    target = snapshot.target
    served = ledger.served if ledger is not None and ledger.deactivation is None else None
    if served is None or not target.is_configured:
        return
    now = snapshot.store_now
    cause = snapshot.find_served_key_problem(now)
    if cause is None and served.expires_at is not None and served.expires_at <= now:
        cause = Reason.EXPIRED
    # Without a test, a key in a workspace that cannot be listed is not known to be deleted.
    is_hidden = served.workspace in snapshot.unknown_workspaces and not snapshot.may_read_values
    if cause is Reason.WRONG_ACCOUNT or (cause is Reason.GONE and is_hidden):
        yield Finding(Reason.WRONG_ACCOUNT, MISSING_KEY_ADVICE, served.hash)
    elif cause is not None:
        detail, blocker = _advise_rotation(snapshot, "To replace the served key now")
        if snapshot.ledger.serves_put_back_key:
            detail = f"It is an old key that was written back into {target.secret}. {detail}"
            blocker = None
        yield Finding(cause, detail, served.hash, cause=blocker)


def _check_key_removed(snapshot: Snapshot) -> Iterator[Finding]:
    """Yield a finding if an active target's key was removed from the secret and not yet replaced.

    A new target that is waiting for its first key gets no finding.
    """
    ledger = snapshot.observed_ledger.ledger
    target = snapshot.target
    if ledger is None or ledger.served or ledger.foreign or ledger.deactivation:
        return
    last_retired = ledger.find_last_retired_key()
    why = last_retired.why if last_retired is not None else None
    if why is Reason.WITHDRAWN and target.is_configured and snapshot.access is AccessState.ACTIVE:
        detail, blocker = _advise_rotation(snapshot, "To create a new key now")
        yield check_other_fields(snapshot) or Finding(why, detail, cause=blocker)


def _advise_rotation(snapshot: Snapshot, purpose: str) -> tuple[str, Reason | None]:
    """Return how to give the target a new key, and the code of a finding that has the same advice."""
    if unknown_limit := check_unknown_limit(snapshot):
        return unknown_limit.detail, unknown_limit.reason
    failure = snapshot.ledger.failure
    if failure is not None and failure.reason in (Reason.MINT_REFUSED, Reason.UNAUTHORISED):
        advice = (
            f"Its replacement was rejected: {failure.detail.rstrip('.')}. Fix that, and then run"
        )
    elif snapshot.ledger.hold is not None:
        # The hold may be an emergency stop, which a rotation would end.
        advice = f"The target is on hold, so check the hold's reason first. {purpose}, run"
    else:
        advice = f"{purpose}, run"
    return f"{advice} `rotator rotate {snapshot.target.name}`.", None


def _build_retiring_status(snapshot: Snapshot, entry: RetiringKey) -> RetiringKeyStatus:
    """Return a retiring key's status, allowing for peer ledgers and its latest observed use."""
    progress = compute_stage_with_peers(snapshot, entry)
    policy = get_retirement_policy(snapshot)
    now = snapshot.earliest_now
    grace_ends = entry.since + policy.grace
    if progress.stage is RetirementStage.GRACE and progress.until is not None:
        grace_ends = progress.until  # a peer's grace period for the same key may end later
    drains_until = None
    if progress.stage is RetirementStage.DRAIN:
        drains_until = find_drain_end(snapshot, snapshot.ledger, entry) or progress.until
    key = snapshot.find_key(entry.hash)  # usually newer than the reading in the ledger
    is_idle = key is not None and now >= grace_ends and is_drained(entry, key, policy, now)
    entry = replace(entry, last_used_at=apply_observed_reading(snapshot, entry).last_used_at)
    used_at = entry.last_used_at if entry.disabled_at is None else None
    is_in_use = (
        used_at
        and is_use_after(used_at, entry.since + _POLL_DELAY)
        and now - used_at < policy.quiet_for
    )
    awaits_successor = (
        is_idle
        and snapshot.is_key_valid(entry.hash)
        and is_awaiting_switch(snapshot, entry, policy)
    )
    # To the management key of another account, every key looks deleted, including the served key.
    is_own_account = snapshot.served is None or snapshot.find_served_key() is not None
    stop = find_observed_stop(snapshot, entry) if is_own_account and not entry.disabled_at else None
    if stop is not None and progress.stage is RetirementStage.BLOCKED:
        progress = replace(progress, why=stop, stage=RetirementStage.LOOK)
    earliest = grace_ends if now < grace_ends else drains_until
    if is_idle or (earliest is not None and earliest <= now):
        earliest = None
    is_explained = stop or awaits_successor or progress.stage is RetirementStage.BLOCKED
    forecast = "" if is_explained else describe_forecast(snapshot, entry, earliest)
    return RetiringKeyStatus(
        key=entry,
        progress=progress,
        grace_ends_at=grace_ends,
        is_in_use=bool(is_in_use),
        awaits_successor=awaits_successor,
        awaits_free_use=awaits_free_use(snapshot, entry),
        drains_until=drains_until,
        stop=stop,
        proof_wait=forecast if is_idle else "",
        forecast="" if is_idle else forecast,
    )


def _get_effective_limit(snapshot: Snapshot) -> KeyLimit | None:
    """Return the configured limit, or else the served key's own; None without a key or a limit."""
    served = snapshot.served
    if served is None:
        return None
    lookup = snapshot.find_lookup(served.hash)
    if limit := find_configured_limit(snapshot, lookup.key if lookup is not None else served.terms):
        return limit
    budget = build_reported_budget(snapshot)
    return budget.limit if budget is not None else None


def _describe_consumer_impact(
    snapshot: Snapshot, outages: Collection[TargetOutage]
) -> tuple[str, str]:
    """Return a sentence on whether applications have a working key, and the advice or ""."""
    if impact := _describe_missing_key(snapshot) or _describe_rejected_key(snapshot):
        return impact, ""
    if describe_failure_after_revocation(snapshot):
        impact = "An application may still have a revoked key, so its requests may be rejected."
        return impact, advise_delivery(snapshot.target.name)
    return _describe_working_key(snapshot, outages), ""


def _describe_missing_key(snapshot: Snapshot) -> str:
    """Return the impact if the target serves no key that is meant to work, or else ""."""
    ledger = snapshot.observed_ledger.ledger
    if ledger is None:
        return "The value in the secret is unchanged."
    if (deactivation := ledger.deactivation) is not None:
        keys_to_disable = (
            key
            for key in ledger.list_tracked_keys()
            if compute_desired_state(snapshot, key).why is deactivation.why
        )
        if any(snapshot.is_key_valid(key.hash) for key in keys_to_disable):
            return "A key that should be disabled still works. rotator keeps trying to disable it."
        if deactivation.why is Reason.OVER_LIMIT:
            return "The served key is disabled until the limit resets."
        return "All of the target's keys are disabled, as intended."
    if ledger.foreign is not None:
        return "The foreign value is unchanged."
    if ledger.served is None:
        return "Applications have no key yet."
    if ledger.served.compromised:
        if snapshot.find_lookup(ledger.served.hash) and not snapshot.is_key_valid(
            ledger.served.hash
        ):
            return "The served key is compromised, so it is replaced and not enabled."
        return "The served key is compromised and may still work: run `rotator leaked` to revoke it now."
    if not snapshot.secret.live:
        return "The secret is deleted, so applications get no key."
    return ""


def _find_served_expiry(snapshot: Snapshot) -> datetime | None:
    key = snapshot.find_served_key()  # It may have got an expiry that the ledger lacks.
    return (key and key.expires_at) or (snapshot.served and snapshot.served.expires_at) or None


def _describe_rejected_key(snapshot: Snapshot) -> str:
    """Return the impact if OpenRouter rejects a key that is meant to work, or else ""."""
    ledger = snapshot.ledger
    for rejection in _check_served_key_rejected(snapshot):
        problem = (
            f"expired at {format_timestamp(_find_served_expiry(snapshot))}"
            if rejection.reason is Reason.EXPIRED
            else "does not work"
        )
        impact = f"The served key {problem}, so applications' requests are rejected."
        return rejection.reason.meaning if rejection.reason is Reason.WRONG_ACCOUNT else impact
    if ledger.failure is not None and ledger.failure.reason is Reason.OUTAGE:
        return "The served key is unchanged, but OpenRouter did not accept it either."
    return ""


def _describe_working_key(snapshot: Snapshot, outages: Collection[TargetOutage]) -> str:
    """Return whether requests succeed although the served key is valid."""
    if limit := check_limit_exhausted(snapshot):
        return limit.reason.meaning
    if causes := ", ".join(outage.kind.value for outage in outages):
        return f"Applications' requests are probably rejected: {causes}."
    expires_at = _find_served_expiry(snapshot)
    until = (
        f" until {format_timestamp(expires_at)}, when it expires" if expires_at is not None else ""
    )
    if snapshot.delivers_key and has_failed_delivery(snapshot):
        return f"The served key works{until}, but an application may still have its old key."
    return f"The served key keeps working{until}."


def _compute_max_age_time(snapshot: Snapshot) -> datetime | None:
    """Return when an active target's served key reaches the policy's `max_age`, or None."""
    served = snapshot.served
    max_age = snapshot.target.policy.max_age
    if served is None or snapshot.ledger.deactivation is not None or max_age is None:
        return None
    return served.age_from + max_age
