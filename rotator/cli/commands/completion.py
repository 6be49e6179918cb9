"""``rotator completion``: print a shell's tab completion script."""

import click
from click.shell_completion import get_completion_class

from rotator.cli.output import is_terminal


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print a tab completion script for commands, options and target names.

    \b
    Examples:
      eval "$(rotator completion bash)"   # add this to ~/.bashrc
      eval "$(rotator completion zsh)"    # add this to ~/.zshrc
      rotator completion fish > ~/.config/fish/completions/rotator.fish
    """
    completion_class = get_completion_class(shell)
    assert completion_class is not None  # click supports all three shells
    root = click.get_current_context().find_root()
    script = completion_class(root.command, {}, "rotator", "_ROTATOR_COMPLETE").source()
    click.echo(script)
    if is_terminal():
        click.echo(f"# To enable completion, see `rotator completion --help` ({shell}).", err=True)
