"""A target's three budgets: what to report, what to enforce, and what a new key gets.

| the target's limit          | reported           | enforced by      | new key        |
|-----------------------------|--------------------|------------------|----------------|
| configured                  | the limit in force | `limits`         | the limit      |
| the same, served key exempt | served key's own   | None             | the limit      |
| console limit, shared       | the whole limit    | `console_limits` | None: inherits |
| console limit, not shared   | served key's own   | None             | None: inherits |
| guardrail's budget, shared  | no limit           | `console_limits` | None: inherits |

The first row that applies decides. Only a periodic limit is shared (`_find_shared_limit`), and
`guardrail_budgets` reports a guardrail's budget. The served key's own budget counts only that key.
The others count all keys, except exempt ones (`exemptions`, `adopted_keys`). The successor of a
key that a customer has reported does not inherit a whole limit (`remainders`).
"""

from collections.abc import Collection
from copy import replace
from datetime import datetime
from math import fsum

from rotator.core.keys.model import (
    RESET_LAG,
    IssuedKey,
    KeyLimit,
    get_limit_period_end,
    get_limit_period_start,
)
from rotator.core.ledger.console_limits import (
    LoweredLimit,
    find_lowered_limit,
    get_whole_amount,
    read_shared_limit,
    with_whole_amount,
)
from rotator.core.ledger.model import (
    KeyTerms,
    Ledger,
    RetiringKey,
    ServedKey,
    SpendingReading,
)
from rotator.core.model.actions import NeedKeyLookup
from rotator.core.model.borrowing import may_change_limit
from rotator.core.model.snapshot import Snapshot
from rotator.core.spending.adopted_keys import find_counted_exempt_keys
from rotator.core.spending.advances import gives_advance, is_settling
from rotator.core.spending.budget import (
    Budget,
    count_against_limit,
    is_clearly_lower,
    resolve_limit,
)
from rotator.core.spending.usage import REPORT_DECIMALS, may_have_been_served


def build_reported_budget(snapshot: Snapshot) -> Budget | None:
    """Return the budget for warnings and reports, or None if the target has no known limit."""
    if not snapshot.target.is_configured or snapshot.observed_ledger.ledger is None:
        return None
    key = snapshot.find_served_key()
    own = _build_served_key_budget(snapshot)
    if has_configured_limit(snapshot):
        budget = build_new_key_budget(snapshot, key)
        return _apply_limit_in_force(snapshot, budget, own) if budget and own else budget
    if own is None or key is None:
        return None
    if shared := find_shared_console_limit(snapshot):
        return build_budget(snapshot, shared, ())
    return own.with_amount(get_whole_amount(snapshot.ledger, key.hash, key))


def build_enforced_budget(snapshot: Snapshot) -> Budget | None:
    """Return the budget at which rotator stops the target's keys, or None if there is none.

    It omits all exempt keys. Processes that share a store must agree on that, or each would undo
    the other's changes.
    """
    if snapshot.served is not None and snapshot.served.is_limit_exempt:
        return None
    configured = find_configured_limit(snapshot, snapshot.find_served_key())
    limit = configured or _find_shared_limit(snapshot)
    return build_budget(snapshot, limit, ()) if limit else None


def build_configured_budget(snapshot: Snapshot) -> Budget | None:
    """Return the enforced budget if `key.limit` sets it, and not the console or a guardrail."""
    return None if snapshot.target.key.limit is None else build_enforced_budget(snapshot)


def build_new_key_budget(
    snapshot: Snapshot,
    inherit_from: IssuedKey | KeyTerms | None,
    counted: Collection[str] | None = None,
) -> Budget | None:
    """Return the budget for a key that is created, adopted or newly limited; None without a limit.

    Args:
        inherit_from: supplies the limit's period and BYOK setting if the configuration omits them.
        counted: the hashes of the exempt keys to include, by default a customer's own.
    """
    limit = find_configured_limit(snapshot, inherit_from)
    return build_budget(snapshot, limit, counted) if limit else None


def find_configured_limit(
    snapshot: Snapshot, inherit_from: IssuedKey | KeyTerms | None
) -> KeyLimit | None:
    """Return the limit that the configuration sets, even if the served key is exempt, or None."""
    if snapshot.target.key.limit is None or not snapshot.target.is_configured:
        return None
    if inherit_from is not None and (served := snapshot.served) is not None:
        # A key that was stopped at a guardrail's budget has that budget's period only until then.
        inherit_from = with_whole_amount(snapshot.ledger, served.hash, inherit_from)
    return resolve_limit(snapshot.target.key, inherit_from)


def _apply_limit_in_force(snapshot: Snapshot, budget: Budget, own: Budget) -> Budget:
    """Lower a configured limit to where the served key stops, unless a run will raise that key."""
    is_shared = snapshot.served and snapshot.served_by_peers.get(snapshot.served.hash)
    if own.limit.reset != budget.limit.reset or (budget.is_spending_known() and not is_shared):
        return budget
    amount = round(budget.total_spent - own.total_spent + own.limit_amount, 2)
    is_lower = own.is_exhausted() or is_clearly_lower(amount, budget.limit_amount)
    return budget.with_amount(min(amount, budget.limit_amount)) if is_lower else budget


