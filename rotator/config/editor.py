"""The edits of a configuration's targets and hooks, which `toml_edit` applies to its text."""

import re
import shlex
import tomllib
from collections.abc import Sequence
from datetime import timedelta

from rotator.config.generator import IMPORTED_FROM_COMMENT, render_string, render_strings
from rotator.config.parsers import expand_home, parse_absolute_path
from rotator.config.targets import (
    DEFAULT_POLICY_NAME,
    ON_REQUEST_POLICY_NAME,
    HookTable,
    resolve_policy_settings,
)
from rotator.config.toml_edit import (
    find_line_end,
    find_line_start,
    find_table_lines,
    remove_table,
    remove_value,
    set_header_comment,
    set_value,
)
from rotator.config.toml_positions import index_key_lines, index_value_spans
from rotator.core.scheduling.durations import format_duration
from rotator.structs import Frozen

SHELL = ("sh", "-c")
"""How the hooks that `rotator add` writes run their command."""

_HOOK_TIMEOUT = "5m"
_LABEL_PREFIX = "# written by `rotator add "

_LIMIT_COMMENT = re.compile(
    r"(?:# This target's key has .*\n(?:#   .*\n)*)?# key = \{ limit = .*(?:\n|\Z)"
)
"""The commented-out limit that `rotator.config.generator` writes at the end of a target."""


class ShellHook(Frozen):
    """A ``[[hook]]`` that runs a shell command for each new key of one target.

    Attributes:
        path: the command's ``PATH`` variable.
        file: the file of the application that the command restarts, or None for a push hook.
    """

    target: str
    command: str
    directory: str
    path: str
    file: str | None = None

    @property
    def is_push(self) -> bool:
        """Whether the command receives the key on standard input."""
        return self.file is None


def render_hook(hook: ShellHook) -> str:
    """Return a ``[[hook]]`` table."""
    lines = (
        f"[[hook]]    {render_hook_label(hook.file)}",
        'on = "published"',
        f"targets = {render_strings([hook.target])}",
        f"call = {render_strings([*SHELL, hook.command])}",
        *(["push = true"] if hook.is_push else []),
        f"directory = {render_string(hook.directory)}",
        f"path = {render_string(hook.path)}",
        f"timeout = {render_string(_HOOK_TIMEOUT)}",
    )
    return "\n".join(lines)


def render_hook_label(file: str | None) -> str:
    """Return the comment by which `rotator add` recognizes the hook that it wrote for a file.

    Applications that share a key have one hook each, possibly in the same directory, so the
    settings alone do not show which hook a changed command replaces.
    """
    subject = "--push" if file is None else render_string(file)
    return f"{_LABEL_PREFIX}{subject}`"


def is_hook_label(comment: str) -> bool:
    """Return whether the comment after a ``[[hook]]`` header is a label, and nothing else."""
    return comment.startswith(_LABEL_PREFIX) and comment.endswith("`")


def describe_hook(table: HookTable) -> str:
    """Return a hook's command, or the kind of the hook. A webhook's URL may be secret."""
    if isinstance(table.call, str):
        return "a webhook" if "://" in table.call else "a notification"
    return table.call[-1] if table.call[:-1] == SHELL else shlex.join(table.call)


def read_hook_labels(text: str) -> tuple[str, ...]:
    """Return the comment after each ``[[hook]]`` header, or "" for a header without one."""
    lines, numbers = text.split("\n"), index_key_lines(text)
    labels: list[str] = []
    while (number := numbers.get(("hook", len(labels)))) is not None:
        labels.append(_expand_label(lines[number - 1].partition("]]")[2].strip()))
    return tuple(labels)


def _expand_label(comment: str) -> str:
    """Return a label with ``~/`` expanded, as it is in the `files` that labels are compared with."""
    home = render_string(expand_home("~/")).removesuffix('"')
    return comment.replace(f'{_LABEL_PREFIX}"~/', _LABEL_PREFIX + home)


def update_hook(text: str, index: int, hook: ShellHook) -> str:
    """Return the text with a new command, directory and PATH in an existing hook."""
    text = set_value(text, ("hook", index, "call"), [*SHELL, hook.command])
    return move_hook(text, index, hook.directory, hook.path, hook.file)


