"""The grammar of spending limits, which ``add``, ``keys limit`` and ``customer`` share."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from math import inf
from typing import Any, Literal, TypeVar

import click

from rotator.core.target import LimitReset

C = TypeVar("C", bound=Callable[..., Any])

Period = LimitReset | Literal["never"]

AMOUNT_HELP = "50, 50/day, 50/week, 50/month, 50/never (a lifetime limit), or none"
AMOUNT_ERROR = f"must be a number of US dollars with an optional period: {AMOUNT_HELP}"

_NO_LIMIT = ("none", "unlimited")
_PERIODS: Mapping[str, Period] = {
    "day": "daily",
    "daily": "daily",
    "week": "weekly",
    "weekly": "weekly",
    "month": "monthly",
    "monthly": "monthly",
    "never": "never",
    "lifetime": "never",
}


@dataclass(frozen=True, slots=True)
class Amount:
    """A spending limit as the operator wrote it.

    Attributes:
        dollars: the limit in US dollars, or `inf` for no limit.
        reset: the period, or None to leave the period to the command's default.
    """

    dollars: float
    reset: Period | None = None

    def with_reset(self, reset: Period | None) -> Amount:
        """Return the amount with the period of ``--reset``, or raise a usage error on a conflict."""
        if reset is None:
            return self
        if self.dollars == inf:
            raise click.UsageError("--reset needs an amount, but `none` removes the limit")
        if self.reset not in (None, reset):
            raise click.UsageError(
                f"the limit has two periods, {self.reset} and {reset}: give only one"
            )
        return replace(self, reset=reset)


def parse_amount(value: str) -> Amount:
    """Parse ``50``, ``50/month``, ``none`` or ``unlimited``, or raise `click.BadParameter`."""
    text = value.strip().lower()
    if text in _NO_LIMIT:
        return Amount(inf)
    number, slash, period = text.partition("/")
    with suppress(ValueError, KeyError):
        if 0 <= (dollars := float(number)) < inf:  # also False for NaN
            return Amount(abs(dollars), _PERIODS[period.strip()] if slash else None)  # not -0.0
    raise click.BadParameter(AMOUNT_ERROR)


def reset_option(default: str) -> Callable[[C], C]:
    """Return the option for a limit's period. `default` says what applies without a period."""
    return click.option(
        "--reset",
        "--limit-reset",
        "reset",
        type=click.Choice(["daily", "weekly", "monthly", "never"]),
        metavar="PERIOD",
        help=f"When the limit resets: daily, weekly, monthly or never. The default is {default}.",
    )
