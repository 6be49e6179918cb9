"""``rotator hold``: pause scheduled changes to a target."""

from __future__ import annotations

from datetime import datetime, timedelta

import click

from rotator.cli.app import Session
from rotator.cli.common.options import day, reason, timeout_option
from rotator.cli.common.runner import finished
from rotator.cli.common.session import (
    complete_target,
    interruptible_caller,
    pass_session,
)
from rotator.services.holds import (
    HoldRequest,
    hold_target,
)


@click.command()
@click.argument("name", shell_complete=complete_target)
@click.option(
    "--why",
    "--reason",
    required=True,
    type=reason,
    metavar="TEXT",
    help="The reason, which `rotator status` shows.",
)
@click.option(
    "--until",
    type=day,
    metavar="DAY",
    help="The day on which the hold ends by itself: a weekday or a date.",
)
@timeout_option
@pass_session
def hold(
    session: Session, *, name: str, why: str, until: datetime | None, timeout: timedelta | None
) -> int:
    """Pause a target: no key is rotated by schedule, disabled or deleted.

    The hold lasts until you release it, or until the day in --until begins, in this machine's time zone. Returns when no change is in progress any more. `rotator rotate NAME` still works.

    \b
    Examples:
      rotator hold billing-api --why "incident 4711"
      rotator hold billing-api --why "code freeze" --until friday
      rotator hold billing-api --why "code freeze" --until 2026-12-28
    """
    config = session.config()
    with interruptible_caller() as caller:
        results = hold_target(config, HoldRequest(name, why, until, timeout), caller)
    expiry = f" until {until:%A, %Y-%m-%d %H:%M %Z}" if until is not None else ""
    return finished(results, f"{name} is on hold{expiry}: {why} (`rotator release {name}` ends it)")
