"""The questions that ``init`` asks on a terminal."""

from __future__ import annotations

import click

from rotator.cli.output import escape_controls


class TerminalPrompts:
    """Implements `rotator.services.init.callbacks.InitPrompts` on standard error."""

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
    return str(click.prompt(question, hide_input=True, err=True))
