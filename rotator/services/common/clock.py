"""The current time, for callers that need it before a runtime is open."""

from datetime import datetime

from rotator.adapters.clock import SystemClock


def current_time() -> datetime:
    """Return the system's wall-clock time, in UTC."""
    return SystemClock().now()
