"""`rotator store backup`, and what `rotator store restore` refuses before it changes anything."""

import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from rotator.adapters.embedded.database import Database
from rotator.adapters.embedded.files import StoreDirectory
from rotator.adapters.embedded.lock import lock_exclusively
from rotator.cli.commands import store
from rotator.sandbox.faults import Fault, FaultKind
from tests.compatibility.history import PREVIOUS
from tests.integration.embedded.harness import edit_state, run
from tests.support.network.loopback import Receiver
from tests.support.releases.stages import Program
from tests.support.stand import eventually

HOLD_LOCK = """
import fcntl, sys
fcntl.flock(file := open(sys.argv[1] + "/rotator.lock"), fcntl.LOCK_SH)
"""

HOLD_CONNECTION = """
import sqlite3, sys
(database := sqlite3.connect(sys.argv[1] + "/rotator.db")).execute("SELECT * FROM files")
"""


@pytest.fixture
def backup(embedded):
    """The path of a backup of a store with one key, whose lock has a short timeout."""
    run(embedded, "rotate", "billing-api")
    text = embedded.path.read_text()
    table = f'path = "{embedded.store}"\ntimeout = '
    embedded.path.write_text(text.replace(f'{table}"30s"', f'{table}"100ms"'))
    run(embedded, "store", "backup", embedded.folder / "backup.db")
    return embedded.folder / "backup.db"


def read_store(embedded):
    return {file: file.read_bytes() for file in embedded.store.rglob("*") if file.is_file()}


def test_a_backup_is_one_private_file_with_the_manual_edits(embedded, backup):
    embedded.store.symlink_to(embedded.store.rename(embedded.folder / "private"))
    edited = f"# for invoices\n{embedded.file().read_text()}MODEL=small\n"
    embedded.file().write_text(edited)
    backup.chmod(0o644)
    output = run(embedded, "store", "backup", backup, "--force")
    assert "contains working API keys" in output
    assert "configuration is not in the backup" in output
    assert [file.stat().st_mode & 0o777 for file in embedded.folder.glob("*backup*")] == [0o600]
    embedded.file().unlink()
    run(embedded, "store", "restore", backup, "--yes")
    assert embedded.file().read_text() == edited


def test_a_backup_refuses_a_destination_at_which_something_would_be_lost(embedded, backup):
    before = read_store(embedded), backup.read_bytes()
    assert "--force" in run(embedded, "store", "backup", backup, code=1)
    (embedded.folder / "link").symlink_to(backup)
    for file, cause in {
        "store/rotator.db": "a file of the store",
        "store/secret/apps/billing-api.env": "a file of the store",
        "store": "is a directory",
        "link": "is a link",
        "missing/backup.db": "no directory",
    }.items():
        assert cause in run(embedded, "store", "backup", embedded.folder / file, "--force", code=2)
    assert (read_store(embedded), backup.read_bytes()) == before


def test_the_run_that_reports_a_lost_database_leaves_nothing_to_back_up(embedded, backup):
    earlier = backup.read_bytes()
    for file in embedded.store.glob("rotator.db*"):
        file.unlink()
    with Receiver() as receiver:
        embedded.write(more='[notify]\nto = [{ env = "URL" }]\n')
        assert embedded.call("run", "--once", URL=receiver.url("json")).exit_code == 3
    assert receiver.messages
    assert "no state to back up" in run(embedded, "store", "backup", backup, "--force", code=2)
    assert backup.read_bytes() == earlier
    output = run(embedded, "store", "restore", embedded.store / "rotator.db", "--yes", code=1)
    assert "contains no keys and no state" in output


