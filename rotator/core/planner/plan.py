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
    Fence,
    Finding,
    NeedListing,
    NeedLook,
    Plan,
    Record,
    RollBack,
)
from rotator.core.model.request import Rollback
from rotator.core.model.snapshot import VAULT_SECOND, LedgerSeen, Snapshot
from rotator.core.model.untracked_keys import is_unexplained, key_is_unexplained, unexplained_keys
from rotator.core.planner.deactivation import plan_paused
from rotator.core.planner.drift import (
    dead_key,
    first_ledger,
    follow_path,
    follow_value,
    heal_disabled,
)
from rotator.core.planner.hooks import plan_announcement
from rotator.core.planner.invariants import assert_safe
from rotator.core.planner.kv_refresh import with_renewal
from rotator.core.planner.recovery import needed_value, recover, retiring_from
from rotator.core.planner.retirement import plan_removal
from rotator.core.planner.rollback import plan_rollback
from rotator.core.planner.rotation import (
    access_ends,
    claim_for,
    due,
    new_key,
    predecessor,
    rotation,
)
from rotator.core.reasons import EMERGENCIES, FOR_ITS_AGE, Reason
from rotator.core.rules.conditions import (
    backing_off,
    claimed_by_another,
    ends_at,
    field_is_contested,
    key_is_compromised,
    key_is_unguarded,
    key_served_twice,
    ledger_cannot_be_used,
    rotation_backs_off,
    target_is_held,
    value_is_foreign,
)
from rotator.core.rules.desired_state import is_leaked
from rotator.core.rules.shared_keys import remember_fields
from rotator.core.spending.byok import plan_byok_warning
from rotator.core.spending.limits import looks_for_new_key, plan_limits
from rotator.core.spending.thresholds import limit_is_spent, plan_warning

_DEMANDED = EMERGENCIES | {Reason.REQUESTED, Reason.OVERWRITE_FOREIGN}

_STANDSTILL = frozenset({Reason.DISABLED_BY_HAND, Reason.WRONG_ACCOUNT, Reason.TOO_MANY_DEAD})
# With one of these about the served key, no old key goes either, unless an operator says so.

_LATEST_DISABLE = timedelta(days=2)
"""A process may be paused for a day between its last look and its call."""


def plan(snapshot: Snapshot) -> Plan:
    """Return what to do about one target now.

    Raises:
        InvariantViolation: the plan would break a promise; a defect of rotator.
    """
    chosen = with_renewal(snapshot, _plan(snapshot))
    assert_safe(snapshot, chosen.change)
    return replace(chosen, findings=_merged(chosen.findings, _of_the_account(snapshot)))


def after(snapshot: Snapshot, change: Record) -> Snapshot:
    """Return what will be seen once a change of the ledger is made."""
    stored = snapshot.stored
    edit = change.edit
    ledger = edit.apply(stored.ledger)  # type: ignore[arg-type] # the first one needs none
    created_time = stored.created_time or snapshot.vault_now
    return replace(snapshot, stored=LedgerSeen(stored.version + 1, created_time, ledger))


def _of_the_account(snapshot: Snapshot) -> tuple[Finding, ...]:
    """Report workspaces of the target that the account lacks, and keys that another state made.

    This stops nothing. A command would end with it, so it is not reported to one.
    """
    if snapshot.demand is not None:
        return ()
    unknown = ", ".join(sorted(snapshot.unlisted & snapshot.workspaces()))
    lacking = (Finding(Reason.WORKSPACE_UNKNOWN, f"It is {unknown}."),) if unknown else ()
    return (*lacking, *key_is_unexplained(snapshot))


