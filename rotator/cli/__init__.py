"""The command line interface: ``rotator [--config FILE] COMMAND``.

Commands parse their arguments, call `rotator.services` and print the result. Each command has its
own module, which is imported only when the command runs.
"""

import gc
import os
import signal
import sys
lazy import resource

lazy from rotator.cli.app import run_cli

INTERRUPTED_EXIT_CODE = 130
"""The exit code if Ctrl-C is pressed before a command has started."""

ROOT_OPTIONS = frozenset({"--config", "--log-level"})
"""The options with a value that may stand before or after any command."""

_OBJECTS_PER_COLLECTION = 200_000
"""Instead of Python's 700 or 2,000. A command on 10,000 customers keeps fewer objects than this."""


def main() -> None:
    """Entry point of the ``rotator`` executable: prepare the process, and run the command line.

    Core dumps are disabled, because the process holds secrets in memory.
    """
    # The daemon's imports take a second. Without a handler, SIGHUP and SIGUSR1 would kill it in
    # that time, and as process 1 it would not receive SIGTERM at all. Blocked signals stay pending
    # until `SignalQueue` unblocks them.
    if sys.platform != "win32" and _is_daemon(sys.argv[1:]):
        signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1))
    try:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    except ModuleNotFoundError:
        sys.exit("rotator needs Linux or macOS. On Windows, run it in WSL or in a container.")
    # Otherwise pydantic opens a file of every installed package to find plugins, and we use none.
    os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "1")
    # httpx imports its own command line if it can, and structlog imports colored tracebacks.
    # rotator uses neither. Together with pygments they cost a tenth of the startup time and 2 MiB,
    # so make these imports fail.
    for unused_module in ("httpx._main", "rich.traceback"):
        sys.modules.setdefault(unused_module, None)  # type: ignore[arg-type]
    # Most objects of a short command live until it exits, so a search for garbage finds little.
    # The daemon keeps the default, because its memory matters more.
    if "run" not in sys.argv:
        gc.set_threshold(_OBJECTS_PER_COLLECTION)
    try:
        run_cli()
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED_EXIT_CODE)


def _is_daemon(arguments: list[str]) -> bool:
    """Return whether the arguments start the daemon, without importing the command line parser."""
    words, remaining = [], iter(arguments)
    for argument in remaining:
        if argument in ROOT_OPTIONS:
            next(remaining, None)
        elif argument != "--" and argument.partition("=")[0] not in ROOT_OPTIONS:
            words.append(argument)
    return words == ["run"]
