"""The notifier's patches to apprise and requests take effect, and keep deliveries separate."""

import logging
import re
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import apprise
import pytest
import requests.adapters
import requests.sessions
import urllib3.util.connection

from rotator.adapters.notify import Notifier
from rotator.errors import TransientError
from rotator.secret import Secret
from tests.support.network.loopback import Loopback, head, read_message


class Destination(Loopback):
    """Responds with a status once it is released."""

    def __init__(self, status: int = 200) -> None:
        super().__init__()
        self.status = status
        self.requests: list[tuple[str, str, bytes]] = []
        self.reached, self.released = threading.Event(), threading.Event()

    def serve(self, connection: socket.socket) -> None:
        with connection:
            message = read_message(connection)
            self.requests.append((message.method, message.target, message.body))
            self.reached.set()
            self.released.wait(30)
            connection.sendall(head(self.status, {"Content-Length": "0"}))

    def notifier(self, token: str = "token") -> Notifier:
        return Notifier(lambda: [Secret(f"json://{self.host_and_port}/{token}?rto=30")])


@contextmanager
def sending(destination: Destination) -> Iterator:
    """Start a delivery in a thread, and yield its future once the destination has the request."""
    with destination, ThreadPoolExecutor(1) as pool:
        future = pool.submit(destination.notifier().send, "title", "text", is_last_attempt=False)
        try:
            assert destination.reached.wait(30)
            yield future
        finally:
            destination.released.set()


def test_overlapping_deliveries_keep_their_own_errors_and_restore_the_libraries() -> None:
    first, second = Destination(401), Destination(404)
    with sending(first) as earlier, sending(second) as later:
        first.released.set()
        assert "returned HTTP 401" in str(earlier.exception(30))
        second.released.set()
        assert "returned HTTP 404" in str(later.exception(30))
    assert requests.sessions.HTTPAdapter is requests.adapters.HTTPAdapter
    assert socket.create_connection.__module__ == "socket"
    assert urllib3.util.connection.create_connection.__module__ == "urllib3.util.connection"


def test_a_delivery_does_not_report_what_apprise_logs_for_another() -> None:
    destination = Destination(401)
    with sending(destination) as delivery:
        logging.getLogger("apprise").warning("rejected the password of another destination")
        destination.released.set()
        with pytest.raises(TransientError, match="returned HTTP 401") as caught:
            delivery.result(30)
    assert "another destination" not in str(caught.value)


def test_a_probe_sends_no_message_during_or_after_another_delivery() -> None:
    other = Destination()
    with Destination() as probed, sending(other) as delivery:
        probed.released.set()
        assert list(probed.notifier().probe_destinations()) == []
        other.released.set()
        assert delivery.result(30) == ""
        assert list(probed.notifier().probe_destinations()) == []
    assert probed.requests == [("HEAD", "/", b"")] * 2


def test_plugins_that_import_requests_import_no_other_way_to_send() -> None:
    """`check` probes these plugins, and can intercept only what they send through requests."""
    other_ways = re.compile(
        r"^\s*(?:import|from) (?:aiohttp|http\.client|httpx|paho|smtplib|socket|subprocess"
        r"|urllib\.request|urllib3|websockets?)\b|\.mount\(|HTTPPolicySession",
        re.MULTILINE,
    )
    plugins = Path(apprise.__file__).with_name("plugins").rglob("*.py")
    sources = {plugin: plugin.read_text(encoding="utf-8") for plugin in plugins}
    probed = [plugin for plugin, source in sources.items() if "import requests" in source]
    assert len(probed) > 50
    assert [plugin for plugin in probed if other_ways.search(sources[plugin])] == []
