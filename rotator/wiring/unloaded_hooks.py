"""Finds the `published` hooks that the configuration file has got since this process loaded it.

Only the process's own file counts, because hooks may differ between machines.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from contextlib import suppress
from fnmatch import fnmatchcase

from rotator.config import Config
from rotator.config.load import MAX_CONFIG_BYTES
from rotator.config.targets import HookTable
from rotator.core.target import HookEvent
from rotator.regular_files import read_regular_file
from rotator.wiring.edited_config import parse_if_valid


class HookWatch:
    """Follows the hooks in a configuration file. Threads may share it."""

    def __init__(self, loaded: Config) -> None:
        self._loaded = loaded
        # One attribute, so that no thread pairs a version of the file with another's hooks.
        self._latest: tuple[object, frozenset[HookTable]] = (None, frozenset())

    def has_unloaded_hook(self, target: str) -> bool:
        """Return whether the file has a `published` hook for a target that this process lacks."""
        calls = _list_calls(self._read_changed_hooks(), target)
        return bool(calls and calls - _list_calls(self._loaded.hooks, target))

    def _read_changed_hooks(self) -> frozenset[HookTable]:
        """Return the tables that are new or edited. An unreadable or invalid file changes nothing."""
        loaded = self._loaded
        known_version, changed = self._latest
        with suppress(OSError):
            # Each observation of a target asks, so an unchanged file is not read again.
            status = loaded.source.stat()
            version = (status.st_ino, status.st_size, status.st_ctime_ns)
            if version != known_version:
                content = read_regular_file(loaded.source, MAX_CONFIG_BYTES)
                if hashlib.sha256(content).hexdigest() == loaded.sha256:
                    changed = frozenset()
                elif config := parse_if_valid(content, loaded.source):
                    changed = frozenset(config.hooks).difference(loaded.hooks)
                self._latest = (version, changed)
        return changed


def _list_calls(hooks: Iterable[HookTable], target: str) -> set[object]:
    """Return what a target's `published` hooks do. A new timeout or PATH is no new destination."""
    return {
        (hook.call, hook.directory, hook.push)
        for hook in hooks
        if HookEvent(hook.on) is HookEvent.PUBLISHED
        if any(fnmatchcase(target, pattern) for pattern in hook.targets)
    }
