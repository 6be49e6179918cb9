"""``rotator version``: the same as ``--version``, as a command."""

import click

from rotator import __version__


@click.command()
def version() -> None:
    """Print the version of rotator.

    \b
    Examples:
      rotator version
    """
    click.echo(f"rotator, version {__version__}")
