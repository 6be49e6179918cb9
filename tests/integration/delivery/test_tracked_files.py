"""A routine delivery writes no key into a file that git tracks, but cuts no application off."""

import subprocess
from datetime import timedelta

import pytest

from rotator.secret import Secret
from tests.support.scenarios.application import NAME


def git(app, *arguments):
    subprocess.run(["git", *arguments], cwd=app.folder, check=True, capture_output=True)


@pytest.fixture
def tracked(app):
    """The application, whose file git has begun to track after the adoption of its key."""
    app.configure(app.hook("restart"))
    app.wait()
    git(app, "init")
    git(app, "add", ".env")
    return app


@pytest.fixture
def withheld(tracked):
    """The same after a rotation, whose key the file has not got."""
    tracked.run("rotate", NAME, code=3)
    assert tracked.key() == tracked.first
    return tracked


def test_a_tracked_file_gets_the_new_key_only_once_it_has_left_the_index(withheld):
    app = withheld
    app.drain(code=None)
    assert "git rm --cached .env" in app.run("status", code=1)
    assert (app.key(), app.take_log()) == (app.first, [])
    assert app.stand.works(app.first)
    git(app, "rm", "--cached", ".env")
    app.wait(hours=2)
    assert (app.key(), app.take_log()) == (app.stand.value(), ["restart"])


def test_status_says_that_the_application_of_a_tracked_file_has_its_old_key(withheld):
    output = withheld.run("status", code=1)
    assert "an application may still have its old key" in output
    assert "The served key keeps working" not in output


def test_a_file_that_a_filter_encrypts_gets_each_key_without_a_warning(tracked):
    (tracked.folder / ".gitattributes").write_text(".env filter=git-crypt\n")
    git(tracked, "config", "filter.git-crypt.clean", "base64")
    assert "git" not in tracked.run("rotate", NAME).split()
    assert tracked.key() == tracked.stand.value() != tracked.first


def test_a_tracked_file_gets_the_replacement_of_its_leaked_key_with_a_warning(tracked):
    assert "git tracks" in tracked.run("rotate", NAME, "--compromised")
    assert tracked.key() == tracked.stand.value() != tracked.first


@pytest.mark.parametrize("leaked", ["the file's key", "the withheld key"])
def test_a_leak_response_does_not_wait_for_the_retry_of_a_withheld_delivery(withheld, leaked):
    app = withheld
    key = app.first if leaked == "the file's key" else app.stand.value()
    result = app.stand.run("leaked", "--yes", given=key)
    assert (app.key(), app.take_log()) == (app.stand.value(), ["restart"]), (
        result.stdout + result.stderr
    )
    assert result.returncode == 0


@pytest.mark.parametrize("hours", [0, 2], ids=["before the retry", "retry due"])
def test_retiring_the_key_of_a_tracked_file_leaves_the_file_a_working_key(withheld, hours):
    withheld.stand.times.shift += timedelta(hours=hours)
    withheld.run("retire", NAME, code=None)
    assert withheld.stand.works(withheld.key())


@pytest.mark.parametrize("hours", [2, 50], ids=["within a day", "days later"])
def test_a_tracked_file_gets_the_new_key_once_its_key_is_disabled_in_the_console(withheld, hours):
    app = withheld
    app.stand.sandbox.account.set_disabled(Secret(app.first).sha256(), disabled=True)
    app.wait(None, hours=hours)
    assert app.key() == app.stand.value()


def test_an_expiry_that_the_ledger_does_not_know_counts_too(withheld):
    app = withheld
    record = app.stand.sandbox.account._key(Secret(app.first).sha256())
    record.expires_at = app.stand.times() + timedelta(days=1)
    app.wait(None, hours=2)
    assert app.key() == app.stand.value()


def test_a_disabled_key_that_git_writes_back_is_replaced(app):
    app.configure()
    app.run("rotate", NAME)
    app.use(app.stand.value())
    app.drain()
    assert not app.stand.works(app.first)
    app.deploy(app.first)
    git(app, "init")
    git(app, "add", ".env")
    app.wait(None, hours=26)
    assert app.key() == app.stand.value()


def test_a_tracked_file_gets_the_new_key_two_days_before_its_key_expires(app):
    expiry = app.stand.times() + timedelta(days=10)
    owner = f"Bearer {app.stand.sandbox.management_key}"
    body = {"name": "expiring", "expires_at": f"{expiry:%Y-%m-%dT%H:%M:%SZ}"}
    key = app.stand.sandbox.account.create_key(owner, body)["key"]
    app.stand.put(key)
    app.deploy(key)
    app.configure()
    git(app, "init")
    git(app, "add", ".env")
    app.run("rotate", NAME, code=3)
    app.wait(None, days=7, hours=23)
    assert app.key() == key
    app.wait(None, hours=2)
    assert app.key() == app.stand.value() != key
