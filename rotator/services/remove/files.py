"""Plans the removal of one file from a target that stays. Changes nothing."""

import tomllib
from collections.abc import Collection, Mapping, Sequence
from copy import replace
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import PurePath

from rotator.config import Config, editor, toml_edit
from rotator.config.parsers import parse_absolute_path
from rotator.config.targets import HookTable
from rotator.core.keys.model import IssuedKey, find_invalid_reason
from rotator.core.ledger.model import RetiringKey
from rotator.core.model.snapshot import Snapshot
from rotator.core.previews.forecast import forecast_next_rotation, preview_key_in_secret
from rotator.core.rules.known_files import list_keys_in_file
from rotator.core.target import Target
from rotator.regular_files import is_gone
from rotator.services.common.config_file import refuse_uneditable
from rotator.structs import Frozen


@dataclass(frozen=True, slots=True)
class SharedKey:
    """A working key that a removed file still has, and that its target will disable one day.

    Attributes:
        disabled_from: when the key's grace period ends, or None if no date is known.
    """

    hash: str
    disabled_from: datetime | None = field(compare=False)
    is_held: bool = field(compare=False)


class FileRemoval(Frozen):
    """What `remove` does to a target that loses a file.

    Attributes:
        target: the target with the files that remain.
        file: the removed file, as the configuration spells it.
        hooks: the command of each hook that is removed.
        kept_hooks: the command of each of the file's hooks that stays, with a file that needs it.
        stranded_hooks: each hook that stays although it runs in the file's deleted directory.
        unrestarted: the remaining files for which no hook is left, if a hook is removed.
        is_unreadable: whether the file may exist, but its keys are unknown.
    """

    target: Target
    file: str
    hooks: tuple[str, ...] = ()
    kept_hooks: tuple[tuple[str, str], ...] = ()
    stranded_hooks: tuple[str, ...] = ()
    unrestarted: tuple[str, ...] = ()
    shared_key: SharedKey | None = None
    is_unreadable: bool = False


def has_other_destination(config: Config, target: Target, files: Collection[str]) -> bool:
    """Return whether a target still has a file or a push hook without some of its files."""
    has_push = any(hook.push and target.name in hook.targets for hook in config.hooks)
    return has_push or not set(target.files) <= set(files)


def remove_file(
    config: Config, text: str, target: Target, spellings: Sequence[str]
) -> tuple[str, FileRemoval]:
    """Return the text without a target's file and the hooks that only it needs, and the changes.

    Raises:
        ChangeRefusedError: the text cannot be edited.
    """
    remaining = tuple(file for file in target.files if file not in spellings)
    restarts = _find_restart_hooks(config, text, target)
    own = [index for index, file in restarts.items() if file in spellings]
    others = {file: config.hooks[index] for index, file in restarts.items() if index not in own}
    candidates = [file for file in remaining if file not in others]
    removed: list[str] = []
    kept: list[tuple[str, str]] = []
    with refuse_uneditable(config):
        # Going backwards keeps the positions of earlier hooks valid.
        for index in reversed(own):
            hook = config.hooks[index]
            later = target.files[target.files.index(restarts[index]) :]
            if heir := _find_heir(hook, candidates, later, others.values()):
                label = editor.render_hook_label(heir)
                text = toml_edit.set_header_comment(text, ("hook", index), label)
                kept.append((editor.describe_hook(hook), heir))
            else:
                text = toml_edit.remove_table(text, ("hook", index))
                removed.append(editor.describe_hook(hook))
        text = _remove_from_files(text, config.targets.index(target), spellings)
    key_hooks = (hook for hook in config.hooks if not hook.is_for_thresholds)
    has_hook = sum(target.name in hook.targets for hook in key_hooks) > len(removed)
    return text, FileRemoval(
        replace(target, files=remaining),
        spellings[0],
        hooks=tuple(removed),
        kept_hooks=tuple(kept),
        stranded_hooks=tuple(
            editor.describe_hook(hook)
            for index, hook in enumerate(config.hooks)
            if index not in restarts and target.name in hook.targets
            if hook.directory and is_gone(hook.directory) and _runs_above(hook, spellings[0])
        ),
        unrestarted=remaining if removed and not has_hook else (),
    )


def _remove_from_files(text: str, index: int, paths: Collection[str]) -> str:
    """Return the text without some paths in a target's `files`, and without an empty list."""
    setting = ("target", index, "files")
    files = tomllib.loads(text)["target"][index]["files"]
    positions = [at for at, file in enumerate(files) if str(parse_absolute_path(file)) in paths]
    if len(positions) == len(files):
        return toml_edit.remove_value(text, setting)
    for position in reversed(positions):
        text = toml_edit.remove_value(text, (*setting, position))
    return text


def _find_restart_hooks(config: Config, text: str, target: Target) -> dict[int, str]:
    """Return, by each hook's position, the target's file for which `add` wrote the hook."""
    files = {editor.render_hook_label(file): file for file in target.files}
    return {
        index: files[label]
        for index, label in enumerate(editor.read_hook_labels(text))
        if label in files and config.hooks[index].targets == (target.name,)
    }


def _find_heir(
    hook: HookTable, files: Sequence[str], later: Collection[str], others: Collection[HookTable]
) -> str | None:
    """Return a file that may need the hook of a removed file, or None.

    `add` writes one hook for all the files that it is given, and labels it with the first. A file
    that is listed `later` may therefore be one of those, even in another directory.

    Args:
        files: the remaining files that have no hook of their own.
        others: the restart hooks of the other remaining files.
    """
    if hook.directory is not None and is_gone(hook.directory):
        return None  # the hook can never run again
    for file in files:
        has_other_hook = any(_runs_above(other, file) for other in others)
        if _runs_above(hook, file) or (file in later and not has_other_hook):
            return file
    return None


def _runs_above(hook: HookTable, file: str) -> bool:
    return hook.directory is not None and PurePath(file).is_relative_to(hook.directory)


def add_shared_key(
    removal: FileRemoval, snapshot: Snapshot, account: Mapping[str, IssuedKey]
) -> FileRemoval:
    """Return the removal with the working key that stays in its file, if there is one."""
    file = next(file for file in snapshot.files if file.path == removal.file)
    if file.problem:
        return replace(removal, is_unreadable=not is_gone(file.path))
    # The ledger lacks a key that was written into the secret since the last run.
    if (value := snapshot.secret.value) and (in_secret := account.get(value.sha256 or "")):
        snapshot = preview_key_in_secret(snapshot, in_secret)
    ledger = snapshot.observed_ledger.ledger
    now = snapshot.earliest_now
    is_held = snapshot.hold is not None
    for entry in list_keys_in_file(ledger, file) if ledger else ():
        if find_invalid_reason(account.get(entry.hash), now) is not None:
            continue
        replaced_at = forecast_next_rotation(snapshot)
        if isinstance(entry, RetiringKey):
            replaced_at = None if is_held else entry.since
        disabled_from = replaced_at and max(now, replaced_at + snapshot.target.policy.grace)
        return replace(removal, shared_key=SharedKey(entry.hash, disabled_from, is_held))
    return removal
