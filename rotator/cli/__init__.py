"""The command line interface: ``rotator [--config FILE] COMMAND``.

Commands parse their arguments, call `rotator.services` and print the result. Each command has its
own module, which is imported only when the command runs.
"""

from __future__ import annotations

import gc
import os
import sys

INTERRUPTED_EXIT_CODE = 130
"""The exit code if Ctrl-C is pressed before a command has started."""

_OBJECTS_PER_COLLECTION = 200_000
"""Instead of Python's 700 or 2,000. A command on 10,000 customers keeps fewer objects than this."""


def main() -> None:
    """Entry point of the ``rotator`` executable: prepare the process, and run the command line.

    Core dumps are disabled first, because the process holds secrets in memory.
    """
    try:
        import resource
    except ModuleNotFoundError:
        sys.exit("rotator needs Linux or macOS. On Windows, run it in WSL or in a container.")
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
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
        from rotator.cli.app import run_cli

        run_cli()
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED_EXIT_CODE)
