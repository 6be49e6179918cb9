"""Each incident is audited, sent as a notification and shown by `status`, also without a daemon."""

from __future__ import annotations

import sqlite3

import pytest

from rotator.adapters.embedded.database import Database
from rotator.adapters.embedded.versions import Versions
from rotator.errors import STORE, TransientError
from tests.integration.daemon.test_notifications import receiver  # noqa: F401 - a fixture
from tests.support.stand import FIELD


@pytest.fixture
def inbox(receiver):  # noqa: F811 - the imported fixture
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
    return notification["message"].replace("\u200b", "")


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
    call(served, "status")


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
    assert cause in only_message(inbox)
    assert cause in audited(served)[0]["detail"]
    assert cause in call(served, "status", code=1)
