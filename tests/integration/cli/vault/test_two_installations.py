"""Production and staging in one real Vault, set up by pasting the manual's commands twice."""

import hashlib
import re
from contextlib import closing
from pathlib import Path

import hvac
import pytest

from rotator.config import load
from rotator.sandbox.server import Sandbox
from tests.support.docs import markdown
from tests.support.docs.guides import GuideShell, block_with, blocks
from tests.support.paths import EXECUTABLE
from tests.support.programs import path_with
from tests.support.servers.vault_server import VaultServer
from tests.support.stand import FIELD


def give_own_login(shell: GuideShell) -> None:
    """Follow docs/security.md in the directory of a configuration."""
    recipe = block_with("security.md", "secret_id_ttl=")
    # An administrator's shell has no ROTATOR_CONFIG, so its default configuration is production's.
    shell.run_block(f"(unset ROTATOR_CONFIG\n{recipe})")
    (auth,) = (text for text in markdown.blocks("toml", "security") if '"approle"' in text)
    file = shell.folder / "config.toml"
    auth = auth.replace("/etc/rotator", str(shell.folder))
    file.write_text(re.sub(r"(?m)^auth = .*\n", auth, file.read_text()))
    shell.run_block(recipe.partition("\nvault auth list")[0])


@pytest.mark.slow
def test_production_and_staging_both_rotate_with_their_own_approles(
    tmp_path: Path, vault_binary: Path
) -> None:
    with (
        VaultServer(vault_binary) as server,
        Sandbox(with_vault=False) as sandbox,
        closing((admin := hvac.Client(url=server.address, token=server.root_token)).adapter),
    ):
        environment = {
            "PATH": f"{EXECUTABLE.parent}:{vault_binary.parent}:{path_with()}",
            "HOME": str(tmp_path),
            "VAULT_ADDR": server.address,
            "VAULT_TOKEN": server.root_token,
            "OPENROUTER_MANAGEMENT_KEY": sandbox.management_key,
        }
        shells = {}
        for name in ("prod", "staging"):
            key = sandbox.account.create_key(f"Bearer {sandbox.management_key}", {"name": name})
            admin.secrets.kv.v2.create_or_update_secret(f"{name}/billing", {FIELD: key["key"]})
            (folder := tmp_path / name / "work").mkdir(parents=True)
            shells[name] = GuideShell(folder, environment)
        prod, staging = shells.values()

        def served(name: str) -> str:
            key = admin.read(f"secret/data/{name}/billing")["data"]["data"][FIELD]
            return hashlib.sha256(key.encode()).hexdigest()

        def rotate(name: str) -> None:
            old = served(name)
            shells[name].run_block("VAULT_TOKEN= rotator rotate billing")
            assert served(name) != old
            assert sandbox.account.works(served(name))

        configure, first_run = blocks("vault.md", "Set up rotation")
        (configure_staging,) = blocks("vault.md", "Run staging and production")
        init = f" init --base-url {sandbox.openrouter_url}"
        prod.run_block(configure.replace(" init", f"{init} secret/prod"))
        give_own_login(prod)
        staging.run_block(configure_staging.replace(" init", init))
        give_own_login(staging)
        assert load(staging.folder / "config.toml").vault.state == "rotator/staging"
        for name, shell in shells.items():
            shell.run_block(first_run)
            rotate(name)
        for name, policy in {"prod": "rotator", "staging": "rotator-staging"}.items():
            assert admin.auth.approle.read_role(policy)["data"]["token_policies"] == [policy]
            rules = admin.sys.read_policy(policy)["rules"]
            assert set(re.findall(r"secret/data/(\w+)", rules)) == {name}
