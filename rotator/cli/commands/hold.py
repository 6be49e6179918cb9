"""``rotator hold``: pause scheduled changes to a target."""

from datetime import datetime, timedelta

import click

from rotator.cli.app import CliSession
from rotator.cli.common.options import (
    format_command,
    parse_future_day,
    parse_reason_option,
    timeout_option,
)
from rotator.cli.common.outcome_output import print_single_outcome
from rotator.cli.common.session import (
    complete_target,
    interruptible_caller,
    pass_session,
    resolve_name,
)
from rotator.services.rotation.holds import (
    HoldRequest,
    hold_target,
)


@click.command()
@click.argument("name", shell_complete=complete_target)
@click.option(
    "--why",
    "--reason",
    required=True,
    type=parse_reason_option,
    metavar="TEXT",
    help="The reason for the hold. `rotator status` shows it.",
)
@click.option(
    "--until",
    type=parse_future_day,
    metavar="DAY",
    help="Resume automatically at the start of this day (a weekday or a date), in local time.",
)
@timeout_option
@pass_session
def hold(
    session: CliSession, *, name: str, why: str, until: datetime | None, timeout: timedelta | None
) -> int:
    """Pause the rotation of the target NAME. Its keys keep working.

    While a target is on hold, rotator does not rotate its key on schedule, and does not disable or
    delete its old keys. It retries a failed hook only if the application's key is revoked. You can
    still run `rotator rotate NAME` and `rotator deliver NAME`. A key that expires is not renewed
    either, so the target needs attention when that renewal is due.

    The hold lasts until you run `rotator release NAME`, or until the day given with --until. If a
    change to the target is in progress, the command waits for it to finish.

    \b
    Examples:
      rotator hold billing-api --why "incident 4711"
      rotator hold billing-api --why "code freeze" --until friday
      rotator hold billing-api --why "code freeze" --until 2026-12-28
    """
    config = session.load_config()
    name = resolve_name(config, name)
    with interruptible_caller() as caller:
        results = hold_target(config, HoldRequest(name, why, until, timeout), caller)
    expiry = f" until {until:%A, %Y-%m-%d %H:%M %Z}" if until is not None else ""
    return print_single_outcome(
        results, f"{name} is on hold{expiry}: {why} (`{format_command('release', name)}` ends it)"
    )
