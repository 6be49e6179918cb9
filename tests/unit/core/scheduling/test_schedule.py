"""The rotation schedule: when a target is due, why, and what delays it."""

from copy import replace
from datetime import UTC, date, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rotator.core.reasons import Reason
from rotator.core.scheduling.schedule import (
    BACKOFF_BASE,
    BACKOFF_CAP,
    RotationDue,
    compute_backoff,
    compute_max_rotation_interval,
    compute_scheduled_rotation,
    compute_stable_jitter,
    find_next_cron_time,
    get_rotation_period,
    sample_cron_times,
)
from rotator.core.scheduling.windows import find_next_opening, is_window_open
from rotator.core.target import Blackout, RotationPolicy, RotationWindow

BERLIN = ZoneInfo("Europe/Berlin")
NEW_YORK = ZoneInfo("America/New_York")
LORD_HOWE = ZoneInfo("Australia/Lord_Howe")

DAY = timedelta(days=1)
HOUR = timedelta(hours=1)
CREATED = datetime(2026, 6, 1, 12, tzinfo=UTC)  # a Monday
WEEK = 7 * DAY
OFFICE = RotationWindow(frozenset(range(5)), 9 * 60, 17 * 60)


def cron(expression: str, zone: ZoneInfo = BERLIN, **changes: object) -> RotationPolicy:
    return replace(RotationPolicy(every=None, cron=expression, timezone=zone), **changes)  # type: ignore[arg-type]


def due(
    policy: RotationPolicy,
    now: datetime = CREATED,
    *,
    name: str = "billing-api",
    due_from: datetime = CREATED,
    first_seen: datetime = CREATED - 365 * DAY,
    adopt_over: timedelta = WEEK,
) -> RotationDue:
    return compute_scheduled_rotation(
        policy, name, now, due_from=due_from, first_seen=first_seen, adopt_over=adopt_over
    )


def at(text: str) -> datetime:
    return datetime.fromisoformat(text)


# --- every ------------------------------------------------------------------------------------


def test_every_counts_from_the_creation_of_the_served_key() -> None:
    assert due(RotationPolicy()) == RotationDue(CREATED + 30 * DAY, Reason.EVERY)


def test_jitter_is_subtracted_from_every() -> None:
    policy = RotationPolicy(jitter=6 * HOUR)
    early = compute_stable_jitter("billing-api", 6 * HOUR)
    assert timedelta() < early < 6 * HOUR
    assert due(policy).at == CREATED + 30 * DAY - early


def test_a_rotation_is_due_at_its_instant_and_not_a_moment_earlier() -> None:
    policy = RotationPolicy()
    for late, is_due in ((-timedelta(microseconds=1), False), (timedelta(), True), (DAY, True)):
        now = CREATED + 30 * DAY + late
        assert (due(policy, now).at <= now) is is_due


# --- windows, blackouts, max_age --------------------------------------------------------------


def test_a_window_delays_the_start_until_it_opens() -> None:
    # 1 July 2026, 12:00 UTC plus three days is a Saturday.
    policy = RotationPolicy(every=33 * DAY, windows=(OFFICE,))
    assert due(policy) == RotationDue(at("2026-07-06T09:00+00:00"), Reason.EVERY)


def test_a_missed_window_is_not_used_after_it_closed() -> None:
    policy = RotationPolicy(windows=(OFFICE,))  # due on Wednesday, 1 July, at noon
    noon = at("2026-07-01T12:00+00:00")
    assert due(policy, at("2026-07-01T16:59+00:00")).at == noon
    evening = due(policy, at("2026-07-01T17:00+00:00"))
    assert evening == RotationDue(at("2026-07-02T09:00+00:00"), Reason.EVERY)
    assert due(policy, at("2026-07-02T09:00+00:00")).at == noon


def test_max_age_overrides_windows_and_is_given_as_the_reason() -> None:
    policy = RotationPolicy(every=33 * DAY, max_age=34 * DAY, windows=(OFFICE,))
    oldest = at("2026-07-05T12:00+00:00")  # Sunday
    assert due(policy) == RotationDue(oldest, Reason.MAX_AGE)


def test_max_age_after_the_opening_changes_nothing() -> None:
    policy = RotationPolicy(every=33 * DAY, max_age=40 * DAY, windows=(OFFICE,))
    assert due(policy).reason is Reason.EVERY
    late = at("2026-07-13T10:00+00:00")  # past max_age, but a window is open
    assert due(policy, late).reason is Reason.EVERY
    assert due(policy, late).at <= late


