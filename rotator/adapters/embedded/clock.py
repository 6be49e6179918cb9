"""The embedded store's clock."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timedelta

from rotator.ports import Clock

_TOLERANCE = timedelta(seconds=30)


def read_store_time(clock: Clock, reference: Callable[[], datetime | None]) -> datetime:
    """Return this machine's time, or OpenRouter's if the two differ noticeably.

    The planner does not let one wrong clock shorten a grace period: it compares this machine's
    clock with the store's. An embedded store has no clock of its own, so it borrows OpenRouter's.
    That one has only whole seconds, and is therefore used only if the difference matters.

    Args:
        reference: returns OpenRouter's current time, or None before its first response.
    """
    local, remote = clock.now(), reference()
    return local if remote is None or abs(remote - local) <= _TOLERANCE else remote
