"""A URL that reaches some of its recipients counts as delivered, and its failure is reported."""

import json

import pytest

from rotator.adapters.notify import Notifier, send_to_url
from rotator.errors import TransientError
from rotator.secret import Secret
from tests.support.network.loopback import Loopback, head, read_message

PARTIAL = "destination 1 reached only some of its recipients: "
PIECES = [letter * 100 for letter in "abc"]


class Ntfy(Loopback):
    """Has the topics `one` and `two`, and rejects a message if `rejects(topic, text)` is true."""

    def __init__(self):
        super().__init__()
        self.rejects = lambda topic, _: topic == "two"
        self.texts = []

    def serve(self, connection):
        with connection:
            body = json.loads(read_message(connection).body)
            is_rejected = self.rejects(body["topic"], body["message"])
            if not is_rejected:
                self.texts.append(body["message"])
            connection.sendall(head(400 if is_rejected else 200, {"Content-Length": "0"}))

    def url(self, topics="one/two"):
        return f"ntfy://{self.host_and_port}/{topics}?mode=private&overflow=split&rto=30"


class MailServer(Loopback):
    """Rejects the mailbox `gone`, and counts the messages that it accepts."""

    accepted = 0

    def serve(self, connection):
        with connection, connection.makefile("rb") as lines:
            connection.sendall(b"220 ready\r\n")
            for line in lines:
                if line.lower() == b"data\r\n":
                    connection.sendall(b"354 continue\r\n")
                    next(text for text in lines if text == b".\r\n")
                    self.accepted += 1
                connection.sendall(b"550 unknown\r\n" if b"<gone@" in line else b"250 ok\r\n")

    def url(self, recipients):
        return f"mailto://{self.host_and_port}?from=rotator@example.test&{recipients}"


@pytest.fixture
def ntfy(monkeypatch):
    monkeypatch.setattr("apprise.plugins.ntfy.NotifyNtfy.body_maxlen", 100)
    monkeypatch.setattr("apprise.plugins.ntfy.NotifyNtfy.request_rate_per_sec", 0)
    with Ntfy() as server:
        yield server


def send(url, text="text", **options):
    return Notifier(lambda: [Secret(url)]).send("", text, **options)


@pytest.mark.parametrize("pieces", [["text"], PIECES])
@pytest.mark.parametrize("options", ["", "&retry=1&wait=0"])
def test_a_rejected_recipient_causes_neither_a_retry_nor_the_fallback(ntfy, pieces, options):
    failure = send(ntfy.url() + options, "".join(pieces))
    assert failure.startswith(f"{PARTIAL}127.0.0.1 returned HTTP 400")
    assert ntfy.texts == pieces


def test_several_urls_in_one_destination_are_several_recipients(ntfy):
    assert send(f"{ntfy.url('two')} {ntfy.url('one')}").startswith(PARTIAL)
    assert ntfy.texts == ["text"]


@pytest.mark.parametrize("topics", ["one", "one/two"])
@pytest.mark.parametrize("lost", [{"one": "b", "two": "b"}, {"one": "c", "two": "a"}])
def test_a_split_text_that_no_recipient_got_completely_is_undelivered(ntfy, topics, lost):
    ntfy.rejects = lambda topic, text: lost[topic] in text
    with pytest.raises(TransientError, match="did not accept"):
        send(ntfy.url(topics), "".join(PIECES), is_last_attempt=False)
    assert ntfy.texts


def test_a_fallback_that_reaches_one_recipient_ends_the_retries(ntfy):
    ntfy.rejects = lambda topic, text: topic == "two" or text == "text"
    assert send(ntfy.url()).startswith(PARTIAL)
    assert ["rejected the full notification" in text for text in ntfy.texts] == [True]


def test_an_icon_without_its_text_is_undelivered(monkeypatch):
    class Telegram(Loopback):
        has_icon = False

        def serve(self, connection):
            with connection:
                is_icon = read_message(connection).target.lower().endswith("sendphoto")
                self.has_icon |= is_icon
                connection.sendall(head(200 if is_icon else 400, {"Content-Length": "0"}))

    with Telegram() as server:
        plugin = "apprise.plugins.telegram.NotifyTelegram"
        monkeypatch.setattr(f"{plugin}.notify_url", f"http://{server.host_and_port}/bot")
        monkeypatch.setattr(f"{plugin}.request_rate_per_sec", 0)
        with pytest.raises(TransientError):
            send("tgram://123456789:token/1/2?image=yes&rto=30")
    assert server.has_icon


@pytest.mark.parametrize("separator", [",", "&cc=", "&bcc="])
def test_an_email_is_delivered_unless_every_mailbox_is_rejected(monkeypatch, separator):
    monkeypatch.setattr("apprise.plugins.email.NotifyEmail.request_rate_per_sec", 0)
    with MailServer() as server:
        failure = send(server.url(f"to=team@example.test{separator}gone@example.test"))
        with pytest.raises(TransientError):
            send(server.url(f"to=gone@other.test{separator}gone@example.test"))
    assert failure.startswith(PARTIAL)
    assert "gone" not in failure
    assert server.accepted == 1


def test_the_test_of_a_new_url_must_reach_every_recipient(ntfy):
    assert "reached only some of its recipients" in send_to_url(Secret(ntfy.url()), "", "text")
    assert send_to_url(Secret(ntfy.url("one")), "", "text") == ""


def test_notify_test_fails_but_a_hook_only_warns(stand, ntfy):
    hook = '[[hook]]\non = "published"\ncall = "notify"\n'
    stand.write(more=f'[notify]\nto = [{{ env = "NOTIFY_URL" }}]\n{hook}')
    for command, exit_code in (("notify test", 1), ("run --once", 0), ("rotate billing-api", 0)):
        result = stand.call(*command.split(), NOTIFY_URL=ntfy.url())
        assert result.exit_code == exit_code, result.output
        assert PARTIAL in " ".join(result.output.split())
