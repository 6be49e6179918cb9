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
    """Messages to people, as [notify] in the configuration says."""


@notify.command()
@pass_session
def test(session: CliSession) -> int:
    """Send one message to every receiver.

    \b
    Examples:
      rotator notify test
    """
    result = send_test_notification(session.load_config(), terminal_caller())
    if result.failures:
        warn(f"{result.failures}; the others did")
        return exit_codes.FAILURE
    echo(f"sent to {pluralize(result.destinations, 'receiver')}")
    return exit_codes.DONE
