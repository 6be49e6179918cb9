"""Breaks each thing that rotator depends on while nothing is due. rotator must not stay silent."""

from contextlib import contextmanager
from functools import partial
from unittest import mock

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.integration.health.harness import HOUR, MODES, STEP


@contextmanager
def failing(rig, kind=FaultKind.ERROR, api="openrouter", **options):
    rig.sandbox.faults.add(Fault(kind=kind, api=api, count=None, **options))
    yield
    rig.sandbox.faults.clear()


@contextmanager
def down(relay):
    relay.down()
    yield
    relay.up()


@contextmanager
def unusable(path):
    """Put a directory in a file's place, because permissions would not stop root."""
    saved = path.rename(path.with_name("saved"))
    path.mkdir()
    yield
    path.rmdir()
    saved.rename(path)


@contextmanager
def login_expired(rig):
    rig.sandbox.vault.revoke(rig.token_file.read_text())
    yield
    rig.token_file.write_text(rig.sandbox.vault.add_token(("rotator",)))


def grant(rig, capabilities=("create", "read", "update", "list")):
    rig.sandbox.vault.add_policy("rotator", {"secret/*": set(capabilities)} if capabilities else {})


@contextmanager
def policy_reduced(rig, capabilities=()):
    grant(rig, capabilities)
    yield
    grant(rig)


def sealed(rig):
    return mock.patch.object(rig.sandbox.vault, "sealed", new=True)


FAULTS = {
    # name: (how to break it, what the notification must say)
    "openrouter refused": (lambda rig: down(rig.openrouter), "connection refused"),
    "openrouter hanging": (
        partial(failing, kind=FaultKind.LATENCY, seconds=600),
        "did not respond",
    ),
    "openrouter 401": (partial(failing, status=401), "the management key is rejected"),
    "openrouter 403": (partial(failing, status=403), "HTTP 403"),
    "openrouter 429": (partial(failing, kind=FaultKind.RATE_LIMIT), "HTTP 429"),
    "openrouter 500": (partial(failing, status=500), "HTTP 500"),
    "openrouter html": (partial(failing, kind=FaultKind.HTML, status=200), "documented format"),
    "management key file": (lambda rig: unusable(rig.key_file), "management-key"),
    "vault down": (lambda rig: down(rig.vault), "connection refused"),
    "vault sealed": (sealed, "sealed"),
    "vault login expired": (login_expired, "rejects the token"),
    "vault policy withdrawn": (policy_reduced, "denied"),
    "vault policy read-only": (partial(policy_reduced, capabilities=("read",)), "denied"),
    "store database": (lambda rig: unusable(rig.stand.store / "rotator.db"), "rotator.db"),
    "audit file": (lambda rig: unusable(rig.stand.audit), "cannot write the audit trail"),
}


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.full if "hanging" in name else pytest.mark.slow)
        for name in FAULTS
    ],
)
def test_a_broken_dependency_is_notified_and_stops_the_ping_until_it_is_repaired(
    unattended, name, mode
):
    broken, cause = FAULTS[name]
    store = "stand" if name.startswith("vault") else "embedded"
    with unattended(mode, store, timeout="2s" if "hanging" in name else "30s") as rig:
        grant(rig)
        rig.token_file.write_text(rig.sandbox.vault.add_token(("rotator",)))
        assert rig.start()
        with broken(rig):
            still_pings = rig.advance(2 * HOUR)
            alerts = [text for text in rig.take_notifications() if cause in text]
        assert alerts or not still_pings, "the failure is silent"
        assert not still_pings
        assert alerts
        assert rig.advance(3 * STEP)
        # A run cannot record what it has sent without the store and the audit trail.
        if mode == "daemon" or not name.startswith(("vault", "store", "audit")):
            assert len([text for text in alerts if not text.startswith("billing-api")]) == 1, alerts
            (recovery,) = rig.take_notifications()
            assert " again" in recovery


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(
    "broken",
    [
        pytest.param(lambda rig: mock.patch.object(rig.receiver, "status", 500), id="refusing"),
        pytest.param(lambda rig: unusable(rig.url_file), id="unreadable", marks=pytest.mark.full),
    ],
)
def test_an_alert_that_reaches_nobody_stops_the_ping(unattended, broken, mode):
    with unattended(mode) as rig:
        with broken(rig):
            assert rig.start(), "no alert is pending yet"
            rig.sandbox.account.set_disabled(rig.stand.served(), disabled=True)
            assert not rig.advance(2 * STEP), "the failure is silent"
        assert rig.advance(2 * STEP), "a failing target does not stop the ping"
        (alert,) = rig.take_notifications()
        assert "The served key was disabled" in alert


@pytest.mark.parametrize("mode", MODES)
def test_failures_with_different_causes_add_up_and_the_latest_is_named(unattended, mode):
    with unattended(mode, step=2 * STEP) as rig:
        rig.start()
        with down(rig.openrouter):
            rig.advance(HOUR)
        assert not rig.take_notifications()
        with failing(rig, status=500):
            rig.advance(HOUR)
        (alert,) = rig.take_notifications()
        assert "HTTP 500" in alert


def test_a_vault_that_comes_back_sealed_is_reported_as_sealed(unattended):
    with unattended("daemon", "stand") as rig:
        rig.start()
        with down(rig.vault):
            rig.advance(STEP)
        with sealed(rig):
            rig.advance(STEP)
        (alert,) = rig.take_notifications()
        assert "sealed" in alert


@pytest.mark.parametrize("mode", MODES)
def test_a_new_installation_that_never_reaches_openrouter_is_notified(unattended, mode):
    with unattended(mode, step=HOUR) as rig, down(rig.openrouter):
        assert not rig.start()
        assert not rig.advance(2 * HOUR)
        (alert,) = rig.take_notifications()
        assert "connection refused" in alert


@pytest.mark.parametrize(("mode", "cause"), [("daemon", "no listing"), ("runs", "KeyError")])
def test_a_bug_that_crashes_every_listing_is_notified(unattended, mode, cause):
    with unattended(mode, step=HOUR) as rig:
        rig.start()
        with mock.patch(
            "rotator.adapters.openrouter.OpenRouterIssuer.list_keys", side_effect=KeyError
        ):
            assert not rig.advance(3 * HOUR)
        (alert,) = rig.take_notifications()
        assert cause in alert


def test_a_rejected_key_is_not_called_accepted_while_openrouter_is_unreachable(unattended):
    with unattended("runs") as rig:
        rig.start()
        with failing(rig, status=401):
            rig.advance(STEP)
        with down(rig.openrouter):
            rig.advance(STEP)
        assert len(rig.take_notifications()) == 1


def test_the_end_of_an_alert_is_sent_once_although_it_cannot_be_recorded(unattended):
    with unattended("daemon") as rig:
        rig.start()
        with failing(rig, status=401):
            rig.advance(STEP)
        with unusable(rig.stand.audit):
            rig.advance(3 * STEP)
        assert "".join(rig.take_notifications()).count("accepts the management key again") == 1
