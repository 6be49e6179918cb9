"""Each incident is audited, sent as a notification and shown by `status`, also without a daemon."""

import errno
import os
import sqlite3
import stat

import pytest

from rotator.adapters.embedded import files
from rotator.adapters.embedded.database import Database
from rotator.adapters.embedded.versions import Versions
from rotator.core.monitoring.incidents import INCIDENT_RETENTION
from rotator.errors import STORE, TransientError
from tests.support.stand import FIELD


@pytest.fixture
def inbox(receiver):
    return receiver


def start(stand, inbox):
    """Configure notifications, and give the target its first key."""
    stand.environment["NOTIFY_URL"] = inbox.url
    stand.path.write_text(f'{stand.path.read_text()}\n[notify]\nto = [{{ env = "NOTIFY_URL" }}]\n')
    assert stand.call("run", "--once").exit_code == 0
    assert inbox.messages == []
    return stand


@pytest.fixture
def served(embedded, inbox):
    return start(embedded, inbox)


def call(stand, *arguments, code=0):
    result = stand.call(*arguments)
    assert result.exit_code == code, result.output
    return " ".join(result.output.split())


def only_message(inbox):
    (notification,) = inbox.messages
    return notification["message"]


def audited(stand):
    return [event for event in stand.events() if event["event"] == "target.attention"]


def test_a_daemon_that_cannot_open_its_audit_file_says_so_once_for_many_restarts(served, inbox):
    served.audit.unlink()
    served.audit.mkdir()
    for _ in range(2):
        call(served, "run", code=1)
    assert str(served.audit) in only_message(inbox)
    for names in ((), ("billing-api",)):
        assert "cannot write its audit trail" in call(served, "status", *names, code=3)
    served.audit.rmdir()
    call(served, "run", "--once")
    assert "cannot write" not in call(served, "status")


@pytest.mark.table
@pytest.mark.parametrize("fails", ["open", "open and audit file", "write"])
def test_a_single_run_notifies_of_a_full_disk(served, inbox, monkeypatch, fails):
    def fail(*_):
        if fails == "open and audit file":
            raise TransientError(STORE, "read", "the disk is full")
        error = sqlite3.OperationalError("database or disk is full")
        error.sqlite_errorcode = sqlite3.SQLITE_FULL
        raise error

    if fails == "write":
        served.put(served.make_key())
        call(served, "status")  # imports the edit, which the run then has to record in the ledger
        monkeypatch.setattr(Versions, "append", fail)
    else:
        monkeypatch.setattr(Database, "_connect", fail)
    if fails == "open and audit file":
        served.audit.unlink()
        served.audit.mkdir()
    call(served, "run", "--once", code=1)
    assert ("audit trail" if "audit" in fails else "is full") in only_message(inbox)


def test_a_malformed_file_is_reported_by_the_first_single_run(served, inbox):
    served.file().write_text(f'{FIELD}="{served.value()}\n')
    cause = f"line 1 of {served.file()}"
    for _ in range(2):
        assert cause in call(served, "run", "--once", code=1)
    assert f"line 1 of `{served.file()}`" in only_message(inbox)
    assert cause in audited(served)[0]["detail"]
    assert cause in call(served, "status", code=1)


def write_back_deleted_key(stand):
    old_key = stand.value()
    revoke_served_key(stand)
    stand.put(old_key)
    assert "written back" in call(stand, "status", code=3)
    output = call(stand, "check", code=3)
    assert "written back" in output
    assert "use a management key" not in output


def write_deleted_key_into_application_file(stand):
    file = stand.folder / "app.env"
    content = stand.file().read_text()
    file.write_text(content)
    target = 'name = "billing-api"\n'
    stand.path.write_text(stand.path.read_text().replace(target, f'{target}files = ["{file}"]\n'))
    revoke_served_key(stand)
    file.write_text(content)


