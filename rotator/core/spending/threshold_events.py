"""Decides which `threshold` events are due, by comparing spending with the last delivered event.

There is no queue. An event stays due until it is delivered, or until the spending no longer
justifies it, so a retry never carries outdated figures.
"""

import hashlib
from collections.abc import Mapping
from datetime import datetime, timedelta
from math import inf
from operator import itemgetter
from typing import NamedTuple

from rotator.core.formatting import format_timestamp
from rotator.core.keys.model import MAX_LIMIT_USD, get_limit_period_start, is_near_reset
from rotator.core.spending.budget_usage import BudgetUsage
from rotator.core.spending.usage import REPORT_DECIMALS
from rotator.core.target import HookEvent, HookFacts, ThresholdHook, parse_customer_ref

_LIFETIME_RETENTION = timedelta(days=90)
_NEW_CUSTOMER_AGE = timedelta(days=2)
"""A younger customer may have signed up since the previous run, even of a daily schedule."""


class ThresholdRecord(NamedTuple):
    """One target's limit, and the last event that one hook has accepted. Times are Unix times.

    A target has a record before its first event, because only the record shows a raise.

    Attributes:
        until: the end of the limit's period, or 0 for a lifetime limit.
        expires: when the record is dropped. No process drops a record because it does not know the
            hook or the target, which another configuration of the installation may have.
        percent: the event's threshold, or 0 if there was none since the limit was last raised.
        limit: the limit at the latest listing.
        failed_at: when the next event last failed, or 0.
        base: what was spent at the last raise. Thresholds are shares of the rest of the limit.
        cuts: how often a raised limit was lowered in this period, so that no id is repeated.
    """

    until: int
    expires: int
    percent: int = 0
    limit: float = 0.0
    failed_at: int = 0
    base: float = 0.0
    cuts: int = 0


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
    """Return a hook's due events, and the records that change without an event.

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
        stored = records.get(name)
        if stored and usage.configured_limit == inf and stored.limit < MAX_LIMIT_USD:
            # No limit is a raise too, whose end may stop the target. JSON has no infinity.
            renewals[name] = _follow_limit(stored, MAX_LIMIT_USD, stored.limit, stored.expires)
        if not usage.limit or usage.reset in unreliable:
            continue
        until = int(usage.resets_at.timestamp()) if usage.resets_at else 0
        expires = until or int(renewed_until.timestamp())
        if stored is not None and stored.until == until:
            if usage.limit < stored.limit and stored.base and usage.is_stop_pending:
                continue  # Another process may have a newer configuration, and keep the key going.
            record = _follow_limit(stored, usage.limit, usage.spent_against_limit, expires)
        elif hook.applies_to(name):
            base = _find_first_base(name, usage, at, has_record=stored is not None)
            record = ThresholdRecord(until, expires, limit=usage.limit, base=base)
        else:
            continue
        if record != stored:
            renewals[name] = record
        if (percent := _find_reached_threshold(hook, usage, record)) > record.percent:
            facts = _build_facts(name, usage, percent, record.cuts, at)
            delivered = record._replace(percent=percent, failed_at=0)
            failed = record._replace(failed_at=int(at.timestamp()))
            events.append((record.failed_at, ThresholdEvent(name, facts, delivered, failed)))
    return [event for _, event in sorted(events, key=itemgetter(0))], renewals


def _find_first_base(name: str, usage: BudgetUsage, at: datetime, *, has_record: bool) -> float:
    """Return the spending that precedes a period's thresholds. Prepaid credit is added to that."""
    is_prepaid = usage.resets_at is None and parse_customer_ref(name) is not None
    has_history = has_record or at - (usage.since or at) > _NEW_CUSTOMER_AGE
    return usage.spent_against_limit if is_prepaid and has_history else 0.0


def _follow_limit(
    record: ThresholdRecord, limit: float, spent: float, expires: int
) -> ThresholdRecord:
    """Return the record for the current limit. A raise starts the thresholds again."""
    if limit > record.limit:
        # Spending above the former limit has followed the raise, unless `base` shows otherwise.
        record = record._replace(percent=0, base=min(spent, max(record.limit, record.base)))
    elif limit < record.limit:
        base = spent if spent >= limit else min(spent, record.base)
        record = record._replace(base=base, cuts=record.cuts + bool(record.base))
    elif expires <= record.expires:
        return record
    return record._replace(limit=limit, expires=max(expires, record.expires))


def _find_reached_threshold(
    hook: ThresholdHook, usage: BudgetUsage, record: ThresholdRecord
) -> int:
    """Return the highest threshold that is reached, or 0."""
    left = record.limit - usage.spent_against_limit
    if usage.is_exhausted or left <= 0:
        return max(hook.at)
    spent = max(0.0, usage.spent_against_limit - record.base)
    percent = round(100 * spent / (spent + left), REPORT_DECIMALS)
    return max((share for share in hook.at if share <= percent), default=0)


def _build_facts(
    target: str, usage: BudgetUsage, percent: int, cuts: int, at: datetime
) -> HookFacts:
    """Return what the hook receives. Without `cuts`, the `id` survives a lost record."""
    customer = parse_customer_ref(target)
    limit = float(usage.limit or 0)
    until = format_timestamp(usage.resets_at)
    identity = f"{target} {percent} {limit} {until}" + (f" {cuts}" if cuts else "")
    return {
        "event": str(HookEvent.THRESHOLD),
        "id": hashlib.sha256(identity.encode()).hexdigest()[:32],
        "target": target,
        "member": customer.customer_id if customer else None,
        "percent": percent,
        "spent": round(usage.spent_against_limit, REPORT_DECIMALS),
        "limit": limit,
        "until": until,
        "at": format_timestamp(at),
    }
