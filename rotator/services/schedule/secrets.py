"""Deals with the secrets that a scheduled run lacks, because it has none of the shell's variables."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from rotator.config import Config, SecretResolver, parse
from rotator.config.toml_edit import set_value
from rotator.errors import ConfigurationError, RotatorError
from rotator.secret import Secret
from rotator.services.add.config_file import ensure_replaceable, read_config, write_config
from rotator.services.add.model import AddRefusedError
from rotator.services.generate.references import find_secret_references, format_setting
from rotator.services.init.files import locate_key_directory, save_management_key

_MANAGEMENT_KEY = ("openrouter", "management_key")


@dataclass(frozen=True, slots=True)
class KeyMove:
    """The move of the management key from an environment variable to a private file.

    Attributes:
        text: the configuration before the move.
        directory: where the key's file is created.
    """

    key: Secret
    variable: str
    config: Path
    text: str
    directory: Path

    def describe(self) -> str:
        return (
            f"A scheduled run does not have the variable {self.variable}, so the management key "
            f"will be saved in a private file in {self.directory}, and {self.config} will refer "
            "to that file."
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
        _, text = read_config(config.source) or (None, "")
    except AddRefusedError as error:
        cause = f"a scheduled run needs the management key in a file, and not in {source.env}"
        raise ConfigurationError((cause, str(error))) from None
    return KeyMove(key, source.env, config.source, text, locate_key_directory())


@contextmanager
def move_key_tentatively(move: KeyMove) -> Iterator[Path]:
    """Save the key, refer to it in the configuration, and yield the key's file.

    If the block fails, both steps are undone. Otherwise a mistyped key would stay in the file, and
    correcting the variable would no longer help.

    Raises:
        RotatorError: a file cannot be written.
    """
    with ExitStack() as undo:
        with _explain_failure(f"save the management key in {move.directory}"):
            existing_files = set(move.directory.glob("*"))
            file = save_management_key(move.key)
            if file not in existing_files:
                undo.callback(file.unlink)
            file.chmod(0o600)  # an existing file with the same key may be less private
        text = set_value(move.text, _MANAGEMENT_KEY, {"file": str(file)})
        parse(text.encode(), move.config)
        with _explain_failure(f"change {move.config}"):
            write_config(move.config, text, move.text)
        try:
            yield file
        except BaseException:
            undo_key_file = undo.pop_all()  # the file stays if the configuration still needs it
            with _explain_failure(f"restore {move.config}, which now refers to {file}"):
                write_config(move.config, move.text, text)
            undo_key_file.close()
            raise
        undo.pop_all()


@contextmanager
def _explain_failure(operation: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise RotatorError(f"cannot {operation}: {error.strerror}") from None


def describe_missing_secrets(config: Config) -> Iterator[str]:
    """Yield a warning for each other secret that a run needs, and that only this process has."""
    for path, source in find_secret_references(config).items():
        is_moved = path == _MANAGEMENT_KEY and source.env is not None
        is_used = path[0] != "http"  # only the daemon serves HTTP
        if is_used and not is_moved and (source.env or source.credential):
            missing = f"variable {source.env}" if source.env else f"credential {source.credential}"
            yield (
                f"{format_setting(path)}: a scheduled run does not have the {missing}: save the "
                'secret in a private file, and refer to it with { file = "/PATH" }'
            )
