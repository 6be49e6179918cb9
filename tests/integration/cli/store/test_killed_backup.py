"""A backup removes the temporary copies of a killed backup, and none of a running one."""

import errno
import fcntl
import signal
import tempfile
from functools import partial
from pathlib import Path

import pytest

from tests.integration.embedded.harness import run

KILL_AT_RENAME = """
import os, pathlib, signal, tempfile
tempfile.tempdir = {directory!r}
replace = pathlib.Path.replace
pathlib.Path.replace = lambda staged, path: (
    os.kill(os.getpid(), signal.SIGKILL) if path.name == "killed.db" else replace(staged, path)
)
"""


@pytest.fixture
def directory(embedded, monkeypatch):
    """The directory of the backups, whose subdirectory `tmp` is the temporary directory."""
    run(embedded, "rotate", "billing-api")
    directory = embedded.folder / "backups"
    (directory / "tmp").mkdir(parents=True)
    # Setting `tempfile.tempdir` would also move the socket of the fork server, which tests share.
    create = partial(tempfile.TemporaryDirectory, dir=directory / "tmp")
    monkeypatch.setattr(tempfile, "TemporaryDirectory", create)
    return directory


def list_copies_of_key(embedded, directory):
    files = (file for file in directory.rglob("*") if file.is_file())
    return sorted(file.name for file in files if embedded.value().encode() in file.read_bytes())


def kill_a_backup(embedded, directory):
    prelude = KILL_AT_RENAME.format(directory=str(directory / "tmp"))
    process = embedded.start("store", "backup", str(directory / "killed.db"), prelude=prelude)
    assert process.wait(30) == -signal.SIGKILL
    assert len(list_copies_of_key(embedded, directory)) == 2


def test_the_next_backup_removes_both_copies_of_a_killed_one(embedded, directory):
    kill_a_backup(embedded, directory)
    run(embedded, "store", "backup", directory / "next.db")
    assert list_copies_of_key(embedded, directory) == ["next.db"]
    assert list((directory / "tmp").iterdir()) == []


def test_the_copies_stay_while_they_may_be_the_last_ones_of_a_lost_store(embedded, directory):
    kill_a_backup(embedded, directory)
    for file in embedded.store.glob("rotator.db*"):
        file.unlink()
    run(embedded, "store", "backup", directory / "next.db", code=2)
    assert len(list_copies_of_key(embedded, directory)) == 2
    run(embedded, "store", "restore", *directory.glob("tmp/*/rotator.db"), "--yes")


@pytest.mark.parametrize("has_locks", [True, False], ids=["locks", "no locks"])
def test_a_running_backup_keeps_its_copies(embedded, directory, monkeypatch, has_locks):
    replace, flock = Path.replace, fcntl.flock

    def run_another_backup_first(staged, path):
        if path.name == "first.db":
            run(embedded, "store", "backup", directory / "second.db")
            assert len(list_copies_of_key(embedded, directory)) == 3
        return replace(staged, path)

    def lock_only_the_store(descriptor, operation):
        if Path(f"/proc/self/fd/{descriptor}").resolve().is_relative_to(directory):
            raise OSError(errno.ENOLCK, "No locks available")
        flock(descriptor, operation)

    monkeypatch.setattr(Path, "replace", run_another_backup_first)
    monkeypatch.setattr(fcntl, "flock", flock if has_locks else lock_only_the_store)
    run(embedded, "store", "backup", directory / "first.db")
    assert list_copies_of_key(embedded, directory) == ["first.db", "second.db"]


def test_other_files_links_and_copies_that_are_not_locked_yet_stay(embedded, directory):
    for name in (".rotator-backup-notes.db", "tmp/rotator-examples/notes", "linked/notes"):
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text("kept")
    (directory / "tmp/.rotator-scratch-0123link").symlink_to(directory / "linked")
    (directory / "tmp/.rotator-scratch-0123abcd").mkdir()
    (directory / ".rotator-backup-0123abcd").touch()
    before = set(directory.rglob("*"))
    run(embedded, "store", "backup", directory / "next.db")
    assert set(directory.rglob("*")) == {*before, directory / "next.db"}
