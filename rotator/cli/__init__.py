"""The command line: ``rotator [--config FILE] COMMAND``.

Each command is a module of its own, imported only when it is called.
"""

from __future__ import annotations

import os
import sys

INTERRUPTED_EXIT_CODE = 130
"""The exit code if Ctrl-C comes before a command has begun."""


def main() -> None:
    """Run the command line of this process.

    The process holds secrets, so it must not leave a core dump.
    """
    try:
        import resource
    except ModuleNotFoundError:
        sys.exit("rotator needs Linux or macOS. On Windows, run it in WSL or in a container.")
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    # Or pydantic opens a file of each installed package, to find plugins that we do not use.
    os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "1")
    # httpx imports its own command line if it can, and structlog imports colored tracebacks. rotator
    # uses neither, and with pygments they would take a tenth of its start-up time and 2 MiB.
    for unused in ("httpx._main", "rich.traceback"):
        sys.modules.setdefault(unused, None)  # type: ignore[arg-type]
    try:
        from rotator.cli.app import run_cli

        run_cli()
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED_EXIT_CODE)
