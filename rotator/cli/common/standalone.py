"""What a command does that has a management key, and no configuration."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import click

from rotator.cli import exit_codes
from rotator.cli.app import DEFAULT_CONFIG, Session, tell
from rotator.cli.output import warn
from rotator.config import References, SecretSource
from rotator.config.parsers import safe_url
from rotator.core.keys.model import MANAGEMENT
from rotator.errors import Refused, ServiceError, Unauthorised
from rotator.secret import Secret
from rotator.services.standalone import StandaloneAccess

VARIABLE = "OPENROUTER_MANAGEMENT_KEY"
USUAL_URL = "https://openrouter.ai/api/v1"


def safe_address(value: str) -> str:
    try:
        return safe_url(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


key_file_option = click.option(
    "--key-file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Read the management key from this file, and do without a configuration.",
)
base_url_option = partial(
    click.option, "--base-url", type=safe_address, metavar="URL", default=USUAL_URL
)


def has_configuration(session: Session) -> bool:
    """Tell whether to use a configuration. One that was named must be there.

    The machine's own may be for other users: then a management key in the environment will do.
    """
    mode = os.R_OK if VARIABLE in os.environ else os.F_OK
    return str(session.path) != DEFAULT_CONFIG or os.access(session.path, mode)


def key_source(key_file: Path | None) -> SecretSource:
    return SecretSource(file=key_file.absolute()) if key_file else SecretSource(env=VARIABLE)


def read_management_key(session: Session, key_file: Path | None) -> Secret:
    """Set up the logs without a configuration, and read the key from its file or variable."""
    if key_file is None and VARIABLE not in os.environ:
        told = f"set {VARIABLE}, or name a file with --key-file"
        raise click.UsageError(f"there is no management key: {told}")
    session.set_up_standalone_logs()
    return References(os.environ).read(key_source(key_file), "the management key")


def read_standalone_access(
    session: Session, base_url: str, key_file: Path | None
) -> StandaloneAccess:
    """Return what a service needs to reach OpenRouter without a configuration."""
    return StandaloneAccess(base_url, read_management_key(session, key_file), key_source(key_file))


@contextmanager
def explained() -> Iterator[None]:
    """End the command with what to do if OpenRouter does not answer, or refuses the management key."""
    try:
        yield
    except (Refused, Unauthorised) as error:
        more = "" if error.to_do else f"; use a management key that may do that: {MANAGEMENT}"
        warn(f"{error}{more}")
        click.get_current_context().exit(exit_codes.ATTENTION)
    except ServiceError as error:
        click.get_current_context().exit(tell(error))
