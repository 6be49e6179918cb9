"""Build an image: ``python buildah.py [OPTION...] FOLDER``, with the options of ``buildah bud``.

Each build step starts with buildah copying itself into a memfd and sealing the copy. Linux rejects
the seal while it holds a reference to one of the copy's pages, for example during memory reclaim.
That happened in two of about five hundred steps, and is transient. A build that fails for this
reason is retried, but no other.
"""

from __future__ import annotations

import subprocess
import sys

BUILD = ("buildah", "bud", "--isolation", "chroot", "--pull-never")
SEAL_ERROR = "sealing memfd copy: Device or resource busy"
MAX_ATTEMPTS = 5


def build(arguments: list[str]) -> tuple[int, bool]:
    """Build once and relay buildah's output. Return its exit code, and whether a seal failed."""
    seal_failed = False
    with subprocess.Popen(
        [*BUILD, *arguments], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        assert process.stdout is not None
        for line in process.stdout:
            seal_failed = seal_failed or SEAL_ERROR in line
            sys.stdout.write(line)
            sys.stdout.flush()
    return process.returncode, seal_failed


def main(arguments: list[str]) -> int:
    """Build, and retry if the build failed because of a seal."""
    for _ in range(MAX_ATTEMPTS):
        code, seal_failed = build(arguments)
        if not (code and seal_failed):
            return code
    return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
