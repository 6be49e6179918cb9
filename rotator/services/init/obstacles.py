"""Finds the reasons why an application would break if its key moved to a file of the store."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from rotator.secret import Secret
from rotator.services.init.env_files import strip_comment
from rotator.wiring.source_files import parse_variables, read_source_file

_OTHER_FORMATS = frozenset(
    {".cfg", ".ini", ".properties", ".py", ".rb", ".tfvars", ".toml", ".yaml", ".yml"}
)
"""Suffixes of files that can have ``NAME = value`` lines, but do not set environment variables."""

_COMPOSE_FILES = "*compose*.y*ml"


def find_obstacle(file: Path, text: Secret, variables: Sequence[str]) -> str | None:
    """Return why `variables` must stay in an application's file, or None if no reason is known."""
    if file.suffix.lower() in _OTHER_FORMATS:
        return "it is not a .env file"
    names = "|".join(map(re.escape, variables))
    for other, value in parse_variables(text).items():
        if reference := re.search(rf"\$\{{?({names})\b", value.reveal()):
            return f"its variable {other} refers to {reference[1]}"
    # Compose fills `environment:` from .env, and prefers even an empty entry to `env_file:`.
    for name, line in _read_compose_lines(file.parent):
        if reference := re.search(rf"\b({names})\b", line):
            return f"{name} refers to {reference[1]}"
    return None


def _read_compose_lines(directory: Path) -> Iterator[tuple[str, str]]:
    """Yield each line of a directory's readable Compose files, with the file's name."""
    for file in sorted(directory.glob(_COMPOSE_FILES)):
        with suppress(OSError):
            for line in read_source_file(file).reveal().splitlines():
                yield file.name, strip_comment(line)
