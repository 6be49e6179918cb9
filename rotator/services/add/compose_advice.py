"""Warns about what a Compose project needs, and a hook's command does not provide."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from rotator.adapters import application_files
from rotator.core.formatting import format_names
from rotator.env_file import parse_env_file
from rotator.services.common.hook_commands import SimpleCommand, find_compose_files

_COMMENT = re.compile(r"(?m)(?:^|[ \t])#.*")
_REFERENCE = re.compile(r"\$\$|\$\{([A-Za-z_]\w*)(:?[-+])?|\$([A-Za-z_]\w*)")
"""Matches an escaped dollar sign, or a variable and the operator that makes it optional."""

_NAME_WITHOUT_VALUE = re.compile(
    r"""(?m)^[ \t]*(?:- +["']?([A-Za-z_]\w*)["']?|([A-Za-z_]\w*):)[ \t\r]*$"""
)
"""Matches the entries of `environment` that pass a shell's variable on, and some other lines."""


def list_compose_warnings(
    command: SimpleCommand,
    key_files: Sequence[str],
    environ: Mapping[str, str],
    provided: Collection[str] | None,
) -> Iterator[str]:
    """Yield the warnings about a Compose command, if it creates containers from readable files.

    Args:
        provided: the variables that the hook has, or None if it loads some from a file.
    """
    files = find_compose_files(command)
    if "up" not in command.words or not files:
        return
    text = _COMMENT.sub("", "\n".join(map(read_project_file, files)))
    project = (*command.list_option_paths("--project-directory"), files[0].parent)[0]
    env_files = command.list_option_paths("--env-file") or [project / ".env"]
    defined = parse_env_file("\n".join(map(read_project_file, env_files)))
    if provided is not None and (names := _list_lost_variables(text, defined, environ, provided)):
        yield (
            f"{files[0]} takes {format_names(names, 10)} from the shell, but hooks do not inherit "
            "your environment, so Compose would recreate the containers with blank or other "
            f"values. Set each such variable in {env_files[0]}"
        )
    has_interpolated_key = any(
        name in text and "sk-or-" in value for name, value in defined.items()
    )
    is_named = has_interpolated_key or any(Path(file).name in text for file in key_files)
    if (
        key_files
        and not is_named
        and _has_setting(text, "build")
        and "--build" not in command.words
    ):
        yield (
            f"{files[0]} builds an image, and does not name {Path(key_files[0]).name}. If that "
            "file is copied into the image, the container keeps the old key unless you add --build"
        )
    after_up = command.words[command.words.index("up") + 1 :]
    selects_services = (
        any(word.startswith("--profile") for word in command.words)
        or any(not word.startswith("-") for word in after_up)
        or "COMPOSE_PROFILES" in {*defined, *(provided or ())}
    )
    if _has_setting(text, "profiles") and not selects_services:
        yield (
            f"the command leaves out each service in {files[0]} that has `profiles`. If such a "
            "service uses the key, add --profile NAME before `up`"
        )


def read_project_file(path: Path) -> str:
    """Return a file's text, which may contain secrets, or "" if the file is unreadable."""
    try:
        return application_files.read_text(path).reveal()
    except (OSError, ValueError):
        return ""


def _has_setting(text: str, name: str) -> bool:
    return re.search(rf"(?m)^[ \t]+{name}:", text) is not None


def _list_lost_variables(
    text: str, defined: Mapping[str, str], environ: Mapping[str, str], provided: Collection[str]
) -> list[str]:
    """Return the variables that would be blank in a hook, or have another value than they do now."""
    optional = {listed or mapped for listed, mapped in _NAME_WITHOUT_VALUE.findall(text)}
    required = set()
    for braced, operator, plain in _REFERENCE.findall(text):
        if operator:
            optional.add(braced)
        elif braced or plain:
            required.add(braced or plain)
    changed = {
        name
        for name in optional | required
        if environ.get(name) and environ[name] != defined.get(name)
        # The file's key is the one that rotator keeps current.
        if "sk-or-" not in defined.get(name, "")
    }
    # A variable that is not set now may have been set when the containers were created.
    return sorted((changed | (required - defined.keys())) - set(provided))
