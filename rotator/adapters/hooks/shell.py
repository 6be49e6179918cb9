"""Keeps a hook's script out of its shell's arguments, and finds a restart's shell by a mark there."""

import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_SCRIPT_VARIABLE = "ROTATOR_SCRIPT"
_RUN_SCRIPT = f'eval "unset {_SCRIPT_VARIABLE}; ${_SCRIPT_VARIABLE}"'

_PROCESSES = Path("/proc")
_PS = Path("/bin/ps")
"""Only for a system without `/proc`. It is part of macOS, but slim Linux images lack it."""
_PS_TIMEOUT_SECONDS = 10


def wrap_script(command: tuple[str, ...], mark: str) -> tuple[tuple[str, ...], dict[str, str]]:
    """Return a command's arguments and additional variables. Only a shell's script is changed.

    The script moves into a variable, because its own `pkill -f PATTERN` would find the pattern in
    the shell's arguments, and kill the shell. Those arguments then end with `mark`, if there is one.
    """
    *shell, script = command
    if len(shell) != 2 or not re.fullmatch(r"(.*/)?(ba|da|z)?sh -[a-z]*c", " ".join(shell)):
        return command, {}
    wrapper = _RUN_SCRIPT
    if mark:
        # A shell loses its mark if a program replaces it, as with `exec` or as its last command.
        if re.search(r"\bexec\b", script):
            wrapper = shlex.join((*shell, wrapper))
        wrapper += f"; exit # {mark}"
    return (*shell, wrapper), {_SCRIPT_VARIABLE: script}


def find_marked_shells(mark: str) -> set[int]:
    """Return the ids of the running shells that have a mark, which are also their groups' ids.

    The mark, unlike a remembered id, cannot pass to another process. Use the result immediately.
    """
    shells = set()
    with suppress(OSError, subprocess.SubprocessError):
        for pid, arguments in _list_session_leaders():
            if arguments.rstrip(b"\0 ").endswith(f"; exit # {mark}".encode()):
                shells.add(pid)
    return shells


def _list_session_leaders() -> Iterator[tuple[int, bytes]]:
    """Yield ids and arguments. This omits a subshell in the background, which has the same mark."""
    if (_PROCESSES / "self/cmdline").exists():
        for process in _PROCESSES.iterdir():
            with suppress(OSError):  # The process has ended, or is hidden.
                if _is_session_leader(process.name):
                    yield int(process.name), (process / "cmdline").read_bytes()
        return
    command = (_PS, "-Aww", "-o", "pid=", "-o", "args=")
    listing = subprocess.run(command, capture_output=True, timeout=_PS_TIMEOUT_SECONDS, check=False)
    for pid, arguments in re.findall(rb"(?m)^ *(\d+) (.*)", listing.stdout):
        with suppress(OSError):
            if _is_session_leader(pid.decode()):
                yield int(pid), arguments


def _is_session_leader(pid: str) -> bool:
    return pid.isdecimal() and os.getsid(int(pid)) == int(pid)