@pytest.mark.full
def test_a_failed_backup_keeps_the_earlier_one(embedded, backup):
    earlier = backup.read_bytes()
    with (embedded.store / "rotator.db").open("r+b") as database:
        database.seek(-4096, os.SEEK_END)
        database.write(b"damaged!" * 512)
    assert "is damaged" in run(embedded, "store", "backup", backup, "--force", code=1)
    shutil.rmtree(embedded.store)
    assert "no state to back up" in run(embedded, "store", "backup", backup, "--force", code=2)
    assert backup.read_bytes() == earlier
    assert not embedded.store.exists()


@pytest.mark.full
def test_a_backup_warns_if_git_could_commit_it(embedded, backup):
    subprocess.run(["git", "init", "--quiet", embedded.folder], check=True)
    assert "git does not ignore" in run(embedded, "store", "backup", backup, "--force")


@pytest.mark.full
def test_a_backup_says_that_it_lacks_an_invalid_edit(embedded, backup):
    embedded.file().write_text(f'{embedded.file().read_text()}MODEL="unclosed\n')
    assert "line 2 of" in run(embedded, "store", "backup", backup, "--force", code=3)


def test_a_dash_means_a_pipe_and_never_a_terminal(embedded, backup, monkeypatch):
    result = embedded.call("store", "backup", "-")
    assert result.stdout_bytes == backup.read_bytes()
    assert "working API keys" in result.stderr
    assert "add --yes" in run(embedded, "store", "restore", "-", code=2)
    monkeypatch.setattr(store, "is_terminal", lambda: True)
    assert "is a terminal" in run(embedded, "store", "backup", "-", code=2)


def test_with_vault_both_commands_point_to_snapshots(stand):
    for command in ("backup", "restore"):
        assert "vault operator raft snapshot" in run(stand, "store", command, "-", code=2)


def test_an_unusable_backup_is_refused_before_any_change(embedded, backup):
    data = backup.read_bytes()
    edit_state(embedded, "targets/billing-api", lambda ledger: {**ledger, "schema": 99})
    run(embedded, "store", "backup", backup, "--force")
    assert "newer rotator" in run(embedded, "store", "restore", backup, "--yes", code=3)
    shutil.rmtree(embedded.store)
    for content, cause in (
        (b"", "is empty"),
        (b"age-encryption.org/v1\n", "is not a backup"),
        (data[:50], "is truncated"),
        (data[:-4096], "is truncated"),
        (data[:-1], "is truncated"),
        (data + b"Wrote a backup\n", "has other data"),
        (data[:4096] + bytes(len(data) - 4096), "is damaged"),
        (data[:60] + (2).to_bytes(4) + data[64:], "upgrade rotator"),
        (data[:68] + b"else" + data[72:], "another SQLite database"),
    ):
        backup.write_bytes(content)
        assert cause in run(embedded, "store", "restore", backup, "--yes", code=1)
    assert "cannot read" in run(embedded, "store", "restore", f"{backup}.x", "--yes", code=2)
    assert not embedded.store.exists()


@pytest.mark.full
def test_a_restore_needs_confirmation_the_same_instance_and_the_same_account(embedded, backup):
    before, config = read_store(embedded), embedded.path.read_text()
    assert "add --yes" in run(embedded, "store", "restore", backup, code=1)
    embedded.path.write_text(config.replace('"test"', '"staging"'))
    assert 'instance "test"' in run(embedded, "store", "restore", backup, "--yes", code=3)
    embedded.path.write_text(config)
    with pytest.MonkeyPatch.context() as patch:  # What a management key of another account sees.
        patch.setattr("rotator.adapters.openrouter.OpenRouterIssuer.list_keys", lambda *_: ())
        patch.setattr("rotator.adapters.openrouter.OpenRouterIssuer.get", lambda *_: None)
        assert "cannot see the key" in run(embedded, "store", "restore", backup, "--yes", code=3)
    embedded.sandbox.faults.add(Fault(kind=FaultKind.HTML, status=403, count=None))
    assert "nothing was changed" in run(embedded, "store", "restore", backup, "--yes", code=1)
    assert read_store(embedded) == before


