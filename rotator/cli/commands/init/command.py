"""``rotator init``: write a first configuration for the keys that are already in Vault."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import click
from click.core import ParameterSource

from rotator.cli import exit_codes
from rotator.cli.app import CliSession, report_error
from rotator.cli.commands.init.console import TerminalConsole
from rotator.cli.commands.init.prompts import TerminalPrompts
from rotator.cli.commands.init.summary import print_next_steps, print_summary
from rotator.cli.common.session import pass_session
from rotator.cli.common.standalone import (
    MANAGEMENT_KEY_ENV_VAR,
    base_url_option,
    exit_on_service_error,
)
from rotator.cli.config_lookup import UserConfigError, set_user_config
from rotator.cli.output import echo, warn
from rotator.errors import ServiceError
from rotator.services.init.access import fetch_account_keys, resolve_access
from rotator.services.init.files import ConfigWriteError, validate_config_path
from rotator.services.init.search import SearchIncompleteError
from rotator.services.init.workflow import InitRequest, create_configuration


@click.command()
@click.argument("paths", nargs=-1, metavar="[PATH...]")
@click.option(
    "--from", "start", metavar="PATH", help="Resume an interrupted search at this secret."
)
@base_url_option(help="The URL of the OpenRouter API.")
@click.option("--yes", is_flag=True, help="Do not prompt. Use the default answers.")
@pass_session
@click.pass_context
def init(
    ctx: click.Context,
    session: CliSession,
    *,
    paths: tuple[str, ...],
    start: str | None,
    base_url: str,
    yes: bool,
) -> int:
    """Find your OpenRouter keys in Vault, and write a configuration file for them.

    Each Vault field that contains a key of your account becomes a target, whose key rotator will
    rotate. The command searches below each PATH, such as secret/apps, or by default in every KV
    engine that your token can list. It writes config.toml in the current directory, or the file given
    with --config, and makes that file your default configuration if you have none.

    The command changes nothing in Vault or at OpenRouter. It does read every secret that it searches,
    so expect these reads in Vault's audit log.

    It takes the OpenRouter management key from OPENROUTER_MANAGEMENT_KEY, and connects to Vault with
    the same variables as the `vault` or `bao` command, such as VAULT_ADDR and VAULT_TOKEN. It prompts
    for anything that is missing.

    \b
    Examples:
      rotator init
      rotator init secret/apps
      rotator --config ./config.toml init --yes secret/apps/billing
    """
    source = ctx.find_root().get_parameter_source("path")
    file = (
        Path("config.toml") if source is ParameterSource.DEFAULT else session.config_path
    ).absolute()
    validate_config_path(file)  # before any prompt, and before a search that may take minutes
    prompts = TerminalPrompts() if not yes and sys.stdin.isatty() else None
    access = resolve_access(
        os.environ,
        base_url=base_url,
        key_variable=MANAGEMENT_KEY_ENV_VAR,
        prompts=prompts,
        warn=warn,
    )
    session.set_up_standalone_logs()
    with exit_on_service_error():
        keys = fetch_account_keys(access, warn)
    request = InitRequest(file, paths, resume_from=start, accept_defaults=yes)
    console = TerminalConsole(file, base_url)
    try:
        result = create_configuration(request, access, keys, console, prompts)
    except SearchIncompleteError as error:
        warn(str(error))
        return exit_codes.FAILURE
    except ConfigWriteError as error:
        for line in error.text.splitlines():
            echo(line, wrap=False)
        warn(f"{error}; the configuration is printed above")
        return exit_codes.USAGE
    except ServiceError as error:
        if not error.advice:
            return report_error(error)
        warn(access.reword_error(str(error)))
        return exit_codes.FAILURE
    print_summary(file, result)
    # A resumed search writes only a part of the configuration, which must not become the default.
    is_found = source is ParameterSource.ENVIRONMENT or (start is None and _set_default(file))
    print_next_steps(file, result, access, config_is_found=is_found)
    if result.resume_hint is not None:
        warn(result.resume_hint)
        return exit_codes.FAILURE
    return exit_codes.DONE


def _set_default(file: Path) -> bool:
    """Make the file this user's default configuration, and return whether commands will find it."""
    try:
        link = set_user_config(file, os.environ)
    except UserConfigError as error:
        echo(f"Commands do not use this configuration by default, because {error}.")
        return False
    if link is not None:
        echo(f"It is now your default configuration, through the link {link}.")
    return True
