"""A scripted stand-in for OpenRouter that sends prepared replies and records the requests."""

import json
import socket
import ssl
import threading
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import parse_qs, urlsplit

from tests.support.network.loopback import Loopback, Message, Reply, head, raw, read_message


@dataclass(frozen=True, slots=True)
class RecordedRequest:
    """A request that the server received."""

    method: str
    path: str
    query: Mapping[str, str]
    headers: Mapping[str, str]
    body: Any

    @property
    def call(self) -> str:
        return f"{self.method} {self.path}"


def send_response(status: int, body: Any = None, headers: Mapping[str, str] | None = None) -> Reply:
    """Send a complete response. A str or bytes body is sent as is, anything else as JSON."""
    data = body if isinstance(body, bytes) else b""
    if isinstance(body, str):
        data = body.encode()
    elif not isinstance(body, bytes):
        data = json.dumps(body).encode()
    length = {"content-length": str(len(data)), "connection": "close"}
    return raw(
        head(status, {"content-type": "application/json", **length, **(headers or {})}) + data
    )


def error(
    status: int, message: str = "No.", headers: Mapping[str, str] | None = None, **metadata: Any
) -> Reply:
    """Send an error in OpenRouter's error format."""
    body: dict[str, Any] = {"error": {"code": status, "message": message}}
    if metadata:
        body["error"]["metadata"] = metadata
    return send_response(status, body, headers)


def page(status: int, headers: Mapping[str, str] | None = None) -> Reply:
    """Send an HTML error page, as an intermediate proxy would."""
    return send_response(
        status, "<html><h1>Oh no</h1></html>", {"content-type": "text/html", **(headers or {})}
    )


def truncated(status: int, body: Any) -> Reply:
    """Declare the full Content-Length, omit the last bytes of the body, and close."""
    data = json.dumps(body).encode()
    return raw(head(status, {"content-length": str(len(data))}) + data[:-5])


def reset() -> Reply:
    """Reset the connection without sending a response."""
    return raw(b"", reset=True)


@dataclass(slots=True)
class RawServer(Loopback):
    """Sends `replies` in order, and repeats the last reply for all further requests."""

    replies: list[Reply] = field(default_factory=list)
    requests: list[RecordedRequest] = field(default_factory=list)
    tls: ssl.SSLContext | None = None
    _request_arrived: threading.Condition = field(default_factory=threading.Condition)

    @property
    def url(self) -> str:
        return f"http{'s' if self.tls else ''}://{self.host_and_port}/api/v1"

    @property
    def calls(self) -> list[str]:
        """The requests received so far, each in the form ``GET /keys``."""
        return [request.call for request in self.requests]

    def wait_for_calls(self, count: int) -> list[str]:
        """Wait until `count` requests have arrived, and return `calls`.

        A client that times out can return before the server has read its request.
        """
        with self._request_arrived:
            self._request_arrived.wait_for(lambda: len(self.requests) >= count, timeout=30)
        return self.calls

    def will(self, *replies: Reply) -> None:
        """Replace the scripted replies and clear the recorded requests."""
        self.replies = list(replies)
        self.requests.clear()

    def serve(self, connection: socket.socket) -> None:
        with self._wrapped(connection) as stream:
            message = read_message(stream)
            if message is None:
                return
            with self._request_arrived:
                self.requests.append(_parse_request(message))
                reply = self.replies.pop(0) if len(self.replies) > 1 else self.replies[0]
                self._request_arrived.notify_all()
            reply(self, stream)

    def _wrapped(self, connection: socket.socket) -> socket.socket:
        if self.tls is None:
            return connection
        return self.tls.wrap_socket(connection, server_side=True)


def _parse_request(message: Message) -> RecordedRequest:
    parts = urlsplit(message.target)
    query = {name: values[0] for name, values in parse_qs(parts.query).items()}
    path = parts.path.removeprefix("/api/v1")
    body = json.loads(message.body) if message.body else None
    return RecordedRequest(message.method, path, query, message.headers, body)
