"""The tasks of the second month under the hardened service."""

import pytest

from tests.deployment.second_month import Deployment, SecondMonth
from tests.deployment.systemd.conftest import GUIDE, install_by_guide
from tests.support.docs.guides import block_with, blocks

CONFIG = "/etc/rotator/config.toml"


class Service(Deployment):
    def __init__(self, machine):
        self._machine = machine

    def run_block(self, block):
        return self._machine.run_block(block)

    def command(self, arguments):
        return f"rotator {arguments}"

    def read_config(self):
        return self._machine.read(CONFIG)

    def write_config(self, text):
        self._machine.write(CONFIG, text)

    def check_new_config(self):
        return self.run_block("rotator check || true")

    def replace_policy(self):
        self.run_block("rotator vault-policy | vault policy write rotator -")

    def apply(self):
        self.run_block(block_with(GUIDE, "systemctl reload"))

    def add_destination(self, url):
        store, restart = blocks(GUIDE, "Set up monitoring")
        # Without [http], whose default port another test may have.
        store = store.replace("[http]", 'every = "1s"')
        self.run_block(f"echo {url} > notify-url\n{store}\n{restart}")

    def store_management_key(self, key):
        (store,) = blocks(GUIDE, "Store the credentials")
        self.run_block(f"printf %s {key} > management-key\n{store}\nsystemctl restart rotator")


@pytest.mark.full
@pytest.mark.timeout(1800)
def test_the_tasks_of_the_second_month(tmp_path, receiver):
    with install_by_guide(tmp_path) as host:
        vault = host.vault.address, host.vault.root_token
        with SecondMonth(Service(host.machine), host.sandbox, receiver, *vault) as month:
            month.run_tasks(receiver.url)
