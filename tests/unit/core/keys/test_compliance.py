"""The verdict on a period follows from its age records, and never passes a breach."""

import random
from datetime import UTC, datetime, timedelta

import pytest

from rotator.core.keys.age_records import (
    AgeRecord,
    RecordedKey,
    decode_age_records,
    encode_age_records,
)
from rotator.core.keys.compliance import assess_compliance
from rotator.core.keys.owner import UNKNOWN_OWNER

START = datetime(2026, 1, 1, 12, tzinfo=UTC)


def day(number):
    return None if number is None else START + timedelta(days=number)


def record(at, *created, working=None):
    keys = tuple(RecordedKey(str(number), "key", day(number), UNKNOWN_OWNER) for number in created)
    return AgeRecord(day(at), working or len(keys), keys)


def assess(*records, until=None):
    end = day(until) or records[-1].at
    return assess_compliance(records[:-1], records[-1], timedelta(days=90), START, end)


@pytest.mark.parametrize(
    ("records", "open_days"),
    [
        ([record(0, -80), record(10)], []),
        ([record(0, -80), record(12)], [(10, 12)]),
        ([record(0, -89.8), record(1)], [(0, 1)]),
        ([record(-30, -40), record(50)], []),
        ([record(-0.5, -200), record(0.2)], [(0, 0)]),
        ([record(0), record(95)], [(90, 95)]),
        ([record(5), record(6)], [(0, 5)]),
        ([record(99), record(5)], [(0, 5)]),  # a record from the future
    ],
)
def test_a_gap_is_covered_while_the_oldest_key_before_it_is_young_enough(records, open_days):
    report = assess(*records)
    assert report.open_days == tuple(
        (day(first).date(), day(last).date()) for first, last in open_days
    )
    assert (report.breaches, report.is_compliant) == ((), not open_days)


def test_an_unknown_age_is_a_breach_and_covers_no_gap():
    report = assess(record(0, None), record(1, None), record(4))
    assert [breach.greatest_age for breach in report.breaches] == [None]
    assert report.open_days == ((day(1).date(), day(4).date()),)


def test_the_count_is_a_lower_bound_only_if_an_omitted_key_may_be_too_old():
    assert assess(record(0, -99, -95, working=3), record(1)).is_lower_bound
    assert not assess(record(0, -99, -5, working=3), record(1)).is_lower_bound
    assert not assess(record(0, -99, -95), record(1)).is_lower_bound


def test_no_schedule_of_records_passes_a_year_with_a_breach():
    draw = random.Random(1)
    passed = 0
    for _ in range(300):
        created = sorted(draw.uniform(-80, 270) for _ in range(5))
        lives = {start: start + draw.uniform(30, 100) for start in created}
        times = [*(draw.uniform(-30, 365) for _ in range(draw.randrange(150))), 365]
        records = (
            record(at, *(start for start, end in lives.items() if start <= at < end))
            for at in times
        )
        if assess(*records).is_compliant:
            passed += 1
            assert all(end - start <= 90 for start, end in lives.items())
    assert passed > 30


def test_a_document_decodes_to_its_records_unless_it_is_damaged():
    records = (record(0, None, -5), record(1, -5))
    document = encode_age_records(records)
    assert decode_age_records(document) == records
    emptied = [{**document["records"][0], "oldest": []}]
    for damage in ({"keys": []}, {"keys": [1]}, {"records": None}, {"records": emptied}):
        assert decode_age_records(document | damage) is None


@pytest.mark.parametrize(
    ("records", "breaches", "open_days"),
    [
        ([record(0, -70), record(30, -70)], [], []),  # too old only after the period
        ([record(0, -80.5), record(9, -80.5), record(11, -80.5)], [90.5], []),
        ([record(0, -85), record(11)], [], [(5, 10)]),  # gone at an unknown time
        ([record(0), record(8), record(11, -200)], [], [(8, 10)]),  # enabled at an unknown time
        ([record(0), record(11), record(12, -200)], [], []),
        ([record(11), record(12)], [], [(0, 10)]),
    ],
)
def test_the_time_between_a_periods_last_record_and_its_end_is_assessed(
    records, breaches, open_days
):
    report = assess(*records, until=10)
    assert [breach.greatest_age / timedelta(days=1) for breach in report.breaches] == breaches
    assert report.open_days == tuple(
        (day(first).date(), day(last).date()) for first, last in open_days
    )
