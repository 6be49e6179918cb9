"""What a key should be: one answer, from all that ledgers, settings and people say of it.

The planner carries out the difference between that and what OpenRouter shows. Whether it may do so now is
another question: holds, windows, claims, clocks, and other targets that use the key.
"""

from __future__ import annotations

from dataclasses import replace

from rotator.core.keys.model import IssuedKey
from rotator.core.ledger.model import Paused, Removal, RetiringKey, ServedKey
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.rules.drain import Should, Wish, stage_by_all
from rotator.core.spending.limits import is_over_limit
from rotator.core.target import Access

_PAUSED = {Access.SUSPENDED: Reason.SUSPENDED, Access.ENDED: Reason.ENDED}


def wish(snapshot: Snapshot, key: ServedKey | RetiringKey, used: IssuedKey | None = None) -> Wish:
    """Return what a key of the target should be. An old one may go once a look shows it unused.

    If an old key leaked from another target, it is that one's to disable.
    """
    now, paused = snapshot.safe_now, snapshot.ledger.paused or pause(snapshot)
    leaked, look = is_leaked(snapshot, key.hash), snapshot.look(key.hash)
    if isinstance(key, ServedKey):
        if key.is_left_alone:
            return Wish(Should.LEFT_ALONE, None, Reason.BORROWED)
        if paused:
            return Wish(Should.OFF, now, paused.why)
        if leaked:  # it is replaced, and then it is an old one
            return Wish(Should.LEFT_ALONE, None, Reason.PUT_BACK_COMPROMISED)
        if look is None or look.key is None or not look.key.disabled:
            return Wish(Should.ON, now, Reason.STILL_SERVED)
        if key.disable_claimed:
            return Wish(Should.ON, now, Reason.DISABLED_BY_US)
        return Wish(Should.LEFT_ALONE, None, Reason.DISABLED_BY_HAND)
    back = snapshot.demand.rollback if snapshot.demand is not None else None
    if not paused and back and back.key == key.hash and not (back.chosen and leaked):
        return Wish(Should.ON, now, Reason.ROLLED_BACK)  # who names a leaked key means it
    if key.disabled_at is None or key.enabled_by_hand or snapshot.works(key.hash):
        if paused and paused.why is not Reason.OVER_LIMIT:
            return Wish(Should.OFF, now, paused.why)
        if key.compromised and key.removal is not Removal.NEVER:
            return Wish(Should.OFF, now, Reason.COMPROMISED)
    return stage_by_all(snapshot, key, used)


def may_be_enabled(snapshot: Snapshot, key: str) -> bool:
    """Tell whether a key that its target serves, and that rotator itself disabled, may work again."""
    paused = snapshot.ledger.paused or pause(snapshot)
    return paused is None and not is_leaked(snapshot, key)


def is_leaked(snapshot: Snapshot, key: str) -> bool:
    """Tell whether anybody says that a key leaked: a ledger, or an operator whose word it lacks yet."""
    ledger, demand = snapshot.stored.ledger, snapshot.demand
    said = [each for each in (ledger.known_keys() if ledger else ()) if each.hash == key]
    said += [each.key for each in snapshot.words.get(key, ())]
    if any(each.compromised for each in said):
        return True
    if demand is None or not demand.compromised or ledger is None:
        return False
    if demand.elsewhere:
        return demand.before is not None and demand.before.served == key
    return not demand.is_rotated(ledger)


def pause(snapshot: Snapshot) -> Paused | None:
    """Return why no key of the target may work now, and since when; None if they may."""
    before, access = snapshot.ledger.paused, snapshot.access
    if not snapshot.target.configured or (before is not None and before.why is Reason.LEDGER_NEWER):
        return before  # only the newer rotator knows when that ends
    locks = (each.paused for each in snapshot.beside if each.paused and each.paused.locked)
    by_hand = next(locks, before if before and before.by else None)
    if by_hand and not by_hand.locked and access is not Access.ACTIVE:
        by_hand = None  # the settings say the same by now
    why = _PAUSED.get(access) or (Reason.SUSPENDED if by_hand else None)
    if why is None and is_over_limit(snapshot):
        why = Reason.OVER_LIMIT
    if why is None:
        return None
    at = before.at if before is not None and before.why is why else snapshot.late_now
    return replace(by_hand, why=why, at=at) if by_hand else Paused(why, at)