def move_hook(text: str, index: int, directory: str, path: str | None, file: str | None) -> str:
    """Return the text with a hook in another directory. None keeps its PATH or its label.

    A hook that the operator wrote gets no label, so that `rotator add` never replaces its command.
    """
    text = set_value(text, ("hook", index, "directory"), directory)
    if path is not None:
        text = set_value(text, ("hook", index, "path"), path)
    if file is not None and is_hook_label(read_hook_labels(text)[index]):
        text = set_header_comment(text, ("hook", index), render_hook_label(file))
    return text


def replace_file(text: str, index: int, old: str, new: str) -> str:
    """Return the text with another path in the place of one in a target's `files`."""
    files = tomllib.loads(text)["target"][index]["files"]
    for position, file in enumerate(files):
        if str(parse_absolute_path(file)) == old:
            text = set_value(text, ("target", index, "files", position), new)
    return text


def read_policy_names(text: str) -> set[str]:
    """Return the names of the policies. The built-in policies exist even without a table."""
    return {DEFAULT_POLICY_NAME, ON_REQUEST_POLICY_NAME, *tomllib.loads(text).get("policy", {})}


def read_target_policies(text: str) -> dict[str, str]:
    """Return the name of each target's policy by the target's name, in the order of the file."""
    tables = tomllib.loads(text).get("target", ())
    return {table["name"]: table.get("policy", DEFAULT_POLICY_NAME) for table in tables}


def copy_policy(text: str, index: int, source: str, name: str) -> str:
    """Return the text with a copy of a policy, which the target at an index uses from now on."""
    tables = tomllib.loads(text).get("policy", {})
    # Only a built-in policy has no table, and its settings are those of the default policy.
    origin = source if source in tables else DEFAULT_POLICY_NAME
    for key, value in resolve_policy_settings(tables, origin).items():
        text = set_value(text, ("policy", name, key), value)
    return set_value(text, ("target", index, "policy"), name)


def set_period(text: str, policy: str, every: timedelta) -> str:
    """Return the text with a policy's `every`, which takes the place of a `cron` expression."""
    text = set_value(text, ("policy", policy, "every"), format_duration(every))
    has_cron = "cron" in tomllib.loads(text)["policy"][policy]
    return remove_value(text, ("policy", policy, "cron")) if has_cron else text


def set_limit(text: str, index: int, amount: float, reset: str) -> str:
    """Return the text with a target's limit. Its other key settings stay."""
    path = ("target", index, "key")
    values = {"limit": amount, "limit_reset": reset}
    if "key" not in tomllib.loads(text)["target"][index]:
        return set_value(_remove_limit_comment(text, index), path, values)
    for key, value in values.items():
        text = set_value(text, (*path, key), value)
    return text


def remove_limit(text: str, index: int) -> str:
    """Return the text without a target's limit and its period. Its other key settings stay."""
    path = ("target", index, "key")
    settings = tomllib.loads(text)["target"][index].get("key", {})
    names = [name for name in ("limit", "limit_reset") if name in settings]
    if names and len(names) == len(settings):
        return remove_value(text, path)
    for name in names:
        text = remove_value(text, (*path, name))
    return text


def remove_hook_target(text: str, index: int, targets: Sequence[str], name: str) -> str:
    """Return the text without a name in the `targets` of a hook."""
    for position in reversed(range(len(targets))):
        if targets[position] == name:
            text = remove_value(text, ("hook", index, "targets", position))
    return text


def remove_target(text: str, index: int) -> str:
    """Return the text without a ``[[target]]``."""
    return remove_table(_remove_limit_comment(text, index), ("target", index))


def _remove_limit_comment(text: str, index: int) -> str:
    for lines in find_table_lines(text, ("target", index))[:1]:
        if comment := _LIMIT_COMMENT.match(text, lines.stop):
            return text[: comment.start()] + text[comment.end() :]
    return text


def remove_imported_file(text: str, index: int, position: int) -> str:
    """Return the text without the path at a position of a target's ``imported_from``.

    The setting is removed with its last path, unless the operator has added a comment to it.
    """
    path = ("target", index, "imported_from")
    spans = index_value_spans(text)
    element = spans[(*path, position)]
    start = find_line_start(text, spans[path].start)
    end = find_line_end(text, spans[path].stop)
    if (*path, 1) in spans or "#" in text[start : element.start] + text[element.stop : end]:
        return remove_value(text, (*path, position))
    before = text[:start]
    for newline in ("\n", "\r\n"):
        before = before.removesuffix(IMPORTED_FROM_COMMENT + newline)
    return remove_value(before + text[start:], path)
