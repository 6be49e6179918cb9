"""Rotation windows and blackouts, evaluated in the wall-clock time of the policy's time zone.

A window opens the first time that the wall clock reaches its start, and closes the first time that
the clock reaches its end. So when daylight saving time ends, a window that spans the repeated hour
is an hour longer, and a window within that hour opens once. When daylight saving time begins, a
window loses the part that falls in the skipped hour, which may be all of it.

A blackout lasts from the start of its first day to the end of its last day, and always overrides a
window. An opening is a time inside a window and outside all blackouts. All times are timezone-aware
and in UTC.
"""

from collections.abc import Iterator
from datetime import UTC, date, datetime, time, timedelta
from zoneinfo import ZoneInfo

from rotator.core.target import Blackout, RotationPolicy, RotationWindow

SEARCH_HORIZON = timedelta(days=5 * 366)
"""How far ahead to search for an opening."""

_DAY = timedelta(days=1)
_SECOND = timedelta(seconds=1)
_MINUTES_PER_DAY = 24 * 60


def wall_time_to_utc(zone: ZoneInfo, day: date, minutes: int = 0) -> datetime:
    """Return the first UTC time at which the zone's wall clock shows the given time or later.

    Args:
        minutes: wall-clock minutes after the day's midnight. 1440 is the next midnight.
    """
    days, minutes = divmod(minutes, _MINUTES_PER_DAY)
    wall = datetime.combine(day + days * _DAY, time(*divmod(minutes, 60)))
    upper = wall.replace(tzinfo=zone, fold=0).astimezone(UTC)
    # `fold=1` gives an earlier time only if the wall clock skips this time. The two bounds then lie
    # on either side of the transition, which the binary search finds.
    lower = wall.replace(tzinfo=zone, fold=1).astimezone(UTC)
    while upper - lower > _SECOND:
        middle = lower + (upper - lower) // 2 // _SECOND * _SECOND
        if middle.astimezone(zone).replace(tzinfo=None) < wall:
            lower = middle
        else:
            upper = middle
    return upper


def find_next_opening(policy: RotationPolicy, at: datetime) -> datetime:
    """Return the first time at or after `at` that is inside a window and outside all blackouts.

    Raises:
        ValueError: there is no such time within five years.
    """
    limit = at + SEARCH_HORIZON
    while at <= limit:
        start = max(at, _find_next_window_time(policy, at))
        at = skip_blackouts(policy, start)
        if at == start:
            return at
    raise ValueError("windows and blackouts allow no rotation within five years")


def is_window_open(policy: RotationPolicy, at: datetime) -> bool:
    """Return whether a time is inside a window and outside all blackouts."""
    return find_next_opening(policy, at) == at


def skip_blackouts(policy: RotationPolicy, at: datetime) -> datetime:
    """Return the first time at or after `at` that is outside all blackouts, ignoring windows."""
    for start, end in sorted(
        get_blackout_interval(policy, blackout) for blackout in policy.blackouts
    ):
        if start <= at < end:
            at = end
    return at


def get_blackout_interval(policy: RotationPolicy, blackout: Blackout) -> tuple[datetime, datetime]:
    """Return a blackout's start and its exclusive end, in UTC."""
    zone = policy.timezone
    return wall_time_to_utc(zone, blackout.first), wall_time_to_utc(zone, blackout.last + _DAY)


def iter_window_intervals(policy: RotationPolicy, day: date) -> Iterator[tuple[datetime, datetime]]:
    """Yield the start and the exclusive end of each window that opens on a calendar day.

    A window that lies entirely in an hour skipped by daylight saving time is omitted.
    """
    for window in policy.windows:
        if day.weekday() in window.days:
            start = wall_time_to_utc(policy.timezone, day, window.start)
            end = wall_time_to_utc(policy.timezone, day, _get_window_end_minutes(window))
            if start < end:
                yield start, end


def compute_max_closed_duration(policy: RotationPolicy) -> timedelta:
    """Return the longest continuous time during which windows and blackouts allow no rotation.

    Windows are evaluated over one year, and over the weeks around each blackout. Blackouts that
    touch, or have no window between them, count as one.

    Raises:
        ValueError: there is no opening within five years after a blackout begins.
    """
    longest = timedelta()
    if policy.windows:
        longest = _compute_max_window_gap(policy)
    for blackout in policy.blackouts:
        start, _ = get_blackout_interval(policy, blackout)
        closing = _find_last_window_end(policy, start) if policy.windows else start
        longest = max(longest, find_next_opening(policy, start) - closing)
    return longest


def _get_window_end_minutes(window: RotationWindow) -> int:
    """Return the end in minutes after the midnight of the day on which the window opens."""
    return window.end if window.end > window.start else window.end + _MINUTES_PER_DAY


def _find_next_window_time(policy: RotationPolicy, at: datetime) -> datetime:
    """Return the first time at or after `at` that is inside a window, ignoring blackouts."""
    if not policy.windows:
        return at
    today = at.astimezone(policy.timezone).date()
    # Start with yesterday, whose window may run past midnight. Search two weeks, because daylight
    # saving time may skip this week's only window.
    for days_ahead in range(-1, 16):
        intervals = iter_window_intervals(policy, today + days_ahead * _DAY)
        openings = [max(at, start) for start, end in intervals if at < end]
        if openings:
            return min(openings)
    raise ValueError("no window opens within two weeks")


def _compute_max_window_gap(policy: RotationPolicy) -> timedelta:
    """Return the longest time between the end of a window and the next opening, in 2024."""
    longest = timedelta()
    day = date(2024, 1, 1)
    closed_since: datetime | None = None
    for _ in range(54 * 7):
        for start, end in sorted(iter_window_intervals(policy, day)):
            if closed_since is not None:
                longest = max(longest, start - closed_since)
            closed_since = end if closed_since is None else max(end, closed_since)
        day += _DAY
    return longest


def _find_last_window_end(policy: RotationPolicy, midnight: datetime) -> datetime:
    """Return the end of the last window that opened before a midnight, capped at that midnight."""
    day = midnight.astimezone(policy.timezone).date()
    for days_back in range(1, 17):
        intervals = iter_window_intervals(policy, day - days_back * _DAY)
        ends = [min(midnight, end) for _, end in intervals]  # a window may run past midnight
        if ends:
            return max(ends)
    raise ValueError("no window opens within two weeks")
