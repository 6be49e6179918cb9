"""`VaultCluster` keeps its data and its address across a restart, as the chaos tests require."""

from pathlib import Path

import pytest

from tests.support.servers.vault_cluster import VaultCluster, VaultUnavailableError


def test_stored_data_survives_a_killed_node(vault_binary: Path, tmp_path: Path) -> None:
    with VaultCluster(vault_binary, tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        before = node.address
        cluster.call("POST", "secret/data/kept", {"data": {"a": "1"}})
        node.stop(kill=True)
        assert cluster.ready() == []
        with pytest.raises(VaultUnavailableError, match="no node"):
            cluster.call("GET", "secret/data/kept")
        cluster.restart(node, kill=True)
        assert cluster.ready() == [("127.0.0.1", node.port)]
        assert node.address == before
        assert cluster.call("GET", "secret/data/kept")["data"]["data"] == {"a": "1"}
