"""Writes the configuration and the files with its secrets. No existing file is overwritten."""

import os
from pathlib import Path

from rotator.config import parse
from rotator.config.schema import AuditConfig
from rotator.core.formatting import iter_numbered_names
from rotator.secret import Secret
from rotator.services.common.errors import InvalidRequestError
from rotator.services.setup.vault_environment import read_text_or_empty

MANAGEMENT_KEY_FILE = "management-key"


class ConfigWriteError(Exception):
    """The configuration file cannot be written.

    Attributes:
        text: the configuration, so that the result of a long search is not lost.
    """

    def __init__(self, message: str, text: str) -> None:
        super().__init__(message)
        self.text = text


def validate_config_path(file: Path, add_commands: str | None = None) -> None:
    """Raise `InvalidRequestError` if the file exists or cannot be created.

    Args:
        add_commands: the commands that extend the configuration in the file, or None if it has to
            be edited manually.
    """
    if os.path.lexists(file):
        advice = (
            f"to add keys to this configuration, run {add_commands}. For another store, choose "
            "another file with --config"
            if add_commands
            else "choose another file with --config. To add keys to this configuration, copy "
            "their [[target]] tables from that other file"
        )
        raise InvalidRequestError(f"{file} already exists, and was not changed: {advice}")
    if not os.access(file.parent, os.W_OK | os.X_OK):
        reason = (
            "you have no permission to write there"
            if file.parent.is_dir()
            else "there is no such directory"
        )
        raise InvalidRequestError(f"cannot write {file}: {reason}")


def locate_key_directory() -> Path:
    """Return the directory in which `save_private_file` creates its files."""
    return Path.home().absolute() / ".config" / "rotator"


def save_private_file(name: str, secret: Secret) -> Path:
    """Write a secret to a file that only its owner can read, and return the file.

    The file is in the home directory, because `git add` could pick it up next to the configuration.
    An existing file with the same secret is reused. If the file has a different secret, a number is
    appended to the name.
    """
    locate_key_directory().mkdir(mode=0o700, parents=True, exist_ok=True)
    while not os.path.lexists(file := locate_private_file(name, secret)):
        try:
            # `O_EXCL` neither overwrites a file nor follows a symbolic link.
            descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        except FileExistsError:
            continue
        with open(descriptor, "w", encoding="utf-8") as stream:  # noqa: PTH123 - a descriptor has no path
            stream.write(secret.reveal() + "\n")
            # The configuration is about to refer to this file, which may be the only copy.
            stream.flush()
            os.fsync(descriptor)
        break
    return file


def locate_private_file(name: str, secret: Secret) -> Path:
    """Return the file that `save_private_file` would reuse or create."""
    for candidate in iter_numbered_names(name):
        file = locate_key_directory() / candidate
        if not os.path.lexists(file):
            return file
        if Secret(read_text_or_empty(file).strip()).sha256() == secret.sha256():
            return file
    raise AssertionError


def choose_audit_path(config_file: Path, folder: Path) -> Path:
    """Return the default audit file for a system-wide setup, or else one in `folder`."""
    default = AuditConfig().path
    assert default is not None
    is_system_wide = config_file.is_relative_to("/etc") and os.access(default.parent, os.W_OK)
    return default if is_system_wide else folder / "audit.jsonl"


def write_config_file(file: Path, text: str) -> None:
    """Create the configuration file, and check that rotator accepts it.

    Raises:
        ConfigWriteError: the file cannot be created.
        ConfigurationError: the configuration was written, but is invalid.
    """
    try:
        with file.open("x", encoding="utf-8") as stream:
            stream.write(text)
    except OSError as error:
        raise ConfigWriteError(f"{file}: cannot be written: {error.strerror}", text) from None
    parse(text.encode(), file)
