"""The planner: one snapshot in, the next change of one target out.

`plan` asks its questions in a fixed order, healing before adding and adding before removing, and
takes the first that has an answer:

1. can the ledger be used at all, and is there one;
2. did rotator disable a served key (it is enabled at once, claim or no claim);
3. is another change in progress, or was one interrupted;
4. did somebody else move or change the secret;
5. are there keys of ours that no ledger knows;
6. does it near its limit, may its keys work at all, and does each have the right limit;
7. does an operator want an older key back, or this one kept (then nothing further is asked);
8. is the served key dead, or due;
9. may a retiring key be looked at, disabled or deleted.

A plan makes at most one change; the next pass plans the next one. Every plan is checked against
the promises (`rotator.core.planner.invariants`).
"""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

from rotator.core.keys.model import IssuedKey
from rotator.core.ledger import edits
from rotator.core.ledger.model import ClaimKind
from rotator.core.model.actions import (
    FenceSecret,
    Finding,
    NeedKeyListing,
    NeedKeyLookup,
    Plan,
    RollBackKey,
    UpdateLedger,
)
from rotator.core.model.request import RollbackSelection
from rotator.core.model.snapshot import VAULT_CLOCK_RESOLUTION, ObservedLedger, Snapshot
from rotator.core.model.untracked_keys import (
    check_untracked_keys,
    find_untracked_keys,
    is_untracked,
)
from rotator.core.planner.claims import build_claim
from rotator.core.planner.deactivation import plan_deactivation
from rotator.core.planner.drift import (
    diagnose_served_key,
    plan_first_ledger,
    plan_path_change,
    plan_reenable_served_key,
    plan_secret_drift,
)
from rotator.core.planner.hooks import plan_publish_hooks
from rotator.core.planner.invariants import assert_invariants
from rotator.core.planner.key_records import build_retiring_key
from rotator.core.planner.kv_refresh import add_kv_refresh
from rotator.core.planner.recovery import plan_claim_recovery, request_value_if_unread
from rotator.core.planner.retirement import plan_retirement
from rotator.core.planner.rollback import plan_rollback
from rotator.core.planner.rotation import (
    build_new_key_spec,
    build_rotate_action,
    check_access_ending,
    compute_rotation_due,
    find_predecessor,
)
from rotator.core.reasons import EMERGENCY_REASONS, SCHEDULED_REASONS, Reason
from rotator.core.rules.conditions import (
    check_backoff,
    check_claim_in_progress,
    check_field_contested,
    check_foreign_value,
    check_key_compromised,
    check_key_served_twice,
    check_ledger_unusable,
    check_missing_attachments,
    check_rotation_backoff,
    check_target_held,
    compute_blocker_expiry,
)
from rotator.core.rules.desired_state import is_compromised
from rotator.core.rules.shared_keys import plan_record_other_refs
from rotator.core.spending.byok import plan_byok_warning
from rotator.core.spending.limits import plan_limits, request_budget_lookups
from rotator.core.spending.thresholds import check_limit_exhausted, plan_limit_warning

_REQUESTED_REASONS = EMERGENCY_REASONS | {Reason.REQUESTED, Reason.OVERWRITE_FOREIGN}

_RETIREMENT_BLOCKING_REASONS = frozenset(
    {Reason.DISABLED_BY_HAND, Reason.WRONG_ACCOUNT, Reason.TOO_MANY_DEAD}
)
# With one of these about the served key, no old key goes either, unless an operator says so.

_MAX_DISABLE_IN_FLIGHT = timedelta(days=2)
"""A process may be paused for a day between its last look and its call."""


def plan_target(snapshot: Snapshot) -> Plan:
    """Return what to do about one target now.

    Raises:
        InvariantViolation: the plan would break a promise; a defect of rotator.
    """
    chosen = add_kv_refresh(snapshot, _choose_plan(snapshot))
    assert_invariants(snapshot, chosen.action)
    return replace(
        chosen, findings=_merge_findings(chosen.findings, _collect_account_findings(snapshot))
    )


