"""The file in which a command lets a daemon load its edit of the configuration, and no manual edit.

It lies beside the configuration, so that it reaches a daemon of any user and in any container. A
signal would not, and a request in the store would need a permission that an operator's login lacks.

It has the digests of consecutive versions, between which only commands have edited the configuration.
So a daemon catches up even if several commands have run since it last looked.
"""

import os
from contextlib import suppress
from pathlib import Path

from rotator.config import Config
from rotator.regular_files import read_regular_file, write_atomically

_MAX_VERSIONS = 20
_MAX_BYTES = 4096
_HELD = "held"
"""Follows the digests while the last command still delivers a key, which a daemon would do too."""


def locate_approval(config_file: Path) -> Path:
    file = Path(os.path.realpath(config_file))
    return file.with_name(f".{file.name}.reload")


def approve_edit(previous: Config, edited: Config, *, is_held: bool = False) -> None:
    """Let a daemon load `edited` after `previous`. The caller has the lock. Raises `OSError`."""
    versions = list_approved_versions(edited)
    if versions[-1:] != [edited.digest]:
        versions = versions if versions[-1:] == [previous.digest] else [previous.digest]
        versions = [*versions[1 - _MAX_VERSIONS :], edited.digest]
    with write_atomically(locate_approval(edited.source)) as file:
        os.fchmod(file.fileno(), 0o644)  # The daemon may have another user.
        file.write("\n".join((*versions, *[_HELD] * is_held, "")).encode())


def list_approved_versions(config: Config) -> list[str]:
    return [line for line in _read_lines(config) if line != _HELD]


def is_approval_held(config: Config) -> bool:
    """Return whether the command that made this version has not finished its delivery."""
    return _read_lines(config)[-2:] == [config.digest, _HELD]


def is_held_by_later_command(config: Config) -> bool:
    """Return whether a command that has edited this version has not finished its delivery."""
    lines = _read_lines(config)
    return lines[-1:] == [_HELD] and config.digest in lines[:-2]


def is_approved(running: Config, edited: Config) -> bool:
    """Return whether only commands have made these edits, and the file is untouched since.

    An approval stays for the other replicas. It must not cover a later manual edit of the same kind.
    """
    lines = _read_lines(edited)
    with suppress(OSError):
        if running.digest in lines and lines[-1] == edited.digest:
            approved_at = locate_approval(edited.source).stat().st_ctime_ns
            return approved_at >= edited.source.stat().st_ctime_ns
    return False


def remove_approval(config: Config) -> None:
    with suppress(OSError):
        locate_approval(config.source).unlink()


def _read_lines(config: Config) -> list[str]:
    with suppress(OSError):
        content = read_regular_file(locate_approval(config.source), _MAX_BYTES)
        return content.decode(errors="replace").split()
    return []
