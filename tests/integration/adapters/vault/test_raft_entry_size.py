"""A Vault with Raft storage, whose size limit the development server lacks, accepts each part."""

import pytest

from rotator.core.secret_size import split_into_chunks
from tests.support.servers.vault_cluster import VaultCluster


@pytest.mark.slow
def test_the_rows_of_ten_thousand_keys_fit_although_vault_escapes_names(vault_binary, tmp_path):
    rows = {f"{number:064}": ["R&D <team>", 0, 1234.123456, 1.5] for number in range(10_000)}
    with VaultCluster(vault_binary, tmp_path, 1, raft=True) as vault:
        for version, part in enumerate(split_into_chunks({"keys": rows}, 0), 1):
            # On a busy machine, a write of this size takes longer than the default timeout.
            written = vault.nodes[0].call(
                "POST", "secret/data/report", {"data": part}, vault.root_token, timeout=120
            )
            assert written["data"]["version"] == version
