"""Parsing and formatting durations."""

from datetime import timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rotator.core.scheduling.durations import MAX_DURATION, format_duration, parse_duration

ACCEPTED = {
    "90s": timedelta(seconds=90),
    "0s": timedelta(),
    "250ms": timedelta(milliseconds=250),
    "0.5ms": timedelta(microseconds=500),
    "1.5h": timedelta(minutes=90),
    "1h30m": timedelta(minutes=90),
    "2w": timedelta(days=14),
    "1w2d3h4m5s6ms": timedelta(weeks=1, days=2, hours=3, minutes=4, seconds=5, milliseconds=6),
    "30d": timedelta(days=30),
    "30 days": timedelta(days=30),
    "30 Days": timedelta(days=30),
    "30 d": timedelta(days=30),
    "5 ms": timedelta(milliseconds=5),
    "1d 12h": timedelta(hours=36),
    "1 MINUTE 5 s": timedelta(seconds=65),
    "1week": timedelta(days=7),
    "1 hour 30 minutes": timedelta(minutes=90),
    "36500d": MAX_DURATION,
}

REJECTED = [
    "", " ", "5", "-5s", "+5s", "1M", " 5s", "5s ", "5S", "5min", "1y", "1mo", "s", ".5s", "5.s",
    "1e3s", "1,5h", "1 2h", "30m1h", "1h1h", "0.0001ms", "36501d", "999999999999w", "٣s", "1h\n",
    "1 month", "days", "5 minutess", "1 day 2", "1 day 1 week", "1 M", "1 m s", "1 minute s",
]  # fmt: skip


@pytest.mark.parametrize(("text", "duration"), ACCEPTED.items())
def test_a_duration_is_a_number_and_a_unit_or_several(text: str, duration: timedelta) -> None:
    assert parse_duration(text) == duration


@pytest.mark.parametrize("text", REJECTED)
def test_an_invalid_duration_is_rejected_with_the_valid_format(text: str) -> None:
    with pytest.raises(ValueError, match=r"1h30m|at most 36500d|whole number of microseconds"):
        parse_duration(text)


@pytest.mark.parametrize(
    ("duration", "text"),
    [
        (timedelta(), "0s"),
        (timedelta(days=14), "14d"),
        (timedelta(minutes=90), "1h30m"),
        (timedelta(seconds=1.5), "1s500ms"),
        (timedelta(microseconds=1), "0.001ms"),
        (timedelta(seconds=-90), "-1m30s"),
    ],
)
def test_a_duration_is_printed_in_the_largest_units_up_to_days(
    duration: timedelta, text: str
) -> None:
    assert format_duration(duration) == text


@given(st.timedeltas(min_value=timedelta(), max_value=MAX_DURATION))
def test_what_is_printed_reads_back_as_the_same_duration(duration: timedelta) -> None:
    assert parse_duration(format_duration(duration)) == duration


@given(st.text(alphabet="0123456789.msdhw -", max_size=12))
def test_any_text_is_either_parsed_or_rejected_with_a_value_error(text: str) -> None:
    try:
        duration = parse_duration(text)
    except ValueError:
        return
    assert timedelta() <= duration <= MAX_DURATION
    assert parse_duration(format_duration(duration)) == duration
