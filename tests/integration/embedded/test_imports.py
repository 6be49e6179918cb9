"""Imports cost start-up time and memory, so a command does without those that it does not need."""

import subprocess
import sys

PROGRAM = """
import atexit, sys
from rotator.cli import main
import rotator.services.run.daemon, rotator.daemon.loop
atexit.register(lambda: print(sorted({"apprise", "hvac", "requests"} & sys.modules.keys())))
main()
"""


def test_a_run_does_not_import_the_vault_client_or_apprise(embedded):
    process = embedded.start("run", "--once", python=PROGRAM)
    output, errors = process.communicate(timeout=120)
    assert process.returncode == 0, errors
    assert output.splitlines()[-1] == "[]"


def test_rotate_and_status_do_not_import_the_schedulers():
    program = (
        "import sys, rotator.cli.commands.rotate, rotator.cli.commands.status\n"
        "sys.exit('rotator.adapters.scheduler' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
