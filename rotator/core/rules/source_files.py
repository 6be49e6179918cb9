"""Detects an application that was not switched from the file that its key was imported from.

The drain check keeps a key that is in use, but reports it only at the drain deadline, and cannot
tell an idle application from one that was switched. The original file shows the difference.
"""

from __future__ import annotations

from datetime import timedelta

from rotator.core.formatting import format_names
from rotator.core.keys.model import find_invalid_reason
from rotator.core.ledger.model import RemovalMode, RetiringKey
from rotator.core.model.actions import Finding
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.rules.drain import get_retirement_policy

_RECENT_USE = timedelta(days=1)
"""How long a use of the imported key is reported. A daily job keeps the finding open."""


def check_key_in_source_file(snapshot: Snapshot, entry: RetiringKey) -> Finding | None:
    """Return a finding if a file in the target's `imported_from` still assigns a retiring key.

    There is no finding for a key that is invalid, is served by another target, or is not waiting
    for a routine disable.
    """
    files = snapshot.source_files.get(entry.value_sha256)
    if not files or not _is_awaiting_drain(snapshot, entry):
        return None
    detail = (
        f"The old key is still in {format_names(files)}, so rotator treats the key as in use. "
        f"Remove it there. {_format_switch_advice(snapshot)}"
    )
    return Finding(Reason.NOT_SWITCHED, detail, entry.hash)


def check_imported_key_in_use(snapshot: Snapshot, entry: RetiringKey) -> Finding | None:
    """Return a finding if the imported key was used recently, and well after its replacement.

    This covers a file that rotator cannot read, and an application that was not restarted. There is
    no finding for a key that is invalid, is served by another target, or is not waiting for a
    routine disable.
    """
    files, used_at = snapshot.target.imported_from, entry.last_used_at
    if not files or used_at is None or entry.minted_by_us:
        return None
    is_late = used_at > entry.since + get_retirement_policy(snapshot).quiet_for
    if not is_late or snapshot.now - used_at > _RECENT_USE:
        return None
    if not _is_awaiting_drain(snapshot, entry):
        return None
    detail = (
        f"The old key is still being used, last on {used_at:%Y-%m-%d at %H:%M} UTC, probably by "
        f"the application that read it from {format_names(files)}. "
        f"{_format_switch_advice(snapshot)} This warning ends a day after the key's last use."
    )
    return Finding(Reason.NOT_SWITCHED, detail, entry.hash)


def check_source_file_unreadable(snapshot: Snapshot, entry: RetiringKey) -> Finding | None:
    """Return a finding if the imported key may still be in a file that rotator cannot read.

    This finding does not block the disable, because the file may never become readable.
    """
    files = snapshot.unreadable_source_files
    if not files or entry.minted_by_us or not _is_awaiting_drain(snapshot, entry):
        return None
    detail = (
        f"rotator cannot read {format_names(files)}, so it cannot tell whether the application was "
        "switched, and will disable the old key once it is unused. Make sure that the application "
        f"loads {_format_location(snapshot)}, then remove `imported_from` from the target to end "
        "this warning."
    )
    return Finding(Reason.NOT_SWITCHED, detail, entry.hash)


def _is_awaiting_drain(snapshot: Snapshot, entry: RetiringKey) -> bool:
    """Return whether a key still works, and will be disabled as soon as it counts as unused."""
    if entry.disabled_at is not None or entry.removal is not RemovalMode.AFTER_GRACE:
        return False
    if snapshot.served_by_peers.get(entry.hash):
        return False
    lookup = snapshot.find_lookup(entry.hash)
    return lookup is None or find_invalid_reason(lookup.key, snapshot.now) is None


def _format_switch_advice(snapshot: Snapshot) -> str:
    """Return the advice to point an application at the target's file or secret."""
    return f"Make the application load {_format_location(snapshot)} instead, and restart it."


def _format_location(snapshot: Snapshot) -> str:
    """Return where applications read the target's key: its file, or its secret in Vault."""
    return snapshot.secret_file or f"the secret {snapshot.target.secret.path}"
