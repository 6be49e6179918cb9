"""Shows the change that a command is about to make to the configuration, and asks once."""

import os
from collections.abc import Iterable, Sequence

import click

from rotator.cli.common.session import InterruptFlag, is_confirmed
from rotator.cli.output import echo
from rotator.core.formatting import format_limit, quote_untrusted, short_hash
from rotator.core.keys.model import IssuedKey
from rotator.services.common.config_file import ManualEdit
from rotator.services.common.errors import ChangeRefusedError

_LABEL_WIDTH = len("  Rotation  ")

Row = tuple[str, str]
"""A label, which is "" for a continuation, and a text."""


def print_rows(rows: Iterable[Row]) -> None:
    for label, text in rows:
        echo(f"  {label}".ljust(_LABEL_WIDTH) + text, indent=_LABEL_WIDTH)


def describe_key(key: IssuedKey) -> str:
    """Return a key's short hash, name and limit."""
    limit = "no limit" if key.limit is None else format_limit(key.limit, key.limit_reset)
    name = f"{short_hash(key.hash)} {quote_untrusted(key.name)}"
    return f"{name}, {limit}" if key.limits_known else name


def print_manual_steps(steps: Sequence[tuple[str, str]]) -> None:
    """Print the steps, each with its text to copy, if it has any. Several steps are numbered."""
    for number, (instruction, text) in enumerate(steps, 1):
        label = f"{number}. " if len(steps) > 1 else ""
        echo(f"{label}{instruction}", indent=len(label))
        echo()
        if text:
            for line in text.split("\n"):
                echo(f"   {line}".rstrip(), wrap=False)
            echo()


def require_confirmation(
    interrupt: InterruptFlag, *, yes: bool, manual_edit: ManualEdit | None = None
) -> None:
    """Ask whether to continue, and raise an error if not. Later signals only set `interrupt`.

    A `manual_edit` is printed instead of the question, and ends the command.
    """
    if manual_edit is not None:
        echo("This needs the following edit of the configuration:")
        echo()
        print_manual_steps(manual_edit.steps)
        repeat = ", then repeat this command" if manual_edit.needs_repeat else ""
        raise ChangeRefusedError(
            manual_edit.cause,
            "make the edit above in the configuration's source, and apply it as `rotator docs "
            f"changes` describes{repeat}",
        )
    if not is_confirmed("Continue?", yes=yes):
        if os.isatty(0):
            raise click.Abort
        raise ChangeRefusedError("cannot ask for confirmation without a terminal: add --yes")
    # A signal must not stop the command between changing a key and recording that.
    click.get_current_context().with_resource(interrupt.catch_signals())
