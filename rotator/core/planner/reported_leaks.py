"""Planning for the key that a customer's list entry reports as `leaked`.

A report only marks keys. The steps that finish an interrupted leak response then replace and
disable them. A visitor can cause a report, so it must not do what only an operator may.
"""

from datetime import datetime, timedelta

from rotator.core.ledger.console_limits import read_shared_limit
from rotator.core.ledger.edits import MarkCompromised, MarkKeyCompromised
from rotator.core.ledger.model import Ledger, RemovalMode, TrackedKey
from rotator.core.model.actions import NeedKeyLookup, Plan, UpdateLedger
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.target import AccessState, Target

_MAX_DAILY_REPLACEMENTS = 3
"""Replacements ignore the write quota, and a new key can spend again what is not yet visible."""


def plan_reported_leak(snapshot: Snapshot) -> Plan | None:
    """Plan to mark a customer's keys as leaked, or return None if no report applies now."""
    ledger = snapshot.ledger
    reported = find_reported_key(snapshot.target, ledger)
    if reported is None or not snapshot.target.is_configured or not snapshot.may_read_values:
        return None
    if snapshot.request is not None or find_deferral_end(snapshot.target, ledger, snapshot.now):
        return None
    protected = {key.hash for key in ledger.list_tracked_keys()} & snapshot.served_by_peers.keys()
    if (served := ledger.served) is not None and not served.disable_claimed:
        if snapshot.target.access is not AccessState.ACTIVE:
            return None  # The keys are disabled first, so that a report cannot delay a stop.
        # Replacing a key that an operator has stopped in the console would lift that stop. The
        # listing may be older than the stop.
        if served.hash not in snapshot.lookups:
            return Plan(Reason.COMPROMISED, needs=(NeedKeyLookup(served.hash),))
        if not snapshot.is_key_valid(served.hash):
            protected.add(served.hash)
    if reported.hash in protected:
        return None
    edit = MarkKeyCompromised(reported.hash) if protected else MarkCompromised()
    return Plan(Reason.COMPROMISED, UpdateLedger(edit), urgent=True)


def list_enabled_keys(ledger: Ledger) -> list[TrackedKey]:
    """Return the served key, and the old keys that rotator has yet to disable."""
    old = (key for key in ledger.retiring if key.removal is not RemovalMode.NEVER)
    return [*filter(None, [ledger.served]), *(key for key in old if key.disabled_at is None)]


def find_reported_key(target: Target, ledger: Ledger) -> TrackedKey | None:
    """Return the customer's key that the entry names, unless it is already marked or disabled."""
    if (prefix := target.leaked_key) is None:
        return None
    unmarked = (key for key in list_enabled_keys(ledger) if not key.compromised)
    return next((key for key in unmarked if key.hash.startswith(prefix)), None)


def find_deferral_end(target: Target, ledger: Ledger, now: datetime) -> datetime | None:
    """Return until when a report waits, so that it gives no fresh money, or None if it does not."""
    # While the keys do not share a console limit, each new key could spend all of it again.
    shared = read_shared_limit(ledger) if target.key.limit is None else None
    if shared is not None and now < (shared.suspended_until or now):
        return shared.suspended_until
    leaked = (key for key in (*ledger.retiring, *ledger.deleted) if key.compromised)
    ends = sorted(end for key in leaked if (end := key.since + timedelta(days=1)) > now)
    return ends[-_MAX_DAILY_REPLACEMENTS] if len(ends) >= _MAX_DAILY_REPLACEMENTS else None
