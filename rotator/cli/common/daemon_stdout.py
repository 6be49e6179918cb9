"""Finds the daemon's standard output, so that a command's audit events get into the same log.

In a container only the output of the first process is collected, and not that of ``podman exec``.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from rotator.cli.app import DEFAULT_CONFIG_PATH, normalize_args


def open_daemon_stdout(config: Path) -> BinaryIO | None:
    """Open the standard output of a ``rotator run`` of this user with this configuration file.

    None if there is none, or if its output is neither a pipe nor a terminal. Only in those do the
    lines of several processes never mix.
    """
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has ended, or belongs to somebody else
            process = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                if _is_daemon(process, config):
                    return _open_process_stdout(process)
            finally:
                os.close(process)
    return None


def _is_daemon(process: int, config: Path) -> bool:
    """Tell whether a process, given as its directory in /proc, is such a daemon."""
    if os.fstat(process).st_uid != os.geteuid():
        return False
    if not os.path.samestat(os.stat("exe", dir_fd=process), Path("/proc/self/exe").stat()):
        return False
    variables = (each.partition("=") for each in _read_proc_strings(process, "environ"))
    path = parse_daemon_config_path(
        _read_proc_strings(process, "cmdline"), {name: text for name, _, text in variables}
    )
    if path is None:
        return False
    # Its names may mean other files than ours, if it runs in a container.
    seen = f"root{path}" if path.startswith("/") else f"cwd/{path}"
    return os.path.samestat(os.stat(seen, dir_fd=process), config.stat())


def parse_daemon_config_path(command: Sequence[str], environment: Mapping[str, str]) -> str | None:
    """Return the configuration file of a command line, or None if it does not start a daemon."""
    match command:
        case [_, "-m", "rotator", *rest]:
            pass
        case [_, program, *rest] if Path(program).name == "rotator":
            pass
        case _:
            return None
    path, rest = environment.get("ROTATOR_CONFIG") or DEFAULT_CONFIG_PATH, normalize_args(rest)
    while rest and rest[0].startswith("--"):
        option, given, value = rest.pop(0).partition("=")
        if not given and rest:
            value = rest.pop(0)
        if option == "--config":
            path = value
    return path if rest == ["run"] else None


def _open_process_stdout(process: int) -> BinaryIO | None:
    mode = os.stat("fd/1", dir_fd=process).st_mode
    if not (stat.S_ISFIFO(mode) or stat.S_ISCHR(mode)):
        return None
    flags = os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
    output = os.fdopen(os.open("fd/1", flags, dir_fd=process), "wb", buffering=0)
    if stat.S_ISFIFO(mode) or output.isatty():
        return output
    output.close()
    return None


def _read_proc_strings(process: int, name: str) -> list[str]:
    with open(os.open(name, os.O_RDONLY | os.O_CLOEXEC, dir_fd=process), "rb") as file:  # noqa: PTH123
        return [os.fsdecode(each) for each in file.read().split(b"\0")[:-1]]
