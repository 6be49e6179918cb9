"""The life of a target's keys as bars on one line of time: geometry only, no markup.

Positions are percentages of the width, from the earliest to the latest instant that is
known of the target, so that each target uses the whole width whatever its policy.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta

from rotator.core.formatting import format_age, format_time_until
from rotator.core.ledger.model import ServedKey
from rotator.core.planner.status import RetiringKeyStatus, TargetStatus
from rotator.core.rules.drain import RetirementStage

MAX_RETIRING_LANES = 3
"""How many old keys are drawn; more are counted."""

_MARGIN_FRACTION = 0.03
_MIN_SPAN_SECONDS = 1.0
# Seconds.
_MIN_BAR_WIDTH_PERCENT = 0.4
_BAR_GAP_PERCENT = 0.6
# Percent between two bars of one key.


@dataclass(frozen=True, slots=True)
class TimelineBar:
    """A stretch of a key's life.

    Attributes:
        kind: what it is: ``served``, ``ahead``, ``late``, ``before``, ``grace``, ``drain``,
            ``quarantine`` or ``stuck``.
        x: where it begins, in percent.
        width: in percent.
    """

    kind: str
    x: float
    width: float


@dataclass(frozen=True, slots=True)
class Timeline:
    """All of a target's keys that are drawn.

    Attributes:
        lanes: the bars of the served key from left to right, then of the old ones, the youngest first.
        now: where the present is, in percent.
        hidden_count: how many old keys are not drawn.
        description: the same in one sentence.
    """

    lanes: tuple[tuple[TimelineBar, ...], ...]
    now: float
    hidden_count: int
    description: str


def build_timeline(seen: TargetStatus, now: datetime) -> Timeline | None:
    """Return the time line of a target, or None where nothing of its keys is known."""
    served = seen.served
    if served is None and not seen.retiring:
        return None
    old = sorted(seen.retiring, key=lambda each: each.key.since, reverse=True)
    drawn = old[:MAX_RETIRING_LANES]
    scale = _TimeScale(_collect_timestamps(seen, drawn, now))
    lanes = [_build_retiring_lane(each, now, scale) for each in drawn]
    if served is not None:
        lanes.insert(0, _build_served_lane(served, seen.next_due, now, scale))
    return Timeline(
        lanes=tuple(lanes),
        now=scale.at(now),
        hidden_count=len(old) - len(drawn),
        description=_describe_timeline(seen, old, now),
    )


class _TimeScale:
    """Where an instant is in the picture; all arithmetic is in seconds of the epoch."""

    def __init__(self, instants: list[datetime]) -> None:
        begin, end = min(instants), max(instants)
        length = max((end - begin).total_seconds(), _MIN_SPAN_SECONDS)
        self._origin_seconds = begin.timestamp() - length * _MARGIN_FRACTION
        self._percent_per_second = 100 / (length * (1 + 2 * _MARGIN_FRACTION))
        self.begin = begin - timedelta(seconds=length * _MARGIN_FRACTION)

    def at(self, instant: datetime) -> float:
        place = (instant.timestamp() - self._origin_seconds) * self._percent_per_second
        return 0.0 if place < 0 else min(place, 100.0)

    def build_bars(self, marks: list[tuple[datetime, str]]) -> tuple[TimelineBar, ...]:
        """Return bars between consecutive instants; the kind stands with the one that ends it."""
        made = []
        x = self.at(marks[0][0])
        for instant, kind in marks[1:]:
            end = self.at(instant)
            if end > x:
                made.append(
                    TimelineBar(kind, x, max(_MIN_BAR_WIDTH_PERCENT, end - x - _BAR_GAP_PERCENT))
                )
                x = end
        return tuple(made)


def _collect_timestamps(
    seen: TargetStatus, drawn: list[RetiringKeyStatus], now: datetime
) -> list[datetime]:
    """Return what must lie within the picture."""
    found = [now]
    if seen.served is not None:
        found.append(seen.served.minted_at)
    if seen.next_due is not None:
        found.append(seen.next_due)
    for each in drawn:
        found += [each.key.since, each.key.disabled_at or each.grace_ends_at]
        if each.progress.until is not None:
            found.append(each.progress.until)
    return found


def _build_served_lane(
    served: ServedKey, due: datetime | None, now: datetime, scale: _TimeScale
) -> tuple[TimelineBar, ...]:
    """Draw the served key: what it has behind it, what lies ahead, and by how much it is late."""
    marks = [(served.minted_at, "")]
    if due is None or due >= now:
        marks.append((now, "served"))
        if due is not None:
            marks.append((due, "ahead"))
    else:
        marks += [(max(due, served.minted_at), "served"), (now, "late")]
    return scale.build_bars(marks)


def _build_retiring_lane(
    entry: RetiringKeyStatus, now: datetime, scale: _TimeScale
) -> tuple[TimelineBar, ...]:
    """Draw an old key: served before, in grace, draining, and in quarantine."""
    key, stage, until = entry.key, entry.progress.stage, entry.progress.until
    marks = [(scale.begin, "")]
    if key.minted_at is not None:
        marks = [(max(key.minted_at, scale.begin), "")]
    marks.append((key.since, "before"))
    if key.disabled_at is not None:
        marks.append((min(entry.grace_ends_at, key.disabled_at), "grace"))
        marks.append((key.disabled_at, "drain"))
        marks.append(
            (until or now, "stuck" if stage is RetirementStage.ENABLED_BY_HAND else "quarantine")
        )
    else:
        marks.append((entry.grace_ends_at, "grace"))
        ends = max(now, until or now)
        if ends > entry.grace_ends_at:
            stuck = stage in (RetirementStage.BLOCKED, RetirementStage.LEFT_BEHIND)
            marks.append((ends, "stuck" if stuck else "drain"))
    return scale.build_bars(marks)


def _describe_timeline(seen: TargetStatus, old: list[RetiringKeyStatus], now: datetime) -> str:
    """Say in words what the picture shows."""
    parts = []
    if seen.served is not None:
        parts.append(f"served for {format_age((now - seen.served.minted_at).total_seconds())}")
    if seen.next_due is not None:
        late = (now - seen.next_due).total_seconds()
        parts.append(
            f"rotation {format_age(late)} late"
            if late > 1
            else f"next {format_time_until(seen.next_due, now)}"
        )
    for each in old:
        place = each.progress
        until = f" until {format_time_until(place.until, now)}" if place.until is not None else ""
        parts.append(f"old key {each.key.hash[:8]} {place.stage}{until}".replace("until in", "for"))
    return ", ".join(parts)
