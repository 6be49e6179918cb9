"""The advance: what a customer's new key may spend until a reported key's spending has settled.

OpenRouter shows spending late, so a customer could spend everything, report the key, and get the
same money again. The new key therefore has a small part of the remainder, until the figures are
final. It has more than nothing, because an honest customer needs a working key immediately.
"""

from datetime import timedelta

from rotator.core.model.actions import NeedRunGap, Plan
from rotator.core.model.snapshot import MAX_CLOCK_SKEW, Snapshot
from rotator.core.reasons import Reason

SETTLING_TIME = timedelta(minutes=5)
"""A disabled key works for about a minute, and spending was reported to show four minutes late."""

MAX_RUN_GAP = timedelta(minutes=72)
"""An hour, and a margin for a late run. Rarer runs would leave the advance in place for too long."""


def is_settling(snapshot: Snapshot) -> bool:
    """Return whether the figures may lack spending of a leaked key of a customer who reports keys.

    Any leaked key counts, because the next report replaces the hash in the customer's entry.
    """
    if snapshot.target.leaked_key is None or (served := snapshot.served) is None:
        return False
    seen_at = snapshot.keys_seen_at
    # A time that a wrong clock has put into the future must not withhold the remainder.
    latest = snapshot.latest_now + MAX_CLOCK_SKEW
    times = (key.disabled_at or key.since for key in snapshot.ledger.retiring if key.compromised)
    return served.compromised or any(seen_at - SETTLING_TIME < time <= latest for time in times)


def gives_advance(snapshot: Snapshot) -> bool:
    """Return whether keys get an advance now, which a poll or run will soon raise."""
    return is_settling(snapshot) and (snapshot.run_gap or timedelta()) <= MAX_RUN_GAP


def request_run_gap(snapshot: Snapshot) -> Plan | None:
    """Plan to read what `gives_advance` depends on, before any limit is chosen."""
    if snapshot.run_gap is None and snapshot.may_read_values and is_settling(snapshot):
        return Plan(Reason.LIMIT_DIFFERS, needs=(NeedRunGap(),))
    return None
