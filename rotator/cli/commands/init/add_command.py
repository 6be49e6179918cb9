"""Builds the ``rotator add`` commands to which ``init`` points."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from pathlib import Path


def format_add_command(
    file: Path | None, config: Path | None = None, options: Sequence[str] = ()
) -> str:
    """Return the shell command that adds an application's file.

    Args:
        file: the absolute path, or None for a placeholder.
        config: the configuration, or None if commands find it without ``--config``.
    """
    root_options = ("--config", str(config)) if config is not None else ()
    return shlex.join(("rotator", *root_options, "add", str(file or "FILE"), *options))


def quote_add_commands(
    files: Sequence[Path], config: Path | None = None, options: Sequence[str] = ()
) -> str:
    """Return the commands for a sentence. Each file gets its own, because restarts differ."""
    return " and ".join(
        f"`{format_add_command(file, config, options)}`" for file in files or (None,)
    )
