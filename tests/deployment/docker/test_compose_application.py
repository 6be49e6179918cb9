"""After one `rotator add`, a Compose application gets a working key after every change of key."""

from hashlib import sha256

import pytest

from rotator.sandbox.server import Sandbox
from rotator.secret import API_KEY_PATTERN
from tests.deployment.engine import IDLE_IMAGE
from tests.deployment.node import ENVIRONMENT
from tests.support.docs.guides import GuideShell, block_with

COMPOSE_FILE = """\
services:
  app:
    image: {image}
    container_name: billing
    {setting}
"""


@pytest.mark.full
@pytest.mark.parametrize(
    "setting", ['environment: ["OPENROUTER_API_KEY=${OPENROUTER_API_KEY}"]', "env_file: .env"]
)
def test_a_container_has_a_working_key_after_a_rotation_a_rollback_and_a_leak(
    docker, node, tmp_path, setting
):
    app = tmp_path / "billing"
    app.mkdir()
    (app / "compose.yaml").write_text(COMPOSE_FILE.format(image=IDLE_IMAGE, setting=setting))
    with node.network(), Sandbox(with_vault=False) as sandbox:
        variables = {"HOME": str(tmp_path), "OPENROUTER_MANAGEMENT_KEY": sandbox.management_key}
        shell = GuideShell(app, ENVIRONMENT | variables, node.prefix(tmp_path))
        original = sandbox.account.create_key(f"Bearer {sandbox.management_key}", {"name": "shop"})
        original = original["key"]
        (app / ".env").write_text(f"OPENROUTER_API_KEY={original}\n")

        def works(key):
            return sandbox.account.works(sha256(key.encode()).hexdigest())

        def read_working_key():
            pid = docker.inspect("billing")["State"]["Pid"]
            (key,) = API_KEY_PATTERN.findall(node.run("cat", f"/proc/{pid}/environ").stdout)
            assert works(key)
            return key

        try:
            docker.run("compose", "up", "-d", cwd=app)
            add = block_with("quickstart.md", "--restart 'docker compose up -d'").strip()
            shell.run_block(f"{add} --yes --base-url {sandbox.openrouter_url}")
            shell.run_block("rotator rotate billing")
            assert read_working_key() != original
            shell.run_block("rotator rollback billing")
            assert read_working_key() == original
            shell.run_block(f"rotator leaked --yes <<< {original}")
            assert read_working_key() != original
            assert not works(original)
        finally:
            docker.run("compose", "down", cwd=app)
