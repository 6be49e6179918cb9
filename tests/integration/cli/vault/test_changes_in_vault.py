"""Another writer, a deleted secret and a moved mount, on a real Vault with the printed policy."""

import re
import shlex
import subprocess
import uuid

import hvac
import pytest

from rotator.sandbox.openrouter import key_hash
from tests.support.programs import path_with
from tests.support.stand import CALM, FIELD, QUICK, eventually

pytestmark = pytest.mark.slow


class Company:
    """rotator with a least-privilege token, and an administrator of the application's mount."""

    def __init__(self, stand, server):
        self.stand = stand
        self.server = server
        self.name = uuid.uuid4().hex
        self.mount = f"apps-{self.name}"
        self.ledger_path = f"secret/data/{self.name}/targets/billing-api"
        self.admin = hvac.Client(url=server.address, token=server.root_token)
        self.vault(f"vault secrets enable -path={self.mount} kv-v2")
        token = self.admin.auth.token.create(policies=[self.name], ttl="1h")
        stand.environment["STAND_VAULT_TOKEN"] = token["auth"]["client_token"]
        self.first_policy = self.configure()
        put = f"vault kv put {self.path} {FIELD}={stand.make_key()} DB_PASSWORD=example"
        eventually(lambda: self.vault(put, check=False), "the new engine accepts writes")
        self.run("run --once")

    @property
    def path(self):
        return f"{self.mount}/billing-api"

    def vault(self, command, *, check=True):
        environment = {
            "PATH": path_with("vault"),
            "HOME": str(self.stand.folder),
            "VAULT_ADDR": self.server.address,
            "VAULT_TOKEN": self.server.root_token,
        }
        words = shlex.split(command)
        return subprocess.run(
            words, env=environment, capture_output=True, text=True, check=check
        ).stdout

    def configure(self, policy=CALM, *, keep=""):
        """Write the configuration and its Vault policy after the lines `keep`. Return the policy."""
        text = self.stand.write(policy=policy, vault=self.server.address).read_text()
        text = text.replace('"secret/rotator"', f'"secret/{self.name}"')
        self.stand.path.write_text(text.replace('"secret/apps/', f'"{self.mount}/'))
        rules = keep + self.run("vault-policy")
        self.admin.sys.create_or_update_policy(self.name, rules)
        return rules

    def move_mount(self):
        former, self.mount = self.mount, f"moved-{self.name}"
        self.vault(f"vault secrets move {former} {self.mount}")

    def run(self, command, code=0):
        result = self.stand.call(*shlex.split(command))
        assert result.exit_code == code, result.output
        return result.output

    def fields(self):
        return self.admin.read(f"{self.mount}/data/billing-api")["data"]["data"]

    def ledger(self):
        return self.admin.read(self.ledger_path)["data"]["data"]

    def status(self, code=0):
        return self.stand.document("status", code=code)["targets"][0]

    def incidents(self, code=0):
        return [entry["detail"] for entry in self.stand.document("status", code=code)["incidents"]]

    def works(self, key):
        return self.stand.sandbox.account.works(key_hash(key))


@pytest.fixture
def company(stand, real_vault):
    company = Company(stand, real_vault)
    yield company
    company.admin.sys.disable_secrets_engine(company.mount)
    company.admin.adapter.close()


def test_an_undone_rotation_is_an_incident_and_its_repetition_contests_the_target(company):
    first = company.fields()[FIELD]

    def rotate_and_undo(code):
        company.run("rotate billing-api")
        company.vault(f"vault kv patch {company.path} {FIELD}={first}")
        company.run("run --once", code)

    rotate_and_undo(0)
    (incident,) = company.incidents()
    assert f"{key_hash(first)[:12]} was written back" in incident
    assert "restart" not in incident.lower()
    ledger = company.ledger()
    ledger["put_back"]["at"] = "2020-01-01T00:00:00Z"  # many rotation periods ago
    company.admin.write_data(company.ledger_path, data={"data": ledger})
    rotate_and_undo(3)
    assert company.status(code=3)["state"] == "contested"

    advice = " ".join(company.run("status", code=3).split())
    commands = set(re.findall(r"`rotator (\w+ billing-api)`", advice))
    assert commands == {"release billing-api", "rotate billing-api"}
    for command in sorted(commands):
        company.run(command)
    assert company.status()["state"] == "ok"
    assert company.fields()[FIELD] != first
    assert company.fields()["DB_PASSWORD"] == "example"


def test_a_rollback_is_no_incident_however_often_it_is_repeated(company):
    for _ in range(2):
        company.run("rotate billing-api")
        company.run("rollback billing-api")
        company.run("run --once")
    assert company.incidents() == []


def test_the_advice_for_a_deleted_secret_restores_its_other_fields_but_not_its_old_key(company):
    old_key = company.fields()[FIELD]
    company.vault(f"vault kv delete {company.path}")
    company.run("run --once", code=3)
    company.run("rotate billing-api")
    new_key = company.fields()[FIELD]
    assert new_key != old_key
    (incident,) = company.incidents()
    assert incident.index("other fields are missing") < incident.index("Restart")

    undelete, get, patch = re.findall(r"`([^`]+)`", incident)
    company.vault(undelete)
    password = re.search(r"DB_PASSWORD +(\S+)", company.vault(get))[1]
    company.vault(patch.replace("NAME=VALUE", f"DB_PASSWORD={password}"))
    company.run("run --once")
    assert company.fields() == {FIELD: new_key, "DB_PASSWORD": "example"}
    assert company.works(new_key)
    assert company.incidents() == [incident]