def _plan(snapshot: Snapshot) -> Plan:
    """Ask the questions in order and take the first answer."""
    if trouble := ledger_cannot_be_used(snapshot):
        return Plan.stopped_by(trouble)
    if healing := heal_disabled(snapshot):
        return healing
    if claimed := claimed_by_another(snapshot):
        left = snapshot.stored.claim_expires_at() - snapshot.vault_now
        return Plan.stopped_by(claimed, wake_at=snapshot.now + left + VAULT_SECOND)
    if snapshot.stored.ledger is None and not snapshot.target.configured:
        return Plan(Reason.NOT_DUE)
    if first := first_ledger(snapshot):
        return first
    if snapshot.claim is not None:
        return _settle_claim(snapshot)
    asked = (follow_path, follow_value, _answers, remember_fields, _adopt_orphans)
    for ask in (*asked, plan_warning, plan_byok_warning, plan_paused):
        if answer := ask(snapshot):
            return _failure_over(snapshot, answer) if ask is plan_paused else answer
    if answer := plan_limits(snapshot) or plan_announcement(snapshot):
        return replace(answer, findings=_merged(answer.findings, _notices(snapshot)))
    if snapshot.demand is not None and snapshot.demand.rollback is not None:
        return plan_rollback(snapshot, snapshot.demand.rollback)
    if snapshot.demand is not None and snapshot.demand.adopt:
        return _adopt(snapshot)
    chosen = _rotate_or_remove(snapshot)
    return chosen if chosen.change or chosen.needs else _guard(snapshot, chosen)


def _guard(snapshot: Snapshot, chosen: Plan) -> Plan:
    """Plan to give the served key the guardrail that it lacks. Nothing else waits for that."""
    found, late = key_is_unguarded(snapshot), backing_off(snapshot)
    asked = snapshot.demand is not None or not snapshot.may_read_values
    if found is None or found.key is None or asked:
        return chosen
    if late:
        wakes = (chosen.wake_at, ends_at(snapshot, late))
        return replace(chosen, wake_at=min(each for each in wakes if each is not None))
    return Plan(found.reason, Record(edits.Guarded(found.key)), findings=(found,))


def _settle_claim(snapshot: Snapshot) -> Plan:
    """Plan the end of an interrupted change, or only report it if no value may be read."""
    if not snapshot.may_read_values:
        claim = snapshot.claim
        assert claim is not None
        finding = Finding(Reason.CLAIM_EXPIRED, f"It was {claim.holder} ({claim.kind}).", claim.key)
        return Plan.stopped_by(finding)
    return recover(snapshot)


def _answers(snapshot: Snapshot) -> Plan | None:
    """Plan to forget that the secret did not answer."""
    if snapshot.ledger.unread_since is None or not snapshot.may_read_values:
        return None
    return Plan(Reason.FAILURE_OVER, Record(edits.set_unread(None)))


def _adopt_orphans(snapshot: Snapshot) -> Plan | None:
    """Plan entries for keys that are marked as ours, yet neither served nor in the ledger.

    If another state made them, they are only noted, until a person says whose they are.
    """
    if snapshot.listing is None or not snapshot.may_read_values:
        return None
    ledger, configured = snapshot.ledger, snapshot.target.configured
    tried = {each.removeprefix("?") for each in ledger.abandoned}
    born_late: list[IssuedKey] = []
    orphaned: list[IssuedKey] = []
    for key in snapshot.listing.keys.values():
        marker = snapshot.marker_of(key)
        if marker is None or ledger.knows(key.hash) or snapshot.shared.get(key.hash):
            continue
        if not configured and marker.nonce not in tried:
            continue  # of a target that was let go, only what an interrupted change made
        if not is_unexplained(snapshot, key):
            (born_late if marker.nonce in ledger.abandoned else orphaned).append(key)
    unexplained = unexplained_keys(snapshot) if configured else ledger.unexplained
    if not born_late and not orphaned and unexplained == ledger.unexplained:
        return None
    found = {*unexplained, *(each.hash for each in (*born_late, *orphaned))}
    if found != {*ledger.unexplained} and not snapshot.listing.fresh:
        return Plan(Reason.ORPHANED, needs=(NeedListing(),))
    if not born_late and not orphaned:
        return Plan(Reason.UNEXPLAINED_KEY, Record(edits.note_unexplained(unexplained)))
    if needs := needed_value(snapshot):
        return Plan(Reason.ORPHANED, needs=needs)
    why, keys = (Reason.NEVER_SERVED, born_late) if born_late else (Reason.ORPHANED, orphaned)
    since = snapshot.late_now
    retire = edits.RetireKeys(
        tuple(retiring_from(key, ledger.secret, since=since, why=why) for key in keys)
    )
    if born_late or not snapshot.secret.live:
        return Plan(why, Record(retire))
    # An orphan's publish may still be under way: it must fail before the key goes.
    return Plan(why, Fence(claim_for(snapshot, ClaimKind.FENCE, why), retire))


