"""Finds the command with which a scheduler starts this installation of rotator."""

from __future__ import annotations

import os
import sys
import sysconfig
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import rotator

_CACHE_DIRECTORIES = frozenset({".cache", "Caches"})


@dataclass(frozen=True, slots=True)
class Program:
    """This installation.

    Attributes:
        command: the words that start it. The first is an absolute path.
        files: the other files that decide which code runs.
        directories: the directories from which it imports code.
    """

    command: tuple[str, ...]
    files: tuple[Path, ...] = ()
    directories: tuple[Path, ...] = ()

    @property
    def is_temporary(self) -> bool:
        """Whether the installation is in a cache, as with `pipx run` and `uvx`."""
        return not _CACHE_DIRECTORIES.isdisjoint(Path(self.command[0]).parts)


def locate_program() -> Program:
    """Return the running installation.

    Links are not resolved. pipx, uv and Homebrew keep their link in place when they rebuild or move
    the environment behind it, so such a link is preferred to the script itself.
    """
    interpreter = Path(sys.executable)
    package = Path(rotator.__file__).parent
    files = (interpreter, Path(sys.prefix, "pyvenv.cfg"), Path(os.__file__))
    directories = (package, Path(sysconfig.get_path("purelib")))
    scripts = (Path(sys.argv[0]).absolute(), interpreter.with_name("rotator"))
    if (script := next(filter(_is_rotator_script, scripts), None)) is None:
        # -P keeps Python from importing a directory named `rotator` in the home directory.
        return Program((str(interpreter), "-P", "-m", "rotator"), files, directories)
    stable = script if script.is_symlink() else next(_find_links(script), script)
    return Program((str(stable),), files, directories)


def _is_rotator_script(path: Path) -> bool:
    return os.access(path, os.X_OK) and path.is_file() and path.resolve().name == "rotator"


def _find_links(script: Path) -> Iterator[Path]:
    """Yield each link to a script that is in a directory of PATH."""
    for directory in map(Path, os.get_exec_path()):
        link = directory / "rotator"
        if link.is_absolute() and os.path.islink(link) and link.resolve() == script.resolve():  # noqa: PTH114 - never raises
            yield link
