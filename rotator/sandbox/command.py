"""``python -m sandbox``: a simulated OpenRouter and a simulated Vault on this machine."""

from __future__ import annotations

import signal
import threading
from pathlib import Path

import click

from rotator.sandbox.config import CONFIG_FILE_NAME, write_config
from rotator.sandbox.demo.command import demo
from rotator.sandbox.server import Sandbox

OUTPUT_DIRECTORY = "try-out"
USER_SETTINGS_MARKER = "\n# From here on, this file stays as it is when the sandbox starts again.\n"
"""Separates the generated part of the configuration from the part that the user may edit.

Existing files are split at this exact text, so changing it would discard the user's edits.
"""
SETTINGS = """
[daemon]
heartbeat = "1s"
adopt_over = "0s"

[policy.standard]
every = "1m"
min_age = "1s"
grace = "10s"
drain = { quiet_for = "5s", deadline = "30s", then = "disable", evidence = "usage" }
quarantine = "10s"

[[target]]
name = "billing-api"
secret = "secret/apps/billing"
field = "OPENROUTER_API_KEY"

[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/customer-keys/{member}"
key = { limit = 5.0, limit_reset = "monthly" }
max_limit = 500.0

[group.plan.free]
limit = 2.0

[group.plan.pro]
limit = 50.0
"""


@click.group(
    invoke_without_command=True,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.option("--openrouter-port", type=click.IntRange(0, 65535), default=0, show_default="free")
@click.option("--vault-port", type=click.IntRange(0, 65535), default=0, show_default="free")
@click.option("--no-vault", is_flag=True, help="Simulate OpenRouter only, and write no files.")
@click.option("--management-key", metavar="KEY", help="Use this key instead of a random one.")
@click.pass_context
def sandbox(
    ctx: click.Context,
    *,
    openrouter_port: int,
    vault_port: int,
    no_vault: bool,
    management_key: str | None,
) -> None:
    """Simulate OpenRouter and Vault on this machine, to try rotator without an account.

    Writes a rotator configuration to the directory try-out, and serves until you press Ctrl-C.
    Keys and secrets are kept in memory only, so they are lost when the sandbox stops.

    \b
    Examples:
      python -m sandbox
      python -m sandbox --openrouter-port 8081 --vault-port 8200
      python -m sandbox demo             watch rotator replace keys, for half a minute
    """
    if ctx.invoked_subcommand is not None:
        return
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
        reason = error.strerror or error
        raise click.ClickException(f"cannot listen on port {ports or 'any'}: {reason}") from None
    with services:
        click.echo(f"OpenRouter      {services.openrouter_url}")
        click.echo(f"Management key  {services.management_key}")
        if not no_vault:
            folder = Path(OUTPUT_DIRECTORY).absolute()
            folder.mkdir(exist_ok=True)
            previous_config = folder / CONFIG_FILE_NAME
            user_settings = (
                previous_config.read_text("utf-8").partition(USER_SETTINGS_MARKER)[2]
                if previous_config.exists()
                else ""
            )
            config = write_config(
                services, folder, USER_SETTINGS_MARKER + (user_settings or SETTINGS)
            )
            click.echo(f"Vault           {services.vault_url}")
            click.echo(f"Vault token     {services.vault_token}")
            click.echo("\nIn another terminal:")
            click.echo(f"  export ROTATOR_CONFIG={config}")
            click.echo("  rotator check")
        click.echo("\nServing until Ctrl-C.")
        stopped.wait()


sandbox.add_command(demo)
