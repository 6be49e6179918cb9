"""The manual's move to another Vault cluster, with two real servers."""

import shlex
import subprocess
from pathlib import Path

import pytest

from rotator.secret import Secret
from tests.support.docs.markdown import SPAN, prose
from tests.support.paths import ROOT
from tests.support.servers.vault_cluster import VaultCluster
from tests.support.stand import FIELD, Stand


@pytest.mark.slow
def test_rotator_continues_in_a_cluster_that_has_the_snapshot_and_the_original_unseal_key(
    stand: Stand, vault_binary: Path, tmp_path: Path
) -> None:
    spans = SPAN.findall(prose(ROOT / "docs/backup.md"))
    save, restore = (span for span in spans if span.startswith("vault operator raft snapshot"))

    def run_vault(cluster: VaultCluster, command: str) -> None:
        environment = {"VAULT_ADDR": cluster.address, "VAULT_TOKEN": cluster.root_token}
        words = [vault_binary, *shlex.split(command)[1:]]
        subprocess.run(words, env=environment | {"HOME": str(tmp_path)}, cwd=tmp_path, check=True)

    with VaultCluster(vault_binary, tmp_path / "old", 1, raft=True) as old:
        token, unseal_key = old.secrets
        stand.environment["STAND_VAULT_TOKEN"] = token
        stand.write(vault=old.address)
        assert stand.call("run", "--once").exit_code == 0
        first = old.call("GET", "secret/data/apps/billing-api")["data"]["data"][FIELD]
        run_vault(old, save)

    with VaultCluster(vault_binary, tmp_path / "new", 1, raft=True) as new:
        (node,) = new.nodes
        run_vault(new, restore)
        node.wait_until(lambda: node.call("GET", "sys/seal-status")["sealed"], "seal")
        node.unseal(unseal_key)
        new.root_token = token
        node.wait_until(new.leader, "leader")
        stand.write(vault=new.address)
        for command in (["check"], ["rotate", "billing-api"]):
            result = stand.call(*command)
            assert result.exit_code == 0, result.output
        second = new.call("GET", "secret/data/apps/billing-api")["data"]["data"][FIELD]
    assert first != second
    assert all(stand.sandbox.account.works(Secret(key).sha256()) for key in (first, second))
