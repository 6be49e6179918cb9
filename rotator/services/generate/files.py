"""Generated files, and writing them into a directory."""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from rotator.errors import RotatorError
from rotator.regular_files import write_atomically
from rotator.resources import find_shipped_file
from rotator.structs import Frozen

_PUBLIC_FILE = 0o644
_PUBLIC_EXECUTABLE = 0o755


class GeneratedFile(Frozen):
    """A file without secrets. `name` is relative to the output directory."""

    name: str
    text: str

    @property
    def mode(self) -> int:
        """Readable by everyone whatever the umask, because the service has a user of its own.

        A file that starts with ``#!`` is also executable.
        """
        return _PUBLIC_EXECUTABLE if self.text.startswith("#!") else _PUBLIC_FILE


def read_shipped_file(source: str, name: str) -> GeneratedFile:
    """Return the shipped file `source`, to be written as `name`."""
    return GeneratedFile(name, find_shipped_file(source).read_text(encoding="utf-8"))


def read_examples() -> list[GeneratedFile]:
    """Return all shipped examples."""
    root = find_shipped_file("examples")
    return [
        GeneratedFile(str(path.relative_to(root)), path.read_text(encoding="utf-8"))
        for path in sorted(root.rglob("*"))
        if path.is_file() and "__pycache__" not in path.parts
    ]


def write_files(
    files: Sequence[GeneratedFile], directory: Path, *, overwrite: bool
) -> Iterator[tuple[Path, bool]]:
    """Write files into a directory. Yield each path, and whether the file had to be written.

    A file that already has the right content is left alone. Because this is a generator, nothing is
    checked or written until it is iterated.

    Raises:
        RotatorError: a file cannot be written. Or a different file exists and `overwrite` is
            false, in which case no file is written.
    """
    path = directory
    try:
        outdated = {directory / file.name for file in files if not _is_current(file, directory)}
        conflicts = sorted(str(path) for path in outdated if os.path.lexists(path))
        if conflicts and not overwrite:
            raise RotatorError(
                f"nothing was written, because a different file exists: {', '.join(conflicts)}; "
                "add --force to overwrite"
            )
        for file in files:
            path = directory / file.name
            if path in outdated:
                _replace_file(path, file)
            yield path, path in outdated
    except OSError as error:
        hint = "; run the command as root" if isinstance(error, PermissionError) else ""
        raise RotatorError(f"cannot write {path}: {error.strerror}{hint}") from None


def _is_current(file: GeneratedFile, directory: Path) -> bool:
    """Return whether the directory has this file with the same content. Ignores the mode."""
    path = directory / file.name
    return path.is_file() and path.read_bytes() == file.text.encode()


def _replace_file(path: Path, file: GeneratedFile) -> None:
    """Replace a file atomically, because a shell may be executing the wrapper at this moment.

    Missing parent directories are created, and are readable by everyone.
    """
    for directory in reversed(path.parents):
        if not directory.exists():
            directory.mkdir()
            directory.chmod(_PUBLIC_EXECUTABLE)
    with write_atomically(path) as staged:
        os.fchmod(staged.fileno(), file.mode)
        staged.write(file.text.encode())
