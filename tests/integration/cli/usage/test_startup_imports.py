"""A command imports only what it needs, because imports are most of its startup time."""

import subprocess
import sys


def test_status_does_not_import_the_code_that_changes_keys() -> None:
    script = "import sys, rotator.cli.commands.status; print(*sys.modules)"
    modules = set(subprocess.check_output([sys.executable, "-c", script], text=True).split())
    assert "rotator.cli.commands.status" in modules
    assert not {"rotator.engine.actions", "rotator.events"} & modules
    # An installation needs only one store, and most commands notify nobody.
    assert not {"hvac", "sqlite3", "requests", "apprise"} & modules
