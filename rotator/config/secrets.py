"""Reads the secret that a reference names, each time it is needed, since it may change."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path

from rotator.config.files import MAX_SECRET_BYTES, describe_read_error, read_secret
from rotator.config.parsers import strip_quotes
from rotator.config.schema import SecretSource
from rotator.core.target import SecretRef
from rotator.errors import ConfigurationError, UnauthorizedError
from rotator.secret import Secret

CREDENTIALS_DIRECTORY_VARIABLE = "CREDENTIALS_DIRECTORY"
"""The variable in which systemd names the directory of a service's credentials.

https://systemd.io/CREDENTIALS/
"""


class SecretResolver:
    """Reads secrets from where the configuration says."""

    def __init__(
        self,
        environment: Mapping[str, str],
        read_vault: Callable[[SecretRef], Secret | None] = lambda _: None,
    ) -> None:
        """Take the variables, and what returns a field of a Vault secret, or None if it does not exist."""
        self._environment = environment
        self._read_vault = read_vault

    def read(self, source: SecretSource, setting: str) -> Secret:
        """Return the secret that a reference names, without one final newline, and without quotes around it.

        Of a text with a key of OpenRouter in it, such as ``NAME="sk-or-…"``, that is the key.

        Args:
            setting: the setting's name, for messages, such as ``openrouter.management_key``.

        Raises:
            ConfigurationError: there is no usable secret. The message never contains it.
        """
        told, environment = f"{setting}: {source}", self._environment
        if source.vault is not None:
            found = self._read_vault(source.vault)
            if found is None:
                raise ConfigurationError((f"{told}: does not exist",))
            text = found.reveal()
        elif source.env is not None:
            if source.env not in environment:
                hint = "set this environment variable before you start rotator; sudo passes none on"
                raise ConfigurationError((f"{told}: is not set: {hint}",))
            text = environment[source.env]
        else:
            text = _read_secret_text(_resolve_file_path(source, told, environment), told)
        text = strip_quotes(
            Secret(text.removesuffix("\n").removesuffix("\r")).extract_key().reveal()
        )
        if not text:
            raise ConfigurationError((f"{told}: is empty",))
        if (
            not text.isascii()
            or not text.isprintable()
            or " " in text
            or len(text) > MAX_SECRET_BYTES
        ):
            # It would break the HTTP header, and the library's error would show the secret.
            why = "contains spaces, line breaks or other characters that no key or token has"
            raise ConfigurationError((f"{told}: {why}",))
        return Secret(text)

    def reader(self, source: SecretSource, setting: str) -> Callable[[], Secret]:
        """Return a function that reads a credential for Vault, or raises `UnauthorizedError`."""

        def read() -> Secret:
            try:
                return self.read(source, setting)
            except ConfigurationError as error:
                why = str(error)
            raise UnauthorizedError("vault", "log in", why)

        return read

    def stamp(self, *sources: SecretSource) -> Callable[[], object]:
        """Return a function whose answer changes when one of the files is replaced."""
        return lambda: tuple(_file_stamp(source, self._environment) for source in sources)


def _file_stamp(source: SecretSource, env: Mapping[str, str]) -> object:
    """Follow links, because Kubernetes replaces the link. None if there is no file."""
    try:
        found = _resolve_file_path(source, "", env).stat()
    except (ConfigurationError, OSError):
        return None
    return found.st_dev, found.st_ino, found.st_mtime_ns, found.st_size


def _resolve_file_path(source: SecretSource, told: str, env: Mapping[str, str]) -> Path:
    if source.file is not None:
        return source.file
    folder = env.get(CREDENTIALS_DIRECTORY_VARIABLE)
    if not folder or source.credential is None:
        hint = (
            "was this started by systemd? /usr/local/sbin/rotator runs a command with its secrets"
        )
        raise ConfigurationError((f"{told}: {CREDENTIALS_DIRECTORY_VARIABLE} is not set: {hint}",))
    return Path(folder) / source.credential


def _read_secret_text(file: Path, told: str) -> str:
    try:
        return read_secret(file).decode()
    except OSError as error:
        reason, *to_do = describe_read_error(file, error)
        raise ConfigurationError((f"{told}: {reason}", *to_do)) from None
    except UnicodeDecodeError:
        raise ConfigurationError((f"{told}: is not text",)) from None
