"""Shows the progress of the search for keys."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

import click

from rotator.cli.common.session import InterruptFlag
from rotator.cli.output import echo, warn
from rotator.core.formatting import pluralize

T = TypeVar("T")

_MIN_SECRETS_FOR_PROGRESS_BAR = 1_000


@dataclass(frozen=True, slots=True)
class TerminalConsole:
    """Implements `rotator.services.init.callbacks.InitConsole`.

    The attributes are this command's arguments, from which it builds the command that resumes it.
    """

    file: Path
    connection_options: Sequence[str]

    def report(self, message: str) -> None:
        echo(message)

    def warn(self, message: str) -> None:
        warn(message)

    def track_reads(self, results: Iterator[T], total: int) -> Iterator[T]:
        """Yield the results, with a progress bar on a terminal if there are many secrets."""
        if total < _MIN_SECRETS_FOR_PROGRESS_BAR or not sys.stderr.isatty():
            yield from results
            return
        with click.progressbar(
            results, total, "Reading secrets", show_pos=True, width=24, file=sys.stderr
        ) as bar:
            yield from bar

    def catch_interrupts(self) -> AbstractContextManager[Callable[[], bool]]:
        return InterruptFlag().catch_signals()

    def format_resume_hint(
        self, paths: Sequence[str], remaining: Sequence[str], error: str | None
    ) -> str:
        """Return why the search stopped, and the command that searches the remaining secrets."""
        options = self.connection_options
        other_file = str(self.file.with_name("rest.toml"))
        command = shlex.join(
            ("rotator", "--config", other_file, "init", "--from", remaining[0], *options, *paths)
        )
        return (
            f"{error or 'interrupted'}; not searched yet: {pluralize(len(remaining), 'secret')}. "
            f"To resume, run `{command}`, then copy the targets that it finds into this configuration"
        )
