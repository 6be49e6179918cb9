"""What the status page says of spending: the top spenders, and how near they are to their limits."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from heapq import nlargest

from rotator.core.formatting import money, targets
from rotator.core.reasons import Tone
from rotator.core.spending.thresholds import Use

MOST = 8
"""How many spenders are shown, however many targets there are."""

_NEAR = 0.9
_WINDOWS = {"daily": "today", "weekly": "this week", "monthly": "this month", None: "in all"}


@dataclass(frozen=True, slots=True)
class Spender:
    """One target.

    Attributes:
        name: the target's.
        tone: how near it is to its limit.
        width: of its bar in percent: the share of its limit that is spent.
        text: the amounts in words.
    """

    name: str
    tone: Tone
    width: float
    text: str


@dataclass(frozen=True, slots=True)
class Spenders:
    """The top spenders, and all targets in a sentence."""

    top: list[Spender]
    text: str


def spenders(uses: Mapping[str, Use]) -> Spenders | None:
    """Return what targets spend, or None if nobody spent anything this month."""
    spending = {
        name: use for name, use in uses.items() if use.month or use.counted or use.uncounted_byok
    }
    if not spending:
        return None
    top = nlargest(
        MOST, spending.items(), key=lambda each: (each[1].month + each[1].uncounted_byok, each[0])
    )
    near = sum(use.share >= _NEAR for use in uses.values())
    total = money(sum(use.month for use in uses.values()))
    text = f"{total} this month by {targets(len(spending))}."
    if near:
        have = "has" if near == 1 else "have"
        text += f" {targets(near).capitalize()} {have} spent 90 % of a limit or more."
    return Spenders([_spender(name, use) for name, use in top], text)


def _spender(name: str, use: Use) -> Spender:
    if use.limit is None:
        return Spender(name, Tone.FINE, 0.0, f"{money(use.month)} this month, no limit")
    tone = Tone.BAD if use.share >= 1 else Tone.WAIT if use.share >= _NEAR else Tone.FINE
    text = f"{money(use.counted)} of {money(use.limit)} {_WINDOWS[use.reset]}"
    if use.reset != "monthly":
        text = f"{money(use.month)} this month, {text}"
    if use.uncounted_byok:
        text += f", and {money(use.uncounted_byok)} through BYOK, which the limit does not count"
    return Spender(name, tone, round(100 * min(1.0, use.share), 2), text)
