"""Spending alerts from a key listing: anomalies, and the limits of unmanaged and exempt keys."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import date, datetime

from rotator.core.formatting import (
    format_exact_money,
    format_limit,
    format_money,
    quote_untrusted,
    short_hash,
)
from rotator.core.keys.model import (
    IssuedKey,
    KeyLimit,
    find_invalid_reason,
    get_limit_period_start,
)
from rotator.core.ledger.model import ServedKey
from rotator.core.model.alerts import AlertSet
from rotator.core.spending.adopted_keys import is_exemption_temporary
from rotator.core.spending.exemptions import UNTIL_EXEMPTION_ENDS
from rotator.core.spending.key_rule import is_near_reset
from rotator.core.spending.limits import count_against_limit, resolve_limit
from rotator.core.spending.thresholds import find_crossed_threshold, select_notified_threshold
from rotator.core.target import Target

UNMANAGED_SUBJECT_PREFIX = "*unmanaged "
"""Followed by a workspace's id and the first digit of the key's hash.

Not every listing covers all workspaces. The digit keeps a subject small enough for one part of the
record of sent alerts, even if thousands of keys have an alert.
"""

EXEMPT_SUBJECT_PREFIX = "*exempt "
"""Followed by a target's name."""


@dataclass(frozen=True, slots=True)
class AnomalyAlert:
    """Unusual spending by the target `name`, or else by an unmanaged `key`."""

    name: str
    key: IssuedKey | None
    since: date
    summary: str
    advice: str = ""

    @property
    def text(self) -> str:
        return self.summary + self.advice


def build_anomaly_alerts(anomalies: Iterable[AnomalyAlert], now: datetime) -> dict[str, AlertSet]:
    """Return a subject for each anomaly.

    Each alert is named after its first day and is never resolved, so that a process which does not
    see the anomaly cannot cause a second notification.
    """
    alerts = {}
    for anomaly in anomalies:
        key = anomaly.key
        text = f"{_name_key(key)} {anomaly.text}" if key else f"{anomaly.name}: {anomaly.text}"
        subject = f"{UNMANAGED_SUBJECT_PREFIX if key else '*'}anomaly {anomaly.name}"
        priorities = {text: (key.credits + key.byok).monthly or 0.0} if key else {}
        alerts[subject] = AlertSet(now, {str(anomaly.since): text}, priorities=priorities)
    return alerts


def build_unmanaged_key_alerts(
    key: IssuedKey, notify_at: Iterable[int], now: datetime
) -> dict[str, str]:
    """Return a working key's alert about its limit, by stable name. A limit of 0 is deliberate."""
    if not key.usage or not key.limit or find_invalid_reason(key, now) is not None:
        return {}
    limit = KeyLimit(key.limit, key.limit_reset, key.include_byok_in_limit)
    spent = count_against_limit(limit, key) or 0.0
    is_exhausted = key.limit_remaining == 0 or spent >= key.limit
    crossed = find_crossed_threshold(spent, key.limit, is_exhausted=is_exhausted)
    share = select_notified_threshold(crossed, notify_at)
    if not share or is_near_reset(key.limit_reset, now):
        return {}
    amounts = f"{format_money(spent)} of {format_limit(key.limit, key.limit_reset)}"
    effect = ". Its requests are rejected" if is_exhausted else ""
    name = f"{short_hash(key.hash)} limit {share} of {_name_limit_period(limit, now)}"
    return {name: f"{_name_key(key)} has spent {share}% of its limit: {amounts}{effect}"}


def build_exempt_key_alerts(
    target: Target, served: ServedKey, key: IssuedKey, now: datetime
) -> dict[str, str]:
    """Return an alert, named after the period, if an exempt key exceeds the configured limit."""
    limit = resolve_limit(target.key, key)
    if is_near_reset(limit.reset, now):
        return {}
    spent = count_against_limit(limit, key) or 0.0
    if limit.amount is None or spent <= limit.amount or find_invalid_reason(key, now) is not None:
        return {}
    summary = (
        f"{target.name}: has spent {format_money(spent)} of "
        f"{format_limit(limit.amount, limit.reset)}. That limit is not enforced, because the "
        "adopted key keeps its own limit"
    )
    if is_exemption_temporary(target, served):
        advice = (
            f"To stop the spending now, run `rotator customer suspend {target.name} --why TEXT`"
        )
        return {_name_limit_period(limit, now): f"{summary} {UNTIL_EXEMPTION_ENDS}. {advice}"}
    # An exempt key's spending never counts against the limit, so its successor starts from zero.
    period = " in this period" if limit.reset else ""
    return {
        _name_limit_period(limit, now): (
            f"{summary} until it is replaced. "
            f"`rotator rotate {target.name}` creates a new key that can spend up to "
            f"{format_exact_money(limit.amount)} more{period} and is then rejected. The old key can "
            "still spend until it is disabled. If the application needs more, run "
            f"`rotator add --name {target.name} --limit AMOUNT` with an amount above the spending"
        )
    }


def _name_limit_period(limit: KeyLimit, now: datetime) -> str:
    """Return a text that changes only if the limit changes or resets."""
    since = f" {get_limit_period_start(limit.reset, now):%Y-%m-%d}" if limit.reset else ""
    return f"{limit.amount:g}{since}"


def _name_key(key: IssuedKey) -> str:
    return f"Unmanaged key {label_key(key)}"


def label_key(key: IssuedKey) -> str:
    """Name a key, with a zero-width space that breaks up markup such as ``<!channel>``."""
    return f"{short_hash(key.hash)} {quote_untrusted(key.name)}".replace("<", "<\u200b")
