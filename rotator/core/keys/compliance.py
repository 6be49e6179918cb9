"""Decides from the age records whether all keys stayed within a maximum age during a period."""

from collections.abc import Iterable, Iterator, Sequence
from datetime import date, datetime, timedelta
from itertools import pairwise

from rotator.core.keys.age_records import MAX_RECORDED_KEYS, AgeRecord, RecordedKey
from rotator.structs import Frozen

_DAY = timedelta(days=1)


class Breach(Frozen):
    """A key that worked although it was too old, with the first and last record that show this."""

    key: RecordedKey
    first_seen_at: datetime
    last_seen_at: datetime

    @property
    def greatest_age(self) -> timedelta | None:
        """The key's age when it was last seen working, or None if that is unknown."""
        return self.key.age_at(self.last_seen_at)


class ComplianceReport(Frozen):
    """What the records show about a period.

    Attributes:
        is_lower_bound: whether a record was full of breaches, so that there may be more.
        open_days: the first and last UTC day of each span in which a breach may be unrecorded.
        first_record_at: the time of the first stored record that bears on the period, or None.
        records: the stored records of the period, in order.
        greatest_age: the greatest age of a working key, or None if no key or an unknown age is recorded.
    """

    max_age: timedelta
    start: datetime
    end: datetime
    breaches: tuple[Breach, ...]
    is_lower_bound: bool
    open_days: tuple[tuple[date, date], ...]
    first_record_at: datetime | None
    records: tuple[AgeRecord, ...]
    greatest_age: timedelta | None

    @property
    def is_compliant(self) -> bool:
        """Whether the whole period is covered and has no breach."""
        return not self.breaches and not self.open_days


def assess_compliance(
    stored: Iterable[AgeRecord],
    current: AgeRecord,
    max_age: timedelta,
    start: datetime,
    end: datetime,
) -> ComplianceReport:
    """Return the report of a period, which ends with the `current` listing or before it."""
    past = sorted(
        (record for record in stored if record.at <= current.at), key=lambda record: record.at
    )
    inside = [record for record in past if start <= record.at <= end]
    # The last record before the period may cover its first days.
    known = [record for record in past if record.at < start][-1:] + inside
    following = next((record for record in past if record.at > end), current)
    closing = current if end == current.at else _infer_record(known, following, end)
    assessed = [*inside, closing]
    open_spans = list(_find_open_spans([*known, closing], max_age, start))
    # An old key that only the following record has may have been enabled within the period.
    if known and _has_breach(following, max_age, end) and not _has_breach(closing, max_age, end):
        open_spans.append((max(start, known[-1].at), end))
    return ComplianceReport(
        max_age=max_age,
        start=start,
        end=end,
        breaches=_find_breaches(assessed, max_age),
        is_lower_bound=any(_may_omit_breaches(record, max_age) for record in assessed),
        open_days=_merge_into_days(sorted(open_spans)),
        first_record_at=known[0].at if known else None,
        records=tuple(inside),
        greatest_age=_find_greatest_age(assessed),
    )


def _infer_record(earlier: Sequence[AgeRecord], following: AgeRecord, at: datetime) -> AgeRecord:
    """Return the keys that worked at a time between two records, because both records have them."""
    hashes = {key.hash for key in following.oldest}
    keys = tuple(key for record in earlier[-1:] for key in record.oldest if key.hash in hashes)
    is_full = len(keys) == MAX_RECORDED_KEYS
    return AgeRecord(at, earlier[-1].working_count if is_full else len(keys), keys)


def _has_breach(record: AgeRecord, max_age: timedelta, at: datetime) -> bool:
    return any(key.exceeds(max_age, at) for key in record.oldest)


def _find_greatest_age(records: Iterable[AgeRecord]) -> timedelta | None:
    ages = [record.oldest[0].age_at(record.at) for record in records if record.oldest]
    return None if None in ages else max((age for age in ages if age is not None), default=None)


def _find_breaches(records: Iterable[AgeRecord], max_age: timedelta) -> tuple[Breach, ...]:
    """Return one breach for each key, with the name and the owner in its last record."""
    breaches: dict[str, Breach] = {}
    for record in records:
        for key in record.oldest:
            if key.exceeds(max_age, record.at):
                since = breaches[key.hash].first_seen_at if key.hash in breaches else record.at
                breaches[key.hash] = Breach(key, since, record.at)
    return tuple(breaches.values())


def _may_omit_breaches(record: AgeRecord, max_age: timedelta) -> bool:
    is_full = record.working_count > len(record.oldest)
    return is_full and record.oldest[-1].exceeds(max_age, record.at)


def _find_open_spans(
    records: Sequence[AgeRecord], max_age: timedelta, start: datetime
) -> Iterator[tuple[datetime, datetime]]:
    """Yield the spans after `start` in which a key may have been too old without being recorded."""
    if records[0].at > start:
        yield start, records[0].at
    for before, after in pairwise(records):
        # A breach that daily records show is not also reported as a lack of records.
        ends = [record for record in (before, after) if record.at >= start]
        if after.at.date() - before.at.date() <= _DAY and _find_breaches(ends, max_age):
            continue
        covered_until = max(start, before.at + _compute_margin(before, max_age))
        if covered_until < after.at:
            yield covered_until, after.at


def _compute_margin(record: AgeRecord, max_age: timedelta) -> timedelta:
    """Return for how long after a record neither its keys nor newer ones can be too old."""
    created_at = record.oldest[0].created_at if record.oldest else record.at
    if created_at is None:
        return timedelta()
    age = max(timedelta(), record.at - created_at)
    return max(timedelta(), max_age - age)


def _merge_into_days(spans: Iterable[tuple[datetime, datetime]]) -> tuple[tuple[date, date], ...]:
    merged: list[tuple[date, date]] = []
    for start, end in spans:
        adjoins = bool(merged) and start.date() - merged[-1][1] <= _DAY
        first_day = merged.pop()[0] if adjoins else start.date()
        merged.append((first_day, end.date()))
    return tuple(merged)