def _get_uncounted_byok(limit: KeyLimit, spent: SpendingReading) -> float:
    """Return the BYOK spending in the limit's period, or 0 if the limit counts BYOK."""
    return 0.0 if limit.include_byok else spent.byok.get_period_amount(limit.reset) or 0.0


def compute_lifetime_spending(snapshot: Snapshot) -> float | None:
    """Return what a lifetime limit would count as spent, or None if a part of that is unknown."""
    ledger = snapshot.ledger
    hashes = {key.hash for key in ledger.list_tracked_keys()}
    limit = resolve_limit(snapshot.target.key, snapshot.find_served_key())
    budget = build_budget(snapshot, replace(limit, reset=None), None)
    omitted = hashes - budget.spent_by_key.keys()
    if not budget.is_spending_known() or any(may_have_been_served(ledger, key) for key in omitted):
        return None
    return round(budget.total_spent, REPORT_DECIMALS)


def build_budget(snapshot: Snapshot, limit: KeyLimit, counted: Collection[str] | None) -> Budget:
    """Count the keys' spending against a limit. Keys without a reading are left out."""
    ledger = snapshot.ledger
    now = snapshot.earliest_now
    if counted is None:
        counted = find_counted_exempt_keys(snapshot)
    # A reading from just after a reset may still show the previous period's spending.
    reliable_from = get_limit_period_start(limit.reset, now) + RESET_LAG

    def since_reset(reading: SpendingReading) -> float | None:
        return count_against_limit(limit, reading) if reading.seen_at >= reliable_from else 0.0

    keys = (
        (key, ledger.subtract_recorded_spending(key.hash, get_key_spending(snapshot, key)))
        for key in ledger.list_tracked_keys()
        if not key.is_limit_exempt or key.hash in counted
    )
    readings = {key.hash: reading for key, reading in keys if reading is not None}
    spent = {key_hash: since_reset(reading) for key_hash, reading in readings.items()}
    deleted_spending = ledger.deleted_spending
    current_readings = (
        reading
        for reading in (*readings.values(), deleted_spending)
        if reading and reading.seen_at >= reliable_from
    )
    byok = fsum(_get_uncounted_byok(limit, reading) for reading in current_readings)
    served = snapshot.find_served_key()
    is_served_exhausted = served is not None and served.hash in spent and served.is_limit_exhausted
    recorded = since_reset(deleted_spending) if deleted_spending is not None else 0.0
    if limit.reset is None and not ledger.has_complete_spending:
        return Budget(limit, spent, None, byok, is_served_exhausted, recorded or 0.0)
    is_customer_limit = snapshot.target.is_customer and snapshot.target.key.limit is not None
    budget = Budget(limit, spent, recorded, byok, is_served_exhausted, 0.0, is_customer_limit)
    if is_settling(snapshot):
        return replace(budget, is_settling=True, gives_advance=gives_advance(snapshot))
    return budget


def request_budget_lookups(snapshot: Snapshot, old: IssuedKey | None) -> tuple[NeedKeyLookup, ...]:
    """Return the key lookups that are needed to compute the budget before creating a key.

    Without them, a new key would get the whole limit although the target's keys have spent it
    together. An application needs them only if the old key's limit was lowered, because otherwise
    the budget was not exhausted when it was last checked. A customer's new key also depends on a
    budget that is half spent. A lifetime limit, or a target without a configured limit, needs none.
    """
    limit = find_configured_limit(snapshot, old)
    if old is None or old.limit is None or limit is None or limit.reset is None:
        return ()
    if limit.amount is not None and old.limit >= limit.amount and not snapshot.target.is_customer:
        return ()
    key_hashes = (key.hash for key in snapshot.ledger.list_tracked_keys())
    return tuple(
        NeedKeyLookup(key_hash) for key_hash in key_hashes if snapshot.find_lookup(key_hash) is None
    )


def get_key_spending(snapshot: Snapshot, key: ServedKey | RetiringKey) -> SpendingReading | None:
    """Return a key's latest known spending while it belonged to the target, or None if unknown."""
    if isinstance(key, RetiringKey) and key.is_handed_over_to_peers:
        return key.spending
    observed = snapshot.find_key(key.hash)
    if observed is None:
        return snapshot.last_spending.get(key.hash)
    return SpendingReading(snapshot.keys_seen_at, observed.credits, observed.byok)


def record_handover_spending(snapshot: Snapshot, before: Ledger, after: Ledger) -> Ledger:
    """Record the spending of a key that an edit retires while other targets continue to serve it.

    Whatever the key spends later counts for those targets only.

    Args:
        before: the ledger before the edit.
        after: the ledger after the edit. It is returned unchanged if no key is handed over.
    """
    served = before.served
    retiring = after.find_retiring_key(served.hash) if served is not None else None
    if served is None or retiring is None or not snapshot.served_by_peers.get(served.hash):
        return after
    return after.with_retiring_key(replace(retiring, spending=get_key_spending(snapshot, served)))


