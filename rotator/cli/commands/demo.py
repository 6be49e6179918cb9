"""``rotator demo``: watch key rotations against simulated services."""

import shutil
import sys
import threading
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from rotator.cli import exit_codes
from rotator.cli.app import cli
from rotator.cli.output import echo, print_json
lazy from rotator.sandbox.demo.daemon import exit_when_stdin_closes
lazy from rotator.sandbox.demo.run import Program, run_demo
lazy from rotator.sandbox.demo.screen import Screen, create_screen
lazy from rotator.sandbox.demo.story import NEXT_STEPS, describe_result


@click.command()
@click.option(
    "--seconds",
    type=click.IntRange(5, 600),
    default=20,
    show_default=True,
    help="How long to rotate keys. Below 15, the daemon is not killed.",
)
@click.option(
    "--keep",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Keep the configuration, audit trail and log in this new or empty directory.",
)
@click.option("--json", "as_json", is_flag=True, help="Print only the result, as JSON.")
def demo(*, seconds: int, keep: Path | None, as_json: bool) -> int:
    """Watch rotator replace keys for half a minute, without an account.

    OpenRouter and Vault are simulated on this machine, and four simulated applications use the
    keys. The daemon is the real one. The demo kills it in the middle of a rotation, to show how it
    recovers. The exit code is 0 only if no request failed, no key was orphaned, and the audit
    trail is intact.

    \b
    Examples:
      rotator demo
      rotator demo --seconds 60
      rotator demo --keep demo && rotator audit verify demo/audit.jsonl
    """
    program = Program(partial(cli, standalone_mode=False), (sys.executable, "-m", __name__))
    with ExitStack() as stack:
        if keep is None:
            folder = Path(stack.enter_context(TemporaryDirectory(prefix="rotator-demo-")))
        else:
            folder = _create_empty_directory(keep)
        result = run_demo(folder, seconds, Screen() if as_json else create_screen(), program)
    if as_json:
        print_json(result.to_json())
    else:
        for line in ("", *describe_result(result)):
            echo(line, wrap=False)
        if keep is not None:
            echo(f"  The configuration, audit trail and log are in {keep}.")
        if not result.problems:
            for line in ("", *NEXT_STEPS):
                echo(line, wrap=False)
            if shutil.which("rotator") is None:  # `make demo` installs only the dependencies
                echo("To get the `rotator` command, first run this in the checkout:")
                echo("  pipx install --python python3.15 .")
    return exit_codes.FAILURE if result.problems else exit_codes.DONE


def _create_empty_directory(path: Path) -> Path:
    """Create a directory, or accept an empty one, and return its resolved path.

    Also creates ``daemon.log`` in it. A non-empty or unwritable directory is a usage error.
    """
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        if any(path.iterdir()):
            raise click.UsageError(f"{path} is not empty: give --keep a new or empty directory")
        # Fail here if the directory is read-only, before anything has been started.
        (path / "daemon.log").touch()
    except OSError as error:
        raise click.UsageError(
            f"cannot write to {path}: {error.strerror}; give --keep another directory"
        ) from None
    return path.resolve()


if __name__ == "__main__":  # The demo's daemon, which must not outlive the demo.
    threading.Thread(target=exit_when_stdin_closes, daemon=True).start()
    cli(["--config", sys.argv[1], "run"], prog_name="rotator")
