"""Benches for a real or simulated Vault, behind a relay that can drop a write or its response."""

import http.client
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

import hvac

from rotator.adapters.vault import VaultClient, VaultLedgerStore, VaultSecretStore, VaultSettings
from rotator.adapters.vault.login import TokenLogin
from rotator.secret import Secret
from tests.support.clock import ManualClock

STATE = "secret/rotator/contract"


class Relay(ThreadingHTTPServer):
    """Passes requests on to one server.

    Attributes:
        lose: what the next write loses, "" for nothing.
        damaged: URL paths that answer 500, as the server does if its storage is damaged there.
    """

    daemon_threads = True

    def __init__(self, upstream: str) -> None:
        super().__init__(("127.0.0.1", 0), _RelayHandler)
        self.upstream = urlsplit(upstream)
        self.lose = ""
        self.damaged: set[str] = set()

    @property
    def address(self) -> str:
        return f"http://127.0.0.1:{self.server_address[1]}"


class _RelayHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Relay

    def _pass(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", "0")))
        lose, is_write = self.server.lose, self.command in {"POST", "PUT"}
        if is_write:
            self.server.lose = ""
        if is_write and lose == "request":
            self.close_connection = True
            return
        if self.path in self.server.damaged:
            problem = b'{"errors":["1 error occurred:\\n\\t* internal error\\n\\n"]}'
            self.send_response_only(500)
            self.send_header("Content-Length", str(len(problem)))
            self.end_headers()
            self.wfile.write(problem)
            return
        upstream = http.client.HTTPConnection(
            self.server.upstream.hostname or "", self.server.upstream.port, timeout=60
        )
        headers = {n: v for n, v in self.headers.items() if n.lower() not in {"host", "connection"}}
        upstream.request(self.command, self.path, body, headers)
        response = upstream.getresponse()
        data = response.read()
        upstream.close()
        if is_write and lose == "answer":
            self.close_connection = True
            return
        self.send_response_only(response.status)
        for name, value in response.getheaders():
            if name.lower() not in {"content-length", "transfer-encoding", "connection"}:
                self.send_header(name, value)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    do_GET = do_POST = do_PUT = do_DELETE = _pass  # noqa: N815 - http.server's names

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the request log."""


class VaultSecretBench:
    """`SecretBench` on a Vault."""

    def __init__(self, client: VaultClient, hvac_client: hvac.Client, relay: Relay) -> None:
        self.store = VaultSecretStore(client)
        self._direct_client = hvac_client.secrets.kv.v2
        self._relay = relay

    def path(self) -> str:
        return f"secret/contract/{uuid.uuid4().hex}"

    def delete(self, path: str) -> None:
        self._direct_client.delete_latest_version_of_secret(inside(path), mount_point="secret")

    def destroy(self, path: str, version: int) -> None:
        self._direct_client.destroy_secret_versions(inside(path), [version], mount_point="secret")

    def forget(self, path: str) -> None:
        self._direct_client.delete_metadata_and_all_versions(inside(path), mount_point="secret")

    def enable_auto_delete(self, path: str) -> None:
        self._direct_client.update_metadata(
            inside(path), mount_point="secret", delete_version_after="3s"
        )

    def wait_for_auto_delete(self, path: str) -> None:
        end = time.monotonic() + 30
        while self.store.read(path).fields is not None:
            assert time.monotonic() < end
            time.sleep(0.05)

    def damage(self, path: str) -> None:
        self._relay.damaged |= {
            f"/v1/secret/{kind}/{inside(path)}" for kind in ("data", "metadata")
        }

    def lose_next_response(self) -> None:
        self._relay.lose = "answer"

    def lose_next_request(self) -> None:
        self._relay.lose = "request"


class VaultLedgerBench:
    """`LedgerBench` on a Vault."""

    def __init__(self, client: VaultClient, hvac_client: hvac.Client, relay: Relay) -> None:
        self.store = VaultLedgerStore(client, STATE)
        self._secrets = VaultSecretBench(client, hvac_client, relay)
        self.lose_next_response = self._secrets.lose_next_response
        self.lose_next_request = self._secrets.lose_next_request

    def name(self) -> str:
        return f"targets/{uuid.uuid4().hex}"

    def delete(self, name: str) -> None:
        self._secrets.delete(f"{STATE}/{name}")

    def forget(self, name: str) -> None:
        self._secrets.forget(f"{STATE}/{name}")


def inside(path: str) -> str:
    return path.removeprefix("secret/")


@contextmanager
def relayed(address: str, token: str) -> Iterator[tuple[VaultClient, hvac.Client, Relay]]:
    """Yield a client that uses a relay, a direct client for out-of-band changes, and the relay."""
    with Relay(address) as relay:
        serving = threading.Thread(target=relay.serve_forever, kwargs={"poll_interval": 0.01})
        serving.start()
        client = VaultClient(
            VaultSettings(relay.address),
            TokenLogin(lambda: Secret(token)),
            ManualClock(may_sleep=True),
        )
        hvac_client = hvac.Client(url=address, token=token)
        try:
            yield client, hvac_client, relay
        finally:
            client.close()
            hvac_client.adapter.close()
            relay.shutdown()
            serving.join()