def test_max_age_does_not_override_a_blackout() -> None:
    blackout = Blackout(date(2026, 7, 4), date(2026, 7, 10))
    policy = RotationPolicy(
        every=33 * DAY, max_age=34 * DAY, windows=(OFFICE,), blackouts=(blackout,)
    )
    due_time = due(policy)
    assert due_time == RotationDue(at("2026-07-11T00:00+00:00"), Reason.MAX_AGE)


def test_max_age_reached_before_a_blackout_waits_for_its_end() -> None:
    blackout = Blackout(date(2026, 7, 6), date(2026, 7, 8))
    policy = RotationPolicy(
        every=33 * DAY, max_age=34 * DAY, windows=(OFFICE,), blackouts=(blackout,)
    )
    assert due(policy, at("2026-07-07T10:00+00:00")).at == at("2026-07-09T00:00+00:00")


def test_an_old_key_is_disabled_by_the_same_windows_and_blackouts() -> None:
    blackout = Blackout(date(2026, 7, 6), date(2026, 7, 8))
    policy = RotationPolicy(windows=(OFFICE,), blackouts=(blackout,))
    saturday = at("2026-07-04T12:00+00:00")
    assert find_next_opening(policy, saturday) == at("2026-07-09T09:00+00:00")
    assert find_next_opening(RotationPolicy(), saturday) == saturday


# --- targets first seen overdue ---------------------------------------------------------------


def test_a_target_first_seen_overdue_is_staggered_over_the_adoption_period() -> None:
    first_seen = CREATED + 100 * DAY
    due_time = due(RotationPolicy(), first_seen, first_seen=first_seen)
    assert due_time.reason is Reason.ADOPTED
    assert due_time.at == first_seen + compute_stable_jitter("billing-api", WEEK)
    assert first_seen < due_time.at < first_seen + WEEK


def test_a_target_first_seen_in_time_is_due_by_its_schedule() -> None:
    first_seen = CREATED + 29 * DAY
    assert due(RotationPolicy(), first_seen, first_seen=first_seen).at == CREATED + 30 * DAY
    just = CREATED + 30 * DAY - timedelta(microseconds=1)
    assert due(RotationPolicy(), just, first_seen=just).reason is Reason.EVERY
    late = CREATED + 30 * DAY
    assert due(RotationPolicy(), late, first_seen=late).reason is Reason.ADOPTED


def test_the_adoption_ends_with_the_first_key_of_our_own() -> None:
    first_seen = CREATED - DAY
    due_time = due(RotationPolicy(), CREATED, first_seen=first_seen, due_from=CREATED)
    assert due_time.reason is Reason.EVERY


@pytest.mark.parametrize(
    "policy",
    [
        RotationPolicy(max_age=45 * DAY),
        RotationPolicy(every=90 * DAY, max_age=91 * DAY),
        cron("0 3 1 * *"),
    ],
)
def test_adoption_spreads_cron_and_even_max_age(policy: RotationPolicy) -> None:
    first_seen = CREATED + 100 * DAY
    dues = [due(policy, first_seen, name=f"t{n}", first_seen=first_seen) for n in range(200)]
    assert {due_time.reason for due_time in dues} == {Reason.ADOPTED}
    for day in range(7):
        ends = [first_seen + day * DAY, first_seen + (day + 1) * DAY]
        assert 10 < sum(ends[0] <= due_time.at < ends[1] for due_time in dues) < 50


def test_an_adopted_target_waits_for_a_window_although_it_is_past_max_age() -> None:
    policy = RotationPolicy(max_age=45 * DAY, windows=(RotationWindow(frozenset({5}), 0, 60),))
    first_seen = CREATED + 100 * DAY
    due_time = due(policy, first_seen, first_seen=first_seen)
    assert due_time.reason is Reason.ADOPTED
    assert is_window_open(policy, due_time.at)
    # `max_age` overrides the windows again only if that window was missed.
    late = due_time.at + 2 * HOUR
    assert due(policy, late, first_seen=first_seen).reason is Reason.MAX_AGE
    assert due(policy, late, first_seen=first_seen).at <= late


