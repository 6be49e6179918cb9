"""Findings about an old key that an application still has, although a newer key is served."""

from __future__ import annotations

from dataclasses import replace

from rotator.core.ledger.model import RemovalMode, RetiringKey
from rotator.core.model.actions import Finding
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.rules.known_files import (
    check_known_copy,
    check_source_file_unreadable,
    is_known_invalid,
)
from rotator.core.rules.old_keys import describe_expiry, get_retirement_policy
from rotator.core.rules.removal import is_kept_by_removal, is_retired_by_removal
from rotator.core.rules.renames import check_detached_hooks
from rotator.core.rules.shared_keys import check_key_used_elsewhere
from rotator.core.rules.switching import LATE_USE_REPORTED_FOR, explain_late_use, was_used_late


def find_routine_disable_blocker(snapshot: Snapshot, entry: RetiringKey) -> Finding | None:
    """Return a finding if an application would start with this old key, although it is idle now.

    That is so while a delivery is pending, while a known file has the key, and while a rename keeps
    a hook from running. None of these blocks the disabling of a key that has leaked, that an
    operator retired, or that no longer works anyway.
    """
    if not _is_awaiting_drain(snapshot, entry):
        return None
    peers = snapshot.peer_entries.get(entry.hash, ())
    is_pending = _awaits_delivery(snapshot) and not is_retired_by_removal(snapshot.target, entry)
    if is_pending or any(
        peer.is_delivery_pending and not is_retired_by_removal(peer.target, peer.key)
        for peer in peers
    ):
        detail = "The old key stays enabled until then."
        if not snapshot.target.is_configured:
            detail += " Only a configuration that has this target can deliver the key."
        return Finding(Reason.NOT_ANNOUNCED, detail, entry.hash)
    return check_known_copy(snapshot, entry) or check_detached_hooks(snapshot)


def check_not_switched(
    snapshot: Snapshot, entry: RetiringKey, *, is_blocked: bool
) -> Finding | None:
    """Return a finding if a known file or a late use shows that an application has an old key.

    There is no finding for a key that is disabled or expired, is served by another target, or is
    not waiting for a routine disable. There is also none while rotator has yet to deliver the new
    key itself, which is a failure if it lasts.

    Args:
        is_blocked: whether the key is reported as blocked, which says the same as a late use.
    """
    is_deleted = _is_deletion_unrecorded(snapshot, entry)
    if not (is_deleted or _is_awaiting_drain(snapshot, entry)):
        return None
    if snapshot.served_by_peers.get(entry.hash):
        return None
    if snapshot.delivers_key and _awaits_delivery(snapshot):
        return None
    late_use = None if is_blocked else _check_late_use(snapshot, entry)
    if is_deleted:
        return late_use and replace(late_use, detail="The old key was in use until it was deleted.")
    return (
        check_known_copy(snapshot, entry)
        or late_use
        or check_source_file_unreadable(snapshot, entry)
    )


def _is_deletion_unrecorded(snapshot: Snapshot, entry: RetiringKey) -> bool:
    """Return whether only a lookup shows that a waiting key was deleted outside rotator.

    Such a key's late use is still reported. Otherwise, the lookup that reveals the outage would make
    the target `ok`, and each process without that lookup would send the warning again.
    """
    if entry.hash not in snapshot.lookups or snapshot.find_key(entry.hash) is not None:
        return False
    # In these cases, 0.15.0 makes the lookup too and reports nothing, so the exit code must stay.
    is_named_in_command = snapshot.listing is None and not snapshot.may_read_values
    is_in_file = any(entry.value_sha256 in file.digests for file in snapshot.files)
    if is_named_in_command or is_in_file or _awaits_delivery(snapshot):
        return False
    return _is_awaiting_drain(replace(snapshot, lookups={}), entry)


def _check_late_use(snapshot: Snapshot, entry: RetiringKey) -> Finding | None:
    """Return a finding if an old key was used late, and within the last day."""
    used_at = entry.last_used_at
    if used_at is None or snapshot.now - used_at > LATE_USE_REPORTED_FOR or snapshot.served is None:
        return None
    if not was_used_late(snapshot, entry, get_retirement_policy(snapshot)):
        return None
    if check_key_used_elsewhere(snapshot, entry):
        return None
    detail = (
        f"The old key is still being used, last on {used_at:%Y-%m-%d at %H:%M} UTC. "
        f"{explain_late_use(snapshot)} This warning ends a day after the key's last use."
        f"{describe_expiry(snapshot, entry)}"
    )
    return Finding(Reason.NOT_SWITCHED, detail, entry.hash)


def _awaits_delivery(snapshot: Snapshot) -> bool:
    """Return whether a delivery is pending, unless this configuration shows that it has no steps."""
    has_no_steps = snapshot.target.is_configured and not snapshot.has_delivery_steps
    return snapshot.ledger.is_delivery_pending and not has_no_steps


def _is_awaiting_drain(snapshot: Snapshot, entry: RetiringKey) -> bool:
    """Return whether a key still works, and will be disabled as soon as it counts as unused."""
    is_routine = entry.disabled_at is None and entry.removal is RemovalMode.AFTER_GRACE
    return is_routine and not (
        is_known_invalid(snapshot, entry) or is_kept_by_removal(snapshot, entry)
    )
