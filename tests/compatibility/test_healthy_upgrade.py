"""A healthy installation of the previous release upgrades and downgrades without any step."""

import json
import re
from collections.abc import Iterator
from datetime import datetime

import hvac
import pytest

from tests.compatibility.history import PREVIOUS
from tests.support.network.loopback import Receiver
from tests.support.releases.stages import Program
from tests.support.scenarios.customers import GROUP
from tests.support.servers.vault_server import VaultServer
from tests.support.stand import FIELD, eventually

pytestmark = pytest.mark.slow

APPROLE = (
    'auth = { method = "approle", role_id = { env = "ROLE" }, secret_id = { env = "SECRET" } }'
)
NOTIFY = '[notify]\nto = [{ env = "DESTINATION" }]\nping = { env = "SWITCH" }\nevery = "1s"\n'


class Installation:
    """Targets, a removed target and customers, under a Vault policy that `old` has printed."""

    def __init__(self, stand, old, admin, destination, switch) -> None:
        self.stand = stand
        self.old = old
        self.new = Program(stand)
        self.admin = admin
        self.destination = destination
        self.pings = switch.messages
        admin.sys.enable_auth_method("approle")
        approle = admin.auth.approle
        approle.create_or_update_approle("rotator", token_policies=["rotator"], secret_id_ttl="30d")
        stand.environment |= {
            "ROLE": approle.read_role_id("rotator")["data"]["role_id"],
            "SECRET": approle.generate_secret_id("rotator")["data"]["secret_id"],
            "DESTINATION": destination.url("json"),
            "SWITCH": switch.url(),
        }
        names = ("billing-api", "search", "legacy")
        more = f"{NOTIFY}{GROUP}max_limit = 100\n"
        text = stand.write(names, vault=admin.url, more=more).read_text()
        stand.path.write_text(re.sub(r"(?m)^auth = .*", APPROLE, text))
        admin.secrets.kv.v2.create_or_update_secret("customers", {"ann": {}, "bob": {"limit": 5}})
        stand.make_key("unmanaged")

    def set_up(self) -> None:
        self.write_policy()
        self.old.do("run --once")
        self.old.do("rotate billing-api", "remove legacy --yes")

    @property
    def notifications(self):
        """The destination's requests, without the probes of `check`."""
        return [message for message in self.destination.messages if message.method == "POST"]

    def write_policy(self) -> None:
        self.admin.sys.create_or_update_policy("rotator", self.old.run("vault-policy").stdout)

    def operate(self, program):
        """Run what a schedule and monitoring run. Return the exit codes and the targets' keys."""
        self.pings.clear()
        commands = ("run --once", "status --all", "check --strict", "spend")
        results = {command: program.run(*command.split(), "--json") for command in commands}
        assert len(self.pings) == 1
        assert not self.notifications
        targets = json.loads(results["status --all"].stdout)["targets"]
        assert [target["state"] for target in targets] == ["ok"] * 4
        keys = {
            target["name"]: [key["hash"] for key in (target["served"], *target["retiring"])]
            for target in targets
        }
        return [result.returncode for result in results.values()], keys

    def assert_same_dates(self) -> None:
        """Both versions must agree on each next rotation, and on the end of each old key's stage."""

        def list_dates(program) -> list[float]:
            targets = json.loads(program.run("status", "--all", "--json").stdout)["targets"]
            dates = [target["next_due"] for target in targets]
            dates += [key["until"] for target in targets for key in target["retiring"]]
            return [datetime.fromisoformat(date).timestamp() for date in dates]

        # Each run converts the dates from Vault's clock, which it has read a moment earlier.
        assert list_dates(self.new) == pytest.approx(list_dates(self.old), abs=60, rel=0)

    def run_daemon(self) -> None:
        """Run the new daemon until it has pinged and resynced. It sends its alerts as it stops."""
        self.pings.clear()
        daemon = self.new.start("run")
        eventually(lambda: self.pings, "the daemon pings")
        assert any("listed" in line for line in daemon.stderr)
        daemon.terminate()
        _, log = daemon.communicate(timeout=60)
        assert daemon.returncode == 0, log
        assert not self.notifications


@pytest.fixture
def installation(stand, released, vault_binary) -> Iterator[Installation]:
    with VaultServer(vault_binary) as server, Receiver() as destination, Receiver() as switch:
        admin = hvac.Client(url=server.address, token=server.root_token)
        yield Installation(stand, Program(stand, released(PREVIOUS)), admin, destination, switch)
        admin.adapter.close()


def test_a_healthy_installation_stays_healthy_and_silent(installation, stand) -> None:
    secrets = installation.admin.secrets.kv.v2
    secrets.create_or_update_secret("apps/legacy", {FIELD: stand.make_key()})
    installation.set_up()
    assert upgrade_and_downgrade(installation) == [0, 0, 0, 0]


@pytest.mark.full
def test_a_policy_that_hides_a_removed_target_changes_no_exit_code(installation) -> None:
    installation.set_up()
    installation.write_policy()
    upgrade_and_downgrade(installation)


def upgrade_and_downgrade(installation) -> list[int]:
    """Assert that both versions behave alike, and return the exit codes that they share."""
    stand = installation.stand
    codes, keys = installation.operate(installation.old)
    issued = stand.issued()

    installation.assert_same_dates()
    assert installation.operate(installation.new) == (codes, keys)
    installation.run_daemon()
    assert stand.issued() == issued

    installation.new.do("rotate search")
    (new_key,) = stand.issued().keys() - issued.keys()
    keys["search"].insert(0, new_key)
    assert installation.operate(installation.old) == (codes, keys)
    installation.assert_same_dates()
    assert all(map(stand.sandbox.account.works, stand.issued()))

    installation.new.do("notify test")
    assert installation.notifications, "the silence proves nothing"
    return codes