# --- cron -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("expression", "after", "expected"),
    [
        ("0 3 * * sun", "2026-06-01T12:00+00:00", "2026-06-07T01:00+00:00"),
        ("0 3 * * 0", "2026-06-01T12:00+00:00", "2026-06-07T01:00+00:00"),
        ("0 3 * * 7", "2026-06-01T12:00+00:00", "2026-06-07T01:00+00:00"),
        ("0 3 * * 1-5", "2026-06-05T12:00+00:00", "2026-06-08T01:00+00:00"),
        ("0 3 13 * fri", "2026-06-07T12:00+00:00", "2026-06-12T01:00+00:00"),  # either day
        ("0 3 13 * fri", "2026-06-12T12:00+00:00", "2026-06-13T01:00+00:00"),
        ("0 3 */2 * fri", "2026-06-07T12:00+00:00", "2026-06-19T01:00+00:00"),  # a star: both
        ("0 0 29 2 *", "2026-06-01T12:00+00:00", "2028-02-28T23:00+00:00"),
        ("0 3 1 * *", "2026-06-01T01:00+00:00", "2026-07-01T01:00+00:00"),  # strictly after
        ("0 3 1 * *", "2026-06-01T00:59:59.999999+00:00", "2026-06-01T01:00+00:00"),
    ],
)
def test_cron_expressions_have_the_meaning_of_debians_cron(
    expression: str, after: str, expected: str
) -> None:
    assert find_next_cron_time(cron(expression), at(after)) == at(expected)


@pytest.mark.parametrize(
    ("zone", "expression", "day", "expected"),
    [
        # A skipped time fires once, when the clock is put forward.
        (BERLIN, "30 2 * * *", "2026-03-29", ["01:00"]),
        (BERLIN, "0 3 * * *", "2026-03-29", ["01:00"]),
        (NEW_YORK, "30 2 * * *", "2026-03-08", ["07:00"]),
        (LORD_HOWE, "15 2 * * *", "2026-10-03", ["15:30"]),
        # A repeated time fires once.
        (BERLIN, "30 2 * * *", "2026-10-25", ["00:30"]),
        (NEW_YORK, "30 1 * * *", "2026-11-01", ["05:30"]),
        (LORD_HOWE, "45 1 * * *", "2026-04-04", ["14:45"]),
        # With a star the wall clock is followed as it is: 25 and 23 hours.
        (BERLIN, "0 * * * *", "2026-10-25", [f"{hour:02}:00" for hour in range(24)]),
    ],
)
def test_cron_on_the_days_on_which_the_clock_changes(
    zone: ZoneInfo, expression: str, day: str, expected: list[str]
) -> None:
    policy = cron(expression, zone)
    due_times = []
    moment = at(f"{day}T00:00+00:00") - timedelta(microseconds=1)
    while (moment := find_next_cron_time(policy, moment)) < at(f"{day}T00:00+00:00") + DAY:
        due_times.append(moment.strftime("%H:%M"))
    assert due_times == expected


def test_a_search_that_begins_in_the_repeated_hour_never_goes_back() -> None:
    policy = cron("30 2 * * *")
    second_half_past_two = at("2026-10-25T01:15+00:00")  # 02:15, the second time
    assert find_next_cron_time(policy, second_half_past_two) == at("2026-10-26T01:30+00:00")


def test_jitter_is_added_to_a_cron_time() -> None:
    policy = cron("0 3 1 * *", jitter=6 * HOUR)
    due_time = due(policy)
    assert due_time.reason is Reason.CRON
    assert due_time.at == at("2026-07-01T01:00+00:00") + compute_stable_jitter(
        "billing-api", 6 * HOUR
    )


def test_a_cron_time_is_skipped_while_the_served_key_is_young() -> None:
    policy = cron("0 12 * * *", ZoneInfo("UTC"), min_age=2 * HOUR)
    noon = at("2026-06-02T12:00+00:00")
    assert due(policy, due_from=noon - 2 * HOUR).at == noon
    assert due(policy, due_from=noon - timedelta(hours=1, minutes=59)).at == noon + DAY


def test_a_key_created_at_a_cron_time_is_not_due_immediately_without_min_age() -> None:
    policy = cron("0 12 * * *", ZoneInfo("UTC"), min_age=timedelta())
    assert due(policy).at == CREATED + DAY


