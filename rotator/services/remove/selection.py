"""Decides whether the argument of `remove` names a target or one of the targets' files."""

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NoReturn

from rotator.config import Config
from rotator.config.parsers import parse_name
from rotator.core.rules.known_files import format_remove_command
from rotator.services.add.key_files import find_same_file
from rotator.services.common.errors import InvalidRequestError
from rotator.services.common.selection import validate_target_names

_MAX_SUGGESTIONS = 5


def select_files(config: Config, subject: str, *, revoke: bool) -> dict[str, tuple[str, ...]]:
    """Return, by target, the entries of `files` that lead to a path. A target's name has none.

    Raises:
        InvalidRequestError: no target lists the path, or it was given with ``--revoke``.
    """
    if any(target.name == subject for target in config.targets):
        return {}  # even if a file has the same name
    path = _resolve(subject)
    selected = {
        target.name: files
        for target in config.targets
        if (files := _find_spellings(path, target.files))
    }
    if selected and revoke:
        raise InvalidRequestError(_explain_revoke_refusal(config, subject, selected))
    if not selected and not _is_valid_name(subject):
        reject_unknown_subject(config, subject)
    return selected


def reject_unknown_subject(config: Config, subject: str) -> NoReturn:
    """Raise `InvalidRequestError`, and suggest the target or the file that was probably meant."""
    path = _resolve(subject)
    if _is_valid_name(subject) and not _list_files_inside(config, path):
        validate_target_names(config, [subject])
    raise InvalidRequestError(
        f"cannot remove {subject}, because {_explain_unlisted(config, subject, path)}"
    )


def _list_files_inside(config: Config, directory: Path) -> list[str]:
    listed = dict.fromkeys(file for target in config.targets for file in target.files)
    return [file for file in listed if _resolve(file).is_relative_to(directory)]


def _is_valid_name(subject: str) -> bool:
    try:
        parse_name(subject)
    except ValueError:
        return False
    return True


def _resolve(subject: str) -> Path:
    """Return a path without links, as far as it still exists."""
    path = subject if os.path.lexists(subject) else os.path.expanduser(subject)  # noqa: PTH111 - never raises
    try:
        return Path(os.path.realpath(path))
    except OSError:  # the current directory was deleted with the application
        return Path(os.path.normpath(Path(os.environ.get("PWD", ""), path)))


def _find_spellings(path: Path, files: Iterable[str]) -> tuple[str, ...]:
    return tuple(
        file for file in files if _resolve(file) == path or find_same_file(str(path), [file])
    )


def _explain_revoke_refusal(
    config: Config, subject: str, selected: Mapping[str, tuple[str, ...]]
) -> str:
    refusal = (
        f"cannot remove {subject} with --revoke, which requires a target's name because it "
        "disables keys for all their users. To remove only this file, run "
        f"{format_remove_command(subject)}"
    )
    alternatives = [
        f"To disable the keys of {target.name}, in {', '.join(target.files)} and wherever else "
        f"they are used, run `rotator remove {target.name} --revoke`"
        for target in config.targets
        if target.name in selected
    ]
    return ". ".join((refusal, *alternatives))


def _explain_unlisted(config: Config, subject: str, path: Path) -> str:
    """Return what a path is instead of a listed file, with the next step."""
    if any(subject.startswith(f"{group.name}/") for group in config.groups):
        return (
            "it names a customer: to revoke the customer's keys, run "
            f"`rotator customer end {subject}`"
        )
    cause = "it is neither a target's name nor in a target's `files`"
    for target in config.targets:
        if _find_spellings(path, target.imported_from):
            return (
                f"{cause}. The first key of {target.name} was imported from it: to preview the "
                f"removal of that whole target, run `rotator remove {target.name}`"
            )
    inside = _list_files_inside(config, path)
    if 0 < len(inside) <= _MAX_SUGGESTIONS:
        return f"it is a directory: run {' or '.join(map(format_remove_command, inside))}"
    return f"{cause}: `rotator status` lists the targets, and `rotator status NAME` their files"