@pytest.mark.parametrize("remover", ["run --once", "retire billing-api"])
def test_after_a_move_the_key_keeps_its_dates_and_its_predecessor_finishes(company, remover):
    old_key = company.fields()[FIELD]
    company.run("rotate billing-api")
    served = company.ledger()["served"]
    company.move_mount()
    company.configure(keep=company.first_policy)
    assert company.status()["state"] == "ok", "even before any run"
    assert "will stop working" not in company.run("run --once")
    assert company.ledger()["served"] == served
    assert company.incidents() == []

    company.configure(QUICK, keep=company.first_policy)
    eventually(lambda: company.run(remover) is None or not company.works(old_key), "the disabling")
    is_deleted = lambda: company.stand.issued()[key_hash(old_key)]["deleted"]  # noqa: E731
    eventually(lambda: company.run("run --once") is None or is_deleted(), "the deletion")
    company.run("rotate billing-api")
    assert company.fields()["DB_PASSWORD"] == "example"


def test_a_denied_former_path_blocks_the_disabling_until_the_advice_is_followed(company):
    old_key, former = company.fields()[FIELD], company.mount
    company.run("rotate billing-api")
    company.move_mount()
    company.configure()
    output = " ".join(company.run("retire billing-api", code=1).split())
    assert f"needs read on {former}/data/billing-api; keep this former path in" in output
    assert company.works(old_key)

    company.configure(keep=company.first_policy)
    company.run("retire billing-api --timeout 30s")  # shorter than a claim, which must be released
    assert not company.works(old_key)
    assert company.status()["state"] == "ok"


def test_a_key_that_a_removed_target_s_secret_has_at_the_new_mount_stays_enabled(company):
    shared = company.fields()[FIELD]
    company.vault(f"vault kv put {company.mount}/b {FIELD}={shared}")

    def configure_both(keep=""):
        rules = company.configure(QUICK, keep=keep)
        with company.stand.path.open("a") as config:
            config.write(
                f'[[target]]\nname = "b"\nsecret = "{company.mount}/b"\nfield = "{FIELD}"\n'
            )
        rules += company.run("vault-policy")
        company.admin.sys.create_or_update_policy(company.name, rules)
        return rules

    rules = configure_both()
    for command, code in (("run --once", 3), ("run --once", 3), ("remove b --yes", 0)):
        company.run(command, code)
    company.admin.delete(
        company.ledger_path.replace("data", "metadata").replace("billing-api", "b")
    )
    company.move_mount()
    company.configure(QUICK, keep=rules)
    company.run("rotate billing-api")
    output = " ".join(company.run("retire billing-api", code=1).split())
    assert "add a target for its new path" in output
    assert company.works(shared)

    configure_both(keep=rules)
    for command in ("run --once", "rotate b"):
        company.stand.call(*command.split())
    company.run("retire billing-api")
    assert not company.works(shared)


def test_a_similar_path_is_the_new_location_only_if_it_has_the_ledgers_version(company):
    shared = company.fields()[FIELD]
    former, moved = (f"{name}-{company.name}" for name in ("prod", "production"))
    company.vault(f"vault secrets enable -path={former} kv-v2")
    put = f"vault kv put {former}/billing-api {FIELD}={shared}"
    eventually(lambda: company.vault(put, check=False), "the new engine accepts writes")

    def add_target(name, mount, keep=""):
        rules = company.configure(QUICK, keep=keep)
        with company.stand.path.open("a") as config:
            config.write(f'[[target]]\nname = "{name}"\nsecret = "{mount}/billing-api"\n')
        rules += company.run("vault-policy")
        company.admin.sys.create_or_update_policy(company.name, rules)
        return rules

    rules = add_target("prod", former)
    for command, code in (("run --once", 3), ("run --once", 3), ("remove prod --yes", 0)):
        company.run(command, code)
    company.run("rotate billing-api")
    company.vault(f"vault secrets move {former} {moved}")
    company.run("retire billing-api", code=1)
    for command in ("run --once", "status"):
        assert "add a target for its new path" in company.run(command, code=3)
    assert company.works(shared)

    add_target("production", moved, keep=rules)
    company.run("rotate production")
    for name in ("production", "billing-api"):
        company.stand.call("retire", name, "--timeout", "5s")
    assert not company.works(shared)


def test_a_key_that_is_put_back_in_quarantine_works_again_without_a_restart(company):
    first = company.fields()[FIELD]
    for command in ("rotate billing-api", "retire billing-api"):
        company.run(command)
    company.vault(f"vault kv patch {company.path} {FIELD}={first}")
    company.run("run --once")
    (incident,) = company.incidents()
    assert company.works(first)
    assert "may have been rejected" in incident
    assert "restart" not in incident.lower()


def test_an_emergency_that_recreates_a_deleted_secret_names_the_missing_fields(company):
    company.vault(f"vault kv delete {company.path}")
    output = company.run("rotate billing-api --compromised --yes")
    (incident,) = company.incidents()
    assert "other fields are missing" in incident
    assert incident in " ".join(output.split())
