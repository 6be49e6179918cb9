"""The terminal of ``init``: the progress of the search for keys, and the questions."""

import shlex
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

import click

from rotator.cli.common.session import InterruptFlag, confirm_or_abort
from rotator.cli.common.standalone import ask_hidden, ask_management_key
from rotator.cli.output import echo, escape_controls, warn
from rotator.core.formatting import pluralize
from rotator.structs import Frozen

_MIN_SECRETS_FOR_PROGRESS_BAR = 1_000


class TerminalConsole(Frozen):
    """Implements `rotator.services.init.callbacks.InitConsole`.

    The attributes are this command's arguments, from which it builds the command that resumes it.
    """

    file: Path
    connection_options: Sequence[str]

    def report(self, message: str) -> None:
        echo(message)

    def warn(self, message: str) -> None:
        warn(message)

    def track_reads[T](self, results: Iterator[T], total: int) -> Iterator[T]:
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


class TerminalPrompts:
    """Implements `rotator.services.init.callbacks.InitPrompts` on standard error."""

    def offer_embedded_store(self) -> str | None:
        """Return the directory for an embedded store, or None if the operator wants Vault."""
        question = "VAULT_ADDR is not set. Keep your keys in a local directory, without Vault?"
        if not click.confirm(question, default=True, err=True):
            return None
        return str(click.prompt("Directory", default="~/.local/share/rotator", err=True)).strip()

    def ask_env_files(self) -> tuple[str, ...]:
        """Return the files to import, which may be none."""
        files = []
        if Path(".env").is_file() and click.confirm("Import the keys in .env?", True, err=True):
            files.append(".env")
        while file := click.prompt(
            f"Path of {'another' if files else 'a'} .env file to import (Enter for none)",
            default="",
            show_default=False,
            err=True,
        ).strip():
            files.append(file)
        return tuple(files)

    def ask_vault_address(self) -> str:
        return str(click.prompt("Vault address", default="https://127.0.0.1:8200", err=True))

    def ask_vault_token(self, hint: str) -> str:
        return ask_hidden(f"Vault token ({hint}; hidden)")

    def ask_management_key(self) -> str:
        return ask_management_key()

    def confirm_or_abort(self, question: str) -> None:
        confirm_or_abort(question, yes=False)

    def ask_first_secret(self, default: str) -> str:
        question = "Path of the secret for your first key"
        return str(click.prompt(question, default=escape_controls(default), err=True))
