"""The file in which a command lets a daemon load its edit of the configuration, and no other edit.

It lies beside the configuration, so that it reaches a daemon of any user and in any container. A
signal would not, and a request in the store would need a permission that an operator's login lacks.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from rotator.config import Config
from rotator.regular_files import read_regular_file, write_atomically


def locate_approval(config_file: Path) -> Path:
    file = Path(os.path.realpath(config_file))
    return file.with_name(f".{file.name}.reload")


def approve_edit(previous: Config, edited: Config) -> None:
    """Let a daemon that runs exactly `previous` load exactly `edited`. Raises `OSError`."""
    with write_atomically(locate_approval(edited.source)) as file:
        os.fchmod(file.fileno(), 0o644)  # The daemon may have another user.
        file.write(_encode(previous, edited))


def is_approved(running: Config, edited: Config) -> bool:
    """Return whether a command has made exactly this edit, and the file is untouched since.

    An approval stays for the other replicas. It must not cover a later manual edit of the same kind.
    """
    approval = locate_approval(edited.source)
    expected = _encode(running, edited)
    with suppress(OSError):
        is_current = approval.stat().st_ctime_ns >= edited.source.stat().st_ctime_ns
        return is_current and read_regular_file(approval, len(expected)) == expected
    return False


def remove_approval(config: Config) -> None:
    with suppress(OSError):
        locate_approval(config.source).unlink()


def _encode(previous: Config, edited: Config) -> bytes:
    return f"{previous.digest} {edited.digest}\n".encode()
