"""A schedule can be typed as people type it."""

from datetime import UTC, datetime

import pytest

from rotator.core.scheduling.schedule import sample_cron_times
from rotator.errors import ConfigurationError
from tests.support.samples.config import GOOD, read


def policy(setting):
    return read(GOOD.replace('every = "7d"', f'{setting}\nmin_age = "1m"')).targets[0].policy


def problem(setting):
    with pytest.raises(ConfigurationError) as caught:
        policy(setting)
    (message,) = caught.value.problems
    return message


@pytest.mark.parametrize(
    ("typed", "stored"),
    [
        ("@hourly", "0 * * * *"),
        ("@daily", "0 0 * * *"),
        ("@midnight", "0 0 * * *"),
        (" @Weekly ", "0 0 * * 0"),
        ("@monthly", "0 0 1 * *"),
        ("@yearly", "0 0 1 1 *"),
        ("@annually", "0 0 1 1 *"),
        ("0 3 * * Sunday", "0 3 * * sun"),
        ("0 3 * * TUESDAY#2", "0 3 * * tue#2"),
        ("0 3 1 January-March,september *", "0 3 1 jan-mar,sep *"),
        ("0 3 * * Friday-Sunday", "0 3 * * fri-7"),
        ("0 3 * * 6-0,WED", "0 3 * * 6-7,WED"),
        ("0 3 * * MON-SUN/2", "0 3 * * MON-7/2"),
    ],
)
def test_a_cron_spelling_is_translated(typed, stored):
    assert policy(f'cron = "{typed}"').cron == stored


@pytest.mark.parametrize("days", ["May SUN", "* sun-sun", "* 0-0", "* 1-05", "* TUE#2", "JAN 5-7"])
def test_a_spelling_of_earlier_releases_is_unchanged_because_the_ledger_compares_it(days):
    assert policy(f'cron = "0 3 * {days}"').cron == f"0 3 * {days}"


@pytest.mark.parametrize("typed", ["0 3 * * fri-mon", "0 3 * * Sundays", "0 5-0 * * *", ""])
def test_an_invalid_cron_expression_is_not_guessed(typed):
    assert "a valid example" in problem(f'cron = "{typed}"')


def test_reboot_is_refused_with_the_valid_shortcuts():
    assert "@weekly" in problem('cron = "@reboot"')


@pytest.mark.parametrize(("days", "expected"), [("1-1/2 * *", (1, 1)), ("* * TUE#2", (9, 13))])
def test_a_range_of_one_day_and_a_numbered_weekday_match_once_a_month(days, expected):
    assert sample_cron_times(policy(f'cron = "0 3 {days}"'))[:2] == tuple(
        datetime(2024, month, day, 3, tzinfo=UTC) for month, day in enumerate(expected, 1)
    )


def test_a_window_takes_full_day_names():
    typed = policy('windows = ["Monday-Thursday,Saturday 09:00-17:00"]')
    assert typed.windows[0].days == {0, 1, 2, 3, 5}


@pytest.mark.parametrize(
    ("every", "has_schedule"), [("Never", False), ("36500d", False), ("365d", True)]
)
def test_never_and_the_longest_period_mean_no_schedule(every, has_schedule):
    assert policy(f'every = "{every}"').has_schedule is has_schedule


def test_max_age_contradicts_never():
    message = problem('every = "never"\nmax_age = "90d"')
    assert 'max_age: cannot be combined with every = "never"' in message


@pytest.mark.parametrize("name", ["UTC", "America/New_York", "Etc/GMT+2"])
def test_a_time_zone_takes_any_letter_case(name):
    for typed in (name, name.lower(), name.upper()):
        assert policy(f'timezone = "{typed}"').timezone.key == name


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("europe/berln", "Europe/Berlin"),
        ("New York", "America/New_York"),
        ("Asia/Tokio", "Asia/Tokyo"),
    ],
)
def test_a_citys_time_zone_is_suggested(typed, meant):
    assert f'did you mean "{meant}"' in problem(f'timezone = "{typed}"')


@pytest.mark.parametrize(
    "typed",
    ["CEST", "PST", "WEST", "ACT", "GMT+2", "UTC+2", "Etc/GMT+02", "Eastern", "Asia/Mumbai"],
)
def test_a_time_zone_with_merely_similar_letters_is_not_suggested(typed):
    assert "did you mean" not in problem(f'timezone = "{typed}"')
