"""``rotator sandbox``: serve a simulated OpenRouter and a simulated Vault on this machine."""

import re
import shlex
import signal
import threading
from pathlib import Path

import click

from rotator.cli import exit_codes
from rotator.cli.common.standalone import MANAGEMENT_KEY_ENV_VAR
from rotator.cli.output import escape_controls, warn
lazy from rotator.sandbox.sample_spending import add_sample_spending
lazy from rotator.sandbox.samples import (
    create_trial_directory,
    write_sample_config,
    write_sample_env_file,
)
lazy from rotator.sandbox.server import Sandbox

_OUTPUT_DIRECTORY = "try-out"


def _port_option(name: str, service: str) -> click.Option:
    """Build the `click.Option` for a simulated service's port. The default, 0, is any free port."""
    return click.Option(
        [name],
        type=click.IntRange(0, 65535),
        default=0,
        metavar="PORT",
        help=f"The port of the simulated {service}. Default: any free port.",
    )


def _list_setup_commands(directory: Path) -> list[str]:
    """Return the commands that keep a trial's configuration and store inside `directory`."""
    return [
        f"  cd {shlex.quote(str(directory))}",
        '  export ROTATOR_CONFIG="$PWD/config.toml" XDG_DATA_HOME="$PWD"',
        f'  export {MANAGEMENT_KEY_ENV_VAR}="$(cat ../management-key)"',
    ]


def _parse_cost(value: str) -> float:
    if not re.fullmatch(r"\$?(\d{1,4}(\.\d*)?|\.\d+)", value, re.ASCII):
        raise click.BadParameter("must be an amount from 0 to 9,999, such as 0.50")
    return float(value.removeprefix("$"))


@click.command(
    params=[_port_option("--openrouter-port", "OpenRouter"), _port_option("--vault-port", "Vault")]
)
@click.option("--no-vault", is_flag=True, help="Simulate only OpenRouter, and write no files.")
@click.option("--management-key", metavar="KEY", help="Use this key instead of a random one.")
@click.option(
    "--sample-spending", is_flag=True, help="Add 30 keys with a month of made-up spending."
)
@click.option(
    "--request-cost",
    type=_parse_cost,
    metavar="DOLLARS",
    help="What each paid request costs, to rehearse a limit or an invoice.  [default: 0.00001]",
)
def sandbox(
    *,
    openrouter_port: int,
    vault_port: int,
    no_vault: bool,
    management_key: str | None,
    sample_spending: bool,
    request_cost: float | None,
) -> int:
    """Simulate OpenRouter and Vault, to try rotator without an account.

    The command writes a sample .env file and a sample configuration to the directory try-out,
    prints the commands to run in another terminal, and serves until you press Ctrl-C. The services
    listen only on 127.0.0.1. Their keys and secrets are lost when the sandbox stops.

    \b
    Examples:
      rotator sandbox
      rotator sandbox --sample-spending
      rotator sandbox --request-cost 0.50
      rotator sandbox --openrouter-port 8081 --vault-port 8200
    """
    stopped = threading.Event()
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signal_number, lambda *_: stopped.set())
    try:
        services = Sandbox(
            openrouter_port=openrouter_port,
            vault_port=vault_port,
            with_vault=not no_vault,
            management_key=management_key,
        )
    except OSError as error:
        ports = " or ".join(str(port) for port in (openrouter_port, vault_port) if port)
        warn(
            f"cannot listen on port {ports or 'any'}: {error.strerror or error}; "
            "choose another port"
        )
        return exit_codes.FAILURE
    if request_cost is not None:
        services.account.completion_cost = request_cost
    if sample_spending:
        add_sample_spending(services.account, services.management_key)
    with services:
        lines = [
            f"OpenRouter      {services.openrouter_url}",
            f"Management key  {services.management_key}",
        ]
        if not no_vault:
            folder = Path(_OUTPUT_DIRECTORY).absolute()
            try:
                config = write_sample_config(services, folder)
                env_file = write_sample_env_file(services, folder)
                monitor = create_trial_directory(folder, "monitor") if sample_spending else None
            except OSError as error:
                warn(
                    f"cannot write the sample files to {folder}: {error.strerror}; "
                    "run `rotator sandbox` in another directory"
                )
                return exit_codes.FAILURE
            lines += [
                f"Vault           {services.vault_url}",
                f"Vault token     {services.vault_token}",
                "",
                "To rotate the key in a sample .env file, run this in another terminal:",
                *_list_setup_commands(env_file.parent),
                f"  rotator add {env_file.name} --restart 'echo restarted' --yes \\",
                f"    --base-url {services.openrouter_url}",
                "  rotator rotate chatbot",
                f"  cat {env_file.name}",
                "",
                "Or, to rotate a key in the simulated Vault:",
                f"  export ROTATOR_CONFIG={shlex.quote(str(config))}",
                "  rotator check",
                "  rotator run --once",
                "  rotator rotate billing-api",
            ]
            if monitor is not None:
                lines += [
                    "",
                    "To see the sample spending, and then the status page at http://127.0.0.1:9464/:",
                    *_list_setup_commands(monitor),
                    f"  rotator init --monitor --store store --base-url {services.openrouter_url}",
                    "  rotator spend --by day",
                    "  rotator spend --by model",
                    "  rotator run",
                ]
        for line in (*lines, "", "Serving until Ctrl-C."):
            click.echo(escape_controls(line))  # `echo` would mask the simulated management key
        stopped.wait()
    return exit_codes.DONE