def preview_ledger_update(snapshot: Snapshot, change: UpdateLedger) -> Snapshot:
    """Return what will be seen once a change of the ledger is made."""
    stored = snapshot.observed_ledger
    edit = change.edit
    ledger = edit.apply(stored.ledger)  # type: ignore[arg-type] # the first one needs none
    created_time = stored.created_time or snapshot.vault_now
    return replace(
        snapshot, observed_ledger=ObservedLedger(stored.version + 1, created_time, ledger)
    )


def _collect_account_findings(snapshot: Snapshot) -> tuple[Finding, ...]:
    """Report workspaces of the target that the account lacks, and keys that another state made.

    This stops nothing. A command would end with it, so it is not reported to one.
    """
    if snapshot.request is not None:
        return ()
    unknown = ", ".join(sorted(snapshot.unknown_workspaces & snapshot.list_workspaces()))
    lacking = (Finding(Reason.WORKSPACE_UNKNOWN, f"It is {unknown}."),) if unknown else ()
    return (*lacking, *check_untracked_keys(snapshot))


def _choose_plan(snapshot: Snapshot) -> Plan:
    """Ask the questions in order and take the first answer."""
    if trouble := check_ledger_unusable(snapshot):
        return Plan.from_blocker(trouble)
    if healing := plan_reenable_served_key(snapshot):
        return healing
    if claimed := check_claim_in_progress(snapshot):
        left = snapshot.observed_ledger.claim_expires_at() - snapshot.vault_now
        return Plan.from_blocker(claimed, wake_at=snapshot.now + left + VAULT_CLOCK_RESOLUTION)
    if snapshot.observed_ledger.ledger is None and not snapshot.target.is_configured:
        return Plan(Reason.NOT_DUE)
    if first := plan_first_ledger(snapshot):
        return first
    if snapshot.claim is not None:
        return _plan_expired_claim(snapshot)
    asked = (
        plan_path_change,
        plan_secret_drift,
        _plan_clear_unreadable,
        plan_record_other_refs,
        _plan_orphaned_keys,
    )
    for ask in (*asked, plan_limit_warning, plan_byok_warning, plan_deactivation):
        if answer := ask(snapshot):
            return _plan_clear_failure(snapshot, answer) if ask is plan_deactivation else answer
    if answer := plan_limits(snapshot) or plan_publish_hooks(snapshot):
        return replace(
            answer, findings=_merge_findings(answer.findings, _collect_standing_findings(snapshot))
        )
    if snapshot.request is not None and snapshot.request.rollback is not None:
        return plan_rollback(snapshot, snapshot.request.rollback)
    if snapshot.request is not None and snapshot.request.adopt:
        return _plan_requested_adoption(snapshot)
    chosen = _plan_rotation_or_retirement(snapshot)
    return chosen if chosen.action or chosen.needs else _plan_missing_attachments(snapshot, chosen)


def _plan_missing_attachments(snapshot: Snapshot, chosen: Plan) -> Plan:
    """Plan to give the served key the guardrail that it lacks. Nothing else waits for that."""
    found, late = check_missing_attachments(snapshot), check_backoff(snapshot)
    asked = snapshot.request is not None or not snapshot.may_read_values
    if found is None or found.key is None or asked:
        return chosen
    if late:
        wakes = (chosen.wake_at, compute_blocker_expiry(snapshot, late))
        return replace(chosen, wake_at=min(each for each in wakes if each is not None))
    return Plan(found.reason, UpdateLedger(edits.RecordAttachments(found.key)), findings=(found,))


def _plan_expired_claim(snapshot: Snapshot) -> Plan:
    """Plan the end of an interrupted change, or only report it if no value may be read."""
    if not snapshot.may_read_values:
        claim = snapshot.claim
        assert claim is not None
        finding = Finding(Reason.CLAIM_EXPIRED, f"It was {claim.holder} ({claim.kind}).", claim.key)
        return Plan.from_blocker(finding)
    return plan_claim_recovery(snapshot)


