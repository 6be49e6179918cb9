"""``plan --horizon``: how many keys are replaced on each day, and if OpenRouter allows that many."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import date, datetime, timedelta

from rotator.cli.output import counted, say, table
from rotator.core.scheduling.schedule import rotation_due_at
from rotator.core.target import Access, Target

CHANGES = 3
"""A rotation creates a key, disables the old one, and deletes it."""

FOR_SCHEDULED = 0.9
"""The share of the day's changes that scheduled rotations may use."""


def rotations(
    target: Target, first: datetime | None, now: datetime, end: datetime
) -> Iterator[date]:
    """Yield the day of each scheduled rotation.

    Args:
        first: when the next one is due; None for a customer, whose time comes from its name.
        end: no later ones.
    """

    def after(due_from: datetime) -> datetime:
        due = rotation_due_at(
            target.policy,
            target.name,
            due_from,
            due_from=due_from,
            first_seen=None,
            adopt_over=timedelta(),
        )
        return due.at

    end = min(end, target.key.ends or end)
    at = max(first, now) if first is not None else after(now - target.policy.min_age)
    while at < end:
        yield at.date()
        at = after(at)


def print_horizon(
    own: Iterable[tuple[Target, datetime | None]],
    members: Iterable[Target],
    now: datetime,
    horizon: timedelta,
    per_day: int,
) -> None:
    """Print a line for each day on which something is replaced, and what does not fit."""
    found: Counter[date] = Counter()
    for target, first in own:
        if first is not None:
            found.update(rotations(target, first, now, now + horizon))
    for target in members:
        if target.access is Access.ACTIVE:
            found.update(rotations(target, None, now, now + horizon))
    lines = [
        [f"{day:%a %Y-%m-%d}", str(count), str(count * CHANGES)]
        for day, count in sorted(found.items())
    ]
    table(("DAY", "ROTATIONS", "CHANGES"), lines, numbers=(1, 2))
    say()
    say(
        f"{counted(found.total(), 'rotation')}; {per_day} changes a day (openrouter.writes_per_day)"
    )
    full = [day for day, count in found.items() if count * CHANGES > FOR_SCHEDULED * per_day]
    if full:
        say(
            f"{counted(len(full), 'day')} with more than that allows: some keys are replaced later. "
            "Replace them less often, or spread them with `jitter`."
        )
