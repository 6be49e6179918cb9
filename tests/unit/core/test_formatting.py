"""Formatting timestamps, durations, money and limits."""

from datetime import datetime, timedelta, timezone
from math import inf

import pytest

from rotator.core.formatting import (
    format_age,
    format_configured_limit,
    format_limit,
    format_money,
    format_target_count,
    format_time_ago,
    format_time_until,
    format_timestamp,
)
from rotator.core.target import KeySettings
from tests.support.samples.builders import NOW


def test_a_timestamp_has_milliseconds_and_ends_in_z() -> None:
    at = datetime(2026, 3, 8, 7, 2, 24, 755156, tzinfo=timezone(timedelta()))
    assert format_timestamp(at) == "2026-03-08T07:02:24.755Z"
    assert format_timestamp(None) is None


@pytest.mark.parametrize(
    ("seconds", "words"),
    [
        (-5, "0s"),
        (0.4, "0s"),
        (119, "119s"),
        (120, "2m"),
        (2 * 3600 - 1, "120m"),
        (2 * 3600, "2h"),
        (86399, "24h"),
        (86400, "1d"),
        (30 * 86400, "30d"),
    ],
)
def test_an_age_is_shown_in_a_single_unit(seconds: float, words: str) -> None:
    assert format_age(seconds) == words


def test_a_future_time_is_shown_as_the_time_remaining() -> None:
    assert format_time_until(NOW + timedelta(days=5), NOW) == "in 5d"
    assert format_time_until(NOW + timedelta(seconds=2), NOW) == "in 2s"
    assert format_time_until(NOW + timedelta(seconds=1), NOW) == "now"
    assert format_time_until(NOW - timedelta(days=5), NOW) == "now"
    assert format_time_until(None, NOW) == "-"


def test_a_past_time_is_shown_as_the_time_elapsed() -> None:
    assert format_time_ago(NOW - timedelta(minutes=5), NOW) == "5m ago"
    assert format_time_ago(NOW, NOW) == "0s ago"
    assert format_time_ago(None, NOW) == "not yet"


def test_target_counts_are_pluralized() -> None:
    assert [format_target_count(count) for count in (0, 1, 2, 1000)] == [
        "0 targets", "one target", "2 targets", "1,000 targets",
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("amount", "text"),
    [
        (0, "$0"),
        (0.004, "under $0.01"),
        (0.25, "$0.25"),
        (49.999, "$50"),
        (1000, "$1,000"),
        (1234.5, "$1,234.50"),
        (None, "?"),
    ],
)
def test_money_is_rounded_to_cents_and_omits_zero_cents(amount, text):
    assert format_money(amount) == text


@pytest.mark.parametrize(
    ("amount", "reset", "text"),
    [
        (50.0, "monthly", "$50/month"),
        (1500, "weekly", "$1,500/week"),
        (0.1 + 0.2, "daily", "$0.30/day"),
        (0.00001, None, "$0.00001 lifetime"),
        (0, "hourly", "$0 hourly"),
    ],
)
def test_a_limit_shows_its_exact_amount_and_its_period(amount, reset, text):
    assert format_limit(amount, reset) == text


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        (KeySettings(limit=20, limit_reset="monthly"), "$20/month"),
        (KeySettings(limit=5, limit_reset="never"), "$5 lifetime"),
        (KeySettings(limit=5), "$5"),
        (KeySettings(limit=inf), "unlimited"),
        (KeySettings(), "-"),
    ],
)
def test_a_configured_limit_has_a_period_only_if_one_is_configured(settings, text):
    assert format_configured_limit(settings) == text
