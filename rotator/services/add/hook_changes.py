"""Matches the commands of an `add` with the hooks that a target has already. Changes nothing."""

from collections.abc import Collection, Mapping, Sequence
from math import inf
from shutil import which

from rotator.config.editor import SHELL, ShellHook, describe_hook, is_hook_label
from rotator.config.targets import HookTable
from rotator.regular_files import is_gone
from rotator.services.add.key_files import find_same_file
from rotator.services.add.model import HookChange, HookRemoval


def find_earlier_hooks(
    requested: Sequence[ShellHook],
    tables: Mapping[int, HookTable],
    labels: Sequence[str],
    own_labels: Collection[str],
    listed_labels: Collection[str],
) -> list[int]:
    """Return the positions of the hooks that an earlier `add` wrote, and that this one replaces.

    Args:
        requested: one target's hooks, which differ only in their commands.
        tables: the target's hooks of the same kind, by their position in the configuration.
        own_labels: the labels of the request's files, or the label of a push hook.
        listed_labels: the labels of the target's `files`.
    """
    first = requested[0]
    written = {
        index: table
        for index, table in tables.items()
        if table.targets == (first.target,) and is_hook_label(labels[index])
    }
    # A push command in another directory has another destination, which still needs the key.
    own = [
        index
        for index, table in written.items()
        if labels[index] in own_labels and (not first.is_push or _has_directory(table, first))
    ]
    if own:
        # Each of the request's files may have its own list, and only one list is replaced.
        repeated = (index for hook in requested for index in own if _runs(tables[index], hook))
        label = labels[next(repeated, own[0])]
        return [index for index in own if labels[index] == label]
    # A hook whose directory is gone can never run again, unless it follows a listed file.
    calls = {(*SHELL, hook.command) for hook in requested}
    for index, table in written.items():
        is_left_over = table.call in calls if first.is_push else labels[index] not in listed_labels
        if is_left_over and table.directory and is_gone(table.directory):
            place = (labels[index], table.directory)
            return [at for at, other in written.items() if (labels[at], other.directory) == place]
    return []


def replace_hooks(
    requested: Sequence[ShellHook], tables: Mapping[int, HookTable], earlier: Sequence[int]
) -> tuple[tuple[HookChange, ...], tuple[HookRemoval, ...]]:
    """Return the table that each requested hook gets, and the `earlier` hooks that are left over."""
    # Unless the order changes, a command keeps its table, which may have an edited timeout.
    repeated = [
        next((index for index in (*earlier, *tables) if _runs(tables[index], hook)), None)
        for hook in requested
    ]
    unused = (index for index in earlier if index not in repeated)
    indexes = [next(unused, None) if index is None else index for index in repeated]
    # Hooks run in the order of the file, which ends with the new tables. A hook that the operator
    # wrote, or that belongs to another file, is never given another command.
    movable = {*earlier, None}
    ordered = sorted(
        filter(movable.__contains__, indexes), key=lambda at: inf if at is None else at
    )
    changes = tuple(
        _plan_change(hook, ordered.pop(0) if index in movable else index, tables)
        for hook, index in zip(requested, indexes, strict=True)
    )
    return changes, tuple(HookRemoval(index, describe_hook(tables[index])) for index in unused)


def _plan_change(hook: ShellHook, index: int | None, tables: Mapping[int, HookTable]) -> HookChange:
    if index is None:
        return HookChange(hook)
    table = tables[index]
    if not _runs(table, hook):
        return HookChange(hook, index, describe_hook(table))
    is_outdated = table.targets == (hook.target,) and _needs_new_path(table, hook)
    return HookChange(hook, index, hook.command if is_outdated else None)


def _runs(table: HookTable, hook: ShellHook) -> bool:
    """Return whether a table has a hook's command and its directory."""
    return table.call == (*SHELL, hook.command) and _has_directory(table, hook)


def _has_directory(table: HookTable, hook: ShellHook) -> bool:
    return bool(find_same_file(hook.directory, [str(table.directory)]))


def _needs_new_path(table: HookTable, hook: ShellHook) -> bool:
    """Return whether the command names a program that only the current PATH has.

    Any other difference is ignored, so that repeating `add` from another shell changes nothing.
    """
    return any(
        which(word, path=hook.path) and not which(word, path=table.path or hook.path)
        for word in hook.command.split()
    )
