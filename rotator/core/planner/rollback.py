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

from rotator.core.keys.model import find_invalid_reason
from rotator.core.ledger.model import ClaimKind, RemovalMode, RetiringKey
from rotator.core.model.actions import Finding, NeedKeyLookup, NeedSecretVersions, Plan, RollBackKey
from rotator.core.model.request import OperatorRequest, RollbackSelection
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.claims import build_claim
from rotator.core.planner.lost_limit import detect_lost_limit
from rotator.core.reasons import Reason
from rotator.core.rules.conditions import check_foreign_value, check_key_served_twice
from rotator.core.rules.desired_state import compute_desired_state, is_compromised
from rotator.core.rules.drain import KeyState

MAX_ROLLBACK_VERSIONS = 100
"""How many versions back an old key's value is looked for."""

_VERSION_BATCH_SIZE = 10
# Versions read between two looks at what they hold: most often the first few suffice.

_MAYBE_SERVED_REASONS = frozenset({Reason.ORPHANED, Reason.MAYBE_SERVED})
# It is not known whether these were served last: chosen only if there is no other.

_COMPROMISED_KEY_HINT = "Name a compromised key by its hash to get it back."


def choose_rollback_key(snapshot: Snapshot) -> RetiringKey | Finding:
    """Return the key to go back to if none is named: the one that was served last.

    Or a finding if there is none. A compromised key must be named.
    """
    ledger = snapshot.ledger
    leaked = {each.hash for each in ledger.retiring if is_compromised(snapshot, each.hash)}
    old = [
        entry
        for entry in ledger.retiring
        if not entry.never_served
        and entry.hash not in leaked
        and entry.removal is not RemovalMode.NEVER
        and entry.secret == ledger.secret
    ]
    if old:
        return max(old, key=lambda entry: (entry.why not in _MAYBE_SERVED_REASONS, entry.since))
    if leaked:
        return Finding(Reason.NO_OLDER_KEY, _COMPROMISED_KEY_HINT)
    return Finding(Reason.NO_OLDER_KEY, _format_rotate_hint(snapshot))


def plan_rollback(snapshot: Snapshot, rollback: RollbackSelection) -> Plan:
    """Plan to serve an older key again, or say in one finding why that is not done.

    Called if nothing else is to be settled first. Without a key it plans nothing: all is settled,
    and one can be chosen, unless a finding says that none would be served. If the key is served
    already there is nothing left to do; the plan's reason says so.
    """
    served = snapshot.ledger.served
    if served is not None and served.hash == rollback.key:
        return Plan(Reason.ROLLED_BACK)
    if stop := _find_target_rollback_blocker(snapshot):
        return Plan.from_blocker(stop)
    if rollback.key is None or not snapshot.may_read_values:
        return Plan(Reason.NOT_DUE)
    if refused := find_key_rollback_blocker(snapshot, rollback.key):
        return Plan.from_blocker(refused)
    entry = snapshot.ledger.find_retiring_key(rollback.key)
    assert entry is not None  # it would have been refused
    if (
        compute_desired_state(
            replace(snapshot, request=OperatorRequest(rollback=rollback)), entry
        ).state
        is not KeyState.ENABLED
    ):
        return Plan.from_blocker(Finding(Reason.NO_OLDER_KEY, _COMPROMISED_KEY_HINT, entry.hash))
    look = snapshot.lookups.get(entry.hash)
    if look is None:
        return Plan(Reason.ROLLED_BACK, needs=(NeedKeyLookup(entry.hash),))
    if look.key is None or find_invalid_reason(look.key, snapshot.latest_now) is Reason.EXPIRED:
        return Plan.from_blocker(
            Finding(Reason.OLD_KEY_GONE, _format_rotate_hint(snapshot), entry.hash)
        )
    if look.key.disabled and not entry.disable_claimed and rollback.is_auto_selected:
        # Vault may be a backup that does not know that the key leaked.
        again = (
            f"`rotator rollback {snapshot.target.name} {entry.hash[:12]}` serves it all the same."
        )
        detail = f"It is disabled, and not by rotator as far as the ledger knows. {again}"
        return Plan.from_blocker(Finding(Reason.OLD_KEY_REFUSED, detail, entry.hash))
    version, unread = _find_version_with_key(snapshot, entry)
    if unread:
        return Plan(Reason.ROLLED_BACK, needs=(NeedSecretVersions(unread),))
    if version is None:
        return Plan.from_blocker(
            Finding(Reason.VALUE_GONE, _format_rotate_hint(snapshot), entry.hash)
        )
    claim = build_claim(snapshot, ClaimKind.ROLLBACK, Reason.ROLLED_BACK, entry.hash)
    claim = replace(claim, lost_limit=detect_lost_limit(snapshot, entry))
    change = RollBackKey(claim, version, enable=look.key.disabled)
    return Plan(Reason.ROLLED_BACK, change, urgent=True)


def _find_target_rollback_blocker(snapshot: Snapshot) -> Finding | None:
    """Return what speaks against a rollback to any key, or None. A hold does not."""
    if foreign := check_foreign_value(snapshot):
        return foreign
    if not snapshot.secret.live:
        return Finding(
            Reason.NO_LIVE_VERSION,
            f"An old key cannot be served either. {_format_rotate_hint(snapshot)}",
        )
    return check_key_served_twice(snapshot)


def find_key_rollback_blocker(snapshot: Snapshot, key: str) -> Finding | None:
    """Return what the ledger alone has against serving one key again, or None."""
    entry = snapshot.ledger.find_retiring_key(key)
    if entry is None:
        return Finding(Reason.NO_OLDER_KEY, "It is no longer kept.", key)
    if entry.removal is RemovalMode.NEVER or entry.secret != snapshot.target.secret:
        return Finding(Reason.NO_OLDER_KEY, f"This one was served at {entry.secret}.", key)
    if others := snapshot.served_by_peers.get(key):
        return Finding(Reason.SERVED_TWICE, f"It is used by {', '.join(sorted(others))}.", key)
    if entry.delete_claimed:
        return Finding(Reason.DELETE_CLAIMED, _format_rotate_hint(snapshot), key)
    return None


def _find_version_with_key(
    snapshot: Snapshot, entry: RetiringKey
) -> tuple[int | None, tuple[int, ...]]:
    """Return the newest version that holds a key's value, and what must be read to find it."""
    newest = snapshot.secret.version - 1
    older = range(newest, max(0, newest - MAX_ROLLBACK_VERSIONS), -1)
    for version in older:
        if snapshot.version_digests.get(version) == entry.value_sha256:
            return version, ()
    return None, tuple(each for each in older if each not in snapshot.version_digests)[
        :_VERSION_BATCH_SIZE
    ]


def _format_rotate_hint(snapshot: Snapshot) -> str:
    return f"`rotator rotate {snapshot.target.name}` makes a new one."
