"""Interceptors for a `Proxy` that make one Vault server behave like a cluster."""

import json
import threading
from collections.abc import Callable, Iterable
from copy import replace

from tests.support.network.proxy import Forward, Request, Response


def rejection(status: int, *messages: str) -> Response:
    """Return a Vault error response."""
    return Response(status, {}, json.dumps({"errors": messages}).encode())


SEALED = rejection(503, "Vault is sealed")


class LoadBalancer:
    """Round-robin load balancer without health checks, like a Kubernetes Service.

    Each new connection goes to the next node, and stays there.

    Attributes:
        nodes: the response with which each node rejects every request, or None if the node works.
        requests: the node and the method of each request.
    """

    def __init__(self, nodes: Iterable[Response | None]) -> None:
        self.nodes = list(nodes)
        self.connections = 0
        self.requests: list[tuple[int, str]] = []
        self._connection = threading.local()  # the proxy has a thread for each connection

    def __call__(self, request: Request, forward: Forward) -> Response:
        if not hasattr(self._connection, "node"):
            self._connection.node = self.connections % len(self.nodes)
            self.connections += 1
        self.requests.append((self._connection.node, request.method))
        response = self.nodes[self._connection.node]
        if response is SEALED and request.route == "/v1/sys/health":
            return Response(200, {}, b'{"initialized": true, "sealed": true}')
        return response or forward()


class LaggingStandby:
    """Standby node with replication lag: writes and new tokens appear after `lag` seconds."""

    def __init__(self, monotonic: Callable[[], float], lag: float) -> None:
        self.stale_reads = 0
        self._monotonic = monotonic
        self._lag = lag
        self._stale_responses: dict[str, list[tuple[float, Response]]] = {}
        self._token_valid_from: dict[str, float] = {}

    def __call__(self, request: Request, forward: Forward) -> Response:
        now = self._monotonic()
        if now < self._token_valid_from.get(request.headers.get("x-vault-token", ""), now):
            return rejection(403, "permission denied")
        if request.method == "GET":
            for until, stale in self._stale_responses.get(request.path, ()):
                if now < until:
                    self.stale_reads += 1
                    return stale
        elif "/data/" in request.path:
            for path in (request.path, request.path.replace("/data/", "/metadata/", 1)):
                stale = forward(replace(request, method="GET", path=path, body=b""))
                self._stale_responses.setdefault(path, []).append((now + self._lag, stale))
        response = forward()
        if request.path.endswith("/login"):
            self._token_valid_from[response.json["auth"]["client_token"]] = now + self._lag
        return response
