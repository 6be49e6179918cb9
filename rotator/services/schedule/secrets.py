"""Deals with the secrets that a scheduled run lacks, because it has none of the shell's variables."""

import os
import shlex
from pathlib import Path

from rotator.adapters.notify import find_ping_url_problem
from rotator.config import Config, SecretResolver
from rotator.config.generator import render_string
from rotator.errors import ConfigurationError
from rotator.secret import Secret
from rotator.services.common.config_file import ensure_replaceable
from rotator.services.common.errors import ChangeRefusedError
from rotator.services.generate.references import find_secret_references, format_setting
from rotator.services.schedule.secret_files import (
    SecretEdit,
    ensure_applicable,
    ensure_storable_url,
)
from rotator.services.setup.files import MANAGEMENT_KEY_FILE, locate_key_directory
from rotator.structs import Frozen

_MANAGEMENT_KEY = ("openrouter", "management_key")
_PING = ("notify", "ping")


class KeyMove(Frozen):
    """The move of the management key from an environment variable to a private file.

    Attributes:
        directory: where the key's file is created.
    """

    edit: SecretEdit
    variable: str
    directory: Path

    def describe(self) -> str:
        return (
            f"A scheduled run cannot read {self.variable}, so the management key will be saved in "
            f"a private file in {self.directory}, and the configuration will refer to it."
        )


def plan_key_move(config: Config) -> KeyMove | None:
    """Return the move that the management key needs, or None if the key is not in a variable.

    Raises:
        ConfigurationError: the variable is not set, or the configuration cannot be changed.
    """
    source = config.openrouter.management_key
    if source.env is None:
        return None
    key = SecretResolver(os.environ).read(source, format_setting(_MANAGEMENT_KEY))
    try:
        ensure_replaceable(config.source)
    except ChangeRefusedError as error:
        cause = f"a scheduled run needs the management key in a file, and not in {source.env}"
        raise ConfigurationError((cause, str(error))) from None
    edit = SecretEdit(config.source, _MANAGEMENT_KEY, MANAGEMENT_KEY_FILE, key)
    return KeyMove(edit, source.env, locate_key_directory())


def plan_ping(config: Config, url: Secret) -> SecretEdit:
    """Return the change that sets `notify.ping`, or raise `ConfigurationError`."""
    ensure_storable_url(url)
    if problem := find_ping_url_problem(url):
        raise ChangeRefusedError(problem)
    edit = SecretEdit(config.source, _PING, "ping-url", url)
    ensure_applicable(edit, config)
    return edit


def describe_missing_secrets(config: Config, *, is_ping_replaced: bool) -> dict[str, str]:
    """Return, by setting, advice for each other secret that a run needs and only this process has."""
    advice = {}
    for path, source in find_secret_references(config).items():
        is_moved = path == _MANAGEMENT_KEY and source.env is not None
        is_moved |= path == _PING and is_ping_replaced
        is_used = path[0] != "http"  # only the daemon serves HTTP
        if not is_used or is_moved or not (source.env or source.credential):
            continue
        setting = format_setting(path)
        file = locate_key_directory() / f"{config.instance}-{setting.replace('.', '-')}"
        missing = f"credential {source.credential}"
        command = ""
        if source.env:
            missing = f"variable {source.env}"
            save = f"printenv {shlex.quote(source.env)} > {shlex.quote(str(file))}"
            command = f" with `(umask 077; mkdir -p {shlex.quote(str(file.parent))}; {save})`"
        advice[setting] = (
            f"{setting}: a scheduled run does not have the {missing}. Save the secret in a private "
            f"file{command}, and change that setting in {config.source} to "
            f"`{{ file = {render_string(file)} }}`"
        )
    return advice
