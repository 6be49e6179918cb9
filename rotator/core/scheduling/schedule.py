"""Computation of when a target's key is due for rotation, from stored facts and its policy.

Nothing depends on when the process started, so a restart neither postpones nor repeats a rotation.
Nothing is random either: a target's jitter comes from a hash of its name.
`compute_scheduled_rotation` answers both "when is it due" and "is it due now", so the two cannot
disagree.

An opening is a time inside a rotation window and outside all blackouts. All times are
timezone-aware and in UTC, and `now` is always an argument.
"""

import hashlib
from collections.abc import Callable, Iterator
from copy import replace
from datetime import UTC, datetime, timedelta
from functools import lru_cache, partial
from itertools import pairwise
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from rotator.core.reasons import Reason
from rotator.core.scheduling.windows import (
    compute_max_closed_duration,
    find_next_opening,
    skip_blackouts,
    wall_time_to_utc,
)
from rotator.core.target import RotationPolicy, Target
from rotator.structs import Frozen

BACKOFF_BASE = timedelta(seconds=30)
"""The delay after a first failure, before jitter is subtracted."""

BACKOFF_CAP = timedelta(hours=1)
"""The longest delay after a failure."""

DEFAULT_ADOPT_OVER = timedelta(days=7)
"""The longest period over which overdue keys are spread, unless `adopt_over` is set."""

_MIN_POSTPONEMENT = timedelta(days=1)
"""How long `max_age` spares a key after its schedule was restarted, for example by `add`."""

_MICROSECOND = timedelta(microseconds=1)

# Properties of a cron expression as a whole, such as its longest gap, are computed from a fixed
# sample of its times, so that they do not change from day to day. The sample begins with a leap
# year, and has more entries than a day has minutes, so that it covers at least one whole day.
_SAMPLE_START = datetime(2024, 1, 1, tzinfo=UTC)
_SAMPLE_END = datetime(2032, 1, 1, tzinfo=UTC)
_SAMPLE_SIZE = 1500
_SAMPLE_MIDNIGHTS = 400


class RotationDue(Frozen):
    """The earliest time at which a key may be replaced, and the reason.

    The key is due if `at` is not after the current time.
    """

    at: datetime
    reason: Reason


def compute_scheduled_rotation(
    policy: RotationPolicy,
    name: str,
    now: datetime,
    *,
    due_from: datetime,
    first_seen: datetime | None,
    adopt_over: timedelta | None,
    too_old_at: datetime | None = None,
    cron_start: datetime | None = None,
) -> RotationDue:
    """Return when the schedule allows a target's served key to be replaced.

    The result's `at` is at or before `now` exactly if the rotation may start now. If an opening was
    missed, the result is the next opening, so that a rotation never starts outside a window. The
    exception is `max_age`, which overrides windows but not blackouts. Invalid, expiring and
    compromised keys override the schedule, and are not handled here.

    Args:
        name: the target's name, which determines its jitter.
        due_from: the time from which the served key's age is measured.
        first_seen: when the target was first observed, or None if its key was rotated since then
            instead of being adopted.
        adopt_over: the period over which to spread targets that were already overdue when first
            seen, or None to follow the policy's schedule.
        too_old_at: when `max_age` replaces a key that is older than `due_from`, or None.
        cron_start: when the cron expression began to apply to the key, or None. Earlier cron times
            were not missed, so they are not caught up.

    Raises:
        ValueError: the policy has no opening, or its cron expression never matches. Configuration
            validation rejects both.
    """
    due_at, reason = _compute_nominal_due_time(policy, name, due_from)
    max_age_at = None if policy.max_age is None else due_from + policy.max_age
    earliest_due = due_at if max_age_at is None else min(due_at, max_age_at)
    # Jitter is shorter than the period, so a key that was due by `first_seen` predates it, and was
    # adopted. Spread such keys, so that they are not all rotated on the first run.
    if first_seen is not None and earliest_due <= first_seen:
        due_at = _compute_first_due_time(policy, name, first_seen, adopt_over)
        reason = Reason.ADOPTED
        turn = _compute_turn(name, first_seen, adopt_over)
        if max_age_at is not None and max_age_at <= (opening := find_next_opening(policy, turn)):
            # Even a key past `max_age` waits for its turn, and for the first window after that.
            # Windows are overridden only if that window is missed.
            due_at = min(due_at, turn)
            max_age_at = opening
    if policy.cron is not None and cron_start is not None and due_at <= cron_start:
        due_at = _find_next_cron_due_time(policy, name, cron_start)
        reason = Reason.CRON
    if max_age_at is not None and too_old_at is not None:
        max_age_at = min(max_age_at, too_old_at)
    due = RotationDue(
        _find_current_or_next_opening(partial(find_next_opening, policy), due_at, now), reason
    )
    if max_age_at is None:
        return due
    forced_at = _find_current_or_next_opening(partial(skip_blackouts, policy), max_age_at, now)
    if forced_at < due.at:
        return RotationDue(forced_at, Reason.MAX_AGE)
    return due


