"""Commands against a real Vault, with only the capabilities that `check` requires."""

import hashlib
import json

import pytest

from tests.integration.cli.vault.harness import prepared
from tests.support.servers.vault_server import VaultServer
from tests.support.stand import CALM, FIELD, QUICK, Stand, eventually

ENOUGH = """
path "secret/data/PREFIX/apps/billing-api" { capabilities = ["create", "read", "update"] }
path "secret/metadata/PREFIX/apps/billing-api" { capabilities = ["read"] }
path "secret/data/PREFIX/state/targets/billing-api" { capabilities = ["create", "read", "update"] }
path "secret/data/PREFIX/state/installation" { capabilities = ["create", "read", "update"] }
path "secret/data/PREFIX/state/writes" { capabilities = ["create", "read", "update"] }
path "secret/data/PREFIX/state/spend/+" { capabilities = ["create", "read", "update"] }
"""


def test_check_prints_each_missing_capability_as_a_policy_line(
    stand: Stand, real_vault: VaultServer
) -> None:
    admin, prefix = prepared(stand, real_vault)
    result = stand.call("check")
    assert result.exit_code == 1
    hints = [
        line.split("add to a policy: ")[1]
        for line in result.output.splitlines()
        if "add to" in line
    ]
    assert len(hints) == 6
    admin.sys.create_or_update_policy(prefix, "\n".join(hints))
    result = stand.call("check")
    assert result.exit_code == 0, result.output
    assert "all required capabilities on 6 paths" in result.output
    admin.adapter.close()


@pytest.mark.slow
def test_the_capabilities_that_check_requires_suffice_for_a_full_key_lifecycle(
    stand: Stand, real_vault: VaultServer
) -> None:
    admin, prefix = prepared(stand, real_vault, ENOUGH)
    assert stand.call("check").exit_code == 0
    assert stand.call("run", "--once").exit_code == 0
    old = stand.document("status")["targets"][0]["served"]["hash"]
    outcome = stand.document("rotate", "billing-api")["targets"][0]
    assert outcome["old"] == old
    read = admin.secrets.kv.v2.read_secret_version(
        f"{prefix}/apps/billing-api", raise_on_deleted_version=True
    )
    assert read["data"]["metadata"]["version"] == outcome["secret_version"] == 2
    assert stand.sandbox.account.works(outcome["new"])
    assert FIELD in read["data"]["data"]

    def gone() -> bool:
        stand.call("run", "--once")
        return bool(stand.issued()[old]["deleted"])

    assert eventually(gone, "the old key is deleted")
    assert stand.call("plan").exit_code == 0
    assert stand.call("audit", "verify", str(stand.audit)).exit_code == 0
    admin.adapter.close()


@pytest.mark.slow
def test_a_rollback_takes_the_value_from_an_older_version_and_rejects_a_destroyed_one(
    stand: Stand, real_vault: VaultServer
) -> None:
    admin, prefix = prepared(stand, real_vault, ENOUGH)
    text = stand.path.read_text()
    stand.path.write_text(text.replace(QUICK, CALM))
    assert stand.call("run", "--once").exit_code == 0
    rotated = stand.document("rotate", "billing-api")["targets"][0]
    first, second = rotated["old"], rotated["new"]
    assert stand.call("retire", "billing-api").exit_code == 0
    assert not stand.sandbox.account.works(first)
    outcome = stand.document("rollback", "billing-api")
    assert (outcome["result"], outcome["old"], outcome["new"]) == ("rolled_back", second, first)
    assert outcome["secret_version"] == 3
    assert stand.sandbox.account.works(first)
    path = f"{prefix}/apps/billing-api"
    admin.secrets.kv.v2.destroy_secret_versions(path, [2])
    refused = stand.document("rollback", "billing-api", code=1)
    assert refused["reason"] == "value_gone"
    read = admin.secrets.kv.v2.read_secret_version(path, raise_on_deleted_version=True)
    assert read["data"]["metadata"]["version"] == 3
    admin.adapter.close()


def test_an_existing_secret_needs_no_create_capability(
    stand: Stand, real_vault: VaultServer
) -> None:
    less = ENOUGH.replace(
        'apps/billing-api" { capabilities = ["create", ', 'apps/billing-api" { capabilities = ['
    )
    admin, prefix = prepared(stand, real_vault, less)
    result = stand.call("check")
    assert result.exit_code == 0, result.output
    assert f"secret/data/{prefix}/apps/billing-api lacks create" in result.output
    admin.adapter.close()


def test_only_the_key_is_replaced_in_a_field_that_contains_other_text(
    stand: Stand, real_vault: VaultServer
) -> None:
    admin, prefix = prepared(stand, real_vault, ENOUGH)
    secrets, path = admin.secrets.kv.v2, f"{prefix}/apps/billing-api"
    form = '{{"llm": {{"openrouter_key": "{}"}}, "greeting": "<é&>"}}\r\n'
    secrets.create_or_update_secret(path, {FIELD: form.format(stand.make_key()), "OTHER": "stays"})
    assert stand.call("adopt", "billing-api").exit_code == 0
    outcome = stand.document("rotate", "billing-api")["targets"][0]
    fields = secrets.read_secret_version(path, raise_on_deleted_version=True)["data"]["data"]
    new = json.loads(fields[FIELD])["llm"]["openrouter_key"]
    assert fields == {FIELD: form.format(new), "OTHER": "stays"}
    assert hashlib.sha256(new.encode()).hexdigest() == outcome["new"]
    assert stand.sandbox.account.works(outcome["new"])
    admin.adapter.close()