def revoke_served_key(stand):
    """Have rotator replace and disable the served key, and delete it without a quarantine."""
    key_hash = stand.served()
    call(stand, "rotate", "billing-api")
    call(stand, "retire", "billing-api")
    stand.sandbox.account.delete_key(f"Bearer {stand.sandbox.management_key}", key_hash)


def delete_served_key_at_openrouter(stand):
    bearer = f"Bearer {stand.sandbox.management_key}"
    stand.sandbox.account.delete_key(bearer, stand.served())
    assert "use a management key" not in call(stand, "check", code=3)


def delete_file_before_a_read_only_command(stand):
    stand.file().unlink()
    assert "was missing" in call(stand, "status")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cause_incident", "words"),
    [
        (write_back_deleted_key, "was written back into"),
        (write_deleted_key_into_application_file, "no longer works was in"),
        (delete_served_key_at_openrouter, "rotator has replaced that key"),
        (lambda stand: stand.file().write_text("DEBUG=0\n"), "The key was removed from"),
        (delete_file_before_a_read_only_command, "billing-api.env was missing"),
    ],
)
def test_a_repair_is_audited_sent_and_shown_once(served, inbox, cause_incident, words):
    cause_incident(served)
    for _ in range(2):
        call(served, "run", "--once")
    assert served.works(served.value())
    assert only_message(inbox).startswith("billing-api: ")
    assert words in only_message(inbox).replace("`", "")
    assert sum(words in event["detail"] for event in audited(served)) == 1
    assert words in call(served, "status", "billing-api")
    served.times.shift = INCIDENT_RETENTION
    assert "Recent incidents" not in served.call("status").output


@pytest.mark.slow
def test_an_incident_is_reported_with_vault_and_its_least_privilege_policy(stand, inbox):
    stand.environment["STAND_VAULT_TOKEN"] = stand.least_token()
    start(stand, inbox)
    delete_served_key_at_openrouter(stand)
    call(stand, "run", "--once")
    (incident,) = stand.document("status")["incidents"]
    assert only_message(inbox) == f"{incident['subject']}: {incident['detail']}"


def reject_group(*_):
    raise OSError(errno.EINVAL, "its group 1234 cannot be kept")


def mount_each_file_alone(descriptor):
    return "file" if stat.S_ISREG(os.fstat(descriptor).st_mode) else "directory"


@pytest.mark.table
@pytest.mark.parametrize(
    ("function", "replacement", "cause"),
    [  # The real causes need a second user, or the permission to mount.
        ("_copy_read_access", reject_group, "group 1234 cannot be kept"),
        ("_read_mount_id", mount_each_file_alone, "mounted alone"),
    ],
)
def test_a_file_that_cannot_be_published_fails_the_check_and_costs_no_key(
    served, inbox, monkeypatch, function, replacement, cause
):
    key = served.value()
    with monkeypatch.context() as patch:
        patch.setattr(files, function, replacement)
        assert cause in call(served, "check", code=1)
        assert cause in call(served, "rotate", "billing-api", "--compromised", "--yes", code=1)
        call(served, "run", "--once", code=1)
    assert (served.value(), len(served.issued())) == (key, 1)
    assert f"`{served.file()}`: " in only_message(inbox)
    assert cause in only_message(inbox)
    assert "compromised" in call(served, "status", code=1)
    call(served, "rotate", "billing-api")
    assert served.value() != key


def test_a_rotation_that_vault_has_rejected_creates_no_further_key(stand, inbox):
    start(stand, inbox)
    rules = {
        "secret/data/rotator/*": {"create", "read", "update"},
        "secret/metadata/*": {"read", "list"},
        "secret/data/apps/billing-api": {"read"},
        "sys/*": {"read", "update"},
        "auth/*": {"read", "update"},
    }
    stand.sandbox.vault.add_policy("reader", rules)
    token = stand.sandbox.vault.add_token(("reader",))
    for _ in range(2):
        assert stand.call("rotate", "billing-api", STAND_VAULT_TOKEN=token).exit_code == 1
        assert len(stand.issued()) == 2
    call(stand, "rotate", "billing-api")
