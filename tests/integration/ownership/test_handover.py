"""The manual's handover between two installations, on a real Vault with the printed policies."""

import re
import uuid

import hvac
import pytest

from rotator.sandbox.openrouter import key_hash
from tests.support.docs.guides import section_of
from tests.support.paths import ROOT
from tests.support.scenarios.customers import GROUP
from tests.support.stand import FIELD, Stand

pytestmark = pytest.mark.slow


class Team:
    """An installation with its own state and login. All teams share the secrets below `prefix`."""

    def __init__(self, name, stand, admin, prefix, receiver):
        self.name = f"{prefix}-{name}"
        self.admin = admin
        self.prefix = prefix
        (folder := stand.folder / name).mkdir()
        self.stand = Stand(folder, stand.sandbox, stand.times)
        token = admin.auth.token.create(policies=[self.name], ttl="1h")["auth"]["client_token"]
        self.stand.environment |= {"STAND_VAULT_TOKEN": token, "DESTINATION": receiver.url}

    def configure(self, *names, more=""):
        more += '\n[notify]\nto = [{ env = "DESTINATION" }]\n'
        text = self.stand.write(names, vault=self.admin.url, more=more).read_text()
        text = text.replace('"test"', f'"{self.name}"').replace(
            "secret/rotator", f"secret/{self.name}"
        )
        self.stand.path.write_text(text.replace('"secret/', f'"secret/{self.prefix}/'))
        self.update_policy()

    def update_policy(self):
        self.admin.sys.create_or_update_policy(self.name, self.stand.call("vault-policy").stdout)

    def run(self, command, code=0):
        result = self.stand.call(*command.split())
        assert result.exit_code == code, result.output
        return result.output

    def served(self, path):
        return key_hash(self.admin.read(f"secret/data/{self.prefix}/{path}")["data"]["data"][FIELD])

    def assert_healthy(self):
        for command in ("run --once", "status", "check"):
            self.run(command)
        *_, resync = (event for event in self.stand.events() if event["event"] == "resync")
        assert not resync["orphans"]


@pytest.fixture
def teams(stand, real_vault, receiver):
    admin = hvac.Client(url=real_vault.address, token=real_vault.root_token)
    prefix = f"t{uuid.uuid4().hex[:8]}"
    yield [Team(name, stand, admin, prefix, receiver) for name in ("former", "new")]
    admin.adapter.close()


def test_a_handover_fails_no_request_and_leaves_one_working_key(stand, teams, receiver):
    section = section_of(
        (ROOT / "docs/changes.md").read_text(), "Hand a target over to another installation"
    )
    remove, adopt, rotate, revoke, *_ = re.findall("`rotator (.+?)`", section)
    former, new = teams
    works = stand.sandbox.account.works
    former.configure("shop", "search")
    former.run("run --once")
    old = former.served("apps/shop")
    new.configure("shop")
    for team, command in ((former, f"{remove} --yes"), (new, adopt), (new, rotate)):
        team.run(command)
        team.assert_healthy()
        assert works(old)
        assert works(new.served("apps/shop"))
    former.assert_healthy()

    former.run(f"{revoke} --yes")
    assert set(filter(works, stand.issued())) == {
        new.served("apps/shop"),
        former.served("apps/search"),
    }
    assert "no old key that still works" in new.run("retire shop")
    assert "stays enabled" not in new.run("rotate shop --compromised")
    former.update_policy()
    for team in teams:
        team.assert_healthy()
    assert not receiver.messages


def test_a_kept_key_is_no_orphan_once_the_policy_lacks_its_secret(teams):
    team, _ = teams
    team.configure("shop", "search")
    team.run("run --once")
    team.run("remove shop --yes")
    team.update_policy()
    team.assert_healthy()


def test_a_customers_former_key_is_reported_until_the_former_installation_disables_it(stand, teams):
    former, new = teams
    former.configure("search", more=GROUP)
    former.run("customer add acme")
    old = former.served("keys/acme")
    former.configure("search")
    new.configure(more=GROUP)
    new.assert_healthy()
    assert "stays enabled" in new.run("customer suspend acme", 3)
    for command in ("status customers/acme", "release customers/acme"):
        assert "stays enabled" in new.run(command)
    new.assert_healthy()
    new.run("customer resume acme")
    new.run("rotate customers/acme")
    assert f"{old[:12]} belongs to another installation" in new.run("customer end acme", 3)
    assert "stays enabled" in new.run("check customers/acme")
    assert stand.sandbox.account.works(old)

    former.run(f"keys disable {old} --yes")
    assert "all its keys are disabled" in new.run("customer end acme")
    for team in teams:
        team.assert_healthy()
