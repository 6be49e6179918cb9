"""Keeps an application's original key enabled until spending proves that the delivery works.

The application may not load its key from the file that rotator updates: a shell, a database or a
process manager can have another copy. If it is idle during the grace period, nothing shows that.

Unlike in `is_awaiting_switch`, nothing suggests a problem. So this wait is limited, causes no
finding, and is the last check before a routine disable, where it can hide no other finding.
"""

from __future__ import annotations

from datetime import datetime, timedelta

from rotator.core.ledger.model import RetiringKey
from rotator.core.model.snapshot import Snapshot
from rotator.core.rules.drain_activity import ACTIVITY_INTERVAL
from rotator.core.rules.known_files import is_known_invalid
from rotator.core.rules.old_keys import get_retirement_policy
from rotator.core.rules.switching.evidence import is_awaiting_switch, was_newer_key_used

_MAX_WAIT = timedelta(days=8)
"""How long after its replacement the key waits. This outlasts a weekly job's pause."""

_MIN_GRACE = timedelta(days=1)
"""A shorter grace period says that the application is never idle, or that this is a trial."""


def find_proof_deadline(snapshot: Snapshot, entry: RetiringKey) -> datetime | None:
    """Return until when an adopted key waits for a newer key to spend, or None if it does not."""
    policy = get_retirement_policy(snapshot)
    if not snapshot.target.is_configured or not snapshot.target.files or policy.grace < _MIN_GRACE:
        return None
    # With only free models, no spending could ever be the proof.
    if entry.minted_by_us or not entry.usage:
        return None
    if not entry.is_awaiting_disable or is_known_invalid(snapshot, entry):
        return None
    if snapshot.ledger.is_delivery_pending or is_awaiting_switch(snapshot, entry, policy):
        return None  # These keep the key enabled without a limit.
    # One more drain check must fit in, or the key would be reported as blocked.
    margin = max(ACTIVITY_INTERVAL, policy.quiet_for)
    deadline = min(entry.since + _MAX_WAIT, entry.get_drain_deadline(policy) - margin)
    if snapshot.earliest_now >= deadline or was_newer_key_used(snapshot, entry):
        return None
    return deadline


def describe_proof_wait(snapshot: Snapshot, entry: RetiringKey) -> str:
    """Return a sentence on what an adopted key waits for, or "" if it does not wait."""
    if (deadline := find_proof_deadline(snapshot, entry)) is None:
        return ""
    return (
        "The application's original key waits for a newer key to spend, which proves that the "
        f"delivery works, but at most until {deadline:%Y-%m-%d at %H:%M} UTC."
    )
