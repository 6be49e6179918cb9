"""Runs rotator's command line in the test's process."""

import logging
from collections.abc import Mapping
from typing import Any

from click.testing import CliRunner, Result

from rotator.cli.app import cli


def run_cli(
    *arguments: object,
    stdin: str | bytes | None = None,
    env: Mapping[str, str | None] | None = None,
    **options: Any,
) -> Result:
    """Run `rotator`, and then restore the logging configuration, which a command changes.

    Args:
        env: variables to set during the command. None removes a variable.
        options: further arguments of `CliRunner.invoke`, such as `terminal_width`.
    """
    words = [str(argument) for argument in arguments]
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    try:
        return CliRunner().invoke(cli, words, stdin, env, prog_name="rotator", **options)
    finally:
        root.handlers[:] = handlers
        root.setLevel(level)
        logging.captureWarnings(capture=False)
