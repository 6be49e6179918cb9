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

from rotator.core.ledger.edits import AbandonAttempt, CreateLedger, LedgerEdit, PromoteKey
from rotator.core.ledger.model import Claim, ClaimKind, RemovalMode, RetiringKey
from rotator.core.model.actions import (
    Action,
    DeactivateKey,
    DeleteOldKey,
    DisableOldKey,
    EnableServedKey,
    FenceSecret,
    RecoverClaim,
    RollBackKey,
    RotateKey,
    RunHooks,
    SetKeyLimit,
    UpdateLedger,
    WithdrawField,
)
from rotator.core.model.snapshot import VAULT_CLOCK_RESOLUTION, Snapshot
from rotator.core.reasons import SCHEDULED_REASONS, Reason
from rotator.core.rules.drain import (
    RetirementStage,
    compute_stage_with_peers,
    get_retirement_policy,
)
from rotator.core.scheduling.schedule import get_min_rotation_age
from rotator.core.target import AccessState, DeadlineAction
from rotator.errors import InvariantViolationError


def assert_invariants(snapshot: Snapshot, action: Action | None) -> None:
    """Check a change against the promises.

    Raises:
        InvariantViolation: it would break one; names target, change and promise.
    """
    if action is not None and (broken := _find_violation(snapshot, action)) is not None:
        raise InvariantViolationError(f"{snapshot.target.name}: {action.code}: {broken}")


def _find_violation(snapshot: Snapshot, change: Action) -> str | None:
    """Return the promise that a change would break, or None."""
    if snapshot.observed_ledger.error is not None:
        return "the ledger cannot be used"
    paused = snapshot.observed_ledger.ledger is not None and snapshot.ledger.paused is not None
    if paused and isinstance(change, RotateKey | RollBackKey | EnableServedKey):
        return "no key of a paused target may work"
    match change:
        case UpdateLedger(edit):
            in_progress = "another change is in progress" if snapshot.claim is not None else None
            return in_progress or _check_ledger_edit(snapshot, edit)
        case EnableServedKey(key):
            served = (
                snapshot.observed_ledger.ledger.served if snapshot.observed_ledger.ledger else None
            )
            known = served is not None and served.hash == key
            leaked = known and served is not None and served.compromised
            if leaked or _is_compromised_in_peer_ledger(snapshot, key):
                return "a key that leaked is not enabled"
            return None if known else "only a served key is enabled"
        case SetKeyLimit():
            return _check_limit_change(snapshot, change)
        case RunHooks(key):
            served = snapshot.ledger.served
            known = served is not None and served.hash == key
            return None if known else "only a served key is announced"
        case RecoverClaim():
            return _check_claim_recovery(snapshot, change)
        case RotateKey(claim):
            return _check_new_claim(snapshot, claim, ClaimKind.ROTATE) or _check_rotation(
                snapshot, claim.reason
            )
        case RollBackKey(claim):
            return _check_new_claim(snapshot, claim, ClaimKind.ROLLBACK) or _check_rollback(
                snapshot, change
            )
        case DeactivateKey(claim):
            return _check_new_claim(snapshot, claim, ClaimKind.DISABLE) or _check_deactivation(
                snapshot, claim
            )
        case WithdrawField(claim):
            ended = paused and snapshot.access is AccessState.ENDED
            return _check_new_claim(snapshot, claim, ClaimKind.FENCE) or (
                None if ended else "only the field of a target that has ended is removed"
            )
        case FenceSecret(claim):
            if not snapshot.secret.live:
                return "there is no live version to write again"
            return _check_new_claim(snapshot, claim, ClaimKind.FENCE)
        case DisableOldKey(claim):
            return _check_new_claim(snapshot, claim, ClaimKind.DISABLE) or _check_removal(
                snapshot, change
            )
        case DeleteOldKey(claim):
            return _check_new_claim(snapshot, claim, ClaimKind.DELETE) or _check_removal(
                snapshot, change
            )


def _check_rotation(snapshot: Snapshot, reason: Reason) -> str | None:
    served = snapshot.ledger.served
    if reason not in SCHEDULED_REASONS or served is None or served.claimed_at is None:
        return None
    age = snapshot.vault_now - served.published_at
    young = -VAULT_CLOCK_RESOLUTION <= age < get_min_rotation_age(snapshot.target.policy)
    return "the served key is younger than any schedule allows" if young else None


def _check_new_claim(snapshot: Snapshot, claim: Claim, kind: ClaimKind) -> str | None:
    if snapshot.claim is not None:
        return "another change is in progress"
    return None if claim.kind is kind else f"a {claim.kind} cannot claim it"


def _check_ledger_edit(snapshot: Snapshot, edit: LedgerEdit) -> str | None:
    match edit:
        case CreateLedger():
            return (
                "there is a ledger already" if snapshot.observed_ledger.ledger is not None else None
            )
        case AbandonAttempt():
            return "an attempt is given up only behind a fence"
        case PromoteKey(served):
            value = snapshot.secret.value
            if value is None or value.sha256 != served.value_sha256:
                return "only a key that the secret was seen to hold is recorded as served"
    return None


def _check_claim_recovery(snapshot: Snapshot, change: RecoverClaim) -> str | None:
    if not snapshot.is_claim_recoverable():
        return "the claim is not over"
    if change.fence and not snapshot.secret.live:
        return "there is no live version to write again"
    if isinstance(change.edit, AbandonAttempt) and change.fence:
        return None
    return _check_ledger_edit(snapshot, change.edit)


