"""Prints the report of ``keys --older-than --since`` as text, CSV or JSON."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from math import ceil
from typing import Any

from rotator.cli.output import echo, print_csv, print_table, short_hash, warn
from rotator.core.formatting import format_timestamp, pluralize
from rotator.core.keys.age_records import MAX_RECORDED_KEYS
from rotator.core.keys.compliance import Breach, ComplianceReport
from rotator.core.keys.owner import describe_owner
from rotator.core.scheduling.durations import format_duration

UNLISTED_KEYS_NOTE = "Not checked: management keys and OAuth keys, which OpenRouter does not list."

_COLUMNS = (
    "hash", "name", "target", "role",
    "created_at", "first_seen_at", "last_seen_at", "greatest_age_days",
)  # fmt: skip


def print_compliance(report: ComplianceReport) -> None:
    """Print a row for each breach, and the verdict."""
    if report.breaches:
        header = ("KEY", "NAME", "OWNER", "CREATED", "SEEN TOO OLD", "AGE")
        rows = map(_format_row, report.breaches)
        print_table(header, rows, right_aligned=(5,), detail_columns=("NAME",))
        echo()
    for sentence in _describe_verdict(report):
        echo(sentence)


def print_compliance_csv(report: ComplianceReport) -> None:
    """Print the breaches, and the verdict on standard error: an empty table alone proves nothing."""
    print_csv(_COLUMNS, map(_list_values, report.breaches))
    for sentence in _describe_verdict(report):
        warn(sentence)


def compliance_to_json(report: ComplianceReport) -> dict[str, Any]:
    """Return the field ``compliance`` of ``keys --json``.

    Fields of keys:
        compliance: the [report of a period](compliance.md#check-the-past-year), or null without `--since`
        first_seen_at, last_seen_at: the period's first and last record in which the key was too old
        greatest_age_days: the age at `last_seen_at`, rounded up to a tenth, or null if it is unknown
        at_least: true if a record was full, so that there may have been more or longer breaches
        open_days: the first and last day of each span that the records do not cover
        not_checked: the kinds of keys that OpenRouter does not list
    """
    return {
        "compliant": report.is_compliant,
        "max_age": format_duration(report.max_age),
        "from": format_timestamp(report.start),
        "to": format_timestamp(report.end),
        "first_record_at": format_timestamp(report.first_record_at),
        "breaches": [
            dict(zip(_COLUMNS, _list_values(breach), strict=True)) for breach in report.breaches
        ],
        "at_least": report.is_lower_bound,
        "open_days": [{"from": str(first), "to": str(last)} for first, last in report.open_days],
        "not_checked": ["management", "oauth"],
    }


def _list_values(breach: Breach) -> tuple[object, ...]:
    key = breach.key
    times = map(format_timestamp, (key.created_at, breach.first_seen_at, breach.last_seen_at))
    return key.hash, key.name, key.owner.target, str(key.owner.role), *times, _count_days(breach)


def _format_row(breach: Breach) -> tuple[str, ...]:
    key = breach.key
    days = _count_days(breach)
    return (
        short_hash(key.hash),
        key.name,
        describe_owner(key.owner),
        "unknown" if key.created_at is None else str(key.created_at.date()),
        f"{breach.first_seen_at.date()} to {breach.last_seen_at.date()}",
        "unknown" if days is None else f"{days}d",
    )


def _count_days(breach: Breach) -> float | None:
    """Return the greatest age in days, rounded up so that a breach never seems to meet the rule."""
    age = breach.greatest_age
    return None if age is None else ceil(10 * age / timedelta(days=1)) / 10


def _describe_verdict(report: ComplianceReport) -> Iterator[str]:
    period = f"From {report.start.date()} to {report.end.date()} (UTC)"
    rule = format_duration(report.max_age)
    if report.is_compliant:
        yield f"{period}, no working key was older than {rule}. The records cover the whole period."
    elif report.breaches:
        count = "at least " * report.is_lower_bound + pluralize(len(report.breaches), "key")
        yield f"{period}, {count} broke the {rule} rule."
    else:
        yield f"{period}, compliance with the {rule} rule is not proven, but no breach is recorded."
    if report.is_lower_bound:
        yield f"There may be more, because a record has only the {MAX_RECORDED_KEYS} oldest keys."
    if report.open_days:
        spans = (
            f"{first}" if first == last else f"{first} to {last}"
            for first, last in report.open_days
        )
        yield f"Open days, on which a breach may be unrecorded: {', '.join(spans)}."
    if report.first_record_at is None:
        yield "The period has no records. The daemon and `rotator run --once` store one each day."
    elif not report.is_compliant:
        yield f"The records for this period begin on {report.first_record_at.date()}."
    yield UNLISTED_KEYS_NOTE
