"""The system clock. Other modules get the time from an injected `rotator.ports.Clock`."""

import time
from datetime import UTC, datetime


class SystemClock:
    """Implements `rotator.ports.Clock` with this machine's clocks."""

    def now(self) -> datetime:
        """Return the wall-clock time in UTC. It jumps when the system time is set."""
        return datetime.now(UTC)

    def monotonic(self) -> float:
        """Return seconds on a clock that never goes backwards and keeps running during suspend.

        On Linux, ``CLOCK_MONOTONIC`` stops while the machine is suspended, so a resumed process
        would treat yesterday's claim as still valid. ``CLOCK_BOOTTIME`` is therefore used where it
        exists (clock_gettime(2)).
        """
        return time.clock_gettime(_MONOTONIC_CLOCK_ID)

    def sleep(self, seconds: float) -> None:
        """Block for `seconds`. A zero or negative duration returns immediately."""
        if seconds > 0:
            time.sleep(seconds)


# On other systems, CLOCK_MONOTONIC either includes suspended time or is the best clock available.
_MONOTONIC_CLOCK_ID: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
