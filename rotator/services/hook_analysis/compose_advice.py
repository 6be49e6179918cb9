"""Finds what a Compose project needs, and a hook's command does not provide."""

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from rotator.core.formatting import format_names
from rotator.env_file import parse_env_file
from rotator.services.hook_analysis.compose_variables import (
    list_lost_variables,
    read_compose_files,
    read_project_file,
)
from rotator.services.hook_analysis.hook_commands import SimpleCommand, find_compose_files

_MOUNT = re.compile(
    r"""(?m)^(secrets|configs):|\btype: *["']?bind|[-\[,] *["']?[./~$][^\s:]*:["']?/"""
)
"""A secret, a config or a bind mount in a Compose file."""


def list_compose_warnings(
    command: SimpleCommand, key_files: Sequence[str], environ: Mapping[str, str]
) -> Iterator[str]:
    """Yield the warnings about a Compose command, if it creates containers from readable files."""
    files = find_compose_files(command)
    if "up" not in command.words or not files:
        return
    if warning := describe_lost_variables(command, environ, is_set=False):  # they may be optional
        yield warning
    text = "\n".join(read_compose_files(files).values())
    defined = parse_env_file("\n".join(map(read_project_file, _list_env_files(command, files))))
    has_interpolated_key = any(
        name in text and "sk-or-" in value for name, value in defined.items()
    )
    is_named = has_interpolated_key or any(Path(file).name in text for file in key_files)
    skips_build = _has_setting(text, "build") and "--build" not in command.words
    if key_files and not is_named and skips_build:
        yield (
            f"{files[0]} builds an image, and does not name {Path(key_files[0]).name}. If that "
            "file is copied into the image, the container keeps the old key unless you add --build"
        )
    if key_files and _MOUNT.search(text) and "--force-recreate" not in command.words:
        yield (
            f"{files[0]} mounts files, and `up -d` does nothing if only such a file has changed. If "
            f"the application reads {Path(key_files[0]).name} that way, add --force-recreate"
        )
    after_up = command.words[command.words.index("up") + 1 :]
    selects_services = (
        any(word.startswith("--profile") for word in command.words)
        or any(not word.startswith("-") for word in after_up)
        or "COMPOSE_PROFILES" in {*defined, *(command.variables or ())}
    )
    if _has_setting(text, "profiles") and not selects_services:
        yield (
            f"the command leaves out each service in {files[0]} that has `profiles`. If such a "
            "service uses the key, add --profile NAME before `up`"
        )


def describe_lost_variables(
    command: SimpleCommand, environ: Mapping[str, str], *, is_set: bool
) -> str:
    """Return which variables `up` would lack, among those that the shell has or lacks too, or ""."""
    files = find_compose_files(command)
    if "up" not in command.words or not files or command.variables is None:
        return ""
    env_files = _list_env_files(command, files)
    lost = list_lost_variables(read_compose_files(files), env_files, environ, command.variables)
    if not (names := [name for name in lost if bool(environ.get(name)) is is_set]):
        return ""
    return (
        f"{files[0]} takes {format_names(names, 10)} from the shell: set each such variable in "
        f"{env_files[0]}. Hooks do not inherit your environment, so Compose would recreate the "
        "containers with blank or other values"
    ) + (". If the shell's value is not meant for them, unset it" if is_set else "")


def _list_env_files(command: SimpleCommand, files: Sequence[Path]) -> list[Path]:
    project = (*command.list_option_paths("--project-directory"), files[0].parent)[0]
    return command.list_option_paths("--env-file") or [project / ".env"]


def _has_setting(text: str, name: str) -> bool:
    return re.search(rf"(?m)^[ \t]+{name}:", text) is not None
