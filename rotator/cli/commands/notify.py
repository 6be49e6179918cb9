"""``notify``: test the messages to people."""

from __future__ import annotations

import click

from rotator.cli import exit_codes
from rotator.cli.app import Session
from rotator.cli.common.session import pass_session, services_for
from rotator.cli.output import counted, say, warn


@click.group()
def notify() -> None:
    """Messages to people, as [notify] in the configuration says."""


@notify.command()
@pass_session
def test(session: Session) -> int:
    """Send one message to every receiver.

    \b
    Examples:
      rotator notify test
    """
    config = session.config()
    if config.notify is None:
        raise click.UsageError(f"{config.source} has no [notify]: see docs/configuration.md")
    with services_for(config, "status") as services:
        assert services.notifier is not None  # there is a [notify]
        text = "This is a test. rotator sends a message here when something needs attention."
        missed = services.notifier.send(f"rotator {config.instance}", text)
    if missed:
        warn(f"{missed}; the others did")
        return exit_codes.FAILURE
    say(f"sent to {counted(len(config.notify.to), 'receiver')}")
    return exit_codes.DONE
