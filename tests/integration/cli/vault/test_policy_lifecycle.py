"""With the manual's AppRole, and its policy printed again after each step, no old key is lost."""

import hashlib
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import hvac
import pytest

from tests.support.docs.examples import let_in
from tests.support.docs.markdown import blocks
from tests.support.paths import EXECUTABLE
from tests.support.servers.vault_server import VaultServer
from tests.support.stand import FIELD, QUICK, Stand, eventually

pytestmark = pytest.mark.slow


class Operator:
    """Runs commands with rotator's AppRole, and writes the printed policy after each change."""

    def __init__(self, stand: Stand, server: VaultServer) -> None:
        self.stand = stand
        self.admin = hvac.Client(url=server.address, token=server.root_token)
        self.login = {"VAULT_ADDR": server.address, "VAULT_TOKEN": server.root_token}

    def run(self, *arguments: str, **environment: str) -> str:
        result = self.stand.call(*arguments, **environment)
        assert result.exit_code == 0, result.output
        return result.output

    def write_policy(self, *more_lines: str) -> None:
        policy = "\n".join((self.run("vault-policy"), *more_lines))
        self.admin.sys.create_or_update_policy("rotator-test", policy)

    def add_and_rotate(self, name: str) -> None:
        """Leave a target with two old keys: an imported one without a marker, and rotator's own."""
        self.admin.secrets.kv.v2.create_or_update_secret(name, {FIELD: self.stand.make_key()})
        self.run("add", f"secret/{name}", "--yes", **self.login)
        self.write_policy()
        self.run("rotate", name)
        self.run("rotate", name)

    def rename(self, name: str, new_name: str) -> None:
        text = self.stand.path.read_text()
        self.stand.path.write_text(text.replace(f'name = "{name}"', f'name = "{new_name}"'))
        self.write_policy()

    def remove(self, name: str) -> list[str]:
        """Remove a target, ignore the advice to keep its lines, and return those lines."""
        lines = find_policy_lines(self.run("remove", name, "--yes"))
        self.write_policy()
        return lines

    def list_old_keys(self) -> set[str]:
        """Return the account's keys that are in no secret, without asking rotator."""
        keys = {key for key, record in self.stand.issued().items() if not record["deleted"]}
        for path in ("apps/billing-api", "shop"):
            value = self.admin.read(f"secret/data/{path}")["data"]["data"][FIELD]
            keys.remove(hashlib.sha256(value.encode()).hexdigest())
        return keys

    def await_deletion(self) -> None:
        def is_done() -> bool:
            self.run("run", "--once")
            return not self.list_old_keys()

        eventually(is_done, "all old keys are deleted", 30)


def find_policy_lines(output: str) -> list[str]:
    return re.findall(r"(?m)^path .*$", output)


@pytest.fixture
def operator(stand: Stand, vault_binary: Path) -> Iterator[Operator]:
    """Follow docs/security.md on a server of the test's own, because the recipe has fixed names."""
    (auth,) = (text for text in blocks("toml", "security") if '"approle"' in text)
    (recipe,) = (text for text in blocks("sh", "security") if "secret_id_ttl=" in text)
    with VaultServer(vault_binary) as server:
        operator = Operator(stand, server)
        text = stand.write(policy=QUICK, vault=server.address).read_text()
        auth = auth.replace("/etc/rotator", str(stand.folder))
        stand.path.write_text(re.sub(r"(?m)^auth = .*\n", auth, text))
        environment = {
            "PATH": f"{Path(EXECUTABLE).parent}:{vault_binary.parent}:{os.environ['PATH']}",
            "HOME": str(stand.folder),
            "ROTATOR_CONFIG": str(stand.path),
            **operator.login,
        }
        let_in(server, stand.folder)  # The previous step of the manual has enabled AppRole.
        (stand.folder / "config.toml").symlink_to(stand.path)
        subprocess.run(["bash", "-ec", recipe], cwd=stand.folder, env=environment, check=True)
        operator.run("run", "--once")
        yield operator
        operator.admin.adapter.close()


@pytest.mark.parametrize("advisor", ["status", pytest.param("remove", marks=pytest.mark.full)])
def test_every_old_key_is_deleted_or_reported_with_the_lines_that_delete_it(
    operator, advisor
) -> None:
    operator.add_and_rotate("shop")
    operator.rename("shop", "store")
    assert len(operator.list_old_keys()) == 2
    operator.await_deletion()

    # No key has the last name in its marker, so only the listing of ledgers finds the old keys.
    operator.run("rotate", "store")
    operator.run("rotate", "store")
    operator.rename("store", "market")
    operator.run("adopt", "market")
    lines = operator.remove("market")
    operator.run("run", "--once")
    operator.run("spend")
    status = operator.run("status")
    old_keys = operator.list_old_keys()
    assert len(old_keys) == 2
    assert all(map(operator.stand.sandbox.account.works, old_keys)), "the secret was not read"
    assert all(key[:12] in status for key in old_keys)
    assert len(lines) == 3
    assert set(lines) <= set(find_policy_lines(status))

    operator.write_policy(*(lines if advisor == "remove" else find_policy_lines(status)))
    operator.await_deletion()
    operator.write_policy()
    assert "naccounted" not in operator.run("status")
