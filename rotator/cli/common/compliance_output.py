"""Prints the report of ``keys --older-than --since`` as text, CSV or JSON."""

from collections.abc import Iterator
from datetime import timedelta
from math import ceil
from typing import Any

from rotator import __version__
from rotator.cli.output import echo, print_csv, print_table, warn
from rotator.core.formatting import format_timestamp, pluralize, short_hash
from rotator.core.keys.age_records import MAX_RECORDED_KEYS, AgeRecord
from rotator.core.keys.compliance import Breach, ComplianceReport
from rotator.core.keys.owner import describe_owner
from rotator.core.scheduling.durations import format_duration
from rotator.services.account.compliance import ComplianceCheck

UNLISTED_KEYS_NOTE = "Not checked: management keys and OAuth keys, which OpenRouter does not list."

_COLUMNS = (
    "hash", "name", "target", "role",
    "created_at", "first_seen_at", "last_seen_at", "greatest_age_days",
)  # fmt: skip
_RECORD_COLUMNS = (
    "recorded_at", "working_keys", "oldest_hash", "oldest_name", "oldest_target", "oldest_age_days",
)  # fmt: skip


def print_compliance(check: ComplianceCheck, *, daily: bool) -> None:
    """Print a row for each breach, or with `daily` for each record, the verdict and its evidence."""
    report = check.report
    if daily and report.records:
        columns = ("RECORDED (UTC)", "WORKING KEYS", "OLDEST KEY", "NAME", "AGE")
        rows = map(_format_record, report.records)
        print_table(columns, rows, right_aligned=(1, 4), shortened_columns=("NAME",))
        echo()
    elif not daily and report.breaches:
        header = ("KEY", "NAME", "OWNER", "CREATED", "SEEN TOO OLD", "AGE")
        rows = map(_format_row, report.breaches)
        print_table(header, rows, right_aligned=(5,), detail_columns=("NAME",))
        echo()
    for line in (*_describe_verdict(report), "", *_describe_evidence(check)):
        echo(line)


def print_compliance_csv(check: ComplianceCheck, *, daily: bool) -> None:
    """Print the rows, and the verdict on standard error: an empty table alone proves nothing."""
    if daily:
        print_csv(_RECORD_COLUMNS, map(_list_record_values, check.report.records))
    else:
        print_csv(_COLUMNS, map(_list_values, check.report.breaches))
    for line in (*_describe_verdict(check.report), *_describe_evidence(check)):
        warn(line)


def compliance_to_json(check: ComplianceCheck, *, daily: bool) -> dict[str, Any]:
    """Return the field ``compliance`` of ``keys --json``.

    Fields of keys:
        compliance: the [report of a period](compliance.md#check-the-past-year), or null without `--since`
        first_seen_at, last_seen_at: the period's first and last record in which the key was too old, or the period's end if the key worked before and after it
        greatest_age_days: a key's age at `last_seen_at`, or the greatest age in the period, rounded up to a tenth, or null if it is unknown
        at_least: true if a record was full, so that there may have been more or longer breaches
        open_days: the first and last day of each span that the records do not cover
        not_checked: the kinds of keys that OpenRouter does not list
        record_count, records: the number of stored records in the period, and with `--daily` the records
    """
    report = check.report
    records = [
        dict(zip(_RECORD_COLUMNS, _list_record_values(record), strict=True))
        for record in report.records
    ]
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
        "instance": check.instance,
        "installation": check.installation,
        "rotator_version": __version__,
        "checked_at": format_timestamp(check.checked_at),
        "greatest_age_days": _count_days(report.greatest_age),
        "record_count": len(records),
        "records": records if daily else None,
    }


def _list_values(breach: Breach) -> tuple[object, ...]:
    key = breach.key
    times = map(format_timestamp, (key.created_at, breach.first_seen_at, breach.last_seen_at))
    days = _count_days(breach.greatest_age)
    return key.hash, key.name, key.owner.target, str(key.owner.role), *times, days


def _format_row(breach: Breach) -> tuple[str, ...]:
    key = breach.key
    return (
        short_hash(key.hash),
        key.name,
        describe_owner(key.owner),
        "unknown" if key.created_at is None else str(key.created_at.date()),
        f"{breach.first_seen_at.date()} to {breach.last_seen_at.date()}",
        _format_days(breach.greatest_age),
    )


def _list_record_values(record: AgeRecord) -> tuple[object, ...]:
    values = (format_timestamp(record.at), record.working_count)
    if not record.oldest:
        return *values, None, None, None, None
    key = record.oldest[0]
    return *values, key.hash, key.name, key.owner.target, _count_days(key.age_at(record.at))


def _format_record(record: AgeRecord) -> tuple[str, ...]:
    cells = (f"{record.at:%Y-%m-%d %H:%M}", str(record.working_count))
    if not record.oldest:
        return *cells, "-", "-", "-"
    key = record.oldest[0]
    name = key.owner.target or key.name
    return *cells, short_hash(key.hash), name, _format_days(key.age_at(record.at))


def _format_days(age: timedelta | None) -> str:
    return "unknown" if age is None else f"{_count_days(age)}d"


def _count_days(age: timedelta | None) -> float | None:
    """Return an age in days, rounded up so that a breach never seems to meet the rule."""
    return None if age is None else ceil(10 * age / timedelta(days=1)) / 10


def _describe_verdict(report: ComplianceReport) -> Iterator[str]:
    period = f"From {report.start.date()} to {report.end.date()} (UTC)"
    rule = format_duration(report.max_age)
    if report.is_compliant:
        yield f"{period}, no working key was older than {rule}. The records cover the whole period."
    elif report.breaches:
        count = pluralize(len(report.breaches), "key")
        if report.is_lower_bound:
            count = f"at least {count}"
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
    elif report.first_record_at > report.start:
        yield f"The records for this period begin on {report.first_record_at.date()}."
    yield UNLISTED_KEYS_NOTE


def _describe_evidence(check: ComplianceCheck) -> Iterator[str]:
    report = check.report
    sources = [f"{len(report.records)} in the period"]
    if report.first_record_at is not None and report.first_record_at < report.start:
        sources.append(f"1 before it ({report.first_record_at.date()})")
    if report.end == check.checked_at:
        sources.append("the current keys")
    has_age = report.greatest_age is not None or report.breaches
    yield f"Records: {', '.join(sources)}"
    yield f"Greatest age: {_format_days(report.greatest_age) if has_age else 'no key recorded'}"
    yield f"Installation: {check.instance} ({check.installation or 'has not run yet'})"
    yield f"Generated: {check.checked_at:%Y-%m-%d %H:%M} UTC, by rotator {__version__}"
