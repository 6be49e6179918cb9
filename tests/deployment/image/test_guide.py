"""The container guide: every command runs, in order, and does what the guide says."""

from __future__ import annotations

import os
import urllib.request
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path

import hvac
import pytest

from rotator.sandbox.server import Sandbox
from tests.deployment import containers
from tests.deployment.guides import (
    GuideShell,
    blocks,
    prepend_to_path,
    run_quickstart,
    suggested_command,
)
from tests.support.paths import EXECUTABLE
from tests.support.programs import find_program
from tests.support.servers.vault_server import VaultServer, free_port
from tests.support.stand import eventually


@pytest.fixture
def own_vault(tmp_path: Path) -> Iterator[VaultServer]:
    """An empty Vault for this test alone, because the guide uses fixed mount and role names."""
    binary = find_program("vault")
    with VaultServer(binary) as server:
        yield server


@pytest.fixture
def shell(image: str, context: Path, tmp_path: Path, own_vault: VaultServer) -> GuideShell:
    """A shell in a fresh checkout, with `docker`, `vault` and `rotator` on its `PATH`."""
    folder = containers.copy_of_context(tmp_path / "checkout", context)
    tools = tmp_path / "bin"
    tools.mkdir()
    vault = find_program("vault")
    (tools / "vault").symlink_to(vault)
    (tools / "rotator").symlink_to(EXECUTABLE)
    environment = {
        "ROTATOR_CONFIG": "config.toml",
        "HOME": str(tmp_path),
        "PATH": os.environ["PATH"],
        "VAULT_ADDR": own_vault.address,
        "VAULT_TOKEN": own_vault.root_token,
    }
    return GuideShell(folder, prepend_to_path(environment, containers.docker(tools)))


def served(vault: VaultServer) -> str:
    client = hvac.Client(url=vault.address, token=vault.root_token)
    kv = client.secrets.kv.v2
    secret = kv.read_secret_version("apps/billing", raise_on_deleted_version=True)
    client.adapter.close()
    return str(secret["data"]["data"]["OPENROUTER_API_KEY"])


@pytest.fixture
def no_container_left() -> Iterator[None]:
    yield
    containers.run_program(containers.podman("rm", "--force", "--time=0", "--ignore", "rotator"))


@pytest.mark.full
def test_following_the_guide_leads_to_a_daemon_that_rotates(
    shell: GuideShell, own_vault: VaultServer, no_container_left: None
) -> None:
    find_program("unshare")
    guide_blocks = iter(
        block for block in blocks("install-container.md") if "docker compose" not in block
    )  # test_compose.py runs the Compose blocks
    port = free_port()
    with Sandbox(with_vault=False) as sandbox:
        run_quickstart(shell.folder, own_vault, sandbox)
        first = served(own_vault)
        shell.run_until(guide_blocks, until="> rotator-home/config.toml")
        config = shell.folder / "rotator-home/config.toml"
        text = config.read_text(encoding="utf-8")
        config.write_text(text.replace(":9464", f":{port}"), encoding="utf-8")

        shell.run_until(guide_blocks, until="docker run --detach")
        outputs = shell.run_until(guide_blocks, until="docker logs")
        (block,) = outputs
        assert "billing-api" in outputs[block]
        assert '"event":"key.create"' in outputs[block].replace(" ", "")
        assert served(own_vault) != first
        known = shell.run_block("docker exec rotator rotator status --json")
        assert sha256(first.encode()).hexdigest() in known, "the first hour's key is not forgotten"
        for path in ("/healthz", "/readyz", "/metrics"):
            with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=60) as response:
                assert response.status == 200
        shell.run_until(guide_blocks, until="docker kill --signal HUP")
        assert eventually(
            lambda: "nothing has changed in" in shell.run_block("docker logs rotator"),
            "the daemon heard the signal",
        )
        stop = next(guide_blocks)
        assert list(guide_blocks) == []
        (preview,) = blocks("uninstall.md", "Preview the removal")
        allow = suggested_command(shell.run_block(f"{stop}{preview.strip()} || true"))
        (again,) = (line for line in stop.splitlines() if line.startswith("rotator()"))
        output = shell.run_block(f"{again}\n{allow}\n{preview}rotator uninstall --yes")
        assert "billing-api" in output
        shell.run_block(output.rpartition("To remove the rest, run:\n")[2])
        assert "rotator" not in shell.run_block("vault policy list; vault secrets list")
        assert served(own_vault), "the application's key stays"