def _check_limit_change(snapshot: Snapshot, change: SetKeyLimit) -> str | None:
    ledger, most = snapshot.observed_ledger.ledger, snapshot.target.key.limit
    if snapshot.claim is not None:
        return "another change is in progress"
    if (
        ledger is None
        or not ledger.tracks_key(change.key)
        or snapshot.served_by_peers.get(change.key)
    ):
        return "only the limit of the target's own keys is set"
    if any(each.hash == change.key and each.limit_kept for each in ledger.list_tracked_keys()):
        return "a key of release 1 keeps its limit"
    amount = inf if change.limit.amount is None else change.limit.amount
    return None if most is not None and amount <= most else "a limit above the configured one"


def _check_rollback(snapshot: Snapshot, change: RollBackKey) -> str | None:
    """Check that an old key may be served again."""
    key = change.claim.key
    entry = snapshot.ledger.find_retiring_key(key) if key is not None else None
    look = snapshot.lookups.get(key) if key is not None else None
    if entry is None or key is None:
        return "only a retiring key is served again"
    if snapshot.version_digests.get(change.version) != entry.value_sha256:
        return "the version was not seen to hold the key"
    if entry.delete_claimed:
        return "a delete of this key was claimed once"
    if snapshot.served_by_peers.get(key):
        return "another target serves this key"
    if _is_compromised_in_peer_ledger(snapshot, key):
        return "another ledger says that this key leaked"
    if snapshot.ledger.foreign is not None or not snapshot.secret.live:
        return "nothing is served over a foreign value or without a live version"
    if look is None or look.key is None or (look.key.disabled and not change.enable):
        return "only an enabled key is published"
    return None


def _is_compromised_in_peer_ledger(snapshot: Snapshot, key: str) -> bool:
    return any(each.key.compromised for each in snapshot.peer_entries.get(key, ()))


def _check_deactivation(snapshot: Snapshot, claim: Claim) -> str | None:
    """Check that a key may be disabled although its target may serve it."""
    if snapshot.ledger.paused is None:
        return "a served key is disabled only if the target is paused"
    if claim.key is None or not snapshot.ledger.tracks_key(claim.key):
        return "only a key of the target is disabled"
    return (
        "another target serves this key" if _is_used_by_other_field(snapshot, claim.key) else None
    )


def _is_used_by_other_field(snapshot: Snapshot, key: str) -> bool:
    """Tell whether others use a key. If it leaked, only those count that get another one."""
    leaked = any(
        each.hash == key and each.compromised for each in snapshot.ledger.list_tracked_keys()
    )
    return bool(
        snapshot.served_by_peers.get(key) or (snapshot.unmanaged_refs.get(key) and not leaked)
    )


def _check_removal(snapshot: Snapshot, change: DisableOldKey | DeleteOldKey) -> str | None:
    """Check that a key may be disabled or deleted."""
    key, ledger = change.claim.key, snapshot.ledger
    entry = ledger.find_retiring_key(key) if key is not None else None
    if entry is None or key is None or (ledger.served is not None and ledger.served.hash == key):
        return "only a retiring key is removed"
    value = snapshot.secret.value
    if value is not None and value.sha256 == entry.value_sha256:
        return "the target serves this key"
    if _is_used_by_other_field(snapshot, key):
        return "another target serves this key"
    if entry.compromised and isinstance(change, DisableOldKey):
        return None
    if ledger.foreign is not None or not (snapshot.secret.live or ledger.has_ended()):
        return "nothing is removed under a foreign value or without a live version"
    if snapshot.has_clock_skew():
        return "nothing is removed while the clocks disagree"
    if ledger.unexplained and entry.removal is RemovalMode.AFTER_GRACE:
        return "nothing is removed while a copy of the ledger may know the key"
    return _check_removal_timing(snapshot, entry, change)


def _check_removal_timing(
    snapshot: Snapshot, entry: RetiringKey, change: DisableOldKey | DeleteOldKey
) -> str | None:
    """Check that the rules of grace, drain and quarantine allow a removal."""
    policy, safe = get_retirement_policy(snapshot), snapshot.earliest_now
    asked = snapshot.lookups.get(entry.hash)
    key = asked.key if asked is not None else None
    if isinstance(change, DeleteOldKey):
        if key is None or not key.disabled:
            return "only a key that a look shows disabled is deleted"
        if entry.disabled_at is None or entry.enabled_by_hand:
            return "its quarantine has not begun"
        over = compute_stage_with_peers(snapshot, entry).stage is RetirementStage.DELETE
        return None if over else "its quarantine is not over"
    if entry.removal is RemovalMode.AT_ONCE:
        return None
    if safe < entry.since + policy.grace:
        return "its grace period is not over"
    if entry.secret_recreated:
        return "its secret was recreated, and no operator has retired it"
    if compute_stage_with_peers(snapshot, entry, key).stage is not RetirementStage.DISABLE:
        return "there is no proof that it is no longer used"
    spends = (
        key is not None and snapshot.is_key_valid(key.hash) and key.usage not in (0, entry.usage)
    )
    forced = policy.then is DeadlineAction.DISABLE and safe >= entry.get_drain_deadline(policy)
    return "its spending differs from the last reading" if spends and not forced else None
