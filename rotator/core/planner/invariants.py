"""The promises, checked against every plan, independently of how it was made.

The planner may be wrong. This module is written against the promises, not against the planner,
and looks at nothing but the snapshot and the change. In short:

* a change begins only if no other is in progress, and ends another's claim only once that is over;
* only a retiring key is served again, from a version seen to hold it, whose delete was never
  claimed, and which no other target serves; besides that only served keys are enabled;
* a key that leaked is enabled only by a rollback, and if no other ledger says that it leaked;
* no key is disabled or deleted that its own or another target serves, that no ledger entry names,
  whose grace, drain or quarantine is not over, while the value is foreign, while there is no live
  version (unless the target has ended), while the clocks disagree, or while a key is unexplained;
  nor the old key of a recreated secret, until an operator retires it; but one that leaked is disabled at once, unless it is served;
* a key whose spending differs from the last reading is not disabled as unused;
* a key is deleted only if a look shows it disabled;
* a key is recorded as served only if the secret was seen to hold it;
* a key's limit is set only if it is the target's, and never above what is configured;
* of a paused target no key is made, served again or enabled; and a served key is disabled only then;
* no schedule replaces a key that rotator has only just published, whatever the clocks say;
* an attempt to make a key is given up only behind a fence;
* a ledger that cannot be used is left as it is.

The order within a change (verify before publish, publish before record) is the order of the lines
of its function in `rotator.engine`; planted bugs prove that the tests see a wrong one.
"""

from __future__ import annotations

from math import inf

from rotator.core.ledger.edits import Abandon, Edit, FirstLedger, Promote
from rotator.core.ledger.model import Claim, ClaimKind, Removal, RetiringKey
from rotator.core.model.actions import (
    Announce,
    Change,
    Delete,
    Disable,
    Enable,
    Fence,
    Record,
    RollBack,
    Rotate,
    SetLimit,
    Settle,
    SwitchOff,
    Withdraw,
)
from rotator.core.model.snapshot import VAULT_SECOND, Snapshot
from rotator.core.reasons import FOR_ITS_AGE, Reason
from rotator.core.rules.drain import Stage, durations, stage_by_all
from rotator.core.scheduling.schedule import shortest_life
from rotator.core.target import Access, AfterDeadline
from rotator.errors import InvariantViolation


def assert_safe(snapshot: Snapshot, change: Change | None) -> None:
    """Check a change against the promises.

    Raises:
        InvariantViolation: it would break one; names target, change and promise.
    """
    if change is not None and (broken := _broken_promise(snapshot, change)) is not None:
        raise InvariantViolation(f"{snapshot.target.name}: {change.code}: {broken}")


def _broken_promise(snapshot: Snapshot, change: Change) -> str | None:
    """Return the promise that a change would break, or None."""
    if snapshot.stored.trouble is not None:
        return "the ledger cannot be used"
    paused = snapshot.stored.ledger is not None and snapshot.ledger.paused is not None
    if paused and isinstance(change, Rotate | RollBack | Enable):
        return "no key of a paused target may work"
    match change:
        case Record(edit):
            in_progress = "another change is in progress" if snapshot.claim is not None else None
            return in_progress or _record(snapshot, edit)
        case Enable(key):
            served = snapshot.stored.ledger.served if snapshot.stored.ledger else None
            known = served is not None and served.hash == key
            leaked = known and served is not None and served.compromised
            if leaked or _leaked_elsewhere(snapshot, key):
                return "a key that leaked is not enabled"
            return None if known else "only a served key is enabled"
        case SetLimit():
            return _set_limit(snapshot, change)
        case Announce(key):
            served = snapshot.ledger.served
            known = served is not None and served.hash == key
            return None if known else "only a served key is announced"
        case Settle():
            return _settle(snapshot, change)
        case Rotate(claim):
            return _claim(snapshot, claim, ClaimKind.ROTATE) or _rotate(snapshot, claim.reason)
        case RollBack(claim):
            return _claim(snapshot, claim, ClaimKind.ROLLBACK) or _roll_back(snapshot, change)
        case SwitchOff(claim):
            return _claim(snapshot, claim, ClaimKind.DISABLE) or _switch_off(snapshot, claim)
        case Withdraw(claim):
            ended = paused and snapshot.access is Access.ENDED
            return _claim(snapshot, claim, ClaimKind.FENCE) or (
                None if ended else "only the field of a target that has ended is removed"
            )
        case Fence(claim):
            if not snapshot.secret.live:
                return "there is no live version to write again"
            return _claim(snapshot, claim, ClaimKind.FENCE)
        case Disable(claim):
            return _claim(snapshot, claim, ClaimKind.DISABLE) or _remove(snapshot, change)
        case Delete(claim):
            return _claim(snapshot, claim, ClaimKind.DELETE) or _remove(snapshot, change)


def _rotate(snapshot: Snapshot, reason: Reason) -> str | None:
    served = snapshot.ledger.served
    if reason not in FOR_ITS_AGE or served is None or served.claimed_at is None:
        return None
    age = snapshot.vault_now - served.published_at
    young = -VAULT_SECOND <= age < shortest_life(snapshot.target.policy)
    return "the served key is younger than any schedule allows" if young else None


def _claim(snapshot: Snapshot, claim: Claim, kind: ClaimKind) -> str | None:
    if snapshot.claim is not None:
        return "another change is in progress"
    return None if claim.kind is kind else f"a {claim.kind} cannot claim it"


