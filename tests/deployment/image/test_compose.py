"""The compose demo starts a real Vault, a simulated OpenRouter and rotator, and rotates keys."""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.deployment import containers
from tests.deployment.guides import GuideShell, blocks, prepend_to_path
from tests.support.paths import ROOT
from tests.support.programs import VAULT_VERSION, find_program
from tests.support.servers.vault_server import free_port
from tests.support.stand import eventually

DEPLOY = ROOT / "deploy"
COMPOSE = DEPLOY / "compose/compose.yaml"
VAULT_IMAGE_NAME = f"docker.io/hashicorp/vault:{VAULT_VERSION}.0"
VAULT_DOCKERFILE = """\
FROM {base}
COPY vault /usr/bin/vault
ENTRYPOINT ["/bin/sh", "-c", \
"exec vault $* -dev-root-token-id=$VAULT_DEV_ROOT_TOKEN_ID -dev-listen-address=$VAULT_DEV_LISTEN_ADDRESS", "sh"]
"""
# Use the host's network instead of one that Compose would create. Nothing else is overridden.
OVERRIDES = "services: {vault: {network_mode: host}}\n"

COMMAND = "docker compose -f deploy/compose/compose.yaml"


@pytest.fixture(scope="module")
def vault_image(tmp_path_factory: pytest.TempPathFactory) -> None:
    """A substitute for the published Vault image, whose entry point takes the same variables."""
    vault = find_program("vault")
    if (
        containers.run_program(
            ["podman", "image", "exists", VAULT_IMAGE_NAME], check=False
        ).returncode
        == 0
    ):
        return
    folder = tmp_path_factory.mktemp("vault-image")
    shutil.copy(vault, folder / "vault")
    (folder / "Dockerfile").write_text(VAULT_DOCKERFILE.format(base=containers.base_image()))
    containers.run_program([*containers.BUILDAH, "--tag", VAULT_IMAGE_NAME, "."], cwd=folder)


@pytest.fixture
def shell(vault_image: None, context: Path, tmp_path: Path) -> Iterator[GuideShell]:
    """A shell in a checkout whose compose demo uses free ports."""
    checkout = containers.copy_of_context(tmp_path / "checkout", context)
    folder = checkout / "deploy/compose"
    for port in ("8081", "8200", "9464"):
        own = str(free_port())
        for file in folder.iterdir():
            file.write_text(re.sub(rf"\b{port}\b", own, file.read_text(encoding="utf-8")))
    (folder / "here.yaml").write_text(OVERRIDES, encoding="utf-8")
    containers.run_program(["chmod", "-R", "o=", str(checkout)])  # as if cloned with umask 027
    tools = tmp_path / "bin"
    tools.mkdir()
    for name in ("docker", "podman"):
        containers.docker(tools, name)
    shell = GuideShell(checkout, prepend_to_path(os.environ, tools))
    yield shell
    shell.run_block(f"{COMMAND} down")


def test_the_compose_file_pins_vault_drops_capabilities_and_publishes_only_on_loopback() -> None:
    services: dict[str, Any] = yaml.safe_load(COMPOSE.read_text(encoding="utf-8"))["services"]
    assert services["vault"]["image"] == VAULT_IMAGE_NAME
    for name in ("openrouter", "rotator"):
        assert (services[name]["read_only"], services[name]["cap_drop"]) == (True, ["ALL"])
    published = [port for service in services.values() for port in service.get("ports", [])]
    assert all(port.startswith("127.0.0.1:") for port in published)


@pytest.mark.full
def test_the_guide_s_commands_start_the_compose_demo_and_rotate_its_keys(shell: GuideShell) -> None:
    up, inspect_block, end = (
        block for block in blocks("install-container.md") if "docker compose" in block
    )
    shell.run_block(up)

    def served() -> bool:
        output = shell.run_block(f"{COMMAND} exec rotator rotator status --json || true")
        lines = [line for line in output.splitlines() if line.startswith("{")]
        return bool(lines) and all(target["served"] for target in json.loads(lines[-1])["targets"])

    assert eventually(served, "both targets are served", seconds=90)
    written = shell.run_block(inspect_block)
    assert "billing-api" in written
    assert "support-bot" in written
    shell.run_block(end)
    assert "rotator-try-out" not in containers.run_program(["podman", "ps", "--all"]).stdout
