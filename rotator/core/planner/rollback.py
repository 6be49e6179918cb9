"""The way back: an older key of a target is served again, because an operator says so.

A key is of use only by its value, and only Vault has that: it is looked for in the older versions
of the secret. Everything that could refuse a rollback is asked before anything is changed. What
is changed is done under a claim that names the old key, so that another process can settle it
later by reading in the secret which of the two keys is served.

An operator's rollback is not counted as a paste-back: that rule is for something unknown that
keeps writing the field.
"""

from __future__ import annotations

from dataclasses import replace

from rotator.core.keys.model import cause_of_death
from rotator.core.ledger.model import ClaimKind, Removal, RetiringKey
from rotator.core.model.actions import Finding, NeedLook, NeedVersions, Plan, RollBack
from rotator.core.model.request import Demand, Rollback
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.lost_limit import limit_lost_by
from rotator.core.planner.rotation import claim_for
from rotator.core.reasons import Reason
from rotator.core.rules.conditions import key_served_twice, value_is_foreign
from rotator.core.rules.desired_state import is_leaked, wish
from rotator.core.rules.drain import Should

OLDEST = 100
"""How many versions back an old key's value is looked for."""

_READ_TOGETHER = 10
# Versions read between two looks at what they hold: most often the first few suffice.

_DOUBTFUL = frozenset({Reason.ORPHANED, Reason.MAYBE_SERVED})
# It is not known whether these were served last: chosen only if there is no other.

_NAME_IT = "Name a compromised key by its hash to get it back."


def choose(snapshot: Snapshot) -> RetiringKey | Finding:
    """Return the key to go back to if none is named: the one that was served last.

    Or a finding if there is none. A compromised key must be named.
    """
    ledger = snapshot.ledger
    leaked = {each.hash for each in ledger.retiring if is_leaked(snapshot, each.hash)}
    old = [
        entry
        for entry in ledger.retiring
        if not entry.never_served
        and entry.hash not in leaked
        and entry.removal is not Removal.NEVER
        and entry.secret == ledger.secret
    ]
    if old:
        return max(old, key=lambda entry: (entry.why not in _DOUBTFUL, entry.since))
    if leaked:
        return Finding(Reason.NO_OLDER_KEY, _NAME_IT)
    return Finding(Reason.NO_OLDER_KEY, _rotate(snapshot))


def plan_rollback(snapshot: Snapshot, rollback: Rollback) -> Plan:
    """Plan to serve an older key again, or say in one finding why that is not done.

    Called if nothing else is to be settled first. Without a key it plans nothing: all is settled,
    and one can be chosen, unless a finding says that none would be served. If the key is served
    already there is nothing left to do; the plan's reason says so.
    """
    served = snapshot.ledger.served
    if served is not None and served.hash == rollback.key:
        return Plan(Reason.ROLLED_BACK)
    if stop := _target_refuses(snapshot):
        return Plan.stopped_by(stop)
    if rollback.key is None or not snapshot.may_read_values:
        return Plan(Reason.NOT_DUE)
    if refused := key_refuses(snapshot, rollback.key):
        return Plan.stopped_by(refused)
    entry = snapshot.ledger.entry(rollback.key)
    assert entry is not None  # it would have been refused
    if wish(replace(snapshot, demand=Demand(rollback=rollback)), entry).should is not Should.ON:
        return Plan.stopped_by(Finding(Reason.NO_OLDER_KEY, _NAME_IT, entry.hash))
    look = snapshot.looks.get(entry.hash)
    if look is None:
        return Plan(Reason.ROLLED_BACK, needs=(NeedLook(entry.hash),))
    if look.key is None or cause_of_death(look.key, snapshot.late_now) is Reason.EXPIRED:
        return Plan.stopped_by(Finding(Reason.OLD_KEY_GONE, _rotate(snapshot), entry.hash))
    if look.key.disabled and not entry.disable_claimed and rollback.chosen:
        # Vault may be a backup that does not know that the key leaked.
        again = (
            f"`rotator rollback {snapshot.target.name} {entry.hash[:12]}` serves it all the same."
        )
        detail = f"It is disabled, and not by rotator as far as the ledger knows. {again}"
        return Plan.stopped_by(Finding(Reason.OLD_KEY_REFUSED, detail, entry.hash))
    version, unread = _version_of(snapshot, entry)
    if unread:
        return Plan(Reason.ROLLED_BACK, needs=(NeedVersions(unread),))
    if version is None:
        return Plan.stopped_by(Finding(Reason.VALUE_GONE, _rotate(snapshot), entry.hash))
    claim = claim_for(snapshot, ClaimKind.ROLLBACK, Reason.ROLLED_BACK, entry.hash)
    claim = replace(claim, lost_limit=limit_lost_by(snapshot, entry))
    change = RollBack(claim, version, enable=look.key.disabled)
    return Plan(Reason.ROLLED_BACK, change, urgent=True)


def _target_refuses(snapshot: Snapshot) -> Finding | None:
    """Return what speaks against a rollback to any key, or None. A hold does not."""
    if foreign := value_is_foreign(snapshot):
        return foreign
    if not snapshot.secret.live:
        return Finding(
            Reason.NO_LIVE_VERSION, f"An old key cannot be served either. {_rotate(snapshot)}"
        )
    return key_served_twice(snapshot)


def key_refuses(snapshot: Snapshot, key: str) -> Finding | None:
    """Return what the ledger alone has against serving one key again, or None."""
    entry = snapshot.ledger.entry(key)
    if entry is None:
        return Finding(Reason.NO_OLDER_KEY, "It is no longer kept.", key)
    if entry.removal is Removal.NEVER or entry.secret != snapshot.target.secret:
        return Finding(Reason.NO_OLDER_KEY, f"This one was served at {entry.secret}.", key)
    if others := snapshot.shared.get(key):
        return Finding(Reason.SERVED_TWICE, f"It is used by {', '.join(sorted(others))}.", key)
    if entry.delete_claimed:
        return Finding(Reason.DELETE_CLAIMED, _rotate(snapshot), key)
    return None


def _version_of(snapshot: Snapshot, entry: RetiringKey) -> tuple[int | None, tuple[int, ...]]:
    """Return the newest version that holds a key's value, and what must be read to find it."""
    newest = snapshot.secret.version - 1
    older = range(newest, max(0, newest - OLDEST), -1)
    for version in older:
        if snapshot.versions.get(version) == entry.value_sha256:
            return version, ()
    return None, tuple(each for each in older if each not in snapshot.versions)[:_READ_TOGETHER]


def _rotate(snapshot: Snapshot) -> str:
    return f"`rotator rotate {snapshot.target.name}` makes a new one."