@pytest.mark.parametrize(
    ("expression", "error"),
    [
        ("0 0 30 2 *", "Bad day-of-month in cron '0 0 30 2 *'"),
        ("0 0 */31 * mon#2", "cron '0 0 */31 * mon#2' never matches"),  # a first day of the month
        ("61 * * * *", "Bad minute in cron '61 * * * *'"),
        ("0 3 * *", "a cron expression has five fields: minute hour day month weekday"),
        ("@daily", "a cron expression has five fields: minute hour day month weekday"),
        ("x", "a cron expression has five fields: minute hour day month weekday"),
    ],
)
def test_an_impossible_cron_expression_is_an_error_that_names_it(
    expression: str, error: str
) -> None:
    with pytest.raises(ValueError) as raised:
        find_next_cron_time(cron(expression), CREATED)
    assert str(raised.value) == error
    twice = f"cron '{expression}' does not match twice in fifty years"
    for ask in (sample_cron_times, get_rotation_period, compute_max_rotation_interval):
        with pytest.raises(ValueError) as raised:
            ask(cron(expression))
        assert str(raised.value) == (twice if "never" in error else error)


def test_a_policy_with_neither_a_period_nor_a_cron_expression_is_an_error() -> None:
    with pytest.raises(ValueError, match="five fields"):
        find_next_cron_time(RotationPolicy(every=None, cron=None), CREATED)
    with pytest.raises(ValueError, match="five fields"):
        compute_max_rotation_interval(RotationPolicy(every=None, cron=None))


# --- offsets, backoff, expiry -----------------------------------------------------------------


def test_jitter_is_the_same_in_every_process() -> None:
    assert compute_stable_jitter("billing-api", DAY) == timedelta(
        seconds=24550, microseconds=864038
    )


def test_zero_jitter_gives_no_offset() -> None:
    assert compute_stable_jitter("billing-api", timedelta()) == timedelta()


@given(st.text(max_size=63), st.timedeltas(timedelta(microseconds=1), timedelta(days=36500)))
def test_jitter_lies_within_its_bounds(name: str, within: timedelta) -> None:
    assert timedelta() <= compute_stable_jitter(name, within) < within


def test_backoff_doubles_up_to_its_cap_and_is_spread_by_name() -> None:
    assert compute_backoff(0, "a") == timedelta()
    for count in range(1, 60):
        full = min(BACKOFF_CAP, BACKOFF_BASE * 2 ** min(count - 1, 10))
        waits = {compute_backoff(count, f"t{n}") for n in range(20)}
        assert len(waits) == 20
        assert all(full / 2 < wait <= full for wait in waits)
    many = [compute_backoff(1, f"t{n}") for n in range(500)]
    assert min(many) < BACKOFF_BASE * 0.51
    assert max(many) > BACKOFF_BASE * 0.99


# --- periods and gaps -------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("policy", "shortest", "longest"),
    [
        (RotationPolicy(), 30 * DAY, 30 * DAY),
        (RotationPolicy(windows=(OFFICE,)), 30 * DAY, 30 * DAY + 64 * HOUR),
        (RotationPolicy(windows=(OFFICE,), max_age=31 * DAY), 30 * DAY, 31 * DAY),
        # The day on which summer time begins has 23 hours, that on which it ends 25.
        (cron("0 4 * * *", min_age=HOUR), 23 * HOUR, 26 * HOUR),
        (cron("0 4 * * *", min_age=HOUR, jitter=HOUR), 23 * HOUR, 27 * HOUR),
        (cron("0 4 1 * *", ZoneInfo("UTC"), min_age=HOUR), 28 * DAY, 31 * DAY + HOUR),
        (cron("0 0 29 2 *", ZoneInfo("UTC"), min_age=HOUR), 1461 * DAY, 1461 * DAY + HOUR),
    ],
)
def test_the_nominal_period_and_the_longest_gap(
    policy: RotationPolicy, shortest: timedelta, longest: timedelta
) -> None:
    assert get_rotation_period(policy) == shortest
    assert compute_max_rotation_interval(policy) == longest


def test_the_longest_gap_of_a_frequent_cron_expression_spans_the_days_without_runs() -> None:
    minutes = cron("* * * * sun", ZoneInfo("UTC"), min_age=timedelta())
    assert compute_max_rotation_interval(minutes) == 6 * DAY + timedelta(minutes=1)
    hours = cron("*/5 9-16 * 2 *", ZoneInfo("UTC"), min_age=timedelta())
    # From 28 February 2025, 16:55, to 1 February 2026, 9:00.
    assert compute_max_rotation_interval(hours) == 338 * DAY - timedelta(hours=7, minutes=55)


