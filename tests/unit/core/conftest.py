"""Runs the core tests in an unusual local time zone."""

import os
import time
from collections.abc import Iterator

import pytest


@pytest.fixture(scope="module", autouse=True)
def _unusual_time_zone() -> Iterator[None]:
    """Set a time zone that no test uses, so that code that depends on local time fails."""
    original = os.environ.get("TZ")
    os.environ["TZ"] = "Pacific/Chatham"
    time.tzset()
    yield
    if original is None:
        del os.environ["TZ"]
    else:
        os.environ["TZ"] = original
    time.tzset()