def _build_served_key_budget(snapshot: Snapshot) -> Budget | None:
    """Return a budget from the served key's own limit and spending, or None if none was seen."""
    key = snapshot.find_served_key()
    now = snapshot.earliest_now
    if snapshot.served is None or key is None or key.limit is None or not key.limits_known:
        return None
    limit = key.own_limit
    reading = get_key_spending(snapshot, snapshot.served)
    assert reading is not None  # the key was observed
    if reading.seen_at < get_limit_period_start(limit.reset, now) + RESET_LAG:
        return Budget(limit, {key.hash: 0.0})  # the figures may be those of the previous period
    spent = count_against_limit(limit, reading)
    if key.is_limit_exhausted:
        spent = max(spent or 0.0, key.limit)
    return Budget(limit, {key.hash: spent}, uncounted_byok=_get_uncounted_byok(limit, reading))


def has_spent_own_limit(snapshot: Snapshot) -> bool:
    """Return whether the served key was seen to have spent the limit that it has at OpenRouter."""
    return (own := _build_served_key_budget(snapshot)) is not None and own.is_exhausted()


def find_shared_console_limit(snapshot: Snapshot) -> KeyLimit | None:
    """Return the limit that all keys share, unless it is a guardrail's budget."""
    return _find_shared_limit(snapshot) and _find_console_limit(snapshot)


def _find_shared_limit(snapshot: Snapshot) -> KeyLimit | None:
    """Return a periodic console limit or guardrail's budget that all keys share, or None."""
    ledger = snapshot.observed_ledger.ledger
    record = read_shared_limit(ledger) if ledger is not None else None
    if ledger is None or record is None or (served := ledger.served) is None:
        return None
    if snapshot.target.key.limit is not None or not snapshot.target.is_configured:
        return None
    is_shared = bool(snapshot.served_by_peers.get(served.hash))
    if served.is_limit_exempt or not may_change_limit(served, has_other_users=is_shared):
        return None
    if not served.created_by_rotator and served.created_at > ledger.first_seen:
        return None  # An operator who creates and pastes a key has chosen what it may spend.
    limit = _find_console_limit(snapshot) or snapshot.guardrail_budget
    if limit is None or not limit.amount or limit.reset is None:
        return None
    suspended_until = find_sharing_suspension(snapshot) or record.suspended_until
    return None if suspended_until and snapshot.earliest_now < suspended_until else limit


def _find_console_limit(snapshot: Snapshot) -> KeyLimit | None:
    """Return the served key's whole limit, as observed or else as recorded, if it has one."""
    served = snapshot.ledger.served
    if served is None or (key := snapshot.find_served_key() or served.terms) is None:
        return None
    amount = get_whole_amount(snapshot.ledger, served.hash, key)
    return None if amount is None else KeyLimit(amount, key.limit_reset, key.include_byok_in_limit)


def find_sharing_suspension(snapshot: Snapshot) -> datetime | None:
    """Return the next reset if a console limit must not be shared until then, or else None.

    That is so after a leak, because a thief may have spent the limit, and after an edit of the
    served key's lowered limit. A customer's own report of a leak must not give fresh money.
    """
    ledger = snapshot.ledger
    now = snapshot.earliest_now
    served = ledger.served
    observed = snapshot.find_served_key()
    if served is None:
        return None
    limit = _find_console_limit(snapshot) or snapshot.guardrail_budget
    reset = limit.reset if limit is not None else None
    leaked_until = (
        *(entry.disabled_at or now for entry in ledger.retiring if entry.compromised),
        *(entry.disabled_at or entry.since for entry in ledger.deleted if entry.compromised),
    )
    period_start = get_limit_period_start(reset, now)
    has_leaked = served.compromised or any(time >= period_start for time in leaked_until)
    lowered = find_lowered_limit(ledger, served.hash)
    if lowered and lowered.reset and observed and now < lowered.until:
        is_edited = lowered.is_superseded(observed) and not has_budget_changed(snapshot, lowered)
        # A suspension defers a customer's reports, which only a top-up justifies.
        if is_edited and (snapshot.target.leaked_key is None or lowered.is_temporary(observed)):
            return lowered.until
    is_refilled = has_leaked and snapshot.target.leaked_key is None
    return get_limit_period_end(reset, now) if is_refilled else None


def has_budget_changed(snapshot: Snapshot, entry: LoweredLimit) -> bool:
    """Return whether the guardrail's budget that stopped a key is known to be edited or removed."""
    budget = snapshot.guardrail_budget if entry.was_unlimited else None
    return budget is not None and (budget.amount, budget.reset) != (entry.whole, entry.reset)


def has_configured_limit(snapshot: Snapshot) -> bool:
    """Return whether the configuration, rather than the served key itself, decides the limit."""
    keeps_own_limit = snapshot.served is not None and snapshot.served.is_limit_exempt
    return snapshot.target.key.limit is not None and not keeps_own_limit