def test_a_blackout_makes_the_longest_gap_longer() -> None:
    blackout = Blackout(date(2026, 12, 20), date(2027, 1, 5))
    assert compute_max_rotation_interval(RotationPolicy(blackouts=(blackout,))) == 47 * DAY
    assert (
        compute_max_rotation_interval(RotationPolicy(blackouts=(blackout,), max_age=35 * DAY))
        == 52 * DAY - 5 * DAY
    )
    weekly = cron("0 3 * * sun", ZoneInfo("UTC"), min_age=HOUR, blackouts=(blackout,))
    assert compute_max_rotation_interval(weekly) == 24 * DAY + HOUR
    assert compute_max_rotation_interval(replace(weekly, jitter=6 * HOUR)) == 24 * DAY + 7 * HOUR


CRONS = st.sampled_from(
    ["0 3 * * *", "0 3 * * sun", "30 2 1,15 * *", "*/20 * * * *", "0 */7 * * *", "15 3 13 * fri"]
)
POLICIES = st.builds(
    lambda expression, every, **changes: RotationPolicy(
        every=None if expression else every, cron=expression, **changes
    ),
    expression=st.none() | CRONS,
    every=st.integers(1, 90).map(lambda days: days * DAY),
    timezone=st.sampled_from([BERLIN, NEW_YORK, LORD_HOWE, ZoneInfo("UTC")]),
    jitter=st.integers(0, 20).map(lambda minutes: minutes * timedelta(minutes=1)),
    max_age=st.none() | st.integers(90, 120).map(lambda days: days * DAY),
    windows=st.sampled_from([(), (OFFICE,), (RotationWindow(frozenset({6}), 23 * 60, 180),)]),
    blackouts=st.sampled_from([(), (Blackout(date(2026, 12, 20), date(2027, 1, 5)),)]),
)
NOW = st.integers(0, 500 * 24 * 60).map(lambda minutes: CREATED + timedelta(minutes=minutes))


@given(POLICIES, NOW, st.integers(0, 200), st.integers(-50, 200))
def test_a_due_time_is_within_a_window_and_is_due_when_it_arrives(
    policy: RotationPolicy, now: datetime, age: int, seen: int
) -> None:
    due_from, first_seen = now - age * DAY, now - seen * DAY
    due_time = due(policy, now, due_from=due_from, first_seen=first_seen)
    gates = replace(policy, windows=()) if due_time.reason is Reason.MAX_AGE else policy
    assert is_window_open(gates, due_time.at)
    if due_time.at <= now:
        assert is_window_open(gates, now)
    else:
        later = due(policy, due_time.at, due_from=due_from, first_seen=first_seen)
        assert later.at <= due_time.at, "what was announced is due when its time comes"


@pytest.mark.slow
@given(POLICIES, NOW)
def test_a_key_of_our_own_is_replaced_within_the_longest_gap(
    policy: RotationPolicy, made: datetime
) -> None:
    due_time = due(policy, made, due_from=made, first_seen=made - DAY)
    assert made < due_time.at <= made + compute_max_rotation_interval(policy)


def test_the_sample_of_a_cron_expression_is_ascending() -> None:
    sample = sample_cron_times(cron("*/20 * * * *"))
    assert len(sample) == 1500
    assert list(sample) == sorted(set(sample))


def test_many_targets_that_were_made_together_are_replaced_over_the_whole_period() -> None:
    policy = RotationPolicy(spread=True)
    days = [
        (
            compute_scheduled_rotation(
                policy,
                f"customers/c{number}",
                CREATED,
                due_from=CREATED,
                first_seen=None,
                adopt_over=timedelta(),
            ).at
            - CREATED
        )
        // DAY
        for number in range(3000)
    ]
    counts = [days.count(day) for day in range(30)]
    assert min(counts) > 60
    assert max(counts) < 140


def test_a_spread_target_keeps_its_slot_in_later_periods() -> None:
    policy = RotationPolicy(spread=True)
    first = due(policy).at
    for late in (timedelta(seconds=-30), timedelta(), 5 * HOUR):
        after = compute_scheduled_rotation(
            policy,
            "billing-api",
            first,
            due_from=first + late,
            first_seen=None,
            adopt_over=timedelta(),
        )
        assert after.at == first + 30 * DAY
