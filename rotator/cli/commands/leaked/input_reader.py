"""Reads the whole input of ``leaked``, from a pipe, a file or a paste, without showing it."""

import os
import select
import sys
import termios
from collections.abc import Iterator
from contextlib import contextmanager

import click

from rotator.cli.output import print_notice

MAX_INPUT_BYTES = 16 * 1024 * 1024

_STDIN_NOTICE_SECONDS, _STDIN_TIMEOUT_SECONDS = 1.0, 60.0
"""How long to wait for input on a pipe before printing a notice, and then before failing."""

_PASTE_IDLE_SECONDS = 1.0
"""The pause after Enter that ends the input. Enter alone cannot, as a paste may have many lines."""

# With bracketed paste, a terminal marks both ends of a paste, however slow the connection is.
_ENABLE_BRACKETED_PASTE, _DISABLE_BRACKETED_PASTE = "\x1b[?2004h", "\x1b[?2004l"
_PASTE_START, _PASTE_END = b"\x1b[200~", b"\x1b[201~"

_END_OF_FILE, _KILL_LINE, _ERASE = b"\x04", b"\x15", b"\x7f\x08"


def read_input() -> bytes:
    """Return the bytes pasted at a prompt or, without a terminal, all of standard input.

    Raises:
        click.UsageError: no input arrives, or too much.
    """
    data = _read_paste() if os.isatty(0) else _read_stream()
    if len(data) > MAX_INPUT_BYTES:
        cause = f"the input is larger than {MAX_INPUT_BYTES // 2**20} MiB"
        raise click.UsageError(f"nothing was changed: {cause}. Split the input between lines")
    return data


def discard_late_input() -> bool:
    """Discard text that arrived after the paste, so no shell runs it. Return whether any did."""
    if not os.isatty(0):
        return False
    late = False
    with _hidden_input():
        while _is_stdin_readable(0) and (chunk := os.read(0, 65536)):
            late |= len(chunk.strip()) > len(b"yes")  # not a repeated answer to a question
    return late


def _read_stream() -> bytes:
    """Return the bytes of piped standard input, up to one more than the limit, to reveal excess."""
    if not _is_stdin_readable(_STDIN_NOTICE_SECONDS):
        print_notice("waiting for the key on standard input")
        if not _is_stdin_readable(_STDIN_TIMEOUT_SECONDS):
            raise click.UsageError(
                f"no key arrived on standard input within {_STDIN_TIMEOUT_SECONDS:.0f} s"
            )
    with open(0, "rb", closefd=False) as stream:
        return stream.read(MAX_INPUT_BYTES + 1)


def _read_paste() -> bytes:
    """Return hidden terminal input, read until Enter is followed by a pause, or until Ctrl-D.

    Input beyond the size limit is consumed too, so that the shell does not execute it.
    """
    data, tail, in_paste = bytearray(), b"", False
    with _hidden_input(), _bracketed_paste():
        click.echo("Paste the leaked key or text (hidden), then press Enter: ", nl=False, err=True)
        while _is_stdin_readable(
            _PASTE_IDLE_SECONDS if tail.endswith(b"\n") and not in_paste else None
        ):
            chunk = os.read(0, 65536)
            if len(data) <= MAX_INPUT_BYTES:
                data += chunk
            tail = tail[-len(_PASTE_START) :] + chunk  # a marker may arrive in two parts
            if _PASTE_START in tail or _PASTE_END in tail:
                in_paste = tail.rfind(_PASTE_START) > tail.rfind(_PASTE_END)
            if not chunk or chunk.endswith(_END_OF_FILE):
                break
    return bytes(data) if len(data) > MAX_INPUT_BYTES else apply_line_editing(bytes(data))


def apply_line_editing(typed: bytes) -> bytes:
    """Return the input with Backspace and Ctrl-U applied, and without paste markers or Ctrl-D."""
    for control in (_PASTE_START, _PASTE_END, _END_OF_FILE):
        typed = typed.replace(control, b"")
    lines = []
    for line in typed.split(b"\n"):
        edited = bytearray()
        for byte in line.rpartition(_KILL_LINE)[2]:
            if byte in _ERASE:
                del edited[-1:]
            else:
                edited.append(byte)
        lines.append(edited)
    return b"\n".join(lines)


def _is_stdin_readable(seconds: float | None) -> bool:
    """Wait up to `seconds`, or forever if None, and return whether input or its end has arrived."""
    return bool(select.select([0], [], [], seconds)[0])


@contextmanager
def _hidden_input() -> Iterator[None]:
    """Turn off the terminal's echo, and its line editing, which truncates lines at 4,096 bytes."""
    saved, hidden = termios.tcgetattr(0), termios.tcgetattr(0)
    hidden[3] &= ~(termios.ECHO | termios.ICANON)
    hidden[6][termios.VMIN], hidden[6][termios.VTIME] = 1, 0
    termios.tcsetattr(0, termios.TCSANOW, hidden)
    try:
        yield
    finally:
        termios.tcsetattr(0, termios.TCSANOW, saved)


@contextmanager
def _bracketed_paste() -> Iterator[None]:
    """Have the terminal mark the start and end of a paste inside the block, if it can."""
    supported = sys.stderr.isatty() and os.environ.get("TERM", "dumb") != "dumb"
    click.echo(_ENABLE_BRACKETED_PASTE if supported else "", nl=False, err=True)
    try:
        yield
    finally:
        click.echo(_DISABLE_BRACKETED_PASTE if supported else "", err=True)
