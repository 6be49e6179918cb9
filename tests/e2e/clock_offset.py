"""Another time for a whole installation: ``python -m tests.e2e.clock_offset SECONDS …`` is ``rotator …`` with a clock that is ahead.

The real Vault has no such clock, so a proxy changes the times in its answers.
"""

from __future__ import annotations

import re
import sys
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from unittest.mock import patch

from tests.e2e.proxy import Answer, Forward, Request

_TIME = re.compile(rb'"(created|deletion)_time":"(\d[^"]+)"')


class Times:
    """A time that leaps forward. What happened before a leap keeps its time."""

    def __init__(self) -> None:
        self._leaps = [(datetime.min.replace(tzinfo=UTC), timedelta())]

    @property
    def ahead(self) -> timedelta:
        return self._leaps[-1][1]

    def now(self) -> datetime:
        return datetime.now(UTC) + self.ahead

    def leap_to(self, when: datetime) -> None:
        """Stop every process that has been told the time before."""
        assert when > self.now(), f"it is {self.now()} already"
        now = datetime.now(UTC)
        self._leaps.append((now, when - now))

    def shown(self, at: datetime) -> datetime:
        return at + next(ahead for since, ahead in reversed(self._leaps) if since <= at)

    def of_vault(self, _: Request, forward: Forward) -> Answer:
        """Let a proxy before Vault tell this time."""
        answer = forward()
        headers = {**answer.headers, "Date": format_datetime(self.now(), usegmt=True)}
        return Answer(answer.status, headers, _TIME.sub(self._moved, answer.body))

    def _moved(self, found: re.Match[bytes]) -> bytes:
        at = self.shown(datetime.fromisoformat(found[2].decode()))
        return b'"%b_time":"%b"' % (found[1], at.isoformat().encode())


def main() -> None:
    """Run the command line."""
    from rotator.adapters.clock import SystemClock
    from rotator.cli import main as rotator
    from rotator.daemon.controller import timers

    ahead, now = timedelta(seconds=float(sys.argv.pop(1))), SystemClock.now
    # APScheduler reads the system's clock by itself, so its jobs keep that.
    patch.object(timers, "SystemClock", type("Unmoved", (SystemClock,), {"now": now})).start()
    patch.object(SystemClock, "now", lambda clock: now(clock) + ahead).start()
    rotator()


if __name__ == "__main__":
    main()