@pytest.mark.full
def test_a_store_that_was_moved_is_not_restored(embedded, backup):
    run(embedded, "store", "move", embedded.folder / "new", "--yes")
    assert "was moved" in run(embedded, "store", "restore", backup, "--yes", code=1)


def test_a_backup_from_sqlite_replaces_a_damaged_database_which_is_kept(embedded, backup):
    database = embedded.store / "rotator.db"
    backup.unlink()
    with closing(sqlite3.connect(database)) as source, closing(sqlite3.connect(backup)) as copy:
        source.backup(copy)  # What the `sqlite3` program's `.backup` does.
    damaged = {"rotator.db": b"damaged" * 1000, "rotator.db-wal": b"stale"}
    for name, content in damaged.items():
        (embedded.store / name).write_bytes(content)
    output = run(embedded, "store", "restore", backup, "--yes")
    (kept,) = embedded.store.glob("replaced-*")
    assert str(kept) in output
    assert {name: (kept / name).read_bytes() for name in damaged} == damaged
    assert (kept.stat().st_mode & 0o777, database.stat().st_mode & 0o777) == (0o700, 0o600)
    assert len(embedded.issued()) == 1


@pytest.mark.parametrize(
    "script",
    [HOLD_LOCK, pytest.param(HOLD_CONNECTION, marks=pytest.mark.full)],
    ids=["lock", "connection without the lock"],
)
def test_a_restore_refuses_until_the_other_process_has_died(embedded, backup, script):
    command = [sys.executable, "-S", "-c", f"{script}print(flush=True); input()", embedded.store]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        assert "another process" in run(embedded, "store", "restore", backup, "--yes", code=3)
        process.kill()
    run(embedded, "store", "restore", backup, "--yes")


def test_a_process_keeps_the_lock_without_a_connection_or_a_database(embedded, backup):
    with closing(Database(embedded.store, timeout=1)) as database:
        database.verify()
        database.close_connections()
        for file in embedded.store.glob("rotator.db*"):
            file.unlink()
        assert "another process" in run(embedded, "store", "restore", backup, "--yes", code=3)


def test_no_run_starts_during_a_restore(embedded, backup):
    database = embedded.store / "rotator.db"
    database.unlink()
    with lock_exclusively(StoreDirectory(embedded.store), database, 0):
        assert "is replacing the store" in run(embedded, "run", "--once", code=1)
    assert not database.exists()


@pytest.mark.full
@pytest.mark.parametrize("is_unusable", [False, True], ids=["missing", "unusable"])
def test_a_read_only_command_neither_needs_nor_creates_the_lock(embedded, backup, is_unusable):
    lock = embedded.store / "rotator.lock"
    lock.unlink()
    if is_unusable:  # Unlike a mode, this keeps root from opening it too.
        lock.symlink_to("elsewhere")
    assert embedded.served()[:12] in run(embedded, "status", "billing-api")
    assert not lock.exists()


@pytest.mark.full
def test_a_running_daemon_allows_backups_and_prevents_a_restore(embedded):
    backup = embedded.folder / "backup.db"
    daemon = embedded.start("run")
    eventually(embedded.file().exists, "the first key")
    run(embedded, "store", "backup", backup)
    assert "another process" in run(embedded, "store", "restore", backup, "--yes", code=3)
    daemon.kill()
    daemon.wait()
    run(embedded, "store", "restore", backup, "--yes")


@pytest.mark.full
def test_the_previous_release_works_beside_the_lock_and_on_a_restored_store(
    embedded, backup, released
):
    previous = Program(embedded, released(PREVIOUS))
    with closing(Database(embedded.store, timeout=1)) as database:
        database.verify()
        previous.do("rotate billing-api --compromised --yes")
    shutil.rmtree(embedded.store)
    run(embedded, "store", "restore", backup, "--yes")
    previous.do("rotate billing-api")
    previous.do("run --once")
    assert embedded.works(embedded.value())
