"""Run a whole installation with a clock that is ahead of the system's.

``python -m tests.support.processes.clock_offset SECONDS …`` is ``rotator …`` with such a clock. The clock of a
real Vault cannot be changed, so a proxy rewrites the timestamps in its responses.
"""

import re
import sys
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime

from tests.support.clock import shift_system_clock
from tests.support.network.proxy import Forward, Request, Response

_TIMESTAMP = re.compile(rb'"(created|deletion)_time":"(\d[^"]+)"')


class OffsetClock:
    """A clock that can jump forward. Events before a jump keep their timestamps."""

    def __init__(self) -> None:
        self._jumps = [(datetime.min.replace(tzinfo=UTC), timedelta())]

    @property
    def offset(self) -> timedelta:
        return self._jumps[-1][1]

    def now(self) -> datetime:
        return datetime.now(UTC) + self.offset

    def jump_to(self, when: datetime) -> None:
        """Jump to `when`. Processes with the old offset must be stopped first."""
        assert when > self.now(), f"it is {self.now()} already"
        now = datetime.now(UTC)
        self._jumps.append((now, when - now))

    def convert(self, at: datetime) -> datetime:
        """Convert a system time to this clock, with the offset that applied at that time."""
        return at + next(offset for since, offset in reversed(self._jumps) if since <= at)

    def intercept_vault(self, _: Request, forward: Forward) -> Response:
        """Interceptor that converts the timestamps in Vault's responses to this clock."""
        response = forward()
        headers = {**response.headers, "Date": format_datetime(self.now(), usegmt=True)}
        return Response(
            response.status, headers, _TIMESTAMP.sub(self._convert_match, response.body)
        )

    def _convert_match(self, match: re.Match[bytes]) -> bytes:
        at = self.convert(datetime.fromisoformat(match[2].decode()))
        return b'"%b_time":"%b"' % (match[1], at.isoformat().encode())


def main() -> None:
    """Run the command line, with the clock offset in seconds from the first argument."""
    from rotator.cli import main as rotator

    shift_system_clock(timedelta(seconds=float(sys.argv.pop(1))))
    rotator()


if __name__ == "__main__":
    main()
