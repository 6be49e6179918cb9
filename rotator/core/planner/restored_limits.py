"""Keeps a restore of the store from making an application's lowered limit permanent.

A ledger from before the stop has no entry for the key (`LoweredLimit`), so the lowered amount looks
like an edit in the console. The audit trail shows that rotator set it, and what the whole amount was.
"""

from copy import replace

from rotator.core.keys.model import IssuedKey, get_limit_period_end
from rotator.core.ledger.console_limits import LoweredLimit, SharedConsoleLimit, read_shared_limit
from rotator.core.ledger.model import TrackedKey
from rotator.core.model.actions import NeedAuditedChanges, NeedKeyLookup, Plan, UpdateLedger
from rotator.core.model.audited_changes import AuditedStop
from rotator.core.model.request import is_emergency
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.rotation import find_predecessor
from rotator.core.reasons import Reason


def plan_limit_recovery(snapshot: Snapshot) -> Plan | None:
    """Plan to store a stopped key's lost entry again, before anything accepts or inherits its limit.

    Customers are left out, because some customer reaches a limit in almost every run.
    """
    target = snapshot.target
    if target.is_customer or target.key.limit is not None or not target.is_configured:
        return None
    tracked = find_predecessor(snapshot.ledger)
    if tracked is None or not snapshot.may_read_values:
        return None
    key = snapshot.find_key(tracked.hash)
    if key is None or not _is_limit_unexplained(snapshot, tracked, key):
        return None
    record = read_shared_limit(snapshot.ledger) or SharedConsoleLimit()
    if key.hash in record.lowered:
        return None
    if key.hash not in snapshot.lookups:  # A listing may predate the end of the stop.
        lookup = Plan(Reason.LIMIT_DIFFERS, needs=(NeedKeyLookup(key.hash),))
        return None if is_emergency(snapshot.request) else lookup  # The lookup could fail.
    if snapshot.audited_changes is None:
        return Plan(Reason.LIMIT_DIFFERS, needs=(NeedAuditedChanges(),))
    stop = snapshot.audited_changes.stops.get(key.hash)
    entry = _rebuild_entry(stop, tracked) if stop is not None else None
    if entry is None or not entry.matches(key):
        return None
    if record.suspended_until is not None and record.suspended_until >= entry.until:
        return None  # An operator's edit has ended that stop, so the same amount is another edit.
    recovered = replace(record, lowered={**record.lowered, key.hash: entry})
    return Plan(Reason.LIMIT_DIFFERS, UpdateLedger(recovered))


def _is_limit_unexplained(snapshot: Snapshot, tracked: TrackedKey, key: IssuedKey) -> bool:
    """Return whether a key's periodic limit has dropped or is spent, and the ledger lacks that.

    The steps that follow record either fact, so the audit trail is read once and not in every run.
    """
    if (
        key.limit is None
        or key.limit_reset is None
        or (snapshot.served and snapshot.served.borrowed)
    ):
        return False
    if tracked.terms is not None and (
        tracked.terms.limit is None or key.limit < tracked.terms.limit
    ):
        return True
    warning = snapshot.ledger.limit_warning
    is_reported = warning is not None and (warning.share, warning.limit) == (100, key.limit)
    return key.is_limit_exhausted and not is_reported


def _rebuild_entry(stop: AuditedStop, tracked: TrackedKey) -> LoweredLimit | None:
    """Return a stop's entry, or None if the key's previous limit is unknown."""
    amount = stop.limit.amount
    until = get_limit_period_end(stop.limit.reset, stop.at)
    if amount is None or until is None:
        return None
    entry = LoweredLimit(amount, stop.whole or amount, stop.limit.reset, until, is_applied=True)
    if stop.whole is not None:
        return entry if amount < stop.whole else None
    # A guardrail's budget has no warning. With `whole` unknown, the budget counts as edited, so the
    # key is released and then stopped again with the right entry.
    was_unlimited = stop.was_unlimited or (
        tracked.terms is not None and tracked.terms.limit is None
    )
    return replace(entry, was_unlimited=True) if was_unlimited else None
