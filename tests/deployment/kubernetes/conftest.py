"""One cluster, one Vault and one sandbox for these tests, into which the guide has been followed."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import hvac
import pytest

from sandbox.server import Sandbox
from tests.deployment import containers
from tests.deployment.guides import Follower, blocks, first_hour, programs_beside
from tests.deployment.kubernetes.node import Node
from tests.support.paths import EXECUTABLE
from tests.support.programs import find_program
from tests.support.servers.kubernetes_server import KubernetesServer
from tests.support.servers.vault_server import VaultServer

MOVE = ("../deploy/README.md", "From the kustomize files to the chart")
"""For those who have the first release."""

REPLICAS = ("127.0.0.2", "127.0.0.3")


@pytest.fixture(scope="session")
def kubectl() -> Path:
    """The real kubectl, of the API server's version."""
    return find_program("kubectl")


@pytest.fixture(scope="session")
def cluster(kubectl: Path) -> Iterator[KubernetesServer]:
    """A real API server without nodes."""
    with KubernetesServer(kubectl.parent) as server:
        yield server


@dataclass(slots=True)
class Installed:
    """Somebody who follows a guide into a cluster, and what it has led to so far.

    Attributes:
        cluster: the API server, with everything applied.
        vault: the Vault that knows the cluster.
        sandbox: stands for OpenRouter.
        node: runs the pods.
        follower: gives the commands.
        rest: the blocks that were not given yet.
        written: what each of the others wrote.
    """

    cluster: KubernetesServer
    vault: VaultServer
    sandbox: Sandbox
    node: Node
    follower: Follower
    rest: Iterator[str]
    written: dict[str, str] = field(default_factory=dict)

    def go_on(self, until: str) -> None:
        """Give the next blocks, up to the first that has some text in it."""
        self.written |= self.follower.do_all(self.rest, until)

    def said(self, part: str) -> str:
        """What the block wrote that has some text in it."""
        (found,) = (text for block, text in self.written.items() if part in block)
        return found

    def edit(self, name: str, *changes: tuple[str, str]) -> None:
        """Change a file as the guide says it in words: each first text becomes the second."""
        file = self.follower.folder / name
        text = file.read_text(encoding="utf-8")
        for old, new in changes:
            assert old in text, f"{name} has no {old!r}"
            text = text.replace(old, new)
        file.write_text(text, encoding="utf-8")

    def put_in_addresses(self, name: str, daemon: str) -> None:
        """Put in Vault's address and OpenRouter's, and a `[daemon]` table that makes tests quick."""
        openrouter = f'[openrouter]\nbase_url = "{self.sandbox.openrouter_url}"'
        vault = ("https://vault.vault.svc:8200", self.vault.address)
        self.edit(name, vault, ("[openrouter]", f"{daemon}\n{openrouter}"))

    def served(self) -> str:
        """The value that consumers of the target are served."""
        client = hvac.Client(url=self.vault.address, token=self.vault.root_token)
        kv = client.secrets.kv.v2
        found = kv.read_secret_version("apps/billing", raise_on_deleted_version=True)
        client.adapter.close()
        return str(found["data"]["data"]["OPENROUTER_API_KEY"])


@contextmanager
def reader(
    cluster: KubernetesServer,
    home: Path,
    checkout: Path,
    given: Sequence[str],
    addresses: Sequence[str],
) -> Iterator[Installed]:
    """Somebody in a checkout who will follow a guide, with all programs that it needs."""
    vault_program = find_program("vault")
    tools = home / "bin"
    tools.mkdir()
    (tools / "vault").symlink_to(vault_program)
    (tools / "helm").symlink_to(cluster.programs / "helm")
    (tools / "rotator").symlink_to(EXECUTABLE)
    with (
        VaultServer(vault_program) as vault,
        Sandbox(with_vault=False) as sandbox,
        Node(cluster, home / "node", addresses) as node,
    ):
        node.write_kubectl(tools)
        environment = {
            **cluster.environment,
            "HOME": str(home),
            "PATH": os.environ["PATH"],
            "VAULT_ADDR": vault.address,
            "VAULT_TOKEN": vault.root_token,
        }
        follower = Follower(checkout, programs_beside(environment, containers.docker(tools)))
        (checkout / "management-key").write_text(sandbox.management_key, encoding="utf-8")
        yield Installed(cluster, vault, sandbox, node, follower, iter(given))


@pytest.fixture(scope="session")
def installed(
    cluster: KubernetesServer,
    engine: None,
    context: Path,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Installed]:
    """Follow the guide up to its last daily command, with two pods running."""
    home = tmp_path_factory.mktemp("kubernetes")
    checkout = containers.copy_of_context(home / "checkout", context)
    with reader(cluster, home, checkout, blocks("install-kubernetes.md"), REPLICAS) as it:
        first_hour(it.follower.folder, it.vault, it.sandbox)
        it.go_on(until="> cluster.toml")
        it.edit("cluster.toml", ("[openrouter]", f"{DAEMON}\n[openrouter]"))
        it.go_on(until="helm install")
        it.node.run_pods()
        it.go_on(until="kubectl --namespace rotator logs")
        yield it


DAEMON = """
[daemon]
heartbeat = "1s"
adopt_over = "0s"
"""
