"""Each spending threshold is reported once per period, across rotations, resets and restarts."""

from __future__ import annotations

from collections import defaultdict
from datetime import datetime, timedelta

import pytest

from rotator.core.keys.model import get_limit_period_start
from rotator.core.spending.thresholds import WARNING_THRESHOLDS_PERCENT
from rotator.events import Event, TargetSpending
from tests.unit.engine.actions.test_limits import TARGETS, WANTS
from tests.unit.engine.year import Year


@pytest.mark.slow
def test_each_spending_threshold_is_reported_once_per_period() -> None:
    year = Year(TARGETS, WANTS, seed=2)
    told: dict[tuple[str, datetime], list[int]] = defaultdict(list)
    resets = {each.name: each.key.resolve_limit_reset(None) for each in TARGETS}

    def heard(event: Event) -> None:
        if isinstance(event, TargetSpending):
            assert event.target is not None
            began = get_limit_period_start(resets[event.target], year.now)
            told[event.target, began].append(event.share)

    year.harness.trail.on_append = heard
    for _ in range(12):
        year.live(year.now + timedelta(days=1), rotate=0.03)
        year.daemon.boot()  # it remembers nothing, as a cron job
    for target in TARGETS:
        for began, spent in year.windows(target).items():
            shares = told.pop((target.name, began), [])
            assert shares == sorted(set(shares))
            passed = [
                each
                for each in WARNING_THRESHOLDS_PERCENT
                if spent >= (target.key.limit or 0) * each / 100
            ]
            assert shares[-1:] == passed[-1:], (target.name, began)
    assert not told
