"""Moves rotator's wall clock by an offset. The clock keeps running."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta

FIXED_DATE = datetime(2026, 12, 16, 12, tzinfo=UTC)
"""Noon on a Wednesday in the middle of a month, which is far from every reset of a limit."""


def shift_system_clock(offset: timedelta, set_attribute: Callable[..., None] = setattr) -> None:
    """Add `offset` to every `SystemClock` of this process, or until `set_attribute` is undone."""
    from rotator.adapters.clock import SystemClock
    from rotator.daemon.controller import timers

    now = SystemClock.now
    # APScheduler reads the system clock directly, so its jobs must stay on that clock.
    set_attribute(timers, "SystemClock", type("Unmoved", (SystemClock,), {"now": now}))
    set_attribute(SystemClock, "now", lambda clock: now(clock) + offset)