def _record(snapshot: Snapshot, edit: Edit) -> str | None:
    match edit:
        case FirstLedger():
            return "there is a ledger already" if snapshot.stored.ledger is not None else None
        case Abandon():
            return "an attempt is given up only behind a fence"
        case Promote(served):
            value = snapshot.secret.value
            if value is None or value.sha256 != served.value_sha256:
                return "only a key that the secret was seen to hold is recorded as served"
    return None


def _settle(snapshot: Snapshot, change: Settle) -> str | None:
    if not snapshot.claim_is_over():
        return "the claim is not over"
    if change.fence and not snapshot.secret.live:
        return "there is no live version to write again"
    if isinstance(change.then, Abandon) and change.fence:
        return None
    return _record(snapshot, change.then)


def _set_limit(snapshot: Snapshot, change: SetLimit) -> str | None:
    ledger, most = snapshot.stored.ledger, snapshot.target.key.limit
    if snapshot.claim is not None:
        return "another change is in progress"
    if ledger is None or not ledger.knows(change.key) or snapshot.shared.get(change.key):
        return "only the limit of the target's own keys is set"
    if any(each.hash == change.key and each.limit_kept for each in ledger.known_keys()):
        return "a key of release 1 keeps its limit"
    amount = inf if change.limit.amount is None else change.limit.amount
    return None if most is not None and amount <= most else "a limit above the configured one"


def _roll_back(snapshot: Snapshot, change: RollBack) -> str | None:
    """Check that an old key may be served again."""
    key = change.claim.key
    entry = snapshot.ledger.entry(key) if key is not None else None
    look = snapshot.looks.get(key) if key is not None else None
    if entry is None or key is None:
        return "only a retiring key is served again"
    if snapshot.versions.get(change.version) != entry.value_sha256:
        return "the version was not seen to hold the key"
    if entry.delete_claimed:
        return "a delete of this key was claimed once"
    if snapshot.shared.get(key):
        return "another target serves this key"
    if _leaked_elsewhere(snapshot, key):
        return "another ledger says that this key leaked"
    if snapshot.ledger.foreign is not None or not snapshot.secret.live:
        return "nothing is served over a foreign value or without a live version"
    if look is None or look.key is None or (look.key.disabled and not change.enable):
        return "only an enabled key is published"
    return None


def _leaked_elsewhere(snapshot: Snapshot, key: str) -> bool:
    return any(each.key.compromised for each in snapshot.words.get(key, ()))


def _switch_off(snapshot: Snapshot, claim: Claim) -> str | None:
    """Check that a key may be disabled although its target may serve it."""
    if snapshot.ledger.paused is None:
        return "a served key is disabled only if the target is paused"
    if claim.key is None or not snapshot.ledger.knows(claim.key):
        return "only a key of the target is disabled"
    return "another target serves this key" if _is_held_elsewhere(snapshot, claim.key) else None


def _is_held_elsewhere(snapshot: Snapshot, key: str) -> bool:
    """Tell whether others use a key. If it leaked, only those count that get another one."""
    leaked = any(each.hash == key and each.compromised for each in snapshot.ledger.known_keys())
    return bool(snapshot.shared.get(key) or (snapshot.outside.get(key) and not leaked))


def _remove(snapshot: Snapshot, change: Disable | Delete) -> str | None:
    """Check that a key may be disabled or deleted."""
    key, ledger = change.claim.key, snapshot.ledger
    entry = ledger.entry(key) if key is not None else None
    if entry is None or key is None or (ledger.served is not None and ledger.served.hash == key):
        return "only a retiring key is removed"
    value = snapshot.secret.value
    if value is not None and value.sha256 == entry.value_sha256:
        return "the target serves this key"
    if _is_held_elsewhere(snapshot, key):
        return "another target serves this key"
    if entry.compromised and isinstance(change, Disable):
        return None
    if ledger.foreign is not None or not (snapshot.secret.live or ledger.has_ended()):
        return "nothing is removed under a foreign value or without a live version"
    if snapshot.clocks_disagree():
        return "nothing is removed while the clocks disagree"
    if ledger.unexplained and entry.removal is Removal.AFTER_GRACE:
        return "nothing is removed while a copy of the ledger may know the key"
    return _too_early(snapshot, entry, change)


def _too_early(snapshot: Snapshot, entry: RetiringKey, change: Disable | Delete) -> str | None:
    """Check that the rules of grace, drain and quarantine allow a removal."""
    policy, safe = durations(snapshot), snapshot.safe_now
    asked = snapshot.looks.get(entry.hash)
    key = asked.key if asked is not None else None
    if isinstance(change, Delete):
        if key is None or not key.disabled:
            return "only a key that a look shows disabled is deleted"
        if entry.disabled_at is None or entry.enabled_by_hand:
            return "its quarantine has not begun"
        over = stage_by_all(snapshot, entry).stage is Stage.DELETE
        return None if over else "its quarantine is not over"
    if entry.removal is Removal.AT_ONCE:
        return None
    if safe < entry.since + policy.grace:
        return "its grace period is not over"
    if entry.secret_recreated:
        return "its secret was recreated, and no operator has retired it"
    if stage_by_all(snapshot, entry, key).stage is not Stage.DISABLE:
        return "there is no proof that it is no longer used"
    spends = key is not None and snapshot.works(key.hash) and key.usage not in (0, entry.usage)
    forced = policy.then is AfterDeadline.DISABLE and safe >= entry.deadline(policy)
    return "its spending differs from the last reading" if spends and not forced else None