def _plan_clear_unreadable(snapshot: Snapshot) -> Plan | None:
    """Plan to forget that the secret did not answer."""
    if snapshot.ledger.unread_since is None or not snapshot.may_read_values:
        return None
    return Plan(Reason.FAILURE_OVER, UpdateLedger(edits.set_unreadable_since(None)))


def _plan_orphaned_keys(snapshot: Snapshot) -> Plan | None:
    """Plan entries for keys that are marked as ours, yet neither served nor in the ledger.

    If another state made them, they are only noted, until a person says whose they are.
    """
    if snapshot.listing is None or not snapshot.may_read_values:
        return None
    ledger, configured = snapshot.ledger, snapshot.target.is_configured
    tried = {each.removeprefix("?") for each in ledger.abandoned}
    born_late: list[IssuedKey] = []
    orphaned: list[IssuedKey] = []
    for key in snapshot.listing.keys.values():
        marker = snapshot.find_own_marker(key)
        if marker is None or ledger.tracks_key(key.hash) or snapshot.served_by_peers.get(key.hash):
            continue
        if not configured and marker.nonce not in tried:
            continue  # of a target that was let go, only what an interrupted change made
        if not is_untracked(snapshot, key):
            (born_late if marker.nonce in ledger.abandoned else orphaned).append(key)
    unexplained = find_untracked_keys(snapshot) if configured else ledger.unexplained
    if not born_late and not orphaned and unexplained == ledger.unexplained:
        return None
    found = {*unexplained, *(each.hash for each in (*born_late, *orphaned))}
    if found != {*ledger.unexplained} and not snapshot.listing.is_fresh:
        return Plan(Reason.ORPHANED, needs=(NeedKeyListing(),))
    if not born_late and not orphaned:
        return Plan(Reason.UNEXPLAINED_KEY, UpdateLedger(edits.set_untracked_keys(unexplained)))
    if needs := request_value_if_unread(snapshot):
        return Plan(Reason.ORPHANED, needs=needs)
    why, keys = (Reason.NEVER_SERVED, born_late) if born_late else (Reason.ORPHANED, orphaned)
    since = snapshot.latest_now
    retire = edits.AddRetiringKeys(
        tuple(build_retiring_key(key, ledger.secret, since=since, why=why) for key in keys)
    )
    if born_late or not snapshot.secret.live:
        return Plan(why, UpdateLedger(retire))
    # An orphan's publish may still be under way: it must fail before the key goes.
    return Plan(why, FenceSecret(build_claim(snapshot, ClaimKind.FENCE, why), retire))


def _plan_requested_adoption(snapshot: Snapshot) -> Plan:
    """Take the key that is served under management as it is, because an operator says so.

    Keys of the account are taken over by themselves, as soon as they are seen. What `adopt` adds
    is a second look at a foreign value, and a schedule that begins now if the key would be
    replaced at once for its age. A finding says why there is no key to be taken.
    """
    served = snapshot.ledger.served
    if foreign := check_foreign_value(snapshot):
        return Plan.from_blocker(foreign)
    if served is None:
        return Plan.from_blocker(Finding(Reason.NOTHING_TO_ADOPT))
    if twice := check_key_served_twice(snapshot):
        return Plan.from_blocker(twice)
    when = compute_rotation_due(snapshot)
    aged = when is not None and when.reason in SCHEDULED_REASONS
    overdue = when is not None and (when.at <= snapshot.now or when.reason is Reason.ADOPTED)
    if served.minted_by_us or not (aged and overdue):
        return Plan(Reason.NOT_DUE)
    return Plan(
        Reason.NOT_DUE, UpdateLedger(edits.AdoptServedKey(served.hash, snapshot.latest_now))
    )


