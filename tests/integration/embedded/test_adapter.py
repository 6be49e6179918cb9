"""The embedded store's files and database under crashes, races, edits and replacements."""

import os
import signal
import sqlite3
import stat
import struct
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from threading import Barrier

import pytest

from rotator.adapters.clock import SystemClock
from rotator.adapters.embedded.database import Database
from rotator.adapters.embedded.secret_store import EmbeddedSecretStore
from rotator.errors import CheckAndSetConflictError, RejectedError, TransientError
from rotator.secret import SecretFields

PATH = "secret/app"

PRELUDE = f"""
import os, signal, sys
from pathlib import Path
from rotator.adapters.clock import SystemClock
from rotator.adapters.embedded.database import Database
from rotator.adapters.embedded.secret_store import EmbeddedSecretStore
from rotator.errors import CheckAndSetConflictError
from rotator.secret import SecretFields
PATH, clock = {PATH!r}, SystemClock()
def open_store(directory):
    return EmbeddedSecretStore(Database(Path(directory), timeout=60), clock.now, clock)
"""

KILLED_WRITER = """
# Each store is written by a child that is killed one step later than the previous child.
for steps, directory in enumerate(sys.argv[1:]):
    if not os.fork():
        def step(frame, event, function):
            global steps
            if event in ("c_call", "c_return") and function.__name__ in ("fsync", "replace") and (
                function.__module__ == "posix"
            ) or event == "call" and frame.f_code.co_name == "_writing":
                if not steps:
                    os.kill(os.getpid(), signal.SIGKILL)
                steps -= 1
        store = open_store(directory)
        sys.setprofile(step)
        store.write(PATH, SecretFields({"KEY": "new"}), 1)
        os._exit(0)
    print(os.waitstatus_to_exitcode(os.wait()[1]), flush=True)
"""

COUNTER = """
store = open_store(sys.argv[1])
print(flush=True)
sys.stdin.read()
added = 0
while added < 20:
    secret = store.read(PATH)
    count = int(secret.fields.reveal()["KEY"]) if secret.fields else 0
    try:
        store.write(PATH, SecretFields({"KEY": str(count + 1)}), secret.version)
        added += 1
    except CheckAndSetConflictError:
        pass
"""


class Store:
    """A store with one secret that has one field."""

    def __init__(self, directory):
        clock = SystemClock()
        self.directory, self.database = directory, Database(directory, timeout=60)
        self.secrets = EmbeddedSecretStore(self.database, clock.now, clock)
        self.file = self.secrets.locate_file(PATH)

    def read(self):
        secret = self.secrets.read(PATH)
        return secret.version, secret.fields.reveal()["KEY"]

    def write(self, value, cas=None):
        cas = self.secrets.read(PATH).version if cas is None else cas
        self.secrets.write(PATH, SecretFields({"KEY": value}), cas)

    def execute(self, statement):
        with closing(sqlite3.connect(self.database.path, isolation_level=None)) as connection:
            connection.execute(statement)

    def close(self):
        self.database.close()


@pytest.fixture
def store(tmp_path):
    with closing(Store(tmp_path / "store")) as store:
        store.write("old")
        yield store


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


def test_file_and_database_agree_after_a_kill_at_any_step(tmp_path):
    stores = [Store(tmp_path / str(step)) for step in range(12)]
    for store in stores:
        store.write("old")
        store.close()
    command = [sys.executable, "-c", PRELUDE + KILLED_WRITER, *(s.directory for s in stores)]
    codes = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()
    assert (int(codes[0]), int(codes[-1])) == (-signal.SIGKILL, 0)
    states = set()
    for store in stores:
        after_kill = store.file.read_text()
        version, value = store.read()
        assert store.file.read_text() == f"KEY={value}\n"
        states.add((after_kill, version, value))
        store.write("next")
        assert [file.name for file in store.file.parent.iterdir()] == ["app.env"]
        store.close()
    # The file never has a key that the database has not committed.
    assert states == {("KEY=old\n", 1, "old"), ("KEY=old\n", 2, "new"), ("KEY=new\n", 2, "new")}