def _adopt(snapshot: Snapshot) -> Plan:
    """Take the key that is served under management as it is, because an operator says so.

    Keys of the account are taken over by themselves, as soon as they are seen. What `adopt` adds
    is a second look at a foreign value, and a schedule that begins now if the key would be
    replaced at once for its age. A finding says why there is no key to be taken.
    """
    served = snapshot.ledger.served
    if foreign := value_is_foreign(snapshot):
        return Plan.stopped_by(foreign)
    if served is None:
        return Plan.stopped_by(Finding(Reason.NOTHING_TO_ADOPT))
    if twice := key_served_twice(snapshot):
        return Plan.stopped_by(twice)
    when = due(snapshot)
    aged = when is not None and when.reason in FOR_ITS_AGE
    overdue = when is not None and (when.at <= snapshot.now or when.reason is Reason.ADOPTED)
    if served.minted_by_us or not (aged and overdue):
        return Plan(Reason.NOT_DUE)
    return Plan(Reason.NOT_DUE, Record(edits.Adopt(served.hash, snapshot.late_now)))


def _rotate_or_remove(snapshot: Snapshot) -> Plan:
    """Plan a rotation, or else the next thing for a retiring key."""
    rotating = _plan_rotation(snapshot) if snapshot.target.configured else None
    if rotating is not None and (rotating.change is not None or rotating.needs):
        return rotating
    stop = rotating.findings[0] if rotating is not None and rotating.reason in _STANDSTILL else None
    removal = plan_removal(snapshot, stop)
    if rotating is None:
        served = snapshot.ledger.served
        left = (
            (Finding(Reason.LEFT_BEHIND, "", served.hash, expected=True),)
            if served is not None
            else ()
        )
        return replace(removal, findings=_merged(left, removal.findings))
    wakes = tuple(each for each in (rotating.wake_at, removal.wake_at) if each is not None)
    removes = removal.change is not None or bool(removal.needs)
    both = replace(
        removal,
        reason=removal.reason if removes else rotating.reason,
        findings=_merged(rotating.findings, removal.findings),
        wake_at=min(wakes, default=None),
    )
    return _failure_over(snapshot, both)


def _failure_over(snapshot: Snapshot, chosen: Plan) -> Plan:
    """Forget a failure once its time to retry has come and there is nothing left to retry.

    A failed look, for instance, succeeds the next time and leaves nothing to record. A limit is
    tried again once nothing else is left to do, so that it holds nothing up.
    """
    failure = snapshot.ledger.failure
    if failure is None or chosen.change is not None or chosen.needs or key_is_unguarded(snapshot):
        return chosen
    at_rest = chosen.reason is Reason.NOT_DUE or snapshot.ledger.paused is not None
    if not at_rest and failure.reason is not Reason.LIMIT_NOT_SET:
        return chosen
    if failure.next_try > snapshot.now or not snapshot.may_read_values:
        return chosen
    return replace(chosen, reason=Reason.FAILURE_OVER, change=Record(edits.FAILURE_OVER))


def _merged(one: tuple[Finding, ...], two: tuple[Finding, ...]) -> tuple[Finding, ...]:
    """Return both, each finding once."""
    return tuple(dict.fromkeys((*one, *two)))


def _plan_rotation(snapshot: Snapshot) -> Plan:
    """Plan a rotation if the served key is dead or due, and nothing stops it."""
    dead, left_alone = dead_key(snapshot)
    when = due(snapshot)
    due_now = when.reason if when is not None and when.at <= snapshot.now else None
    asked = due_now in _DEMANDED
    if left_alone is not None and not (asked and _overridden(snapshot, left_alone)):
        return left_alone
    if dead is None and left_alone is None and _is_safe_from_us(snapshot):
        return Plan(Reason.DISABLED_BY_US, Record(edits.NoLongerThreatened()))
    # What an operator asked for weighs more than a death: it passes holds and back-off.
    reason = due_now if asked else dead or due_now
    if reason is None:
        wake, ends = when.at if when is not None else None, snapshot.target.key.ends
        if wake is None and ends is not None:
            wake = snapshot.now + (ends - snapshot.safe_now)
        wake = wake + VAULT_SECOND if wake is not None else None
        return Plan(Reason.NOT_DUE, findings=_notices(snapshot), wake_at=wake)
    if stop := _stopped(snapshot, reason):
        findings = _merged((stop,), _notices(snapshot))
        return Plan(stop.reason, findings=findings, wake_at=ends_at(snapshot, stop))
    if (dead or reason is Reason.PUT_BACK_COMPROMISED) and not asked:
        right = _put_right(snapshot)
        if right is not None:
            return replace(right, reason=reason)
    before = predecessor(snapshot)
    look = snapshot.looks.get(before.hash) if before is not None else None
    if before is not None and look is None:
        return Plan(reason, needs=(NeedLook(before.hash),))
    old = look.key if look is not None else None
    if needs := looks_for_new_key(snapshot, old):
        return Plan(reason, needs=needs)
    new = new_key(snapshot, old)
    if new is None:
        return Plan.stopped_by(Finding(Reason.LIMIT_UNKNOWN))
    urgent = dead is not None or reason in EMERGENCIES or reason is Reason.EXPIRING
    return Plan(reason, rotation(snapshot, new, reason), urgent=urgent)


