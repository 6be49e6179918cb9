"""``rotator service``: install or remove the schedule that starts ``rotator run --once``."""

from collections.abc import Sequence

import click

from rotator.cli import exit_codes
from rotator.cli.app import CliSession
from rotator.cli.common.session import is_confirmed, pass_session, terminal_caller
from rotator.cli.output import echo, print_failure, warn
from rotator.cli.unknown_commands import AdvisingGroup
from rotator.secret import Secret
from rotator.services.common.errors import CancelledError
from rotator.services.schedule.install import InstallPlan, VerificationError, install_schedule
from rotator.services.schedule.remove import remove_schedule
from rotator.services.status.disabled_keys import warn_about_disabled_keys

_NOT_CONFIRMED = "nothing was changed (without a terminal, add --yes)"

_yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


@click.group(cls=AdvisingGroup)
def service() -> None:
    """Run rotator every 15 minutes, with systemd, launchd or cron.

    \b
    Examples:
      rotator service install
      rotator service remove
    """


@service.command()
@click.option(
    "--ping",
    metavar="URL",
    help="Request this URL of a dead man's switch after each run, while rotator can work.",
)
@_yes_option
@pass_session
def install(session: CliSession, ping: str | None, *, yes: bool) -> int:
    """Schedule `rotator run --once` for this user and this configuration.

    The schedule is a systemd timer, a launchd agent on macOS, or else a line in your crontab. The
    command shows what it will write, asks for confirmation, and verifies that rotator works in the
    scheduler's environment. Repeating the command updates the schedule.

    A scheduled run does not have your shell's variables. If the management key is in a variable, the
    command saves the key in a private file, and changes the configuration to refer to that file.

    With --ping, a service such as Healthchecks or Uptime Kuma alerts you if the runs stop. The command
    saves the URL in a private file, sets `notify.ping`, and sends a first ping.

    \b
    Examples:
      rotator service install
      rotator service install --yes
      rotator service install --ping https://hc-ping.com/UUID

    \b
    Exit codes:
      0  the schedule is installed
      1  you declined, or the verification or the scheduler failed
      2  this program or configuration cannot be scheduled
      3  a daemon or a crontab line already runs this configuration
    """

    def confirm(plan: InstallPlan) -> bool:
        _print_plan(plan)
        return is_confirmed(f"{'Update' if plan.is_update else 'Install'} the schedule?", yes=yes)

    ping_url = None if ping is None else Secret(ping.strip())
    try:
        result = install_schedule(session.load_config, terminal_caller(), confirm, ping_url)
    except CancelledError:
        warn(_NOT_CONFIRMED)
        return exit_codes.FAILURE
    except VerificationError as error:
        for problem in error.problems:
            print_failure(f"in a scheduled run: {problem}")
        print_failure("the verification failed, so no schedule was installed or changed")
        return exit_codes.FAILURE
    verb = "Updated" if result.is_update else "Installed"
    if result.passed_every_check:
        echo(f"{verb} and verified the schedule: rotator runs every 15 minutes.")
    else:
        echo(f"{verb} the schedule: rotator runs every 15 minutes, but has the problems below.")
    if result.key_file is not None:
        echo(f"Saved the management key in {result.key_file}.")
    echo(result.log)
    if result.has_pinged:
        echo("Sent a first ping. Confirm that the switch shows it: a wrong URL may get no error.")
        echo("Set the switch to alert you after an hour without a ping.")
    if not result.has_destinations:
        echo("To be notified of problems, run `rotator notify add`.")
    for warning in result.warnings:
        warn(warning)
    return exit_codes.DONE


@service.command()
@_yes_option
@pass_session
def remove(session: CliSession, *, yes: bool) -> int:
    """Remove the schedule that `rotator service install` wrote.

    Keys, the configuration, running applications and other crontab lines stay as they are.

    \b
    Examples:
      rotator service remove
      rotator service remove --yes
    """

    def confirm(descriptions: Sequence[str]) -> bool:
        for description in descriptions:
            echo(f"This removes {description}.")
        warn_about_disabled_keys(session.config_path, terminal_caller())
        return is_confirmed("Remove the schedule?", yes=yes)

    try:
        result = remove_schedule(session.config_path, confirm)
    except CancelledError:
        warn(_NOT_CONFIRMED)
        return exit_codes.FAILURE
    if result.removed:
        echo("Removed the schedule. Applications keep their keys.")
    else:
        echo(f"No schedule is installed for {session.config_path}.")
    for warning in result.warnings:
        warn(warning)
    return exit_codes.DONE


def _print_plan(plan: InstallPlan) -> None:
    """Print the exact text of the entry, the other changes and the warnings."""
    for destination, text in plan.texts.items():
        echo(f"This will be written to {destination}:")
        echo()
        for line in text.expandtabs(2).splitlines():
            echo(f"  {line}".rstrip(), wrap=False)
        echo()
    for note in plan.notes:
        echo(note)
    for warning in plan.warnings:
        warn(warning)