def _plan_rotation_or_retirement(snapshot: Snapshot) -> Plan:
    """Plan a rotation, or else the next thing for a retiring key."""
    rotating = _plan_rotation(snapshot) if snapshot.target.is_configured else None
    if rotating is not None and (rotating.action is not None or rotating.needs):
        return rotating
    stop = (
        rotating.findings[0]
        if rotating is not None and rotating.reason in _RETIREMENT_BLOCKING_REASONS
        else None
    )
    removal = plan_retirement(snapshot, stop)
    if rotating is None:
        served = snapshot.ledger.served
        left = (
            (Finding(Reason.LEFT_BEHIND, "", served.hash, is_expected=True),)
            if served is not None
            else ()
        )
        return replace(removal, findings=_merge_findings(left, removal.findings))
    wakes = tuple(each for each in (rotating.wake_at, removal.wake_at) if each is not None)
    removes = removal.action is not None or bool(removal.needs)
    both = replace(
        removal,
        reason=removal.reason if removes else rotating.reason,
        findings=_merge_findings(rotating.findings, removal.findings),
        wake_at=min(wakes, default=None),
    )
    return _plan_clear_failure(snapshot, both)


def _plan_clear_failure(snapshot: Snapshot, chosen: Plan) -> Plan:
    """Forget a failure once its time to retry has come and there is nothing left to retry.

    A failed look, for instance, succeeds the next time and leaves nothing to record. A limit is
    tried again once nothing else is left to do, so that it holds nothing up.
    """
    failure = snapshot.ledger.failure
    if (
        failure is None
        or chosen.action is not None
        or chosen.needs
        or check_missing_attachments(snapshot)
    ):
        return chosen
    at_rest = chosen.reason is Reason.NOT_DUE or snapshot.ledger.paused is not None
    if not at_rest and failure.reason is not Reason.LIMIT_NOT_SET:
        return chosen
    if failure.next_try > snapshot.now or not snapshot.may_read_values:
        return chosen
    return replace(chosen, reason=Reason.FAILURE_OVER, action=UpdateLedger(edits.CLEAR_FAILURE))


def _merge_findings(one: tuple[Finding, ...], two: tuple[Finding, ...]) -> tuple[Finding, ...]:
    """Return both, each finding once."""
    return tuple(dict.fromkeys((*one, *two)))


def _plan_rotation(snapshot: Snapshot) -> Plan:
    """Plan a rotation if the served key is dead or due, and nothing stops it."""
    dead, left_alone = diagnose_served_key(snapshot)
    when = compute_rotation_due(snapshot)
    due_now = when.reason if when is not None and when.at <= snapshot.now else None
    asked = due_now in _REQUESTED_REASONS
    if left_alone is not None and not (asked and _is_overridden_by_request(snapshot, left_alone)):
        return left_alone
    if dead is None and left_alone is None and _has_pending_disable_expired(snapshot):
        return Plan(Reason.DISABLED_BY_US, UpdateLedger(edits.ClearPendingDisable()))
    # What an operator asked for weighs more than a death: it passes holds and back-off.
    reason = due_now if asked else dead or due_now
    if reason is None:
        wake, ends = when.at if when is not None else None, snapshot.target.key.ends
        if wake is None and ends is not None:
            wake = snapshot.now + (ends - snapshot.earliest_now)
        wake = wake + VAULT_CLOCK_RESOLUTION if wake is not None else None
        return Plan(Reason.NOT_DUE, findings=_collect_standing_findings(snapshot), wake_at=wake)
    if stop := _find_rotation_blocker(snapshot, reason):
        findings = _merge_findings((stop,), _collect_standing_findings(snapshot))
        return Plan(stop.reason, findings=findings, wake_at=compute_blocker_expiry(snapshot, stop))
    if (dead or reason is Reason.PUT_BACK_COMPROMISED) and not asked:
        right = _plan_auto_rollback(snapshot)
        if right is not None:
            return replace(right, reason=reason)
    before = find_predecessor(snapshot)
    look = snapshot.lookups.get(before.hash) if before is not None else None
    if before is not None and look is None:
        return Plan(reason, needs=(NeedKeyLookup(before.hash),))
    old = look.key if look is not None else None
    if needs := request_budget_lookups(snapshot, old):
        return Plan(reason, needs=needs)
    new = build_new_key_spec(snapshot, old)
    if new is None:
        return Plan.from_blocker(Finding(Reason.LIMIT_UNKNOWN))
    urgent = dead is not None or reason in EMERGENCY_REASONS or reason is Reason.EXPIRING
    return Plan(reason, build_rotate_action(snapshot, new, reason), urgent=urgent)


