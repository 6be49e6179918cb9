"""A real HashiCorp Vault server in its in-memory development mode.

Development mode mounts a KV version 2 engine at ``secret/`` and starts unsealed. Its data is lost
when it stops.
"""

import contextlib
import http.client
import os
import shutil
import socket
import ssl
import subprocess
import tempfile
import time
from pathlib import Path

from tests.support.servers.lifetime import Server, stop_process

ROOT_TOKEN = "root-token-of-a-test"
START_SECONDS = 30.0


def free_port() -> int:
    """Return a TCP port on the loopback interface that is currently unused."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


class VaultServer(Server):
    """A development server on a loopback port. Use it as a context manager.

    Call ``stop`` and ``start`` to simulate an outage. The address stays the same, but the stored
    data is lost.
    """

    def __init__(self, binary: Path, *, tls: bool = False) -> None:
        """With `tls`, the server generates its certificate and requests client certificates."""
        self._binary = binary
        self._tls = tls
        self._home = Path(tempfile.mkdtemp(prefix="rotator-vault-"))
        self._port = free_port()
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        """The base URL, as in VAULT_ADDR."""
        return f"{'https' if self._tls else 'http'}://127.0.0.1:{self._port}"

    @property
    def ca_cert(self) -> Path:
        """The CA certificate of a server with TLS."""
        return self._home / "vault-ca.pem"

    @property
    def root_token(self) -> str:
        return ROOT_TOKEN

    @property
    def log(self) -> str:
        """The server's output so far."""
        path = self._home / "vault.log"
        return path.read_text(encoding="utf-8", errors="replace") if path.exists() else ""

    def start(self) -> None:
        """Start the server unless it is running, and wait until it is unsealed.

        Raises:
            RuntimeError: the server exited or was not ready in time. The message contains the end
                of its log.
        """
        if self._process is not None:
            return
        command = [
            str(self._binary),
            "server",
            "-dev",
            f"-dev-root-token-id={ROOT_TOKEN}",
            f"-dev-listen-address=127.0.0.1:{self._port}",
            "-dev-no-store-token",
        ]
        if self._tls:
            command += ["-dev-tls", f"-dev-tls-cert-dir={self._home}"]
        with (self._home / "vault.log").open("ab") as log:
            # Isolate the server from the developer's token file and VAULT_* variables.
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                cwd=self._home,
                env={"HOME": str(self._home), "PATH": os.environ.get("PATH", "")},
            )
        self._wait_until_ready()

    def stop(self) -> None:
        """Stop the server if it is running."""
        process, self._process = self._process, None
        if process is not None:
            stop_process(process, 10)

    def close(self) -> None:
        """Stop the server and remove its directory."""
        self.stop()
        shutil.rmtree(self._home, ignore_errors=True)

    def _wait_until_ready(self) -> None:
        deadline = time.monotonic() + START_SECONDS
        while time.monotonic() < deadline:
            if self._process is None or self._process.poll() is not None:
                break
            if self._is_ready():
                return
            time.sleep(0.05)
        self.stop()
        raise RuntimeError(f"Vault did not start on {self.address}:\n{self.log[-3000:]}")

    def _connection(self) -> http.client.HTTPConnection:
        if not self._tls:
            return http.client.HTTPConnection("127.0.0.1", self._port, timeout=30)
        context = ssl.create_default_context()
        with contextlib.suppress(OSError):  # The certificate may not be written yet.
            context.load_verify_locations(self.ca_cert)
        return http.client.HTTPSConnection("127.0.0.1", self._port, timeout=30, context=context)

    def _is_ready(self) -> bool:
        """Return whether the server is initialized, unsealed and active, with KV mounted."""
        connection = self._connection()
        try:
            for path in ("/v1/sys/health", "/v1/sys/mounts/secret"):
                connection.request("GET", path, headers={"X-Vault-Token": ROOT_TOKEN})
                response = connection.getresponse()
                response.read()
                if response.status != 200:
                    return False
        except OSError:
            return False
        finally:
            connection.close()
        return True