@pytest.mark.slow
def test_processes_that_create_and_write_a_store_together_lose_no_update(tmp_path):
    command = [sys.executable, "-c", PRELUDE + COUNTER, tmp_path / "store"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, **pipes) as first, subprocess.Popen(command, **pipes) as second:
        for process in (first, second):
            process.stdout.readline()
        for process in (first, second):
            process.stdin.close()
    assert (first.returncode, second.returncode) == (0, 0)
    with closing(Store(tmp_path / "store")) as store:
        assert store.read() == (40, "40")


def test_concurrent_creation_does_not_look_like_a_stuck_lock(tmp_path):
    barrier = Barrier(4)

    def create(directory):
        with closing(Store(directory)) as store:
            barrier.wait(60)
            return store.secrets.read(PATH).version

    with ThreadPoolExecutor(4) as pool:
        for attempt in range(15):
            assert [*pool.map(create, [tmp_path / str(attempt)] * 4)] == [0] * 4


def test_an_edit_becomes_a_version_and_is_not_overwritten(store):
    store.file.write_bytes(b"# mine\r\nexport KEY=edited\r\n")
    with pytest.raises(CheckAndSetConflictError):
        store.write("new", cas=1)
    assert store.read() == (2, "edited")
    store.write("new")
    assert store.file.read_bytes() == b"# mine\r\nexport KEY=new\r\n"


def test_a_value_that_cannot_be_quoted_does_not_remove_its_variable(store):
    with pytest.raises(RejectedError, match="the new value of KEY") as caught:
        store.write("hunter2's")
    assert "hunter2" not in str(caught.value)
    assert (store.file.read_text(), store.read()) == ("KEY=old\n", (1, "old"))


def test_a_typo_is_reported_instead_of_removing_the_key(store):
    store.file.write_text('# mine\nKEY="old\n')
    with pytest.raises(RejectedError, match=r"line 2 of .* delete the file to restore it"):
        store.read()
    store.file.unlink()
    assert store.read() == (1, "old")
    assert store.file.read_text() == "KEY=old\n"


@pytest.mark.parametrize("text", ["KEY=old\n", "\ufeffKEY='old'"])
def test_a_fence_does_not_touch_the_file(store, text):
    store.file.write_text(text)
    before = store.file.stat()
    store.write("old")
    after = store.file.stat()
    assert (after.st_ino, after.st_ctime_ns) == (before.st_ino, before.st_ctime_ns)
    assert store.read() == (2, "old")


@pytest.mark.parametrize("name", ["secret/app.env", "secret", "rotator.db"])
def test_links_inside_the_store_are_not_followed(store, tmp_path, name):
    store.close()
    (store.directory / name).rename(tmp_path / "elsewhere")
    (store.directory / name).symlink_to(tmp_path / "elsewhere")
    with pytest.raises(RejectedError, match=r"symbolic link|not a regular file"):
        store.write("new", cas=1)
    assert store.file.read_text() == "KEY=old\n"


def test_the_directory_itself_may_be_a_link(store, tmp_path):
    (tmp_path / "link").symlink_to(store.directory)
    with closing(Store(tmp_path / "link")) as linked:
        linked.write("new")
    assert store.read() == (2, "new")


def test_everything_is_private_by_default(store):
    paths = (store.directory, *store.directory.rglob("*"))
    assert {(path.is_dir(), mode_of(path)) for path in paths} == {(True, 0o700), (False, 0o600)}


def test_new_paths_belong_to_the_owner_of_the_directory(tmp_path):
    if os.geteuid() == 0:  # Any other user can only create its own files.
        os.chown(tmp_path, 1234, 1234)
    with closing(Store(tmp_path / "state" / "store")) as store:
        store.write("old")
        store.write("new")
        assert {path.stat().st_uid for path in tmp_path.rglob("*")} == {tmp_path.stat().st_uid}


