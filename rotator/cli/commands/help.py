"""``rotator help``: the same as ``--help``, as a command."""

import click


@click.command()
@click.argument("words", nargs=-1, metavar="[COMMAND...]")
@click.pass_context
def help(ctx: click.Context, *, words: tuple[str, ...]) -> None:  # noqa: A001 - the command's name
    """Show the help of COMMAND, or list all commands.

    \b
    Examples:
      rotator help
      rotator help rotate
      rotator help customer add
    """
    context = ctx.find_root()
    for word in words:
        if not isinstance(group := context.command, click.Group):
            break  # the remaining words are the command's arguments
        name, command, _ = group.resolve_command(context, [word])
        if command is not None:
            context = click.Context(command, context, name)
    click.echo(context.get_help())
