"""Finds the configuration file if neither ``--config`` nor ``ROTATOR_CONFIG`` names one.

The system-wide file comes first, then the user's own. The current directory is never searched,
because a configuration can run hooks and says where the management key is sent.
"""

import os
import stat
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

DEFAULT_CONFIG_PATH = "/etc/rotator/config.toml"


class UserConfigError(Exception):
    """The user's default configuration cannot be used or set. The message is the cause."""


def find_default_config(environ: Mapping[str, str]) -> Path:
    """Return the default configuration file, which is the system-wide path if there is none."""
    if not os.path.lexists(DEFAULT_CONFIG_PATH):
        with suppress(UserConfigError):
            return find_user_config(environ) or Path(DEFAULT_CONFIG_PATH)
    return Path(DEFAULT_CONFIG_PATH)


def explain_ignored_configs(environ: Mapping[str, str]) -> Iterator[str]:
    """Yield why each default configuration that may exist is not used."""
    try:
        Path(DEFAULT_CONFIG_PATH).open("rb").close()
    except OSError as error:
        # A directory that this user cannot search also hides whether the file exists.
        if isinstance(error, PermissionError) or os.path.lexists(DEFAULT_CONFIG_PATH):
            yield f"{DEFAULT_CONFIG_PATH} is ignored, because it cannot be read: {error.strerror}"
    try:
        path = find_user_config(environ)
    except UserConfigError as error:
        yield str(error)
        return
    is_shadowed = os.path.lexists(DEFAULT_CONFIG_PATH)
    if path is not None and is_shadowed and str(path) != os.path.realpath(DEFAULT_CONFIG_PATH):
        yield f"{path} is ignored, because {DEFAULT_CONFIG_PATH} takes precedence"


def find_user_config(environ: Mapping[str, str]) -> Path | None:
    """Return the user's default configuration with links resolved, or None if there is none.

    Raises:
        UserConfigError: the link is broken, or another user could change the file or the link.
    """
    path = locate_user_config(environ)
    if path is None or not os.path.lexists(path):
        return None
    try:
        _require_private(path.parent)
        return _require_private(path)
    except UserConfigError as error:
        raise UserConfigError(f"{path} is ignored, because {error}") from None


def set_user_config(file: Path, environ: Mapping[str, str]) -> Path | None:
    """Make a file the user's default configuration, unless another file is the default already.

    Returns:
        The link that was created, or None if the file is found without a new link.

    Raises:
        UserConfigError: commands will not find the file by default.
    """
    link = locate_user_config(environ)
    for default in (Path(DEFAULT_CONFIG_PATH), link):
        if default is not None and default.exists():
            if not default.samefile(file):
                raise UserConfigError(f"{default} exists and takes precedence")
            if default == link:
                find_user_config(environ)
            return None
    if link is None:
        raise UserConfigError("HOME is not set")
    _require_private(file)
    # `sudo` may keep the caller's HOME, in which root must not create anything.
    _require_private(next(folder for folder in link.parents if os.path.lexists(folder)))
    try:
        for folder in (link.parent.parent, link.parent):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        link.unlink(missing_ok=True)  # a link to a configuration that was deleted
        link.symlink_to(file)
    except OSError as error:
        raise UserConfigError(f"{link} cannot be created: {error.strerror}") from None
    return link


def choose_user_config(environ: Mapping[str, str]) -> Path:
    """Return the per-user path, for a configuration that is created there. Changes nothing.

    Raises:
        UserConfigError: commands would not find a file at that path.
    """
    path = locate_user_config(environ)
    if path is None:
        raise UserConfigError("HOME is not set")
    if path.exists():
        return find_user_config(environ) or path
    _require_private(next(folder for folder in path.parents if os.path.lexists(folder)))
    return path


def locate_user_config(environ: Mapping[str, str]) -> Path | None:
    """Return the per-user path. A relative variable is ignored, as the XDG specification says."""
    folders = (Path(environ.get("XDG_CONFIG_HOME", "")), Path(environ.get("HOME", ""), ".config"))
    folder = next((folder for folder in folders if folder.is_absolute()), None)
    return None if folder is None else folder / "rotator" / "config.toml"


def locate_store(environ: Mapping[str, str]) -> Path | None:
    """Return the user's store. A relative variable is ignored, as the XDG specification says."""
    folders = (
        Path(environ.get("XDG_DATA_HOME", "")),
        Path(environ.get("HOME", ""), ".local", "share"),
    )
    return next((folder / "rotator" for folder in folders if folder.is_absolute()), None)


def _require_private(path: Path) -> Path:
    """Return a path with links resolved, if only this user and root can change what is there.

    The directories above it count too, because their owners can replace it at any time, for example
    before the daemon reloads its configuration.
    """
    try:
        resolved = Path(os.path.realpath(path, strict=True))
        statuses = {part: part.stat() for part in (resolved, *resolved.parents)}
    except OSError as error:
        raise UserConfigError(f"{error.filename} cannot be read: {error.strerror}") from None
    for part, status in statuses.items():
        if status.st_uid not in {0, os.geteuid()}:
            raise UserConfigError(f"{part} belongs to another user")
        # Many distributions give each user a group of their own, and make files writable for it.
        is_own_group = status.st_gid == os.getegid() == os.geteuid()
        writers = stat.S_IWOTH if is_own_group else stat.S_IWOTH | stat.S_IWGRP
        # In a directory with the sticky bit, such as /tmp, only its owner can replace an entry.
        is_sticky = part != resolved and status.st_mode & stat.S_ISVTX
        if status.st_mode & writers and not is_sticky:
            raise UserConfigError(f"other users can write to {part} (`chmod go-w` fixes that)")
    return resolved