def test_read_access_of_a_group_survives_a_write(store):
    group = 1234 if os.geteuid() == 0 else max(os.getegid(), *os.getgroups(), 0)
    os.chown(store.file, -1, group)
    store.file.chmod(0o640)
    store.write("new")
    assert (store.file.stat().st_gid, mode_of(store.file)) == (group, 0o640)


def test_the_group_of_a_setgid_directory_can_read_a_new_file(store):
    store.file.parent.chmod(0o2750)
    store.file.unlink()
    store.read()
    assert mode_of(store.file) == 0o640


@pytest.mark.parametrize("umask", [0o022, 0o077])
def test_the_group_of_a_setgid_directory_can_read_below_a_new_subdirectory(store, umask):
    store.file.parent.chmod(0o2750)
    previous = os.umask(umask)
    try:
        store.secrets.write("secret/customers/acme", SecretFields({"KEY": "first"}), 0)
    finally:
        os.umask(previous)
    file = store.secrets.locate_file("secret/customers/acme")
    assert (file.parent.stat().st_mode & 0o7777, mode_of(file)) == (0o2750, 0o640)


def test_checking_a_write_leaves_nothing_behind(store):
    before = sorted(store.directory.rglob("*"))
    for path in (PATH, "secret/new", "other/new/name"):
        store.secrets.check_write(path)
    assert sorted(store.directory.rglob("*")) == before


def test_an_access_control_list_survives_a_write(store):
    # What `setfacl -m u:1234:r` stores: entries for the owner, that user, group, mask and others.
    entries = [(1, 6, -1), (2, 4, 1234), (4, 0, -1), (16, 4, -1), (32, 0, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    os.setxattr(store.file, "system.posix_acl_access", acl)
    store.write("new")
    assert os.getxattr(store.file, "system.posix_acl_access") == acl


def test_pruned_keys_are_overwritten_although_another_process_has_the_database_open(store):
    with closing(Store(store.directory)) as daemon:
        daemon.read()
        for number in range(15):
            store.write(f"key-{number:02}-{'x' * 64}")
        store.close()
        content = b"".join(p.read_bytes() for p in store.directory.rglob("*") if p.is_file())
    assert [number for number in range(15) if b"key-%02d" % number in content] == [*range(5, 15)]


def test_a_newer_schema_is_not_changed_even_by_a_running_process(store):
    store.execute("PRAGMA user_version = 2")
    with closing(Store(store.directory)) as restarted:
        for process in (store, restarted):
            with pytest.raises(RejectedError, match=r"schema version 2.*upgrade rotator"):
                process.write("new", cas=1)
    assert store.file.read_text() == "KEY=old\n"


def test_an_undecodable_value_is_not_quoted(store):
    store.execute("UPDATE versions SET document = 'hidden' || CAST(x'ff' AS TEXT)")
    with pytest.raises(TransientError, match="is damaged") as raised:
        store.read()
    assert "hidden" not in str(raised.value)


@pytest.mark.parametrize("text", ["'{'", "'{}' || char(0) || 'x'", """'{"' || x'ff' || '": 1}'"""])
def test_the_metadata_of_a_damaged_version_is_an_error_although_it_is_not_parsed(store, text):
    store.execute(f"UPDATE versions SET document = {text}")  # noqa: S608
    with pytest.raises((RejectedError, TransientError), match="is damaged"):
        store.secrets.metadata(PATH)


def test_a_deleted_database_is_an_outage_until_it_is_back(store, tmp_path):
    store.database.path.rename(tmp_path / "moved")
    for _ in range(2):
        with pytest.raises(TransientError, match="was deleted or moved"):
            store.write("new", cas=1)
    (tmp_path / "moved").rename(store.database.path)
    assert store.read() == (1, "old")


def test_a_replaced_database_is_used_and_the_file_keeps_its_newer_key(store, tmp_path):
    store.execute(f"VACUUM INTO '{tmp_path}/backup'")
    store.write("second")
    store.write("third")
    (tmp_path / "backup").rename(store.database.path)
    assert store.read() == (2, "third")
    store.write("fourth")
    with closing(Store(store.directory)) as other:
        other.database.verify()
        assert other.read() == (3, "fourth")
