"""Notices an application that spent regularly, and has spent nothing since its key was replaced.

An application that pauses for longer than the grace period looks idle to the drain check. If it has
not loaded the new key, its requests fail, and the only sign is that the new key never spends.
Applications also just go quiet, so this is one warning, and does not change the target's state.

Only spending counts as a use, because rotator's own tests move `last_used_at`.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta
from itertools import pairwise

from rotator.core.formatting import format_age, short_hash
from rotator.core.model.actions import Finding
from rotator.core.model.application_files import UseHistory
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason

_MIN_INTERVAL = timedelta(hours=20)
"""Uses that are closer together count as one, so that a busy key causes about one write a day."""

_MAX_USES = 8
"""How many uses are kept. For a daily application, they include a weekend."""

_MIN_USES = 3
"""How many uses make an application regular."""

_MIN_SILENCE = timedelta(days=4)
"""The shortest pause that is unusual for any application. It outlasts a long weekend."""


def compute_use_history(snapshot: Snapshot) -> UseHistory:
    """Return the stored history, with a new use of the served key or the fact of a warning."""
    history = snapshot.delivery_record.uses
    if not _has_history(snapshot) or (key := snapshot.find_served_key()) is None:
        return history
    if not key.usage:
        return replace(history, is_reported=True) if check_unused_key(snapshot) else history
    if (key.hash, key.usage) == (history.key, history.spent):
        return history
    used_at = min(key.last_used_at or snapshot.earliest_now, snapshot.earliest_now)
    if history.times and used_at - history.times[-1] < _MIN_INTERVAL:
        is_same_key = key.hash == history.key
        return history if is_same_key else UseHistory(key.hash, key.usage, history.times)
    return UseHistory(key.hash, key.usage, (*history.times, used_at)[-_MAX_USES:])


def check_unused_key(snapshot: Snapshot) -> Finding | None:
    """Return a finding if no key has spent for twice the longest usual pause since a rotation."""
    history = snapshot.delivery_record.uses
    if not _has_history(snapshot) or len(history.times) < _MIN_USES:
        return None
    served = snapshot.find_served_key()
    # The last warning stands while the served key is unobserved, so that it is not sent again.
    is_unused = history.is_reported if served is None else served.usage == 0
    usual = max(later - earlier for earlier, later in pairwise(history.times))
    unusual = max(2 * usual, _MIN_SILENCE)
    since = _find_start_of_silence(snapshot, history, unusual) if is_unused else None
    if since is None or snapshot.earliest_now - since < unusual:
        return None
    detail = (
        f"The old key spent at least every {format_age(usual.total_seconds())}. If the application "
        "still runs, check that it has loaded the served key, because its requests may be failing."
    )
    return Finding(Reason.NEW_KEY_UNUSED, detail, history.key)


def build_unused_key_alerts(snapshot: Snapshot) -> dict[str, str]:
    """Return the alert about an unused key as `{stable name: text}`, or no alerts."""
    finding = check_unused_key(snapshot)
    return {f"unused after {short_hash(finding.key or '')}": finding.sentence} if finding else {}


def _has_history(snapshot: Snapshot) -> bool:
    """Return whether the target is active, and every observation reads its delivery record."""
    target = snapshot.target
    if snapshot.served is None or not target.is_configured or target.is_customer:
        return False
    return snapshot.has_delivery_record and snapshot.ledger.paused is None


def _find_start_of_silence(
    snapshot: Snapshot, history: UseHistory, unusual: timedelta
) -> datetime | None:
    """Return when the last key that spent was replaced, or its last use if that is later.

    Returns None if the application was already idle by then, or if a newer key has spent.
    """
    old_keys = (*snapshot.ledger.retiring, *snapshot.ledger.deleted)
    used = next((key for key in old_keys if key.hash == history.key), None)
    if used is None or used.since - history.times[-1] > unusual:
        return None
    if any(key.usage for key in old_keys if key.since > used.since):
        return None
    return max(used.since, used.last_used_at or used.since)
