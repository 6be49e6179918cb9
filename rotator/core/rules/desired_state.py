"""What a key should be: one answer, from all that ledgers, settings and people say of it.

The planner carries out the difference between that and what OpenRouter shows. Whether it may do so now is
another question: holds, windows, claims, clocks, and other targets that use the key.
"""

from __future__ import annotations

from dataclasses import replace

from rotator.core.keys.model import IssuedKey
from rotator.core.ledger.model import Deactivation, RemovalMode, RetiringKey, ServedKey
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.rules.drain import DesiredState, KeyState, compute_stage_with_peers
from rotator.core.spending.limits import should_deactivate_for_limit
from rotator.core.target import AccessState

_DEACTIVATION_REASON_BY_ACCESS = {
    AccessState.SUSPENDED: Reason.SUSPENDED,
    AccessState.ENDED: Reason.ENDED,
}


def compute_desired_state(
    snapshot: Snapshot, key: ServedKey | RetiringKey, used: IssuedKey | None = None
) -> DesiredState:
    """Return what a key of the target should be. An old one may go once a look shows it unused.

    If an old key leaked from another target, it is that one's to disable.
    """
    now, paused = snapshot.earliest_now, snapshot.ledger.paused or compute_deactivation(snapshot)
    leaked, look = is_compromised(snapshot, key.hash), snapshot.find_lookup(key.hash)
    if isinstance(key, ServedKey):
        if key.is_read_only:
            return DesiredState(KeyState.UNCHANGED, None, Reason.BORROWED)
        if paused:
            return DesiredState(KeyState.DISABLED, now, paused.why)
        if leaked:  # it is replaced, and then it is an old one
            return DesiredState(KeyState.UNCHANGED, None, Reason.PUT_BACK_COMPROMISED)
        if look is None or look.key is None or not look.key.disabled:
            return DesiredState(KeyState.ENABLED, now, Reason.STILL_SERVED)
        if key.disable_claimed:
            return DesiredState(KeyState.ENABLED, now, Reason.DISABLED_BY_US)
        return DesiredState(KeyState.UNCHANGED, None, Reason.DISABLED_BY_HAND)
    back = snapshot.request.rollback if snapshot.request is not None else None
    if not paused and back and back.key == key.hash and not (back.is_auto_selected and leaked):
        return DesiredState(
            KeyState.ENABLED, now, Reason.ROLLED_BACK
        )  # who names a leaked key means it
    if key.disabled_at is None or key.enabled_by_hand or snapshot.is_key_valid(key.hash):
        if paused and paused.why is not Reason.OVER_LIMIT:
            return DesiredState(KeyState.DISABLED, now, paused.why)
        if key.compromised and key.removal is not RemovalMode.NEVER:
            return DesiredState(KeyState.DISABLED, now, Reason.COMPROMISED)
    return compute_stage_with_peers(snapshot, key, used)


def can_reenable_key(snapshot: Snapshot, key: str) -> bool:
    """Tell whether a key that its target serves, and that rotator itself disabled, may work again."""
    paused = snapshot.ledger.paused or compute_deactivation(snapshot)
    return paused is None and not is_compromised(snapshot, key)


def is_compromised(snapshot: Snapshot, key: str) -> bool:
    """Tell whether anybody says that a key leaked: a ledger, or an operator whose word it lacks yet."""
    ledger, demand = snapshot.observed_ledger.ledger, snapshot.request
    said = [each for each in (ledger.list_tracked_keys() if ledger else ()) if each.hash == key]
    said += [each.key for each in snapshot.peer_entries.get(key, ())]
    if any(each.compromised for each in said):
        return True
    if demand is None or not demand.compromised or ledger is None:
        return False
    if demand.single_key:
        return demand.baseline is not None and demand.baseline.served_hash == key
    return not demand.is_rotation_done(ledger)


def compute_deactivation(snapshot: Snapshot) -> Deactivation | None:
    """Return why no key of the target may work now, and since when; None if they may."""
    before, access = snapshot.ledger.paused, snapshot.access
    if not snapshot.target.is_configured or (
        before is not None and before.why is Reason.LEDGER_NEWER
    ):
        return before  # only the newer rotator knows when that ends
    locks = (each.paused for each in snapshot.sibling_ledgers if each.paused and each.paused.locked)
    by_hand = next(locks, before if before and before.by else None)
    if by_hand and not by_hand.locked and access is not AccessState.ACTIVE:
        by_hand = None  # the settings say the same by now
    why = _DEACTIVATION_REASON_BY_ACCESS.get(access) or (Reason.SUSPENDED if by_hand else None)
    if why is None and should_deactivate_for_limit(snapshot):
        why = Reason.OVER_LIMIT
    if why is None:
        return None
    at = before.at if before is not None and before.why is why else snapshot.latest_now
    return replace(by_hand, why=why, at=at) if by_hand else Deactivation(why, at)
