"""The questions that ``init`` asks on a terminal."""

from __future__ import annotations

from pathlib import Path

import click

from rotator.cli.output import escape_controls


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
        return _ask_hidden(f"Vault token ({hint}; hidden)")

    def ask_management_key(self) -> str:
        return _ask_hidden("OpenRouter management key (Settings > Management keys; hidden)")

    def ask_first_secret(self, default: str) -> str:
        question = "Path of the secret for your first key"
        return str(click.prompt(question, default=escape_controls(default), err=True))


def _ask_hidden(question: str) -> str:
    """Prompt on standard error without echoing the input, and return the input."""
    return str(click.prompt(question, hide_input=True, err=True))
