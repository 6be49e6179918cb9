"""Fixtures for tests that run the previous release, which cannot have `fixed_date`."""

from datetime import timedelta

import pytest

from rotator.core.keys.model import get_limit_period_end
from tests.support.clock import skip_sleeps


@pytest.fixture
def early_in_a_month(stand, monkeypatch):
    """Advance the clocks, so that no limit resets during the test. Use `Program.run_shifted`."""
    skip_sleeps(stand.times, monkeypatch.setattr)
    now = stand.times()
    stand.times.advance(get_limit_period_end("monthly", now) - now + timedelta(hours=1))
