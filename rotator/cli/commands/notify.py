"""``rotator notify test``: send a test notification."""

from __future__ import annotations

import click

from rotator.cli import exit_codes
from rotator.cli.app import CliSession
from rotator.cli.common.session import pass_session, terminal_caller
from rotator.cli.output import echo, warn
from rotator.core.formatting import pluralize
from rotator.services.notifications import send_test_notification


@click.group()
def notify() -> None:
    """Test the notifications that are configured in the [notify] table.

    \b
    Examples:
      rotator notify test
    """


@notify.command()
@pass_session
def test(session: CliSession) -> int:
    """Send a test notification to every destination.

    The destinations, such as a chat channel or an email address, are configured in the [notify]
    table.

    \b
    Examples:
      rotator notify test
    """
    result = send_test_notification(session.load_config(), terminal_caller())
    if result.failures:
        warn(f"{result.failures}; the other destinations received the notification")
        return exit_codes.FAILURE
    echo(f"sent to {pluralize(result.destinations, 'destination')}")
    return exit_codes.DONE
