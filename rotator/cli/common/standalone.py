"""Options and helpers for commands that can run with a management key but no configuration."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import click
from click.core import ParameterSource

from rotator.cli import exit_codes
from rotator.cli.app import CliSession, report_error
from rotator.cli.config_lookup import (
    DEFAULT_CONFIG_PATH,
    UserConfigError,
    explain_ignored_configs,
    set_user_config,
)
from rotator.cli.output import echo, print_failure, warn
from rotator.config import SecretResolver, SecretSource
from rotator.config.parsers import parse_secure_url
from rotator.core.keys.model import MANAGEMENT_KEYS_URL
from rotator.errors import RejectedError, ServiceError, UnauthorizedError
from rotator.secret import Secret
from rotator.services.common.standalone import NetworkOptions, StandaloneAccess

MANAGEMENT_KEY_ENV_VAR = "OPENROUTER_MANAGEMENT_KEY"
DEFAULT_BASE_URL = "https://openrouter.ai/api/v1"


def parse_base_url(value: str) -> str:
    """Return the validated ``--base-url``. Reject a URL that is unsafe for the management key."""
    try:
        return parse_secure_url(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


key_file_option = click.option(
    "--key-file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Read the OpenRouter management key from this file, and run without a configuration.",
)
base_url_option = partial(
    click.option, "--base-url", type=parse_base_url, metavar="URL", default=DEFAULT_BASE_URL
)


def should_use_configuration(session: CliSession) -> bool:
    """Return whether a command should load the configuration instead of running standalone.

    A path other than the default is always used, so a missing file is an error. The default file is
    used if it exists. However, it may belong to another user: if it is unreadable and a management
    key is in the environment, the command runs standalone. This warns about each default file that
    is ignored.
    """
    mode = os.R_OK if MANAGEMENT_KEY_ENV_VAR in os.environ else os.F_OK
    path = session.config_path
    should_use = str(path) != DEFAULT_CONFIG_PATH or os.access(path, mode)
    if not should_use or os.access(path, os.R_OK):  # otherwise, loading the file reports the cause
        warn_about_ignored_configs(session)
    return should_use


def warn_about_ignored_configs(session: CliSession) -> None:
    """Name each default configuration that is not used, unless the user has named a file."""
    source = click.get_current_context().find_root().get_parameter_source("path")
    if source is ParameterSource.DEFAULT and str(session.config_path) == DEFAULT_CONFIG_PATH:
        for explanation in explain_ignored_configs(os.environ):
            warn(f"{explanation}. If you trust that file, name it with --config")


def management_key_source(key_file: Path | None) -> SecretSource:
    """Return where the management key is read from: `key_file`, or else the environment."""
    if key_file:
        return SecretSource(file=key_file.absolute())
    return SecretSource(env=MANAGEMENT_KEY_ENV_VAR)


def read_management_key(session: CliSession, key_file: Path | None) -> Secret:
    """Set up standalone logging, and return the key from `key_file` or else the environment."""
    if key_file is None and MANAGEMENT_KEY_ENV_VAR not in os.environ:
        advice = f"set {MANAGEMENT_KEY_ENV_VAR}, or use --key-file FILE"
        raise click.UsageError(f"no management key was provided: {advice}")
    session.set_up_standalone_logs()
    return SecretResolver(os.environ).read(management_key_source(key_file), "the management key")


def read_standalone_access(
    session: CliSession, base_url: str, key_file: Path | None, network: NetworkOptions
) -> StandaloneAccess:
    """Return what a service needs to reach OpenRouter without a configuration.

    Also sets up logging. The management key comes from `key_file`, or from the environment if that
    is None.
    """
    return StandaloneAccess(
        base_url, read_management_key(session, key_file), management_key_source(key_file), network
    )


@contextmanager
def exit_on_service_error() -> Iterator[None]:
    """Exit with advice if OpenRouter is unavailable, or rejects the management key or a request."""
    try:
        yield
    except (RejectedError, UnauthorizedError) as error:
        advice = (
            ""
            if error.advice
            else f"; use a management key that has this permission: {MANAGEMENT_KEYS_URL}"
        )
        print_failure(f"{error}{advice}")
        click.get_current_context().exit(exit_codes.ATTENTION)
    except ServiceError as error:
        click.get_current_context().exit(report_error(error))


def ask_hidden(question: str) -> str:
    """Prompt on standard error without echoing the input, and return the input."""
    return str(click.prompt(question, hide_input=True, err=True))


def ask_management_key() -> str:
    """Prompt for a management key that the environment does not provide."""
    return ask_hidden("OpenRouter management key (Settings > Management keys; hidden)")


def set_default(file: Path) -> bool:
    """Make the file this user's default configuration, and return whether commands will find it.

    An existing default is not replaced. Prints the link that was created, or why there is none.
    """
    try:
        link = set_user_config(file, os.environ)
    except UserConfigError as error:
        echo(f"Commands do not use this configuration by default, because {error}.")
        return False
    if link is not None:
        echo(f"Commands now use this configuration by default, through the link {link}.")
    return True
