"""Decides which `published` hooks depend on each other, and on which of a target's `files`.

Applications that share a key are independent, so one that is broken must not keep the new key from
the others. Only the hooks that `rotator add` writes show to which application they belong, by their
directory. Any other hook may depend on all files and on all hooks before it.
"""

from collections.abc import Collection, Iterable

from rotator.core.model.snapshot import Snapshot
from rotator.core.target import HookEvent, HookInfo


def find_stopping_hook(hook: HookInfo, failed: Iterable[HookInfo]) -> HookInfo | None:
    """Return the first of the earlier hooks that failed whose failure stops a hook, or None."""
    return next((earlier for earlier in failed if not _are_independent(earlier, hook)), None)


def _are_independent(first: HookInfo, second: HookInfo) -> bool:
    if first.application is None or second.application is None:
        return False
    return first.application != second.application or (first.is_push and second.is_push)


def list_files_read(snapshot: Snapshot, hook: HookInfo) -> frozenset[str]:
    """Return the paths in `files` that a hook may read.

    One restart command can serve files in several directories, and a missed restart is worse than
    a needless one. Such a hook may therefore read every file that is not another application's.
    """
    files = frozenset(snapshot.target.files)
    if hook.application is None:
        return files
    own = frozenset(path for path in files if path.startswith(f"{hook.application}/"))
    if hook.is_push:
        return own
    if not own:  # for example, the directory and the file are named through different links
        return files
    hooks = snapshot.select_hooks(HookEvent.PUBLISHED)
    applications = {other.application for other in hooks if not other.is_push}
    return own | {path for path in files if path.rpartition("/")[0] not in applications}


def list_readers(snapshot: Snapshot, paths: Collection[str]) -> frozenset[str]:
    """Return the ids of the hooks that may read one of the files."""
    hooks = snapshot.select_hooks(HookEvent.PUBLISHED)
    return frozenset(
        hook.id for hook in hooks if not list_files_read(snapshot, hook).isdisjoint(paths)
    )


def is_waiting_for_files(snapshot: Snapshot, hook: HookInfo, updated: Collection[str]) -> bool:
    """Return whether a restart is useless, because none of the hook's files has the served key."""
    files = list_files_read(snapshot, hook)
    return not hook.is_push and bool(files) and files.isdisjoint(updated)
