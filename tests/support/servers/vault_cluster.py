"""A real HashiCorp Vault with persistent storage: one node, or three that elect a leader.

Unlike with the development server in `vault_server`, stored data survives a restart of a node, even
after SIGKILL. `VaultCluster` unseals each node that it starts, with the cluster's only unseal key.
"""

import json
import os
import subprocess
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from tests.support.servers.lifetime import Server, stop_process
from tests.support.servers.vault_server import free_port

START_SECONDS = 60.0

AUDIT_LOG = "vault-audit.log"
"""The file name of Vault's own audit log, in each node's directory."""


class VaultUnavailableError(Exception):
    """A node did not respond, or responded with an error."""


class VaultNode:
    """One server of a cluster, with its own directory."""

    def __init__(self, binary: Path, folder: Path, name: str, ports: tuple[int, int]) -> None:
        self.name = name
        self.folder = folder
        self.port, self.cluster_port = ports
        self.unsealed = False
        self._binary = binary
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def log(self) -> str:
        """The server's output so far."""
        path = self.folder / "vault.log"
        return path.read_text(encoding="utf-8", errors="replace") if path.exists() else ""

    def configure(self, storage: str) -> None:
        """Write the server's configuration."""
        (self.folder / "data").mkdir(parents=True, exist_ok=True)
        text = (
            f'listener "tcp" {{\n  address = "127.0.0.1:{self.port}"\n'
            f'  cluster_address = "127.0.0.1:{self.cluster_port}"\n  tls_disable = true\n}}\n'
            f'api_addr = "{self.address}"\n'
            f'cluster_addr = "https://127.0.0.1:{self.cluster_port}"\n'
            f"disable_mlock = true\n{storage}"
        )
        (self.folder / "vault.hcl").write_text(text, encoding="utf-8")

    def start(self) -> None:
        """Start the process and wait until it responds. The node is still sealed afterwards."""
        with (self.folder / "vault.log").open("ab") as log:
            # Isolate the server from the developer's token file and VAULT_* variables.
            self._process = subprocess.Popen(
                [str(self._binary), "server", f"-config={self.folder / 'vault.hcl'}"],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                cwd=self.folder,
                env={"HOME": str(self.folder), "PATH": os.environ.get("PATH", "")},
            )
        self.wait_until(lambda: "initialized" in self.call("GET", "sys/seal-status"), "response")

    def unseal(self, key: str) -> None:
        """Unseal the node, with retries, because a new node rejects this until it joins raft."""

        def try_unseal() -> bool:
            return not self.call("PUT", "sys/unseal", {"key": key})["sealed"]

        self.wait_until(try_unseal, "successful unseal")
        self.unsealed = True

    def stop(self, *, kill: bool) -> None:
        """Stop the process if it is running: with SIGKILL if `kill` is set, else gracefully."""
        self.unsealed = False
        process, self._process = self._process, None
        if process is None:
            return
        if kill:
            process.kill()
            process.wait()
        else:
            stop_process(process, 10)

    def call(
        self,
        method: str,
        path: str,
        body: Mapping[str, Any] | None = None,
        token: str = "",
        *,
        timeout: float = 5,
    ) -> Any:
        """Send a request and return the decoded body, or raise `VaultUnavailableError`."""
        request = urllib.request.Request(
            f"{self.address}/v1/{path}",
            method=method,
            data=None if body is None else json.dumps(body).encode(),
            headers={"X-Vault-Token": token} if token else {},
        )
        try:
            with urllib.request.urlopen(request, timeout=timeout) as response:
                text = response.read()
        except urllib.error.HTTPError as error:
            with error:
                message = error.read().decode(errors="replace")
            raise VaultUnavailableError(f"{method} {path}: {error.code} {message[:300]}") from None
        except OSError as error:
            raise VaultUnavailableError(f"{method} {path}: {error}") from None
        return json.loads(text) if text else None

    def wait_until(self, probe: Callable[[], Any], what: str) -> None:
        """Poll until `probe` returns a true value.

        Raises:
            RuntimeError: the node exited, or the wait timed out.
        """
        deadline, last_error = time.monotonic() + START_SECONDS, ""
        while time.monotonic() < deadline and self.running:
            try:
                if probe():
                    return
            except VaultUnavailableError as error:
                last_error = str(error)
            time.sleep(0.05)
        raise RuntimeError(f"Vault {self.name}: no {what}: {last_error}\n{self.log[-3000:]}")


