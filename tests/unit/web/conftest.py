"""A clock set to the time that the sample fleets are built around."""

import pytest

from tests.support.fakes.clock import FakeClock
from tests.support.samples.builders import NOW


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock(NOW)
