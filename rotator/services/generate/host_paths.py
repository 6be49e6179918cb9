"""Finds the paths in a configuration that a service may not see, and says what to do about them.

`generate service-config` keeps these settings, because dropping one would silently stop a delivery
or the protection of an old key.
"""

import os
from collections.abc import Iterator
from enum import Enum, auto
from pathlib import Path

from rotator.config import Config
from rotator.structs import Frozen

STATE_DIRECTORY = Path("/var/lib/rotator")
LOGS_DIRECTORY = Path("/var/log/rotator")

_HIDDEN_DIRECTORIES = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")  # noqa: S108 - only compared
"""What ``ProtectHome=`` and ``PrivateTmp=`` hide from the service."""

_SYSTEM_PATH = ("/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin")
"""The entries of a hook's `path` that every service and container has."""

_DROP_IN_GUIDE = "see `rotator docs delivery`"


class _Use(Enum):
    WRITE = auto()
    """An application's file that receives each new key."""
    WATCH = auto()
    """A file that an application used to read its key from."""
    READ = auto()
    """A program or directory that a hook needs."""
    TLS = auto()
    """A certificate, or its private key."""


class _HostPath(Frozen):
    setting: str
    path: Path
    use: _Use


def find_hidden_directory(path: Path) -> str | None:
    """Return the directory above `path` that the systemd units hide, or None."""
    return next(filter(path.is_relative_to, _HIDDEN_DIRECTORIES), None)


def list_systemd_steps(config: Config) -> Iterator[str]:
    """Yield what the operator must do so that the shipped units can use the configured paths."""
    for entry in _find_host_paths(config):
        hidden = find_hidden_directory(entry.path) or find_hidden_directory(
            Path(os.path.realpath(entry.path))
        )
        if entry.use is _Use.WRITE and not entry.path.is_relative_to(STATE_DIRECTORY):
            yield (
                f"{entry.setting}: the service can write {entry.path} only with a drop-in, which "
                f"`rotator check` verifies; {_DROP_IN_GUIDE}"
            )
        elif hidden:
            fix = {
                _Use.WATCH: f"remove the setting once the application has switched; {_DROP_IN_GUIDE}",
                _Use.TLS: "move the file to a directory such as /etc/rotator, and change the setting",
            }.get(entry.use, f"use another path, or add a drop-in; {_DROP_IN_GUIDE}")
            yield (
                f"{entry.setting}: the service cannot see {entry.path}, because its unit hides "
                f"{hidden}: {fix}"
            )


def list_container_steps(config: Config) -> Iterator[str]:
    """Yield what the operator must do about the paths of this machine that a container lacks."""
    for entry in _find_host_paths(config):
        # A file that is mounted alone stays behind when the application replaces it.
        fix = {
            _Use.WRITE: "mount its directory at the same path, and let user 10001 write the file",
            _Use.WATCH: "mount its directory at the same path, or remove the setting once the "
            "application has switched",
        }.get(entry.use, "provide it in the container, or change the setting")
        yield f"{entry.setting}: {entry.path} is a path on this machine: {fix}"


def _find_host_paths(config: Config) -> Iterator[_HostPath]:
    """Yield each configured path that `generate service-config` does not adapt."""
    for name, table in (("openrouter", config.openrouter), ("vault", config.vault)):
        for setting, value in table or ():
            if isinstance(value, Path):
                yield _HostPath(f"{name}.{setting}", value, _Use.TLS)
    for target in config.targets:
        for file in target.files:
            yield _HostPath(f"files of {target.name}", Path(file), _Use.WRITE)
        for file in target.imported_from:
            yield _HostPath(f"imported_from of {target.name}", Path(file), _Use.WATCH)
    for number, hook in enumerate(config.hooks, 1):
        if isinstance(hook.call, tuple) and hook.call[0].startswith("/"):
            yield _HostPath(f"hook.{number}.call", Path(hook.call[0]), _Use.READ)
        if hook.directory is not None:
            yield _HostPath(f"hook.{number}.directory", hook.directory, _Use.READ)
        for directory in dict.fromkeys((hook.path or "").split(os.pathsep)):
            if directory.startswith("/") and directory not in _SYSTEM_PATH:
                yield _HostPath(f"hook.{number}.path", Path(directory), _Use.READ)
