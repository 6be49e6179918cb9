"""The problems that a pass of the rule for unmanaged keys shows."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta

from rotator.core.formatting import format_names, pluralize, short_hash
from rotator.core.keys.model import IssuedKey, get_limit_period_start, label_key
from rotator.core.model.account_problems import AccountProblem, AlertId, ProblemKind
from rotator.core.model.alerts import SentAlerts
from rotator.core.scheduling.timestamps import parse_timestamp
from rotator.core.spending.key_alerts import UNMANAGED_SUBJECT_PREFIX
from rotator.core.spending.key_rule import (
    NO_RECORD,
    KeyRecord,
    KeyState,
    explain_disabled,
    has_reset,
)

_CAPPED_SUBJECT = "*default limit"
_LISTED_UNTIL = "until "
_MAX_LISTED_KEYS = 10
_MAX_NEWS_AGE = timedelta(days=60)
"""Shorter than the retention of sent alerts, so that no key is listed again after that."""

_OVERDUE_AFTER = timedelta(minutes=30)


def check_rule(
    keys: Mapping[str, IssuedKey], records: Mapping[str, KeyRecord], error: str, now: datetime
) -> Iterator[AccountProblem]:
    """Yield each key that the rule keeps disabled, and the pass's `error`, notified once a day."""
    for key in keys.values():
        record = records.get(key.hash, NO_RECORD)
        if not (why := explain_disabled(key, record, now)):
            continue
        name = f"{record.state} {record.since:%Y-%m-%d %H:%M:%S}"
        if record.state is KeyState.DISABLED and has_reset(key, record.since, now - _OVERDUE_AFTER):
            name += " overdue"
            why = "is still disabled, although its limit has reset: run `rotator run --once`"
        subject = f"{UNMANAGED_SUBJECT_PREFIX}disabled {short_hash(key.hash)}"
        alert = AlertId(subject, name, record.since)
        yield AccountProblem(ProblemKind.KEY_DISABLED, why, alert=alert, key=key)
    if error:
        alert = AlertId("*key rule", str(now.date()), now)
        yield AccountProblem(ProblemKind.RULE_FAILED, error, alert=alert)


def check_capped_keys(
    keys: Mapping[str, IssuedKey], records: Mapping[str, KeyRecord], sent: SentAlerts, now: datetime
) -> Iterator[AccountProblem]:
    """Yield today's notice about the keys that no notification has listed yet.

    The alert is named after the day. Its second name records up to when it lists the keys.
    """
    names = sent.get(_CAPPED_SUBJECT, {})
    today = str(now.date())
    marks = (name.removeprefix(_LISTED_UNTIL) for name in names if name.startswith(_LISTED_UNTIL))
    # If two daemons have left a mark, only one has sent its list.
    listed_until = min(map(parse_timestamp, marks), default=now - _MAX_NEWS_AGE)
    capped = {
        label_key(key): record.capped_at
        for key in keys.values()
        if (record := records.get(key.hash, NO_RECORD)).capped_at > listed_until
        if record.limits and key.limit is not None
    }
    if not capped or today in names:
        return
    labels = format_names(capped, _MAX_LISTED_KEYS)
    summary = f"{pluralize(len(capped), 'unmanaged key')} got the default limit: {labels}"
    mark = _LISTED_UNTIL + max(capped.values()).isoformat()
    alert = AlertId(_CAPPED_SUBJECT, today, get_limit_period_start("daily", now), mark)
    yield AccountProblem(ProblemKind.KEYS_CAPPED, summary, alert=alert)
