"""One package or module per outside system, each a stranger to the others.

An adapter implements one port of `rotator.ports`, is the only importer of its
client library, and lets none of that library's exceptions out.
"""

import sys

# If they can, httpx imports its own command line and structlog coloured tracebacks, both with
# pygments. rotator uses neither, and they would take a tenth of its start and 2 MiB.
for _unused in ("httpx._main", "rich.traceback"):
    sys.modules.setdefault(_unused, None)  # type: ignore[arg-type]
