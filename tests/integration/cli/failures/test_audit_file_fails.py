"""If the audit file is unwritable, emergencies proceed and other commands change nothing."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.integration.cli.leaked.harness import works
from tests.support.scenarios.customers import GROUP
from tests.support.stand import FIELD, Stand

WITH_FULL_DISK = """\
import resource, sys
sys.dont_write_bytecode = True  # Python would leave a cut file
resource.setrlimit(resource.RLIMIT_FSIZE, ({size}, resource.RLIM_INFINITY))
"""


WITH_ROOT_OWNED_FILE = """\
import os
real = os.open
def refused(path, *rest, **more):
    if str(path).endswith("audit.jsonl"):
        raise PermissionError(13, "Permission denied")
    return real(path, *rest, **more)
os.open = refused
"""
"""Simulates an audit file that `sudo` created and the service account cannot open.

Real file permissions would have no effect if the tests run as root.
"""


def on_a_full_disk(stand: Stand, *words: str, given: str = "") -> subprocess.CompletedProcess[str]:
    """Run a command that cannot grow any file beyond the current size of the audit trail."""
    process = stand.start(*words, prelude=WITH_FULL_DISK.format(size=stand.audit.stat().st_size))
    out, err = process.communicate(given, timeout=240)
    return subprocess.CompletedProcess(words, process.returncode, out, err)


@pytest.mark.parametrize(
    "command", ["leaked --yes", "rotate billing-api --compromised", "customer suspend acme"]
)
def test_an_emergency_proceeds_and_prints_its_audit_events_for_saving(
    stand: Stand, tmp_path: Path, command: str
) -> None:
    stand.write(more=GROUP)
    stand.call("customer", "add", "acme")
    stand.call("run", "--once")
    leaked_key = stand.value()
    if "acme" in command:
        leaked_key = stand.sandbox.vault.read("keys/acme")["data"][FIELD]
    before = stand.audit.read_bytes()
    result = on_a_full_disk(stand, *command.split(), given=leaked_key)
    assert result.returncode == 3, result.stderr
    assert "Save the following lines" in result.stderr
    assert "File too large" in result.stderr
    assert not works(stand, leaked_key)
    assert stand.audit.read_bytes() == before
    saved = tmp_path / "saved.log"
    saved.write_text(result.stderr)
    for words in (("--recording", str(saved)), ("--ledgers", str(stand.audit))):
        verified = stand.call("audit", "verify", *words)
        assert verified.exit_code == 0, verified.output
    assert '"event":"key.disable"' in result.stderr


def test_ordinary_commands_change_nothing_while_the_audit_file_is_unwritable(stand: Stand) -> None:
    stand.write(more=GROUP)
    stand.call("customer", "add", "acme")
    stand.call("run", "--once")
    before = stand.state()
    for command in ("rotate billing-api", "customer end acme"):
        result = on_a_full_disk(stand, *command.split())
        assert result.returncode == 1, result.stderr
        assert "nothing was changed" in result.stderr
    assert stand.state() == before


@pytest.mark.slow
def test_an_audit_file_owned_by_root_is_reported_and_does_not_block_an_emergency(
    stand: Stand,
) -> None:
    stand.call("run", "--once")
    leaked_key = stand.value()
    process = stand.start("rotate", "billing-api", prelude=WITH_ROOT_OWNED_FILE)
    _, err = process.communicate(timeout=240)
    assert process.returncode == 1
    assert "audit.jsonl: Permission denied" in err.splitlines()[0]
    process = stand.start("leaked", "--yes", prelude=WITH_ROOT_OWNED_FILE)
    _, err = process.communicate(leaked_key, timeout=240)
    assert process.returncode == 3, err
    assert "Save the following lines" in err
    assert not works(stand, leaked_key)
    assert works(stand, stand.value())
    assert stand.call("rotate", "billing-api").exit_code == 0


@pytest.mark.table
@pytest.mark.parametrize(
    ("create", "cause"),
    [
        (Path.mkdir, "not a regular file"),
        (os.mkfifo, "not a regular file"),
        (lambda path: path.write_text("another program's log\n"), "not an audit trail"),
    ],
    ids=["directory", "pipe", "another log"],
)
def test_check_fails_for_every_audit_path_that_a_run_rejects(stand: Stand, create, cause) -> None:
    create(stand.audit)
    assert stand.call("run", "--once").exit_code == 1
    result = stand.call("check")
    assert result.exit_code == 1
    assert cause in result.stdout


def test_check_accepts_a_partial_last_line_and_does_not_remove_it(stand: Stand) -> None:
    stand.call("run", "--once")
    content = stand.audit.read_bytes()[:-20]
    stand.audit.write_bytes(content)
    assert stand.call("check").exit_code == 0
    assert stand.audit.read_bytes() == content
