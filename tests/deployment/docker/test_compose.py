"""The compose demo starts a real Vault, a simulated OpenRouter and rotator, and rotates keys."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.deployment.downloads import BASE_IMAGE
from tests.deployment.engine import DockerEngine, copy_of_context
from tests.deployment.node import ENVIRONMENT, WAIT_SECONDS
from tests.support.daemon.http_server import http_get
from tests.support.docs.guides import GuideShell, blocks
from tests.support.paths import ROOT
from tests.support.programs import VAULT_VERSION, find_program
from tests.support.stand import eventually

COMPOSE = ROOT / "deploy/compose/compose.yaml"
VAULT_IMAGE_NAME = f"docker.io/hashicorp/vault:{VAULT_VERSION}.0"
VAULT_DOCKERFILE = f"""\
FROM {BASE_IMAGE}
COPY vault /usr/bin/vault
ENTRYPOINT ["/bin/sh", "-c", \
"exec vault $* -dev-root-token-id=$VAULT_DEV_ROOT_TOKEN_ID -dev-listen-address=$VAULT_DEV_LISTEN_ADDRESS", "sh"]
"""


@pytest.fixture
def vault_image(image: str, docker: DockerEngine) -> None:
    """The real Vault in place of its published image, with an entry point for the same variables."""
    docker.node.run("install", "-D", find_program("vault"), "/run/vault-image/vault")
    docker.run(
        "build", "--tag", VAULT_IMAGE_NAME, "--file=-", "/run/vault-image", stdin=VAULT_DOCKERFILE
    )
    docker.node.run("rm", "/run/vault-image/vault")


@pytest.fixture
def shell(
    vault_image: None, docker: DockerEngine, context: Path, tmp_path: Path
) -> Iterator[GuideShell]:
    """A shell in a checkout that was cloned with umask 027."""
    checkout = copy_of_context(tmp_path / "checkout", context)
    docker.node.run("chmod", "-R", "o=", checkout)
    with docker.node.network():
        yield GuideShell(checkout, ENVIRONMENT, docker.node.prefix(checkout))
    docker.remove_containers()


def test_the_compose_file_pins_vault_drops_capabilities_and_publishes_only_on_loopback() -> None:
    services: dict[str, Any] = yaml.safe_load(COMPOSE.read_text(encoding="utf-8"))["services"]
    assert services["vault"]["image"] == VAULT_IMAGE_NAME
    for name in ("openrouter", "rotator"):
        assert (services[name]["read_only"], services[name]["cap_drop"]) == (True, ["ALL"])
    published = [port for service in services.values() for port in service.get("ports", [])]
    assert all(port.startswith("127.0.0.1:") for port in published)


@pytest.mark.full
def test_the_guide_s_commands_start_the_compose_demo_and_rotate_its_keys(
    shell: GuideShell, docker: DockerEngine
) -> None:
    up, status_and_rotate, down = (
        block for block in blocks("install-container.md") if "docker compose" in block
    )

    def served() -> dict[str, str | None]:
        status = status_and_rotate.splitlines()[0]
        document = json.loads(shell.run_block(f"{status} --json 2>/dev/null || true"))
        return {
            target["name"]: (target["served"] or {}).get("hash") for target in document["targets"]
        }

    with docker.node.spawn("bash", "-ec", f"cd {shell.folder}\n{up}") as terminal:
        terminal.wait_until(lambda: http_get(9464, "/readyz")[0] == 200, "the demo is ready")
        eventually(lambda: all(served().values()), "both targets are served", WAIT_SECONDS)
        before = served()
        assert "support-bot" in shell.run_block(status_and_rotate)
        assert served()["billing-api"] != before["billing-api"]
        assert "billing-api" in http_get(9464, "/")[1]
        shell.run_block(down)
    assert docker.run("ps", "--all", "--quiet").stdout == ""