def compute_too_old_time(
    target: Target,
    max_age_at: datetime,
    *,
    due_from: datetime,
    noticed_at: datetime,
    adopt_over: timedelta | None,
) -> datetime:
    """Return when `max_age` replaces a key whose schedule was restarted at `due_from`.

    Such rotations are spread from `noticed_at`, so that an upgrade does not start them together.
    Like any adopted key, the key also waits for the first window after its turn.
    """
    turn = _compute_turn(target.name, noticed_at, adopt_over)
    return max(
        max_age_at, find_next_opening(target.policy, max(turn, due_from + _MIN_POSTPONEMENT))
    )


def get_min_rotation_age(policy: RotationPolicy) -> timedelta:
    """Return a lower bound on a key's age at a scheduled rotation. It may be due much later."""
    ages = [policy.min_age, policy.max_age]
    if policy.every is not None:
        ages.append(policy.every - policy.jitter)
    return min(age for age in ages if age is not None)


def compute_stable_jitter(name: str, within: timedelta) -> timedelta:
    """Return a deterministic offset for a name: at least zero, and less than `within`.

    The offset comes from the name's SHA-256, so it is the same in every process, and the offsets of
    many targets are evenly distributed.
    """
    share = int.from_bytes(hashlib.sha256(name.encode()).digest()[:8])
    return (within // _MICROSECOND * share >> 64) * _MICROSECOND


def compute_backoff(count: int, name: str, *, cap: timedelta = BACKOFF_CAP) -> timedelta:
    """Return the delay before a retry after `count` consecutive failures, or zero for none.

    The delay doubles with each failure, up to `cap`. A jitter of up to half of it is subtracted,
    derived from the name and the count, so that targets that failed together do not retry together.
    """
    if count < 1:
        return timedelta()
    delay = min(cap, BACKOFF_BASE * (1 << min(count - 1, 20)))
    return delay - compute_stable_jitter(f"{name} {count}", delay / 2)


def get_rotation_period(policy: RotationPolicy) -> timedelta:
    """Return the nominal time between rotations: `every`, or the shortest gap between cron times.

    Raises:
        ValueError: the cron expression is invalid or never matches.
    """
    if policy.every is not None:
        return policy.every
    return min(later - earlier for earlier, later in pairwise(sample_cron_times(policy)))


@lru_cache(maxsize=256)
def compute_max_rotation_interval(policy: RotationPolicy) -> timedelta:
    """Return the longest time for which a key stays served if no rotation fails.

    The time runs from a key's creation to its replacement. It includes jitter, cron times skipped
    because of `min_age`, and waiting for windows and blackouts, and `max_age` caps it. Cron times
    are evaluated over a fixed sample of years, and blackouts on their configured dates.

    Raises:
        ValueError: the cron expression never matches, or the policy has no opening.
    """
    max_closed = compute_max_closed_duration(policy)
    if policy.every is not None:
        longest = policy.every + max_closed
    else:
        longest = _compute_max_cron_interval(policy) + policy.min_age
    if policy.max_age is None:
        return longest
    max_blackout = compute_max_closed_duration(replace(policy, windows=()))
    return min(longest, policy.max_age + max_blackout)


def find_next_cron_time(policy: RotationPolicy, after: datetime) -> datetime:
    """Return the first time strictly after `after` that matches the policy's cron expression.

    The semantics are those of Debian cron. If both day fields are restricted, either may match.
    When daylight saving time skips an hour, a time in that hour fires at the transition. When it
    repeats an hour, a time in that hour fires once. With a wildcard in the minute or hour field,
    the expression simply follows the wall clock.

    Raises:
        ValueError: the expression is invalid, or does not match within fifty years.
    """
    for cron_time in _iter_cron_times(policy.cron or "", policy.timezone, after):
        return cron_time
    raise ValueError(f"cron {policy.cron!r} never matches")


def sample_cron_times(policy: RotationPolicy) -> tuple[datetime, ...]:
    """Return the policy's cron times in the fixed sample period: at least two, in ascending order.

    Raises:
        ValueError: the expression is invalid, or does not match twice within fifty years.
    """
    return _sample_cron_expression(policy.cron or "", policy.timezone)


def _compute_nominal_due_time(
    policy: RotationPolicy, name: str, due_from: datetime
) -> tuple[datetime, Reason]:
    """Return the due time and reason from `every` or `cron` and jitter, ignoring everything else.

    Windows, blackouts, `max_age` and adoption are applied by the caller. With `spread`, the time is
    the target's next fixed slot instead, without jitter. Both a slot and a cron time are skipped
    while the key is younger than `min_age`.
    """
    if policy.every is not None and policy.spread and policy.has_schedule:
        # Each target has its own fixed slot in every period. Its first key is replaced at the next
        # slot, which may come before the key is `every` old. Later keys last a full period.
        earliest = due_from + policy.min_age
        slot = _SAMPLE_START + compute_stable_jitter(name, policy.every)
        return earliest + (slot - earliest) % policy.every, Reason.EVERY
    if policy.every is not None:
        return due_from + policy.every - compute_stable_jitter(name, policy.jitter), Reason.EVERY
    min_age_at = due_from + max(policy.min_age, _MICROSECOND)
    return _find_next_cron_due_time(policy, name, min_age_at - _MICROSECOND), Reason.CRON


def _find_next_cron_due_time(policy: RotationPolicy, name: str, after: datetime) -> datetime:
    return find_next_cron_time(policy, after) + compute_stable_jitter(name, policy.jitter)


def _compute_first_due_time(
    policy: RotationPolicy, name: str, first_seen: datetime, adopt_over: timedelta | None
) -> datetime:
    """Return when to replace a key that was already overdue when rotator first saw it."""
    if adopt_over is not None:
        return _compute_turn(name, first_seen, adopt_over)
    if policy.every is not None:
        return _compute_turn(name, first_seen, min(policy.every, DEFAULT_ADOPT_OVER))
    return _find_next_cron_due_time(policy, name, first_seen)


def _compute_turn(name: str, start: datetime, period: timedelta | None) -> datetime:
    """Return a target's place in a period over which overdue keys are spread."""
    return start + compute_stable_jitter(name, DEFAULT_ADOPT_OVER if period is None else period)


def _compute_max_cron_interval(policy: RotationPolicy) -> timedelta:
    """Return the longest time between rotations under a cron policy, not counting `min_age`."""
    gaps = list(pairwise(sample_cron_times(policy)))
    longest = max(
        find_next_opening(policy, later + policy.jitter) - earlier for earlier, later in gaps
    )
    midnight_gaps = _find_midnight_gaps(policy.cron or "", policy.timezone)
    if policy.blackouts or midnight_gaps:
        longest_gap = max(later - earlier for earlier, later in (*gaps, *midnight_gaps))
        longest = max(longest, longest_gap + policy.jitter + compute_max_closed_duration(policy))
    return longest


@lru_cache(maxsize=256)
def _find_midnight_gaps(expression: str, zone: ZoneInfo) -> tuple[tuple[datetime, datetime], ...]:
    """Return the gaps between cron times that span each midnight of a year.

    For a frequent expression, the sample covers only a short time, and misses long gaps such as
    weekends. Returns nothing if the sample already covers more than a year.
    """
    sample = _sample_cron_expression(expression, zone)
    if len(sample) < _SAMPLE_SIZE or sample[-1] - sample[0] > timedelta(days=_SAMPLE_MIDNIGHTS):
        return ()
    gaps = []
    for day in range(_SAMPLE_MIDNIGHTS):
        midnight = wall_time_to_utc(zone, _SAMPLE_START.date() + timedelta(days=day))
        before = next(CronSim(expression, midnight.astimezone(zone), reverse=True))
        after = next(_iter_cron_times(expression, zone, midnight - _MICROSECOND))
        gaps.append((before.astimezone(UTC), after))
    return tuple(gaps)


def _find_current_or_next_opening(
    find_opening: Callable[[datetime], datetime], since: datetime, now: datetime
) -> datetime:
    """Return the first opening at or after `since`, or the next one if that has closed by `now`.

    Args:
        find_opening: returns the first allowed time at or after its argument.
    """
    opening = find_opening(since)
    if opening <= now:
        current = find_opening(now)
        if current > now:
            return current
    return opening


def _iter_cron_times(expression: str, zone: ZoneInfo, after: datetime) -> Iterator[datetime]:
    """Yield the times after `after` that match a cron expression, in strictly ascending order.

    Raises:
        ValueError: the expression is invalid.
    """
    if len(expression.split()) != 5:
        raise ValueError("a cron expression has five fields: minute hour day month weekday")
    start = after.astimezone(UTC if zone.key == "UTC" else zone)
    try:
        times = CronSim(expression, start)
    except (CronSimError, ValueError) as error:
        raise ValueError(f"{error} in cron {expression!r}") from None
    last = after
    for local_time in times:
        cron_time = local_time.astimezone(UTC)
        # In the hour that daylight saving time repeats, cronsim's first result may precede `after`.
        if cron_time > last:
            last = cron_time
            yield cron_time


@lru_cache(maxsize=256)
def _sample_cron_expression(expression: str, zone: ZoneInfo) -> tuple[datetime, ...]:
    """Return up to `_SAMPLE_SIZE` consecutive cron times from a fixed start date.

    Raises `ValueError` if the expression matches fewer than two times.
    """
    sample: list[datetime] = []
    for cron_time in _iter_cron_times(expression, zone, _SAMPLE_START - _MICROSECOND):
        if len(sample) >= 2 and (cron_time > _SAMPLE_END or len(sample) == _SAMPLE_SIZE):
            break
        sample.append(cron_time)
    if len(sample) < 2:
        raise ValueError(f"cron {expression!r} does not match twice in fifty years")
    return tuple(sample)