def _put_right(snapshot: Snapshot) -> Plan | None:
    """Plan to serve the key again that a dead or leaked one has pushed aside, if it still works.

    So a pipeline that writes an old value again and again costs no new key each time.
    """
    aside = [
        each
        for each in snapshot.ledger.retiring
        if each.why is Reason.PUT_ASIDE and not each.removed_by_us
        if not is_leaked(snapshot, each.hash)
    ]
    if not aside or not snapshot.may_read_values or snapshot.ledger.failure is not None:
        return None  # what failed once is not tried again
    back = plan_rollback(snapshot, Rollback(max(aside, key=lambda each: each.since).hash))
    disabled = isinstance(back.change, RollBack) and back.change.enable
    return back if (back.change or back.needs) and not disabled else None


def _is_safe_from_us(snapshot: Snapshot) -> bool:
    """Tell whether a disable that rotator once sent for the served key cannot land any more.

    From then on, a disable is somebody's who meant it, and is not undone.
    """
    served, written = snapshot.ledger.served, snapshot.stored.created_time
    if served is None or written is None or not served.disable_claimed or snapshot.demand:
        return False
    return snapshot.vault_now - written >= _LATEST_DISABLE


def _overridden(snapshot: Snapshot, left_alone: Plan) -> bool:
    """Tell whether an operator wants a dead key replaced that is left alone otherwise.

    He must have named the target, or called its key compromised. Not if the management key seems
    to belong to another account: a key made there would be charged to somebody else.
    """
    demand = snapshot.demand
    meant = demand is not None and (demand.named or demand.compromised)
    overridable = {Reason.DISABLED_BY_HAND, Reason.TOO_MANY_DEAD, Reason.ACCESS_OVER}
    return meant and not left_alone.needs and left_alone.reason in overridable


def _notices(snapshot: Snapshot) -> tuple[Finding, ...]:
    """Return what a person should see of a target that is not due."""
    checks = (
        value_is_foreign,
        key_served_twice,
        key_is_compromised,
        key_is_unguarded,
        target_is_held,
        field_is_contested,
        access_ends,
        limit_is_spent,
    )
    found = (check(snapshot) for check in checks)
    return tuple(each for each in found if each is not None)


def _stopped(snapshot: Snapshot, reason: Reason) -> Finding | None:
    """Return what keeps a due rotation from starting, or None.

    A compromised key is replaced whatever the case. A key that two targets serve waits for a person who
    names them, since both would get its limit; but not if applications would be refused. A hold gives
    way only to a request that names the target; a back-off to any request.
    """
    if reason in EMERGENCIES:
        return None
    held, served = target_is_held(snapshot), snapshot.ledger.served
    if reason is Reason.PUT_BACK_COMPROMISED:
        # One that works never waits. Without a claimed disable, the emergency itself was cut off.
        urgent = served is not None and (snapshot.works(served.hash) or not served.disable_claimed)
        passes = urgent and held is not None and held.reason is Reason.HELD
        return (None if passes else held) or backing_off(snapshot)
    named = snapshot.demand is not None and snapshot.demand.named and reason in _DEMANDED
    can_wait = reason in FOR_ITS_AGE or (reason in _DEMANDED and not named)
    if can_wait and (twice := key_served_twice(snapshot)):
        return twice
    if reason in FOR_ITS_AGE and (contested := field_is_contested(snapshot)):
        return contested
    if reason not in _DEMANDED:
        return value_is_foreign(snapshot) or held or rotation_backs_off(snapshot)
    return held if held and snapshot.demand and not snapshot.demand.named else None
