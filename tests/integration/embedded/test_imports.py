"""The Vault client costs start-up time and memory, so the embedded store does without it."""

from __future__ import annotations

PROGRAM = """
import atexit, sys
from rotator.cli import main
import rotator.services.daemon_run, rotator.daemon.loop
atexit.register(lambda: print(sorted({"hvac", "requests"} & sys.modules.keys())))
main()
"""


def test_a_run_does_not_import_the_vault_client(embedded):
    process = embedded.start("run", "--once", python=PROGRAM)
    output, errors = process.communicate(timeout=120)
    assert process.returncode == 0, errors
    assert output.splitlines()[-1] == "[]"
