"""If a served key is revoked in use, and no newer key spends, the application may be failing."""

from datetime import timedelta

import pytest

from rotator.core.reasons import Reason
from rotator.engine.actions.attempt import ActionAttempt
from rotator.engine.actions.errors import ActionFailedError
from tests.support.engine.incidents import CUT_OFF, UNUSED_SUCCESSOR
from tests.support.scenarios.application import NAME

pytestmark = pytest.mark.usefixtures("fixed_date")


@pytest.fixture(autouse=True)
def adopted(app, fixed_date):
    app.configure()
    app.use(app.first)
    app.wait()


def list_reported_keys(app):
    events = app.stand.events()
    return [event["key_hash"] for event in events if UNUSED_SUCCESSOR in event.get("detail", "")]


@pytest.mark.parametrize("hours", [7, 40])
@pytest.mark.parametrize("cause", ["compromised", "leaked", "deleted", "disabled"])
def test_the_incident_is_reported_once_and_changes_no_exit_code(app, monkeypatch, cause, hours):
    revoked = app.stand.served()
    if cause == "compromised":
        app.run("rotate", NAME, "--compromised")
    elif cause == "leaked":
        monkeypatch.setattr("rotator.cli.commands.leaked.command.read_input", app.first.encode)
        app.run("leaked", "--yes")
    elif cause == "deleted":
        app.stand.sandbox.account.set_deleted(revoked)
        app.wait(minutes=15)
    else:
        app.stand.sandbox.account.set_disabled(revoked, disabled=True)
        app.run("rotate", NAME)
    app.wait(hours=hours)
    assert list_reported_keys(app) == [revoked]
    app.wait(hours=1)
    assert list_reported_keys(app) == [revoked]
    assert UNUSED_SUCCESSOR in app.run("status")


@pytest.mark.parametrize("has_switched", [True, False])
def test_a_second_rotation_neither_hides_nor_causes_the_incident(app, has_switched):
    app.run("rotate", NAME, "--compromised")
    if has_switched:
        app.use(app.key())
    app.run("rotate", NAME)
    app.wait(hours=7)
    assert bool(list_reported_keys(app)) is not has_switched


def test_a_key_whose_delayed_disabling_was_an_incident_is_not_reported_again(app):
    account = app.stand.sandbox.account
    revoked = app.stand.served()
    account.set_disabled(revoked, disabled=True)
    app.run("rotate", NAME)
    account.set_disabled(revoked, disabled=False)
    app.stand.times.shift += timedelta(hours=2)
    app.use(app.first)
    assert CUT_OFF in app.run("retire", NAME)
    app.wait(hours=7)
    assert list_reported_keys(app) == []


def test_a_process_that_loses_the_race_for_the_ledger_does_not_report(app, monkeypatch):
    def lose(*_):
        raise ActionFailedError(Reason.CONFLICT, is_expected=True)

    app.run("rotate", NAME, "--compromised")
    app.wait()
    with monkeypatch.context() as patch:
        patch.setattr(ActionAttempt, "edit_ledger", lose)
        app.wait(hours=7)
    assert list_reported_keys(app) == []
    app.wait(hours=1)
    assert len(list_reported_keys(app)) == 1


def test_a_second_revocation_leaves_the_report_to_the_next_run(app):
    app.run("rotate", NAME, "--compromised")
    app.stand.times.shift += timedelta(hours=7)
    app.run("rotate", NAME, "--compromised")
    assert list_reported_keys(app) == []
    app.wait()
    assert len(list_reported_keys(app)) == 1
