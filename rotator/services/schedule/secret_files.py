"""Saves a secret in a private file, and makes a setting of the configuration refer to that file."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from rotator.config import Config, parse
from rotator.config.secrets import MAX_SECRET_BYTES
from rotator.config.toml_edit import append_element, set_value
from rotator.config.toml_positions import KeyPath
from rotator.errors import RotatorError
from rotator.secret import Secret
from rotator.services.common.config_file import (
    ensure_replaceable,
    parse_edited,
    read_config,
    refuse_uneditable,
    write_config,
)
from rotator.services.common.errors import ChangeRefusedError
from rotator.services.generate.references import find_secret_references, format_setting
from rotator.services.setup.files import locate_private_file, save_private_file
from rotator.structs import Frozen


class SecretEdit(Frozen):
    """A secret, and the setting that will refer to it.

    Attributes:
        name: the file's name, which gets a number if another secret has that name.
        is_list: whether the reference is appended to the setting, and does not replace it.
    """

    config: Path
    setting: KeyPath
    name: str
    secret: Secret
    is_list: bool = False

    @property
    def file(self) -> Path:
        return locate_private_file(self.name, self.secret)

    def apply(self, text: str, file: Path) -> str:
        """Return the configuration's text with the reference to `file`."""
        references = find_secret_references(parse(text.encode(), self.config))
        # The list may still name a deleted file, whose name the new secret has taken.
        if any(path[:-1] == self.setting and ref.file == file for path, ref in references.items()):
            return text
        edit = append_element if self.is_list else set_value
        return edit(text, self.setting, {"file": str(file)})

    def describe(self, noun: str) -> str:
        """Return a sentence about the change, in which `noun` stands for the secret."""
        return (
            f"{noun} will be saved in the private file {self.file}, and "
            f"`{format_setting(self.setting)}` in {self.config} will refer to that file."
        )


def ensure_storable_url(url: Secret) -> None:
    """Raise `ChangeRefusedError` for a URL that rotator would reject when it reads the file."""
    text = url.reveal()
    if not text:
        raise ChangeRefusedError("no URL was given")
    if len(text) >= MAX_SECRET_BYTES:
        raise ChangeRefusedError(
            f"the URL is too long: it must be below {MAX_SECRET_BYTES:,} bytes"
        )
    if not text.isascii() or not text.isprintable() or " " in text:
        raise ChangeRefusedError(
            "the URL contains a space, a line break or a non-ASCII character: give one URL, and "
            "percent-encode such characters"
        )


def ensure_applicable(edit: SecretEdit, config: Config) -> None:
    """Raise `ChangeRefusedError` if the edit would fail, or if runs could not read the new file."""
    ensure_replaceable(config.source)
    for path in filter(None, (config.source, *config.backend.directories, config.audit.path)):
        # Runs belong to that owner, who cannot read a private file of root's.
        if os.geteuid() == 0 and path.exists() and (owner := path.stat().st_uid):
            raise ChangeRefusedError(
                f"user {owner} owns {path}, and could not read a private file that root saves: run "
                f"the command as that user, or set `{format_setting(edit.setting)}` manually; see "
                "`rotator docs monitoring`"
            )
    with refuse_uneditable(config):
        parse_edited(config, edit.apply(_read_text(config.source), edit.file))


@contextmanager
def save_tentatively(edit: SecretEdit) -> Iterator[Path]:
    """Save the secret, refer to it in the configuration, and yield the secret's file.

    If the block fails, both steps are undone. Otherwise a mistyped secret would stay in the file.

    Raises:
        RotatorError: a file cannot be written.
    """
    previous = _read_text(edit.config)
    with ExitStack() as undo:
        with _explain_failure(f"save the secret in {edit.file}"):
            is_new = not os.path.lexists(edit.file)
            file = save_private_file(edit.name, edit.secret)
            if is_new:
                undo.callback(file.unlink)
            file.chmod(0o600)  # an existing file with the same secret may be less private
        text = edit.apply(previous, file)
        parse(text.encode(), edit.config)
        with _explain_failure(f"change {edit.config}"):
            write_config(edit.config, text, previous)
        try:
            yield file
        except BaseException:
            undo_file = undo.pop_all()  # the file stays if the configuration still needs it
            with _explain_failure(f"restore {edit.config}, which now refers to {file}"):
                write_config(edit.config, previous, text)
            undo_file.close()
            raise
        undo.pop_all()


def _read_text(config: Path) -> str:
    _, text = read_config(config) or (None, "")
    return text


@contextmanager
def _explain_failure(operation: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise RotatorError(f"cannot {operation}: {error.strerror}") from None
