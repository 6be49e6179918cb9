"""The installed wheel, from setup to a customer's first key, on each type of account and store."""

import re
import subprocess
import uuid

import hvac
import pytest

from rotator.env_file import parse_env_file
from rotator.sandbox.openrouter import key_hash
from rotator.sandbox.server import Sandbox
from tests.support.processes.installed import build_distributions, install
from tests.support.stand import FIELD, ORGANIZATION_ID, eventually

SHORT_POLICY = """
every = "2s"
min_age = "1s"
grace = "1s"
drain = { quiet_for = "1s" }
quarantine = "1s"
"""
"""The only departure from the defaults, because a real Vault's clock cannot be advanced."""

GROUP = """
[[group]]
name = "customers"
members = "{prefix}/customers"
secret = "{prefix}/customer-keys/{{member}}"
policy = "standard"
key = {{ limit = 5.0, limit_reset = "monthly" }}
"""


@pytest.fixture(scope="module")
def shell(tmp_path_factory):
    """The environment variables of a user who has installed the wheel."""
    folder = build_distributions(tmp_path_factory.mktemp("installed"))
    return install(str(next(folder.glob("*.whl"))), folder)


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("organization_id", [None, ORGANIZATION_ID])
@pytest.mark.parametrize("store", ["embedded", "vault"])
def test_every_main_command_works(shell, tmp_path, real_vault, organization_id, store):
    name = uuid.uuid4().hex[:12]
    prefix = f"secret/{name}"
    config = tmp_path / "config.toml"
    env_file = tmp_path / "billing.env"
    vault = hvac.Client(url=real_vault.address, token=real_vault.root_token)
    env = shell | {"HOME": str(tmp_path), "ROTATOR_CONFIG": str(config)}

    def rotator(*arguments, given=""):
        result = subprocess.run(
            ["rotator", *arguments],
            env=env, cwd=tmp_path, input=given, capture_output=True, text=True, check=False,
        )  # fmt: skip
        assert result.returncode == 0, result.stdout + result.stderr

    def application_key():
        if store == "embedded":
            return parse_env_file(env_file.read_text())[FIELD]
        return vault.read(f"secret/data/{name}/billing")["data"]["data"][FIELD]

    with Sandbox(with_vault=False, organization_id=organization_id) as sandbox:
        account = sandbox.account
        env["OPENROUTER_MANAGEMENT_KEY"] = sandbox.management_key
        settings = {"name": "billing"} | ({"creator_user_id": "ann"} if organization_id else {})
        first = account.create_key(f"Bearer {sandbox.management_key}", settings)["key"]
        account.complete(f"Bearer {first}", {})

        def record(key):
            return next(row for row in account.all_keys() if row["hash"] == key_hash(key))

        def run_until_first_key_is_deleted():
            rotator("run", "--once")
            account.complete(f"Bearer {application_key()}", {})
            return record(first)["deleted"]

        if store == "embedded":
            env_file.write_text(f"{FIELD}={first}\n")
            rotator("add", "--yes", "--base-url", sandbox.openrouter_url, env_file)
        else:
            vault.secrets.kv.v2.create_or_update_secret(f"{name}/billing", {FIELD: first})
            env |= {"VAULT_ADDR": real_vault.address, "VAULT_TOKEN": real_vault.root_token}
            rotator("init", "--yes", "--base-url", sandbox.openrouter_url, prefix)
            config.write_text(
                re.sub(r"(?m)^state = .*", f'state = "{prefix}/state"', config.read_text())
            )
        rotator("check")
        rotator("selftest", "--yes")

        defaults = config.read_text()
        short = re.sub(r"(?ms)^every = .*?(?=^\[)", SHORT_POLICY, defaults, count=1)
        config.write_text(short + '\n[daemon]\nadopt_over = "0s"\n')
        eventually(run_until_first_key_is_deleted, "the first key is rotated and deleted")
        config.write_text(defaults + GROUP.format(prefix=prefix))
        # With so short a period, a run can reach its limit of steps before it delivers its last key.
        rotator("run", "--once")

        before = application_key()
        rotator("rotate", "billing")
        assert application_key() != before
        rotator("rollback", "billing")
        assert application_key() == before
        rotator("leaked", "--yes", given=before)
        assert not account.works(key_hash(before))
        assert account.works(key_hash(application_key()))
        assert record(application_key())["creator_user_id"] == record(first)["creator_user_id"]

        rotator("customer", "add", "acme")
        (customer,) = (row for row in account.all_keys() if "/customers/acme/" in row["name"])
        assert account.works(customer["hash"])
    vault.adapter.close()
