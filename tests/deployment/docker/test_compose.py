"""The compose demo starts a real Vault, a simulated OpenRouter and rotator, and rotates keys."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from rotator.config import load
from tests.deployment.commands import run_program
from tests.deployment.downloads import BASE_IMAGE
from tests.deployment.engine import DockerEngine, copy_of_context
from tests.deployment.node import ENVIRONMENT, WAIT_SECONDS
from tests.support.daemon.http_server import http_get
from tests.support.docs.guides import GuideShell, blocks
from tests.support.paths import ROOT
from tests.support.programs import VAULT_VERSION, find_program
from tests.support.stand import eventually

COMPOSE = ROOT / "deploy/compose/compose.yaml"
VAULT_IMAGE_NAME = f"docker.io/hashicorp/vault:{VAULT_VERSION}.4"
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


def render_with_api(token_file: Path | str) -> subprocess.CompletedProcess[str]:
    files = (f"--file={COMPOSE}", f"--file={COMPOSE.with_name('api.yaml')}")
    command = [str(find_program("docker-compose")), *files, "config"]
    return run_program(["env", f"API_TOKEN_FILE={token_file}", *command], check=False)


def test_the_customer_api_is_off_unless_its_file_and_a_token_are_given() -> None:
    assert load(COMPOSE.with_name("config.toml")).http.api is None
    result = render_with_api("")
    assert result.returncode != 0
    assert "openssl rand -hex 32" in result.stderr


def test_the_customer_api_reads_its_token_from_a_secret_and_is_published_only_on_loopback(
    tmp_path: Path,
) -> None:
    project = yaml.safe_load(render_with_api(tmp_path / "token").stdout)
    service = project["services"]["rotator"]
    (volume,) = service["volumes"]
    name = Path(service["environment"]["ROTATOR_CONFIG"]).relative_to(volume["target"])
    config = load(volume["source"] / name)
    assert config.warnings == ()
    (secret,) = service["secrets"]
    assert config.http.api.token.file == Path(secret["target"])
    assert project["secrets"][secret["source"]]["file"] == str(tmp_path / "token")
    ports = [port for service in project["services"].values() for port in service.get("ports", [])]
    assert [port["host_ip"] for port in ports] == ["127.0.0.1"]


@pytest.mark.full
def test_the_guide_s_commands_start_the_compose_demo_and_rotate_its_keys(
    shell: GuideShell, docker: DockerEngine
) -> None:
    up, status_and_rotate, create_customer, down = (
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
        assert http_get(9464, "/v1/openapi.json")[0] == 404
        assert '"id":"acme"' in shell.run_block(create_customer).replace(" ", "")
        assert http_get(9464, "/v1/groups/customers/customers/acme/key")[0] == 401
        shell.run_block(down)
    assert docker.run("ps", "--all", "--quiet").stdout == ""
