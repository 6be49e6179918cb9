"""A cluster, a Vault and a sandbox in which rotator is installed by following the guide."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import hvac
import pytest

from rotator.sandbox.server import Sandbox
from tests.deployment import containers
from tests.deployment.guides import GuideShell, blocks, prepend_to_path, run_quickstart
from tests.deployment.kubernetes.node import Node
from tests.support.paths import EXECUTABLE
from tests.support.programs import find_program
from tests.support.schemas.extract import OPERATORS
from tests.support.servers.kubernetes_server import KubernetesServer
from tests.support.servers.vault_server import VaultServer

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
class ClusterInstallation:
    """An installation into a cluster by a guide, and its progress so far.

    Attributes:
        cluster: the API server.
        vault: the Vault that authenticates the cluster's service accounts.
        sandbox: the simulated OpenRouter.
        node: runs the pods.
        shell: runs the guide's commands.
        remaining: the blocks that have not been run yet.
        outputs: the output of each block that has been run.
    """

    cluster: KubernetesServer
    vault: VaultServer
    sandbox: Sandbox
    node: Node
    shell: GuideShell
    remaining: Iterator[str]
    outputs: dict[str, str] = field(default_factory=dict)

    def follow_guide(self, until: str) -> None:
        """Run the next blocks, up to and including the first that contains `until`."""
        self.outputs |= self.shell.run_until(self.remaining, until)

    def output_of(self, part: str) -> str:
        """Return the output of the block that contains `part`."""
        (output,) = (text for block, text in self.outputs.items() if part in block)
        return output

    def edit(self, name: str, *changes: tuple[str, str]) -> None:
        """Edit a file as the guide's prose instructs, with pairs of old and new text."""
        file = self.shell.folder / name
        text = file.read_text(encoding="utf-8")
        for old, new in changes:
            assert old in text, f"{name} has no {old!r}"
            text = text.replace(old, new)
        file.write_text(text, encoding="utf-8")

    def insert_addresses(self, name: str, daemon: str) -> None:
        """Insert the addresses of Vault and OpenRouter, and a `[daemon]` table, into a file."""
        openrouter = f'[openrouter]\nbase_url = "{self.sandbox.openrouter_url}"'
        vault = ("https://vault.vault.svc:8200", self.vault.address)
        self.edit(name, vault, ("[openrouter]", f"{daemon}\n{openrouter}"))

    def served(self) -> str:
        """Return the key in the target's secret."""
        client = hvac.Client(url=self.vault.address, token=self.vault.root_token)
        kv = client.secrets.kv.v2
        secret = kv.read_secret_version("apps/billing", raise_on_deleted_version=True)
        client.adapter.close()
        return str(secret["data"]["data"]["OPENROUTER_API_KEY"])


@contextmanager
def prepare_installation(
    cluster: KubernetesServer,
    home: Path,
    checkout: Path,
    guide_blocks: Sequence[str],
    addresses: Sequence[str],
) -> Iterator[ClusterInstallation]:
    """Set up the services, a node, and a shell in a checkout with the guide's programs."""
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
        shell = GuideShell(checkout, prepend_to_path(environment, containers.docker(tools)))
        (checkout / "management-key").write_text(sandbox.management_key, encoding="utf-8")
        yield ClusterInstallation(cluster, vault, sandbox, node, shell, iter(guide_blocks))


@pytest.fixture(scope="session")
def operators(cluster: KubernetesServer) -> KubernetesServer:
    """The cluster, with the CRDs of both operators installed."""
    for definition in json.loads(OPERATORS.read_bytes())["definitions"]:
        file = cluster.home / "definition.json"
        file.write_text(json.dumps(definition), encoding="utf-8")
        cluster.kubectl("create", "-f", str(file))
    cluster.kubectl("wait", "--for=condition=Established", "crd", "--all", "--timeout=60s")
    return cluster


@pytest.fixture(scope="session")
def installed(
    operators: KubernetesServer,
    engine: None,
    context: Path,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[ClusterInstallation]:
    """Follow the guide up to its last day-to-day command, with two pods running."""
    workdir = tmp_path_factory.mktemp("kubernetes")
    checkout = containers.copy_of_context(workdir / "checkout", context)
    with prepare_installation(
        operators, workdir, checkout, blocks("install-kubernetes.md"), REPLICAS
    ) as installation:
        run_quickstart(installation.shell.folder, installation.vault, installation.sandbox)
        installation.follow_guide(until="> cluster.toml")
        installation.edit("cluster.toml", ("[openrouter]", f"{DAEMON}\n[openrouter]"))
        installation.follow_guide(until="helm install")
        installation.node.run_pods()
        installation.follow_guide(until="kubectl --namespace rotator logs")
        yield installation


DAEMON = """
[daemon]
heartbeat = "1s"
adopt_over = "0s"
"""
