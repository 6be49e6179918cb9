"""Each list of destinations has its own record of sent alerts."""

import pytest

from rotator.adapters.notify import Notifier
from rotator.core.monitoring.alerts import Alert, AlertSet, AlertSeverity
from rotator.core.monitoring.credential_expiry import report_management_key
from rotator.daemon.alert_dispatcher import AlertDispatcher
from rotator.engine.storage.alert_record import find_undelivered_alert
from rotator.secret import Secret
from tests.support.engine.harness import EngineHarness
from tests.support.samples.builders import DAY, MINUTE

OUTAGE = Alert("shop", "gone", "The key is gone.", AlertSeverity.OUTAGE, "outage")
FAULT = Alert("shop", "blocked", "An old key is used.", AlertSeverity.FAULT, "fault")


@pytest.fixture
def context():
    return EngineHarness().context


@pytest.fixture
def send(context, receiver, pager):
    """Send alerts as a new process, and return whether they were delivered."""

    def send(alert_sets, during_page=lambda: None):
        def read_pager():
            during_page()
            return [Secret(pager.typed_url)]

        notifier = Notifier(lambda: [Secret(receiver.typed_url)], urgent=Notifier(read_pager))
        dispatcher = AlertDispatcher(notifier, "test")
        dispatcher.send_new_alerts(context, alert_sets)
        return not dispatcher.has_undelivered_alerts

    return send


def observe(context, *alerts):
    return {"shop": AlertSet(context.clock.now(), alerts)}


def test_the_pager_gets_each_outage_once_however_long_it_lasts(context, send, receiver, pager):
    for _ in range(3):
        send(observe(context, FAULT, OUTAGE))
        context.clock.advance(100 * DAY)
    assert [message["body"] for message in pager.messages] == ["shop: The key is gone."]
    assert [message["title"] for message in receiver.messages] == [
        "rotator test: 2 new alerts: outage"
    ]
    send(observe(context))
    send(observe(context, OUTAGE))
    assert pager.take() == [("failure", "outage")] * 2


@pytest.mark.parametrize("name", ["to", "urgent"])
def test_only_the_list_that_refused_is_retried(context, send, receiver, pager, name):
    refusing = receiver if name == "to" else pager
    refusing.status = 503
    assert not send(observe(context, OUTAGE))
    assert (
        f"in `notify.{name}` has"
        in find_undelivered_alert(context.ledgers, "", has_urgent=True).cause
    )
    assert bool(find_undelivered_alert(context.ledgers, "")) is (name == "to")
    refusing.status = 200
    assert send(observe(context, OUTAGE))
    assert receiver.take() == pager.take() == [("failure", "outage")]
    assert find_undelivered_alert(context.ledgers, "", has_urgent=True) is None


def test_a_write_during_the_page_does_not_delay_the_chat(context, send, receiver):
    def write():
        assert not receiver.messages, "the pager is first"
        other = {"search": AlertSet(context.clock.now(), marks=("mark",))}
        AlertDispatcher(Notifier(list), "test").send_new_alerts(context, other)

    send(observe(context, OUTAGE), during_page=write)
    assert receiver.take() == [("failure", "outage")]


def test_a_rejected_management_key_pages_after_five_minutes(context, send, receiver, pager):
    pages = []
    for minutes, error in (
        (0, "401"),
        (2, ""),
        (9, "401"),
        (4, "401"),
        (1, "401"),
        (9, "401"),
        (1, ""),
    ):
        context.clock.advance(minutes * MINUTE)
        send(report_management_key(error, context.clock.now()).build_alerts())
        pages.append(len(pager.take()))
    assert pages == [0, 0, 0, 0, 1, 0, 0]
    assert [kind for kind, _ in receiver.take()] == ["failure", "info"] * 2


def test_an_outdated_observation_does_not_page_again_after_another_process_saw_the_fix(
    context, send, receiver, pager
):
    urgent = Notifier(lambda: [Secret(pager.typed_url)])
    daemon = AlertDispatcher(Notifier(lambda: [Secret(receiver.typed_url)], urgent=urgent), "test")
    outdated = observe(context, OUTAGE)
    pager.status = 503
    send(outdated, during_page=lambda: daemon.send_new_alerts(context, outdated))
    pager.status = 200
    daemon.send_new_alerts(context, outdated)
    assert pager.take() == [("failure", "outage")], "a refused page is not a resolved one"
    context.clock.advance(MINUTE)
    send(observe(context))
    for _ in range(2):
        daemon.send_new_alerts(context, outdated)
    assert not pager.take()
    daemon.send_new_alerts(context, observe(context, OUTAGE))
    assert pager.take() == [("failure", "outage")]
