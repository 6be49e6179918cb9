"""In a checkout, ``python -m sandbox [demo]`` runs ``rotator sandbox`` or ``rotator demo``."""

import sys

from rotator.cli import main

if sys.argv[1:2] != ["demo"]:
    sys.argv.insert(1, "sandbox")
main()