class VaultCluster(Server):
    """One node with file or raft storage, or three with raft. Use it as a context manager.

    Args:
        binary: the Vault executable.
        folder: the parent of the nodes' directories. It is created if necessary.
        size: the number of nodes, 1 or 3.
        raft: whether a single node also uses raft storage, which rejects large entries.
    """

    def __init__(self, binary: Path, folder: Path, size: int, *, raft: bool = False) -> None:
        self._raft = raft or size > 1
        ports = [(free_port(), free_port()) for _ in range(size)]
        self.nodes = [
            VaultNode(binary, folder / f"vault-{number}", f"node-{number}", node_ports)
            for number, node_ports in enumerate(ports, 1)
        ]
        self.root_token = ""
        self._unseal_key = ""
        self._lock = threading.Lock()

    @property
    def address(self) -> str:
        """The address of the first node."""
        return self.nodes[0].address

    @property
    def secrets(self) -> tuple[str, str]:
        """The root token and the unseal key."""
        return self.root_token, self._unseal_key

    def ready(self) -> list[tuple[str, int]]:
        """Return the host and port of each running, unsealed node, for a load balancer."""
        return [("127.0.0.1", node.port) for node in self.nodes if node.running and node.unsealed]

    def start(self) -> None:
        """Start and initialize all nodes, mount KV version 2 at `secret/`, and enable auditing."""
        for node in self.nodes:
            node.configure(self._storage(node))
            node.start()
        first = self.nodes[0]
        credentials = first.call("PUT", "sys/init", {"secret_shares": 1, "secret_threshold": 1})
        self.root_token, self._unseal_key = credentials["root_token"], credentials["keys"][0]
        for node in self.nodes:
            node.unseal(self._unseal_key)
        first.wait_until(lambda: self.leader() is not None, "leader")
        # If the leader is killed before all nodes are voters, the others cannot elect a new one.
        if len(self.nodes) > 1:
            first.wait_until(lambda: self.voters() == len(self.nodes), "full number of voters")
        self._mount()

    def _storage(self, node: VaultNode) -> str:
        data = node.folder / "data"
        if not self._raft:
            return f'storage "file" {{\n  path = "{data}"\n}}\n'
        joins = "".join(
            f'  retry_join {{\n    leader_api_addr = "{peer.address}"\n  }}\n'
            for peer in self.nodes
            if peer is not node
        )
        return (
            f'storage "raft" {{\n  path = "{data}"\n  node_id = "{node.name}"\n'
            f"  performance_multiplier = 1\n{joins}}}\n"
        )

    def _mount(self) -> None:
        first = self.nodes[0]
        kv = {"type": "kv", "options": {"version": "2"}}
        first.wait_until(lambda: self.call("POST", "sys/mounts/secret", kv) is None, "KV engine")
        device = {"type": "file", "options": {"file_path": AUDIT_LOG}}
        self.call("PUT", "sys/audit/file", device)
        first.wait_until(
            lambda: self.call("POST", "secret/data/is-it-there", {"data": {}}), "KV version 2"
        )

    def call(self, method: str, path: str, body: Mapping[str, Any] | None = None) -> Any:
        """Send a request with the root token. Standby nodes forward it to the leader."""
        last_error = VaultUnavailableError("no node is unsealed")
        for node in self.nodes:
            if node.running and node.unsealed:
                try:
                    return node.call(method, path, body, self.root_token)
                except VaultUnavailableError as error:
                    last_error = error
        raise last_error

    def leader(self) -> VaultNode | None:
        """Return the active node, or None while there is no leader."""
        for node in self.nodes:
            if not node.running or not node.unsealed:
                continue
            try:
                node.call("GET", "sys/health")  # A standby responds with 429.
                return node
            except VaultUnavailableError:
                continue
        return None

    def voters(self) -> int:
        """Return the number of voters in the raft configuration."""
        configuration = self.call("GET", "sys/storage/raft/configuration")
        return sum(bool(server["voter"]) for server in configuration["data"]["config"]["servers"])

    def restart(self, node: VaultNode, *, kill: bool, downtime: float = 0.0) -> None:
        """Stop a node for `downtime` seconds, then start and unseal it, and wait for a leader."""
        with self._lock:
            node.stop(kill=kill)
            time.sleep(downtime)
            node.start()
            node.unseal(self._unseal_key)
            node.wait_until(lambda: self.leader() is not None, "leader")

    def close(self) -> None:
        """Kill all nodes, but keep their directories."""
        for node in self.nodes:
            node.stop(kill=True)
