"""Forecasts each day's scheduled rotations, and compares them with the daily write quota."""

from collections import Counter
from collections.abc import Mapping
from datetime import date, timedelta

from rotator.config import Config
from rotator.core.previews.forecast import iter_rotation_days
from rotator.core.target import AccessState
from rotator.engine.rate_limiter import SCHEDULED_QUOTA_FRACTION
from rotator.services.common.connection import Caller, open_runtime
from rotator.services.status.observation import observe_targets
from rotator.structs import Frozen
from rotator.wiring.mode import Mode

WRITES_PER_ROTATION = 3
"""A rotation creates a key, disables the old one, and deletes it."""


class RotationForecast(Frozen):
    """The scheduled rotations within a horizon.

    Attributes:
        rotations_by_day: the number of rotations on each day that has any, in chronological order.
        days_over_quota: the days on which scheduled rotations exceed their share of the quota.
    """

    rotations_by_day: Mapping[date, int]
    days_over_quota: tuple[date, ...]


def forecast_rotations(config: Config, horizon: timedelta, caller: Caller) -> RotationForecast:
    """Return the number of scheduled rotations on each day within the horizon. Changes nothing.

    Customers are not observed: the days of active customers are estimated, and the others are left
    out. The result also lists the days that exceed the write quota.
    """
    with open_runtime(config, Mode.PLAN, caller) as runtime:
        context, _ = runtime.load_targets(runtime.context(), caller.warn)
        status = observe_targets(context, config, config.targets)
        customers = runtime.customers.targets()
    now, end = status.now, status.now + horizon
    counts: Counter[date] = Counter()
    for row in status.rows:
        if (expected_at := row.view.expected_rotation) is not None:
            counts.update(iter_rotation_days(row.target, expected_at, now, end))
    for customer in customers:
        if customer.access is AccessState.ACTIVE:
            counts.update(iter_rotation_days(customer, None, now, end))
    by_day = dict(sorted(counts.items()))
    max_writes = SCHEDULED_QUOTA_FRACTION * config.openrouter.writes_per_day
    over_quota = tuple(
        day for day, count in by_day.items() if count * WRITES_PER_ROTATION > max_writes
    )
    return RotationForecast(by_day, over_quota)