def _plan_auto_rollback(snapshot: Snapshot) -> Plan | None:
    """Plan to serve the key again that a dead or leaked one has pushed aside, if it still works.

    So a pipeline that writes an old value again and again costs no new key each time.
    """
    aside = [
        each
        for each in snapshot.ledger.retiring
        if each.why is Reason.PUT_ASIDE and not each.has_removal_claim
        if not is_compromised(snapshot, each.hash)
    ]
    if not aside or not snapshot.may_read_values or snapshot.ledger.failure is not None:
        return None  # what failed once is not tried again
    back = plan_rollback(snapshot, RollbackSelection(max(aside, key=lambda each: each.since).hash))
    disabled = isinstance(back.action, RollBackKey) and back.action.enable
    return back if (back.action or back.needs) and not disabled else None


def _has_pending_disable_expired(snapshot: Snapshot) -> bool:
    """Tell whether a disable that rotator once sent for the served key cannot land any more.

    From then on, a disable is somebody's who meant it, and is not undone.
    """
    served, written = snapshot.ledger.served, snapshot.observed_ledger.created_time
    if served is None or written is None or not served.disable_claimed or snapshot.request:
        return False
    return snapshot.vault_now - written >= _MAX_DISABLE_IN_FLIGHT


def _is_overridden_by_request(snapshot: Snapshot, left_alone: Plan) -> bool:
    """Tell whether an operator wants a dead key replaced that is left alone otherwise.

    He must have named the target, or called its key compromised. Not if the management key seems
    to belong to another account: a key made there would be charged to somebody else.
    """
    demand = snapshot.request
    meant = demand is not None and (demand.names_target or demand.compromised)
    overridable = {Reason.DISABLED_BY_HAND, Reason.TOO_MANY_DEAD, Reason.ACCESS_OVER}
    return meant and not left_alone.needs and left_alone.reason in overridable


def _collect_standing_findings(snapshot: Snapshot) -> tuple[Finding, ...]:
    """Return what a person should see of a target that is not due."""
    checks = (
        check_foreign_value,
        check_key_served_twice,
        check_key_compromised,
        check_missing_attachments,
        check_target_held,
        check_field_contested,
        check_access_ending,
        check_limit_exhausted,
    )
    found = (check(snapshot) for check in checks)
    return tuple(each for each in found if each is not None)


def _find_rotation_blocker(snapshot: Snapshot, reason: Reason) -> Finding | None:
    """Return what keeps a due rotation from starting, or None.

    A compromised key is replaced whatever the case. A key that two targets serve waits for a person who
    names them, since both would get its limit; but not if applications would be refused. A hold gives
    way only to a request that names the target; a back-off to any request.
    """
    if reason in EMERGENCY_REASONS:
        return None
    held, served = check_target_held(snapshot), snapshot.ledger.served
    if reason is Reason.PUT_BACK_COMPROMISED:
        # One that works never waits. Without a claimed disable, the emergency itself was cut off.
        urgent = served is not None and (
            snapshot.is_key_valid(served.hash) or not served.disable_claimed
        )
        passes = urgent and held is not None and held.reason is Reason.HELD
        return (None if passes else held) or check_backoff(snapshot)
    named = (
        snapshot.request is not None
        and snapshot.request.names_target
        and reason in _REQUESTED_REASONS
    )
    can_wait = reason in SCHEDULED_REASONS or (reason in _REQUESTED_REASONS and not named)
    if can_wait and (twice := check_key_served_twice(snapshot)):
        return twice
    if reason in SCHEDULED_REASONS and (contested := check_field_contested(snapshot)):
        return contested
    if reason not in _REQUESTED_REASONS:
        return check_foreign_value(snapshot) or held or check_rotation_backoff(snapshot)
    return held if held and snapshot.request and not snapshot.request.names_target else None
