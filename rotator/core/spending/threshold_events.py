"""Decides which `threshold` events are due, by comparing spending with the last delivered event.

There is no queue. An event stays due until it is delivered, or until the spending no longer
justifies it, so a retry never carries outdated figures.
"""

import hashlib
from collections.abc import Mapping
from datetime import datetime, timedelta
from operator import itemgetter
from typing import NamedTuple

from rotator.core.formatting import format_timestamp
from rotator.core.keys.model import get_limit_period_start, is_near_reset
from rotator.core.spending.budget_usage import BudgetUsage
from rotator.core.spending.usage import REPORT_DECIMALS
from rotator.core.target import HookEvent, HookFacts, ThresholdHook, parse_customer_ref

_LIFETIME_RETENTION = timedelta(days=90)


class ThresholdRecord(NamedTuple):
    """The last event that one hook has accepted about one target. Times are Unix times.

    Attributes:
        until: the end of the limit's period, or 0 for a lifetime limit.
        expires: when the record is dropped. No process drops a record because it does not know the
            hook or the target, which another configuration of the installation may have.
        percent: the event's threshold, or 0 before the first event.
        failed_at: when the next event last failed, or 0.
    """

    until: int
    expires: int
    percent: int = 0
    limit: float = 0.0
    failed_at: int = 0


class ThresholdEvent(NamedTuple):
    """An event that is due, with the record that is stored if it is delivered, and if it fails."""

    target: str
    facts: HookFacts
    delivered: ThresholdRecord
    failed: ThresholdRecord


def plan_events(
    hook: ThresholdHook,
    usages: Mapping[str, BudgetUsage],
    at: datetime,
    records: Mapping[str, ThresholdRecord],
) -> tuple[list[ThresholdEvent], dict[str, ThresholdRecord]]:
    """Return a hook's due events, and the records to renew because their limit still exists.

    `at` is the time of the listing behind `usages`. New events are first, and the others take turns,
    so that a rejected event holds up no other.
    """
    # The expiry moves once a month, so that one write renews all records.
    renewed_until = get_limit_period_start("monthly", at) + _LIFETIME_RETENTION
    # OpenRouter may still report the previous period's spending, which would be a false event.
    resets = {usage.reset for usage in usages.values()}
    unreliable = {reset for reset in resets if is_near_reset(reset, at)}
    events = []
    renewals = {}
    for name, usage in usages.items():
        record = records.get(name)
        spent_percent = round(100 * usage.spent_fraction, REPORT_DECIMALS)
        percent = max((share for share in hook.at if share <= spent_percent), default=0)
        if not (percent or record) or usage.limit is None or usage.reset in unreliable:
            continue
        until = int(usage.resets_at.timestamp()) if usage.resets_at else 0
        expires = until or int(renewed_until.timestamp())
        if record is None or record.until != until:
            record = ThresholdRecord(until, expires)
        elif record.expires < expires:
            record = renewals[name] = record._replace(expires=expires)
        # The second comparison is for a raised limit, whose thresholds are higher amounts.
        is_new = percent > record.percent or percent * usage.limit > record.percent * record.limit
        if is_new and hook.applies_to(name):
            facts = _build_facts(name, usage, percent, at)
            delivered = ThresholdRecord(until, expires, percent, usage.limit)
            failed = record._replace(failed_at=int(at.timestamp()))
            events.append((record.failed_at, ThresholdEvent(name, facts, delivered, failed)))
    return [event for _, event in sorted(events, key=itemgetter(0))], renewals


def _build_facts(target: str, usage: BudgetUsage, percent: int, at: datetime) -> HookFacts:
    """Return what the hook receives. The `id` needs no state, so it survives a lost record."""
    customer = parse_customer_ref(target)
    limit = float(usage.limit or 0)
    until = format_timestamp(usage.resets_at)
    return {
        "event": str(HookEvent.THRESHOLD),
        "id": hashlib.sha256(f"{target} {percent} {limit} {until}".encode()).hexdigest()[:32],
        "target": target,
        "member": customer.customer_id if customer else None,
        "percent": percent,
        "spent": round(usage.spent_against_limit, REPORT_DECIMALS),
        "limit": limit,
        "until": until,
        "at": format_timestamp(at),
    }
