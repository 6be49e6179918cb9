"""Chooses the paths that ``add`` records: of the configuration, the store and the files."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from rotator.cli.config_lookup import UserConfigError, choose_user_config, find_default_config
from rotator.services.add.model import AddRefusedError
from rotator.services.init.embedded import find_configured_store, is_same_store
from rotator.services.init.files import validate_config_path


def locate_config(
    path: Path, store: Path | None, environ: Mapping[str, str], *, is_named: bool
) -> Path:
    """Return the configuration to extend, or to create where later commands will find it.

    Args:
        path: the file that other commands would use.
        store: the store of a new configuration.
        is_named: whether ``--config`` or ``ROTATOR_CONFIG`` names `path`.

    Raises:
        AddRefusedError, InvalidRequestError: there is no configuration, and none can be created.
    """
    if os.path.lexists(path):
        if not os.path.exists(path):  # noqa: PTH110 - never raises
            raise AddRefusedError(f"{path} is a link to a missing file: restore or remove it")
        return path.absolute()
    if not is_named:
        try:
            return choose_user_config(environ)
        except UserConfigError as error:
            raise AddRefusedError(
                f"cannot use the default configuration: {error}; correct that, or choose a file "
                "with --config"
            ) from None
    validate_config_path(path.absolute())
    # A schedule runs only one configuration, so the targets of a second one would not be rotated.
    for other in filter(None, (environ.get("ROTATOR_CONFIG"), str(find_default_config(environ)))):
        if store is not None and is_same_store(find_configured_store(Path(other)), store):
            raise AddRefusedError(
                f"{path} does not exist, and {other} already configures the store {store}: use "
                "that configuration, or set XDG_DATA_HOME to another directory for a second store"
            )
    return path.absolute()


def locate_store(environ: Mapping[str, str]) -> Path | None:
    """Return the user's store. A relative variable is ignored, as the XDG specification says."""
    folders = (
        Path(environ.get("XDG_DATA_HOME", "")),
        Path(environ.get("HOME", ""), ".local", "share"),
    )
    return next((folder / "rotator" for folder in folders if folder.is_absolute()), None)


def to_absolute_path(path: str, environ: Mapping[str, str]) -> Path:
    """Return an absolute path that keeps its symbolic links, including those of ``$PWD``.

    A link such as ``/srv/app/current`` leads to another directory after each deployment.
    """
    given = Path(path if os.path.lexists(path) else os.path.expanduser(path))  # noqa: PTH111 - never raises
    try:
        physical = given.absolute()
    except OSError:
        raise AddRefusedError("the current directory was deleted: change to another") from None
    # After a link, ".." leads elsewhere than the path without it, so each spelling is checked.
    for spelling in (Path(environ.get("PWD", ""), given), physical):
        candidate = Path(os.path.normpath(spelling))
        with suppress(OSError):
            if candidate.is_absolute() and candidate.samefile(physical):
                return candidate
    return physical
