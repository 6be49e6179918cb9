"""The disabling of an old key that an application may still need is an incident."""

import threading
from datetime import timedelta
from hashlib import sha256
from importlib import import_module

import pytest

from rotator.errors import TransientError
from rotator.sandbox.faults import Fault, FaultKind
from tests.support.scenarios.application import NAME, POLICY

pytestmark = pytest.mark.usefixtures("fixed_date")

WARNING = "If that was your application, its requests fail until it loads the new key."
RETIRE = ("retire", NAME)
COMPROMISED = ("rotate", NAME, "--compromised", "--yes")


def use_old_key(app, *, hours=2.0, policy=POLICY):
    """Rotate with a restart that has no effect, and use the old key some hours later."""
    app.configure(app.hook("restart"), policy=policy)
    app.run("rotate", NAME)
    app.stand.times.shift += timedelta(hours=hours)
    app.use(app.first)


def list_incidents(app):
    return [incident["detail"] for incident in app.stand.document("status")["incidents"]]


@pytest.mark.parametrize("command", [RETIRE, COMPROMISED, ("leaked", "--yes", "--json")])
def test_a_command_that_revokes_a_key_in_use_warns_and_still_succeeds(app, command, monkeypatch):
    use_old_key(app)
    monkeypatch.setattr("rotator.cli.commands.leaked.command.read_input", app.first.encode)
    result = app.stand.call(*command)
    assert result.exit_code == 0, result.output
    assert result.stderr.count(WARNING) == 1
    (incident,) = list_incidents(app)
    assert f"last used at {app.stand.times():%Y-%m-%d %H}:" in incident
    assert incident in result.stderr


def test_a_key_that_the_deadline_disables_in_use_is_notified_once(app, receiver):
    policy = f'{POLICY}\ndrain = {{ deadline = "1d", then = "disable" }}'
    app.configure(policy=policy)
    app.run("rotate", NAME)
    app.run(*RETIRE)
    app.first = app.key()  # The deadline spares an adopted key.
    use_old_key(app, hours=50, policy=policy)
    app.stand.environment["NOTIFY_URL"] = receiver.url
    with app.stand.path.open("a") as config:
        config.write('[notify]\nto = [{ env = "NOTIFY_URL" }]\n')
    app.wait(minutes=1)
    app.wait(hours=2)
    (notification,) = receiver.messages
    assert WARNING in notification["message"]


@pytest.mark.parametrize("command", [RETIRE, COMPROMISED])
def test_there_is_no_incident_if_a_newer_key_has_spent(app, command):
    use_old_key(app)
    app.use(app.key())
    app.stand.times.shift += timedelta(minutes=1)
    app.use(app.first)
    assert WARNING not in app.run(*command)


@pytest.mark.parametrize("has_switched", [True, False])
def test_after_a_rollback_there_is_no_incident_if_the_served_key_was_used_last(app, has_switched):
    app.configure(app.hook("restart"))
    app.use(app.first)
    app.run("rotate", NAME)
    withdrawn = app.key()
    app.run("rollback", NAME)
    for key in (withdrawn, app.first) if has_switched else (app.first, withdrawn):
        app.stand.times.shift += timedelta(hours=2)
        app.use(key)
    assert (WARNING in app.run(*RETIRE)) is not has_switched


def test_a_later_use_of_a_served_key_that_has_not_spent_does_not_prevent_the_incident(app):
    use_old_key(app)
    app.stand.times.shift += timedelta(hours=1)
    app.stand.sandbox.account.spend(sha256(app.key().encode()).hexdigest(), 0)
    assert WARNING in app.run(*RETIRE)


@pytest.mark.parametrize(("minutes", "must_reload"), [(4, False), (6, True)])
def test_status_ignores_the_use_of_an_old_key_until_the_next_poll(app, minutes, must_reload):
    use_old_key(app, hours=minutes / 60)
    assert ("must reload" in app.run("status", NAME, code=None)) is must_reload


@pytest.mark.parametrize(("used_after", "idle_for"), [(0.01, 2), (2, 25)])
def test_there_is_no_incident_unless_the_use_was_late_and_recent(app, used_after, idle_for):
    use_old_key(app, hours=used_after)
    app.stand.times.shift += timedelta(hours=idle_for)
    assert WARNING not in app.run(*RETIRE)


def test_a_failed_lookup_of_the_new_key_neither_fails_the_command_nor_hides_the_incident(app):
    use_old_key(app)
    path = f"*/keys/{app.stand.served()}"
    app.stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, status=400, path=path, count=None))
    assert WARNING in app.run(*RETIRE)


def test_a_hanging_lookup_of_a_newer_key_does_not_hold_up_a_leak_s_delivery(app, monkeypatch):
    use_old_key(app)
    leaked = app.key()
    finished = threading.Event()
    timeouts = []

    def hang(*_):
        if not finished.wait(20):
            timeouts.append(True)
        raise TransientError("openrouter", "get key", "timed out")

    monkeypatch.setattr(import_module("rotator.engine.follow_up"), "look_up_key", hang)
    output = app.run(*COMPROMISED)
    finished.set()
    assert not timeouts
    assert app.key() != leaked
    assert WARNING in output
