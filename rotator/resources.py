"""Finds the files that ship with rotator: the manual, deployment files and examples."""

from pathlib import Path

from rotator.errors import RotatorError

_PACKAGE = Path(__file__).parent


def find_shipped_file(name: str) -> Path:
    """Return a shipped file or directory, given its path in the source tree.

    A wheel has these files in ``rotator/share/``. A checkout has them beside the package.

    Args:
        name: such as ``docs/index.md`` or ``deploy/systemd``.

    Raises:
        RotatorError: this installation lacks the file.
    """
    # Never mix the two: beside an installed package, `docs` would belong to another project.
    is_checkout = (
        not (_PACKAGE / "share").is_dir() and (_PACKAGE.parent / "pyproject.toml").exists()
    )
    path = (_PACKAGE.parent if is_checkout else _PACKAGE / "share") / name
    if not path.exists():
        raise RotatorError(f"cannot find {name}: {path} does not exist; reinstall rotator")
    return path
