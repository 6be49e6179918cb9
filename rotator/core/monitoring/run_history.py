"""The times of the latest unattended runs, which show whether and how often a schedule starts them.

rotator cannot read every scheduler: a run may come from a Kubernetes CronJob, a CI system or another
user's crontab. Where the times are ambiguous, the longer interval is assumed, so that a schedule
that is on time is not reported as stopped.
"""

from collections.abc import Mapping
from datetime import datetime, timedelta
from itertools import combinations, pairwise
from typing import Any

from rotator.core.formatting import format_timestamp
from rotator.core.scheduling.timestamps import parse_timestamp
from rotator.structs import Frozen

DEFAULT_RUN_INTERVAL = timedelta(minutes=15)
"""The interval of the schedule that `rotator service install` writes, and of the manual's examples."""

_MAX_RUNS = 5
_MIN_INTERVAL = timedelta(seconds=50)
"""cron starts a job at most once a minute, so a run that follows sooner is a repetition."""

_INTERVAL_TOLERANCE = 0.1
_MIN_WEEKEND = timedelta(days=1)
_MAX_WEEKEND = timedelta(days=4)


class RunHistory(Frozen):
    """When `run --once` last finished without a terminal.

    Attributes:
        times: the latest runs, the oldest first.
        resumed_at: the latest run that followed a pause of a weekend's length, or None.
    """

    times: tuple[datetime, ...] = ()
    resumed_at: datetime | None = None

    def with_run(self, at: datetime) -> RunHistory:
        """Return the history with one more run. Later runs are dropped, as after a clock step."""
        earlier = [time for time in self.times if at - time >= _MIN_INTERVAL]
        follows_weekend = bool(earlier) and _MIN_WEEKEND < at - earlier[-1] < _MAX_WEEKEND
        return RunHistory((*earlier, at)[-_MAX_RUNS:], at if follows_weekend else self.resumed_at)

    def _list_gaps(self) -> list[timedelta]:
        return [later - earlier for earlier, later in pairwise(self.times)]

    def find_interval(self) -> timedelta:
        """Return the shortest gap between the runs, or zero if there are too few for a schedule."""
        gaps = self._list_gaps()
        return min(gaps) if len(gaps) > 1 else timedelta()

    def has_missed_two_runs(self, now: datetime) -> bool:
        """Return whether the runs were regular, and at least two of them have been missed since."""
        gaps = self._list_gaps()
        # A gap shows a schedule if it recurs, or if it is the usual interval.
        pairs = combinations((DEFAULT_RUN_INTERVAL, *gaps), 2)
        if not any(abs(first - second) <= first * _INTERVAL_TOLERANCE for first, second in pairs):
            return False
        last = self.times[-1]
        # A schedule for working days, or on an office computer, pauses again a week later.
        skips_weekends = self.resumed_at is not None and last - self.resumed_at < timedelta(weeks=1)
        if skips_weekends and now - last < _MAX_WEEKEND:
            return False
        return now - last > 2 * max(gaps)

    def to_json(self) -> dict[str, Any]:
        return {
            "times": [format_timestamp(time) for time in self.times],
            "resumed_at": format_timestamp(self.resumed_at),
        }

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> RunHistory:
        """Parse a document that `to_json` returned.

        Raises:
            ValueError, TypeError, KeyError: the document is damaged.
        """
        resumed_at = document["resumed_at"]
        return cls(
            tuple(map(parse_timestamp, document["times"])),
            parse_timestamp(resumed_at) if resumed_at is not None else None,
        )
