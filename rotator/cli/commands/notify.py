"""``rotator notify``: add, list, remove and test the destinations of notifications."""

import os
import sys

import click

from rotator.cli import exit_codes
from rotator.cli.app import CliSession
from rotator.cli.common.preview import print_rows, require_confirmation
from rotator.cli.common.session import InterruptFlag, pass_session, terminal_caller
from rotator.cli.output import echo, print_failure, print_table, warn
from rotator.cli.unknown_commands import AdvisingGroup
from rotator.config.parsers import strip_quotes
from rotator.config.secrets import MAX_SECRET_BYTES
from rotator.core.formatting import pluralize
from rotator.secret import Secret
from rotator.services.common.config_file import ManualEdit
from rotator.services.notify.destinations import (
    PING_ID,
    Destination,
    DestinationRemoval,
    list_destinations,
    remove_destination,
)
from rotator.services.notify.notifications import (
    add_destination,
    may_daemon_be_running,
    send_test_notification,
)
from rotator.services.schedule.secret_files import SecretEdit


@click.group(cls=AdvisingGroup)
def notify() -> None:
    """Set up and test notifications about problems.

    \b
    Examples:
      rotator notify add
      rotator notify list
      rotator notify test
    """


# click's own error would repeat an argument, which is probably the secret URL.
@notify.command(context_settings={"allow_extra_args": True})
@click.option(
    "--urgent", is_flag=True, help="Send only outages to this destination, such as a pager."
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@pass_session
def add(session: CliSession, *, urgent: bool, yes: bool) -> int:
    """Add a destination for notifications, such as a chat channel.

    The command reads a URL from a prompt or from standard input: a webhook URL of Slack or Discord,
    or any Apprise URL. It sends a test notification, saves the URL in a private file, and adds that
    file to `notify.to` in the configuration, or with --urgent to `notify.urgent`.

    \b
    Examples:
      rotator notify add
      rotator notify add --urgent
      rotator notify add --yes < webhook-url.txt

    \b
    Exit codes:
      0  the destination accepted the test, and is configured
      1  you declined, or the test failed
      2  the URL is invalid, or the configuration cannot be changed
    """
    if click.get_current_context().args:
        raise click.UsageError(
            "the URL is a secret, so it is not an argument: run `rotator notify add`, and paste "
            "the URL at the prompt"
        )

    def confirm(edit: SecretEdit) -> None:
        effect = ", which can page someone" if urgent else ""
        echo(f"This sends a test notification{effect}. {edit.describe('The URL')}")
        require_confirmation(InterruptFlag(), yes=yes)

    config = session.load_config()
    if add_destination(config, _read_url, confirm, is_urgent=urgent) is None:
        echo("Sent a test notification. This destination was already configured.")
        return exit_codes.DONE
    echo("Sent a test notification, and added the destination.")
    if may_daemon_be_running(config, terminal_caller()):
        echo("If a daemon runs this configuration, restart it to use the new destination.")
    return exit_codes.DONE


def _read_url() -> Secret:
    if os.isatty(0):
        question = "Slack or Discord webhook URL, or Apprise URL (hidden)"
        text = str(click.prompt(question, hide_input=True, err=True))
    else:
        content = sys.stdin.buffer.read(2 * MAX_SECRET_BYTES) if sys.stdin else b""
        text = content.decode("utf-8-sig", errors="replace")
    return Secret(strip_quotes(text.strip()))


@notify.command("list")
@pass_session
def list_(session: CliSession) -> None:
    """List the destinations and the ping, without their secret URLs.

    \b
    Examples:
      rotator notify list
    """
    destinations = list(list_destinations(session.load_config()))
    if destinations:
        rows = ((entry.id, _format_service(entry), str(entry.source)) for entry in destinations)
        print_table(("ID", "SERVICE", "URL IN"), rows)
    if all(entry.id == PING_ID for entry in destinations):
        echo("No notifications are set up. To hear about problems, run `rotator notify add`.")


@notify.command(context_settings={"allow_extra_args": True})
@click.argument("destination_id", required=False, metavar="[ID]")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@pass_session
def remove(session: CliSession, *, destination_id: str | None, yes: bool) -> None:
    """Remove a destination, or the ping.

    ID is a destination's number or `ping`, as `rotator notify list` shows it. You can omit it if the
    list has only one entry. If rotator saved the URL in a private file that is no longer needed,
    the command deletes that file too.

    \b
    Examples:
      rotator notify remove 2
      rotator notify remove ping

    \b
    Exit codes:
      0  the destination is removed
      1  you declined, or the configuration could not be written
      2  there is no such ID, or the configuration cannot be changed
    """
    if click.get_current_context().args:
        raise click.UsageError("give one ID at a time, because the later numbers then change")
    config = session.load_config()

    def confirm(removal: DestinationRemoval, manual_edit: ManualEdit | None) -> None:
        destination = removal.destination
        echo(f"This removes {_format_name(removal)} from {config.source}")
        fate = "is deleted" if removal.deleted_file else "is not changed"
        print_rows(
            (
                ("Service", _format_service(destination)),
                ("URL in", f"{destination.source}, which {fate}"),
            )
        )
        if removal.is_last:
            warn("no other destination is left, so rotator will not notify you of problems")
        if manual_edit is not None:
            warn("a daemon applies this edit only at a restart, and not at a reload")
        require_confirmation(InterruptFlag(), yes=yes, manual_edit=manual_edit)

    removal = remove_destination(config, destination_id, terminal_caller(), confirm)
    echo(f"Removed {_format_name(removal)}.")
    if removal.destination.id == PING_ID:
        echo("Pause or delete the dead man's switch, or it will report that rotator has stopped.")
    if removal.may_daemon_be_running:
        echo("If a daemon runs this configuration, restart it to apply the change.")


def _format_service(destination: Destination) -> str:
    return f"{destination.service} (urgent)" if destination.is_urgent else destination.service


def _format_name(removal: DestinationRemoval) -> str:
    destination_id = removal.destination.id
    return "the ping" if destination_id == PING_ID else f"destination {destination_id}"


@notify.command()
@pass_session
def test(session: CliSession) -> int:
    """Send a test notification to every destination.

    The destinations, such as a chat channel or an email address, are configured in the [notify]
    table. An urgent destination gets the test as an outage, which can page someone.

    \b
    Examples:
      rotator notify test
    """
    result = send_test_notification(session.load_config(), terminal_caller())
    if result.failures:
        print_failure(f"{result.failures}; the other recipients received the notification")
        return exit_codes.FAILURE
    echo(f"sent to {pluralize(result.destinations, 'destination')}")
    return exit_codes.DONE
