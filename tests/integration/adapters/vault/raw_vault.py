"""A scripted stand-in for Vault: a loopback server whose replies a test can set byte by byte."""

import json
import socket
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote, urlsplit

from tests.support.network.loopback import Loopback, Message, Reply, head, raw, read_message

DATE = "Wed, 04 Mar 2026 12:00:00 GMT"
CREATED = "2026-03-04T11:59:59.123456789Z"


class RecordedRequest(Message):
    """A request that the server received, with its path decoded as Vault would."""

    __slots__ = ()

    @property
    def path(self) -> str:
        return unquote(urlsplit(self.target).path).removeprefix("/v1/")

    @property
    def call(self) -> str:
        """The method, path and query, such as ``GET secret/data/a?version=2``."""
        query = urlsplit(self.target).query
        return f"{self.method} {self.path}" + (f"?{query}" if query else "")


def send_response(status: int, body: Any = None, **headers: str | None) -> Reply:
    """Send a complete response. A bytes body is sent as is, anything else as JSON.

    Write header names with underscores. A value of None omits the header.
    """
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    all_headers = {
        "Date": DATE,
        "Content-Type": "application/json",
        "Content-Length": str(len(data)),
        "Connection": "close",
        **{name.replace("_", "-").title(): value for name, value in headers.items()},
    }
    return raw(head(status, {n: v for n, v in all_headers.items() if v is not None}) + data)


def errors(status: int, *messages: str, **headers: str | None) -> Reply:
    """Send an error in Vault's error format."""
    return send_response(status, {"errors": list(messages)}, **headers)


def page(status: int, **headers: str | None) -> Reply:
    """Send an HTML error page, as an intermediate proxy would."""
    return send_response(
        status, b"<html><h1>Oh no</h1></html>", content_type="text/html", **headers
    )


def value(version: int, data: Mapping[str, Any] | None, **headers: str | None) -> Reply:
    """Send one version of a secret. If `data` is None, the version is deleted."""
    metadata = {
        "version": version,
        "created_time": CREATED,
        "deletion_time": "",
        "destroyed": False,
    }
    return send_response(
        404 if data is None else 200, {"data": {"data": data, "metadata": metadata}}, **headers
    )


def written(version: int, **headers: str | None) -> Reply:
    """Acknowledge a write that created `version`."""
    return send_response(200, {"data": {"version": version, "created_time": CREATED}}, **headers)


def truncated(status: int, body: Any) -> Reply:
    """Declare the full Content-Length, omit the last bytes of the body, and close."""
    data = json.dumps(body).encode()
    return raw(head(status, {"Date": DATE, "Content-Length": str(len(data))}) + data[:-5])


def default_reply(request: RecordedRequest) -> Reply:
    """Reply to token and mount lookups like a Vault with KV v2 at ``secret/``, else with 404."""
    if request.path == "auth/token/lookup-self":
        return send_response(200, {"data": {"ttl": 0, "renewable": False, "policies": ["rotator"]}})
    if request.path.startswith("sys/internal/ui/mounts/"):
        return send_response(
            200, {"data": {"path": "secret/", "type": "kv", "options": {"version": "2"}}}
        )
    return errors(404)


@dataclass(slots=True)
class RawVault(Loopback):
    """Sends `replies` in order to requests that `scripted` matches, `default_reply` to others.

    The last reply is repeated for all further requests. If `respond` is set, it chooses the reply
    to every request instead.
    """

    replies: list[Reply] = field(default_factory=list)
    scripted: Callable[[RecordedRequest], bool] = lambda request: request.path.startswith("secret/")
    respond: Callable[[RecordedRequest], Reply] | None = None
    requests: list[RecordedRequest] = field(default_factory=list)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    @property
    def address(self) -> str:
        return f"http://{self.host_and_port}"

    @property
    def calls(self) -> list[str]:
        """The requests received so far that `scripted` matches."""
        return [request.call for request in self.requests if self.scripted(request)]

    def will(self, *replies: Reply) -> None:
        """Replace the scripted replies and clear the recorded requests."""
        self.replies = list(replies)
        self.requests.clear()

    def serve(self, connection: socket.socket) -> None:
        with connection:
            message = read_message(connection)
            if message is None:
                return
            request = RecordedRequest(message.method, message.target, message.headers, message.body)
            with self._lock:
                self.requests.append(request)
                if self.respond is not None:
                    reply = self.respond(request)
                elif not self.scripted(request) or not self.replies:
                    reply = default_reply(request)
                else:
                    reply = self.replies.pop(0) if len(self.replies) > 1 else self.replies[0]
            reply(self, connection)
            # Otherwise, closing with unread bytes resets the connection and drops the response.
            connection.shutdown(socket.SHUT_WR)
