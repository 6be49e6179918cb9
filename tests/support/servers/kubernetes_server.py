"""A real Kubernetes API server with its etcd, but without nodes.

No pods run here. The server admits and stores objects, and issues and reviews tokens.
"""

from __future__ import annotations

import json
import os
import shutil
import ssl
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.support.servers.lifetime import Server, stop_process
from tests.support.servers.vault_server import free_port

ADMIN_TOKEN = "admin-token-of-a-test"
START_SECONDS = 90.0


class KubernetesServer(Server):
    """An API server on a loopback port. Use it as a context manager.

    Args:
        programs: the directory that contains `kube-apiserver`, `etcd` and `kubectl`.
    """

    def __init__(self, programs: Path) -> None:
        self.programs = programs
        self.home = Path(tempfile.mkdtemp(prefix="rotator-kubernetes-"))
        self._port = free_port()
        self._processes: list[subprocess.Popen[bytes]] = []

    @property
    def address(self) -> str:
        """The base URL of the API."""
        return f"https://127.0.0.1:{self._port}"

    @property
    def ca_cert(self) -> str:
        """The API server's self-signed certificate, as PEM."""
        return (self.home / "certs" / "apiserver.crt").read_text(encoding="utf-8")

    @property
    def kubeconfig(self) -> Path:
        """The path of the cluster administrator's kubeconfig file."""
        return self.home / "kubeconfig"

    def kubectl(
        self, *arguments: str, stdin: str | None = None, check: bool = True
    ) -> subprocess.CompletedProcess[str]:
        """Run kubectl as the administrator. With `check`, a failure raises with its output."""
        result = subprocess.run(
            [self.programs / "kubectl", *arguments],
            check=False,
            capture_output=True,
            text=True,
            input=stdin,
            env=self.environment,
        )
        if check and result.returncode != 0:
            raise AssertionError(f"kubectl {' '.join(arguments)}: {result.stdout}\n{result.stderr}")
        return result

    @property
    def environment(self) -> dict[str, str]:
        """Environment variables with which `kubectl` uses this server as the administrator."""
        path = f"{self.programs}:{os.environ.get('PATH', '')}"
        return {"HOME": str(self.home), "PATH": path, "KUBECONFIG": str(self.kubeconfig)}

    def start(self) -> None:
        """Start etcd and the API server, and wait until the API is ready.

        Raises:
            RuntimeError: a process exited, or the API was not ready in time. The message contains
                the end of both logs.
        """
        key = self.home / "service-account.key"
        _run(["openssl", "genrsa", "-out", str(key), "2048"])
        (self.home / "tokens.csv").write_text(
            f'{ADMIN_TOKEN},admin,admin-uid,"system:masters"\n', encoding="utf-8"
        )
        client_port, peer_port = free_port(), free_port()
        self._spawn(
            "etcd",
            f"--data-dir={self.home / 'etcd'}",
            f"--listen-client-urls=http://127.0.0.1:{client_port}",
            f"--advertise-client-urls=http://127.0.0.1:{client_port}",
            f"--listen-peer-urls=http://127.0.0.1:{peer_port}",
            f"--initial-advertise-peer-urls=http://127.0.0.1:{peer_port}",
            f"--initial-cluster=default=http://127.0.0.1:{peer_port}",
            "--unsafe-no-fsync",
        )
        self._spawn(
            "kube-apiserver",
            f"--etcd-servers=http://127.0.0.1:{client_port}",
            f"--secure-port={self._port}",
            "--bind-address=127.0.0.1",
            f"--cert-dir={self.home / 'certs'}",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--token-auth-file={self.home / 'tokens.csv'}",
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.0.0.0/24",
        )
        self._wait_until_ready()
        self._write_kubeconfig()

    def close(self) -> None:
        """Stop both processes and remove their directory."""
        for process in reversed(self._processes):
            stop_process(process, 20)
        self._processes.clear()
        shutil.rmtree(self.home, ignore_errors=True)

    def _spawn(self, name: str, *arguments: str) -> None:
        with (self.home / f"{name}.log").open("wb") as log:
            self._processes.append(
                subprocess.Popen(
                    [self.programs / name, *arguments],
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=subprocess.STDOUT,
                    cwd=self.home,
                    env={"HOME": str(self.home), "PATH": os.environ.get("PATH", "")},
                )
            )

    def _wait_until_ready(self) -> None:
        deadline = time.monotonic() + START_SECONDS
        while time.monotonic() < deadline:
            if any(process.poll() is not None for process in self._processes):
                break
            if self._is_ready():
                return
            time.sleep(0.1)
        logs = "\n".join(
            (self.home / f"{name}.log").read_text(encoding="utf-8", errors="replace")[-2000:]
            for name in ("etcd", "kube-apiserver")
        )
        raise RuntimeError(f"the API server did not start on {self.address}:\n{logs}")

    def _is_ready(self) -> bool:
        try:
            context = ssl.create_default_context(cadata=self.ca_cert)
        except (OSError, ssl.SSLError):  # The certificate is not completely written yet.
            return False
        request = urllib.request.Request(
            f"{self.address}/readyz", headers={"Authorization": f"Bearer {ADMIN_TOKEN}"}
        )
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        )
        try:
            with opener.open(request, timeout=5) as response:
                return bool(response.status == 200)
        except (urllib.error.URLError, OSError):
            return False

    def _write_kubeconfig(self) -> None:
        document: dict[str, Any] = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "users": [{"name": "admin", "user": {"token": ADMIN_TOKEN}}],
            "clusters": [
                {
                    "name": "test",
                    "cluster": {
                        "server": self.address,
                        "certificate-authority": str(self.home / "certs" / "apiserver.crt"),
                    },
                }
            ],
        }
        self.kubeconfig.write_text(json.dumps(document), encoding="utf-8")
        self.kubeconfig.chmod(0o600)


def _run(command: Sequence[str]) -> None:
    subprocess.run(command, check=True, capture_output=True)
