"""Recognizes that the disabling of an old key may have cut off its application.

The `not_switched` finding ends with the disabling, which is when the outage begins. An incident
follows it, and not another finding, because the key's last user may have been a thief.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

from rotator.core.formatting import short_hash
from rotator.core.ledger import edits
from rotator.core.ledger.model import Ledger, RetiringKey
from rotator.core.model.actions import Action, DisableOldKey, Finding, UpdateLedger
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.rules.drain_activity import is_use_after
from rotator.core.rules.old_keys import get_retirement_policy
from rotator.core.rules.spending_readings import (
    apply_reading,
    is_idleness_expected,
    is_unreported,
    mark_reported,
)
from rotator.core.rules.switching import (
    LATE_USE_REPORTED_FOR,
    list_newer_old_keys,
    was_newer_key_used,
    was_used_late,
)
from rotator.core.spending.limits import get_key_spending
from rotator.core.target import AccessState

_MIN_SUCCESSOR_IDLE = timedelta(hours=6)
_MAX_SUCCESSOR_IDLE = timedelta(hours=48)


def find_key_disabled_in_use(snapshot: Snapshot, action: Action) -> RetiringKey | None:
    """Return the old key that an action disables, if the key was used late within the last day."""
    if snapshot.access is not AccessState.ACTIVE or not snapshot.target.is_configured:
        return None
    entry = _find_disabled_key(snapshot, action)
    if entry is None or (key := snapshot.find_key(entry.hash)) is None:
        return None
    policy = get_retirement_policy(snapshot)
    entry = apply_reading(entry, key, policy, snapshot.latest_now)
    if snapshot.now < entry.since + policy.grace:
        # A revocation cuts the grace period short, so the application cannot switch by its end.
        policy = replace(policy, grace=policy.quiet_for)
    is_recent = entry.last_used_at and snapshot.now - entry.last_used_at <= LATE_USE_REPORTED_FOR
    return entry if is_recent and was_used_late(snapshot, entry, policy) else None


def _find_disabled_key(snapshot: Snapshot, action: Action) -> RetiringKey | None:
    match action:
        case DisableOldKey(claim):
            return snapshot.ledger.find_retiring_key(claim.key or "")
        case UpdateLedger(edits.RecordKeyDisabled(key_hash)):
            # After a crash or a lost response, a later plan finds that the request took effect.
            entry = snapshot.ledger.find_retiring_key(key_hash)
            return entry if entry is not None and entry.disable_claimed else None
    return None


def has_any_newer_key_spent(snapshot: Snapshot, entry: RetiringKey) -> bool:
    """Return whether spending suggests a switch. Unlike `was_newer_key_used`, this is no proof."""
    newer = (snapshot.find_key(key.hash) or key for key in list_newer_old_keys(snapshot, entry))
    if was_newer_key_used(snapshot, entry) or any(key.usage for key in newer):
        return True
    # This is too weak for the drain, because rotator's own test of a key may move its last use.
    served = snapshot.find_served_key()
    used_at = served.last_used_at if served is not None and served.usage else None
    return bool(used_at and entry.last_used_at and is_use_after(used_at, entry.last_used_at))


def check_cut_off(snapshot: Snapshot, entry: RetiringKey) -> Finding | None:
    """Return the incident for a key that was disabled in use, unless a newer key has spent."""
    if has_any_newer_key_spent(snapshot, entry):
        return None
    detail = (
        f"The old key {short_hash(entry.hash)} was disabled. The key was last used at "
        f"{entry.last_used_at:%Y-%m-%d %H:%M} UTC. If that was your application, its requests fail "
        "until it loads the new key."
    )
    return Finding(Reason.NOT_SWITCHED, detail, entry.hash)


def check_unused_successor(snapshot: Snapshot) -> Finding | None:
    """Return the incident for a served key that was revoked in use, if no newer key has spent.

    Such a key cannot be used late. Only spending counts, because a rejected request or rotator's own
    test may move `last_used_at`. The resync's listing has the figures, so this needs no request.
    """
    served = snapshot.find_served_key()
    if served is None or snapshot.listing is None or not snapshot.target.is_configured:
        return None
    ledger = snapshot.ledger
    old_keys = (*ledger.retiring, *ledger.deleted)
    entry = next((key for key in old_keys if is_unreported(ledger, key.hash)), None)
    if entry is None or snapshot.is_key_valid(entry.hash) or is_idleness_expected(snapshot, entry):
        return None
    idle = min(snapshot.listing.started_at, snapshot.earliest_now) - entry.since
    if not _MIN_SUCCESSOR_IDLE <= idle <= _MAX_SUCCESSOR_IDLE:
        return None
    newer = (get_key_spending(snapshot, key) for key in old_keys if key.since > entry.since)
    if served.usage != 0 or any(spent and (spent.credits + spent.byok).total for spent in newer):
        return None
    detail = (
        f"The old key {short_hash(entry.hash)} had recently spent when it was revoked, but no newer "
        f"key has spent since {entry.since:%Y-%m-%d %H:%M} UTC. If the application is running, its "
        f"requests may fail. Check that it has loaded the new key {short_hash(served.hash)}."
    )
    return Finding(Reason.NOT_SWITCHED, detail, entry.hash)


def build_reported_edit(ledger: Ledger | None, key_hash: str | None) -> edits.SetFields | None:
    """Return the edit after which `check_unused_successor` ignores a key, if one is needed now."""
    if ledger is None or ledger.claim is not None or not is_unreported(ledger, key_hash):
        return None
    return edits.SetFields("look", {"extensions": mark_reported(ledger, key_hash).extensions})
