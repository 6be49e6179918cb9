"""Each spending threshold is reported once per period, across rotations, resets and restarts."""

from collections import defaultdict
from datetime import datetime, timedelta

import pytest

from rotator.core.keys.model import get_limit_period_start
from rotator.core.target import WARNING_THRESHOLDS_PERCENT
from rotator.events import Event, TargetSpending
from tests.support.engine.spending_targets import TARGETS, WANTS
from tests.support.engine.year import Year


@pytest.mark.slow
def test_each_spending_threshold_is_reported_once_per_period() -> None:
    year = Year(TARGETS, WANTS, seed=2)
    warnings: dict[tuple[str, datetime], list[int]] = defaultdict(list)
    resets = {
        configured_target.name: configured_target.key.resolve_limit_reset(None)
        for configured_target in TARGETS
    }

    def heard(event: Event) -> None:
        if isinstance(event, TargetSpending):
            assert event.target is not None
            period_start = get_limit_period_start(resets[event.target], year.now)
            warnings[event.target, period_start].append(event.share)

    year.harness.trail.on_append = heard
    for _ in range(12):
        year.run_until(year.now + timedelta(days=1), rotate=0.03)
        year.daemon.boot()  # with empty caches, like a cron job
    for target in TARGETS:
        for period_start, spent in year.windows(target).items():
            shares = warnings.pop((target.name, period_start), [])
            assert shares == sorted(set(shares))
            passed = [
                percent
                for percent in WARNING_THRESHOLDS_PERCENT
                if spent >= (target.key.limit or 0) * percent / 100
            ]
            assert shares[-1:] == passed[-1:], (target.name, period_start)
    assert not warnings
