"""One brief error loses no notification, and a lasting error causes no flood."""

import json

import pytest

from rotator.adapters.clock import SystemClock
from rotator.adapters.notify import Notifier, send_ping
from rotator.errors import TransientError
from rotator.secret import Secret
from tests.support.network.loopback import Loopback, head, read_message


class Ntfy(Loopback):
    """Responds with each of `statuses`, and then with 200. None waits for the client's timeout."""

    def __init__(self, *statuses, retry_after=None):
        super().__init__()
        self.statuses = iter(statuses)
        self.headers = {"Content-Length": "0", "Connection": "close"}
        if retry_after:
            self.headers["Retry-After"] = retry_after
        self.bodies = []

    def serve(self, connection):
        with connection:
            self.bodies.append(json.loads(read_message(connection).body or "{}"))
            if status := next(self.statuses, 200):
                connection.sendall(head(status, self.headers))
            else:
                connection.recv(1)

    def url(self, topics="one", timeout=30):
        return Secret(f"ntfy://{self.host_and_port}/{topics}?mode=private&rto={timeout}")


@pytest.fixture(autouse=True)
def waits(monkeypatch):
    seconds = []
    monkeypatch.setattr(SystemClock, "sleep", staticmethod(seconds.append))
    monkeypatch.setattr("apprise.plugins.ntfy.NotifyNtfy.request_rate_per_sec", 0)
    return seconds


def send(*urls, **options):
    return Notifier(lambda: urls, clock=SystemClock()).send("", "text", **options)


@pytest.mark.parametrize(
    ("status", "retry_after", "wait"),
    [
        (429, None, 1),
        (502, None, 1),
        (503, None, 1),
        (429, "3", 3),
        (429, "0.5", 0.5),
        (503, "0", 0),
    ],
)
def test_only_the_failed_request_is_repeated(waits, status, retry_after, wait):
    with Ntfy(200, status, retry_after=retry_after) as server:
        assert send(server.url("one/two")) == ""
    accepted, failed, repeated = server.bodies
    assert accepted != failed == repeated
    assert waits == [wait]


@pytest.mark.parametrize(
    ("status", "retry_after"),
    [
        (400, "1"),
        (500, None),
        (504, None),
        (429, "4"),
        (429, "-1"),
        (503, "Fri, 31 Dec 2100 00:00:00 GMT"),
    ],
)
def test_another_error_or_a_longer_wait_leads_to_the_fallback(waits, status, retry_after):
    with Ntfy(status, retry_after=retry_after) as server:
        assert send(server.url()) == ""
    assert "rejected the full notification" in server.bodies[1]["message"]
    assert waits == []


def test_each_destination_gets_one_repetition_for_all_recipients_and_the_fallback():
    with Ntfy(*[503] * 9) as down, Ntfy(503) as brief:
        assert "destination 1 did not accept" in send(down.url("one/two"), brief.url())
    assert [body["message"] == "text" for body in down.bodies] == [True] * 3 + [False] * 2
    assert [body["message"] for body in brief.bodies] == ["text"] * 2


def test_a_recipient_that_keeps_failing_leaves_the_notification_sent():
    with Ntfy(200, 503, 503) as server:
        assert "reached only some" in send(server.url("one/two"))
    assert len(server.bodies) == 3


@pytest.mark.slow
def test_both_configured_lists_repeat_a_request(stand):
    stand.write(more='[notify]\nto = [{ env = "CHAT" }]\nurgent = [{ env = "PAGER" }]\n')
    with Ntfy(503) as chat, Ntfy(503) as pager:
        urls = {"CHAT": chat.url().reveal(), "PAGER": pager.url().reveal()}
        stand.call("run", "--once", **urls)
        stand.sandbox.account.set_disabled(stand.served(), disabled=True)
        stand.call("run", "--once", **urls)
    for failed, repeated in (chat.bodies, pager.bodies):
        assert failed == repeated


def test_a_timeout_is_not_repeated():
    with Ntfy(None) as server, pytest.raises(TransientError, match="did not respond"):
        send(server.url(timeout=0.1), is_last_attempt=False)


def test_a_ping_and_a_probe_are_not_repeated():
    with Ntfy(503, 503) as server:
        assert "HTTP 503" in send_ping(lambda: Secret(f"http://{server.host_and_port}/ping"))
        assert not list(Notifier(lambda: [server.url()], clock=SystemClock()).probe_destinations())
    assert len(server.bodies) == 2
