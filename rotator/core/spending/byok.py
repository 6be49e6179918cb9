"""Warnings about BYOK spending (the account's own provider keys) that a limit does not count.

OpenRouter leaves BYOK out of a key's limit unless `include_byok_in_limit` is set, so a target with a
limit can still spend any amount. The ledger records the warning, so that it is given once per period.
"""

from __future__ import annotations

from rotator.core.formatting import moment, money
from rotator.core.ledger import edits
from rotator.core.ledger.model import Warned
from rotator.core.model.actions import Finding, Plan, Record
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.spending.limits import effective_budget, has_configured_limit, observed_served_key
from rotator.core.spending.thresholds import is_current, period_start

_CLEAR_WARNING = edits.Note("byok_warning_over", {"byok_warned": None})


def plan_byok_warning(snapshot: Snapshot) -> Plan | None:
    """Plan a warning if credits plus BYOK spending exceed the limit for the first time in a period."""
    if snapshot.listing is None or snapshot.demand is not None or not snapshot.may_read_values:
        return None
    warning, previous = _observed_excess(snapshot), snapshot.ledger.byok_warned
    if warning is None:
        # Earlier releases leave a target alone while its ledger has this field.
        is_over = previous is not None and _current_warning(snapshot) is None
        return Plan(Reason.LIMIT_DIFFERS, Record(_CLEAR_WARNING)) if is_over else None
    if previous is not None and (previous.since, previous.limit) == (warning.since, warning.limit):
        return None
    return Plan(Reason.BYOK_OVER_LIMIT, Record(edits.WarnByok(warning)))


def byok_exceeds_limit(snapshot: Snapshot) -> Finding | None:
    """Report that credits plus BYOK spending exceed a limit that does not count BYOK."""
    is_observed = observed_served_key(snapshot) is not None
    warning = _observed_excess(snapshot) if is_observed else _current_warning(snapshot)
    return _finding(warning) if warning is not None else None


def byok_notifications(snapshot: Snapshot) -> dict[str, str]:
    """Return the notification for the recorded warning, under a name that lasts for its period."""
    warning = _current_warning(snapshot)
    if warning is None:
        return {}
    return {f"byok {warning.limit:g} {moment(warning.since)}": _finding(warning).sentence}


def _finding(warning: Warned) -> Finding:
    detail = (
        f"With BYOK, it has spent {money(warning.spent)} of {money(warning.limit)}. To enforce the "
        "limit on both, configure `limit` together with `include_byok_in_limit = true`."
    )
    return Finding(Reason.BYOK_OVER_LIMIT, detail)


def _current_warning(snapshot: Snapshot) -> Warned | None:
    """Return the recorded warning, unless its period is over or the configuration has addressed it."""
    ledger = snapshot.stored.ledger
    warning = ledger.byok_warned if ledger is not None else None
    counts_byok = has_configured_limit(snapshot) and snapshot.target.key.include_byok_in_limit
    if warning is None or counts_byok or not is_current(snapshot, warning):
        return None
    return warning


def _observed_excess(snapshot: Snapshot) -> Warned | None:
    budget = effective_budget(snapshot) if observed_served_key(snapshot) is not None else None
    if budget is None or not budget.is_exceeded_with_byok():
        return None
    spent, reset = round(budget.total + budget.uncounted_byok, 2), budget.limit.reset
    return Warned(100, spent, budget.whole, reset, period_start(snapshot, reset))
