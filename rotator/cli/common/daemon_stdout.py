"""Opens the daemon's standard output, so that a command's audit events reach the same log.

A container runtime collects only the output of the first process, not that of ``podman exec``.
"""

import os
import stat
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from rotator.cli.app import normalize_args
from rotator.cli.config_lookup import find_default_config


def open_daemon_stdout(config_path: Path) -> BinaryIO | None:
    """Open the standard output of this user's ``rotator run`` with the given configuration file.

    Return None if no such daemon is running, or if its output is neither a pipe nor a terminal.
    With any other kind of file, lines from several processes could be interleaved.
    """
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # the process has exited, or belongs to another user
            # Use one descriptor for the check and the open, in case the process id is reused.
            proc_fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                if _is_daemon(proc_fd, config_path):
                    return _open_process_stdout(proc_fd)
            finally:
                os.close(proc_fd)
    return None


def _is_daemon(proc_fd: int, config_path: Path) -> bool:
    """Return whether a process is a daemon with our user, interpreter and configuration file.

    Args:
        proc_fd: a descriptor of the process's directory in ``/proc``.
    """
    if os.fstat(proc_fd).st_uid != os.geteuid():
        return False
    if not os.path.samestat(os.stat("exe", dir_fd=proc_fd), Path("/proc/self/exe").stat()):
        return False
    variables = (entry.partition("=") for entry in _read_proc_strings(proc_fd, "environ"))
    path = parse_daemon_config_path(
        _read_proc_strings(proc_fd, "cmdline"), {name: value for name, _, value in variables}
    )
    if path is None:
        return False
    # Resolve the path as the process does: in a container, it may name a different file.
    path_in_proc = f"root{path}" if path.startswith("/") else f"cwd/{path}"
    return os.path.samestat(os.stat(path_in_proc, dir_fd=proc_fd), config_path.stat())


def parse_daemon_config_path(command: Sequence[str], environment: Mapping[str, str]) -> str | None:
    """Return the configuration path of a daemon's command line, or None for any other command."""
    match command:
        case [_, "-m", "rotator", *rest]:
            pass
        case [_, program, *rest] if Path(program).name == "rotator":
            pass
        case _:
            return None
    path = environment.get("ROTATOR_CONFIG") or str(find_default_config(environment))
    rest = normalize_args(rest)
    while rest and rest[0].startswith("--"):
        option, equals_sign, value = rest.pop(0).partition("=")
        if not equals_sign and rest:
            value = rest.pop(0)
        if option == "--config":
            path = value
    return path if rest == ["run"] else None


def _open_process_stdout(proc_fd: int) -> BinaryIO | None:
    """Open and return a process's standard output for non-blocking writes.

    Returns None if that output is neither a pipe nor a terminal.
    """
    mode = os.stat("fd/1", dir_fd=proc_fd).st_mode
    if not (stat.S_ISFIFO(mode) or stat.S_ISCHR(mode)):
        return None
    flags = os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
    output = os.fdopen(os.open("fd/1", flags, dir_fd=proc_fd), "wb", buffering=0)
    if stat.S_ISFIFO(mode) or output.isatty():
        return output
    output.close()
    return None


def _read_proc_strings(proc_fd: int, name: str) -> list[str]:
    """Return the NUL-terminated strings in a ``/proc`` file such as ``cmdline``."""
    with open(os.open(name, os.O_RDONLY | os.O_CLOEXEC, dir_fd=proc_fd), "rb") as file:  # noqa: PTH123
        return [os.fsdecode(raw) for raw in file.read().split(b"\0")[:-1]]
