"""Threads that share a client reuse its connections, and never close each other's."""

import select
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import httpcore
import pytest

from rotator.adapters.openrouter import client
from rotator.network.transport_config import TransportConfig
from rotator.sandbox.server import Sandbox
from rotator.secret import Secret


@pytest.fixture
def send(monkeypatch: pytest.MonkeyPatch) -> Iterator[partial]:
    """A function that sends a request to a server that keeps its connections open."""
    monkeypatch.setattr(client, "KEEPALIVE_SECONDS", 600)
    with Sandbox(with_vault=False) as sandbox:
        url = sandbox.openrouter_url
        transport = TransportConfig("openrouter", url, None, None)
        with closing(client.OpenRouterClient(url, transport, None)) as shared:
            yield partial(shared.send, "GET", "/keys", Secret(sandbox.management_key), 30)


def test_a_request_reuses_the_connection_of_another_thread_s_finished_request(
    send, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(send).result().status == 200
    monkeypatch.setattr(client, "connect", None)
    assert send().status == 200


def test_a_response_is_not_mistaken_for_a_disconnect_by_another_thread(
    send, monkeypatch: pytest.MonkeyPatch
) -> None:
    """httpcore closes a connection that it has seen idle, and then finds readable."""
    has_connection, may_send, may_read = (threading.Event() for _ in range(3))
    handle_request = httpcore.HTTPConnection.handle_request
    read, get_extra_info = client._DeadlineStream.read, client._DeadlineStream.get_extra_info

    reused = []

    def is_worker() -> bool:
        return threading.current_thread() is not threading.main_thread()

    def pause_before_sending(connection, request):
        if is_worker():
            has_connection.set()
            assert may_send.wait(30)
        return handle_request(connection, request)

    def pause_before_reading(stream, *arguments, **options):
        assert not is_worker() or may_read.wait(30)
        if not has_connection.is_set():
            reused.append(stream)
        return read(stream, *arguments, **options)

    def let_the_response_arrive(stream, info):
        # The second request may check its own connection, on which nothing more will arrive.
        if info == "is_readable" and stream in reused and not is_worker():
            may_send.set()
            select.select([get_extra_info(stream, "socket")], [], [], 30)
        return get_extra_info(stream, info)

    monkeypatch.setattr(httpcore.HTTPConnection, "handle_request", pause_before_sending)
    monkeypatch.setattr(client._DeadlineStream, "read", pause_before_reading)
    assert send().status == 200
    with ThreadPoolExecutor(1) as thread:
        first = thread.submit(send)
        assert has_connection.wait(30)
        with monkeypatch.context() as patch:
            patch.setattr(client._DeadlineStream, "get_extra_info", let_the_response_arrive)
            assert send().status == 200
        may_send.set()
        may_read.set()
        assert getattr(first.result(), "status", None) == 200, first.result()
