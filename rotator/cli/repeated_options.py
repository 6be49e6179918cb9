"""Warns about an option whose earlier values click would drop silently."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import click

from rotator.cli.output import warn


def warn_about_repeated_options(
    parent: click.Context, command: click.Command, args: Sequence[str]
) -> None:
    """Warn about each option that takes one value, and that a command's arguments repeat.

    This is no error, because a script may override an option on purpose.
    """
    # Only the parser can tell an option from a value such as "--until=soon".
    parser = command.make_parser(click.Context(command, parent, **command.context_settings))
    try:
        _, _, parameters = parser.parse_args(list(args))
    except click.UsageError:
        return  # the command reports that error when it parses the arguments itself
    for option, count in Counter(parameters).items():
        if (
            count > 1
            and isinstance(option, click.Option)
            and not (option.is_flag or option.multiple)
        ):
            warn(f"{'/'.join(option.opts)} takes one value, so only the last one is used")
