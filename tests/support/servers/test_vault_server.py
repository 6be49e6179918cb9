"""`VaultServer` behaves as the other tests assume."""

from pathlib import Path

import hvac
import pytest
import requests

from tests.support.servers.vault_server import VaultServer


@pytest.fixture
def client(real_vault: VaultServer) -> hvac.Client:
    return hvac.Client(url=real_vault.address, token=real_vault.root_token)


def test_a_wrong_check_and_set_is_rejected_by_the_real_vault(client: hvac.Client) -> None:
    kv = client.secrets.kv.v2
    kv.create_or_update_secret("servers/cas", secret={"a": "1"}, cas=0, mount_point="secret")
    with pytest.raises(hvac.exceptions.InvalidRequest, match="did not match the current version"):
        kv.create_or_update_secret("servers/cas", secret={"a": "2"}, cas=0, mount_point="secret")
    read = kv.read_secret_version(
        "servers/cas", mount_point="secret", raise_on_deleted_version=True
    )
    assert read["data"]["data"] == {"a": "1"}


def test_a_restarted_server_has_the_same_address_and_no_data(
    real_vault: VaultServer, client: hvac.Client
) -> None:
    client.secrets.kv.v2.create_or_update_secret("servers/gone", {"a": "1"}, mount_point="secret")
    before = real_vault.address
    real_vault.stop()
    with pytest.raises(requests.exceptions.ConnectionError):
        client.sys.read_health_status(method="GET")
    real_vault.start()
    assert real_vault.address == before
    with pytest.raises(hvac.exceptions.InvalidPath):
        client.secrets.kv.v2.read_secret_metadata("servers/gone", mount_point="secret")


def test_a_binary_that_exits_immediately_is_reported_with_its_log(tmp_path: Path) -> None:
    binary = tmp_path / "vault"
    binary.write_text("#!/bin/sh\necho no such flag >&2\nexit 1\n", encoding="utf-8")
    binary.chmod(0o755)
    with pytest.raises(RuntimeError, match="no such flag"), VaultServer(binary):
        pass
