"""The tasks of the second month on a real cluster."""

from contextlib import closing

import pytest

from tests.deployment.kubernetes.installation import GUIDE, NAMESPACE, prepare_installation
from tests.deployment.node import ADDRESS
from tests.deployment.second_month import Deployment, SecondMonth
from tests.support.docs.guides import block_with
from tests.support.notifications import Receiver
from tests.support.servers.vault_server import ROOT_TOKEN
from tests.support.stand import eventually


class Release(Deployment):
    def __init__(self, installation):
        self._installation = installation
        self._config = installation.site.shell.folder / "cluster.toml"

    def run_block(self, block):
        return self._installation.site.shell.run_block(block)

    def command(self, arguments):
        return f"kubectl -n {NAMESPACE} exec --stdin deployment/rotator -- rotator {arguments}"

    def read_config(self):
        return self._config.read_text()

    def write_config(self, text):
        self._config.write_text(text)

    def check_new_config(self):
        return self.run_block(
            block_with(GUIDE, "preview.toml").replace(" check\n", " check || true\n")
        )

    def append_policy(self):
        super().append_policy()
        self._installation.rotator("check")  # the running pod has kept its paths

    def replace_policy(self):
        self.run_block("rotator --config cluster.toml vault-policy | vault policy write rotator -")

    def apply(self):
        self.run_block(block_with(GUIDE, "helm upgrade"))
        eventually(lambda: len(self._installation.pods()) == 1, "the former pod is gone")

    def add_destination(self, url):
        self.run_block(f"vault kv put rotator/notify url={url}")
        destination = '\n[notify]\nevery = "1s"\nto = [{ vault = "rotator/notify#url" }]\n'
        self.write_config(self.read_config() + destination)
        self.append_policy()
        self.apply()

    def store_management_key(self, key):
        self.run_block(f"vault kv patch rotator/root management_key={key}")


@pytest.mark.full
def test_the_tasks_of_the_second_month(image, cluster, context, tmp_path):
    with prepare_installation(cluster, context, tmp_path) as installation:
        site = installation.site
        installation.follow_guide(until="rollout status")
        with closing(Receiver(ADDRESS)) as receiver:
            vault = site.local_vault_url, ROOT_TOKEN
            with SecondMonth(Release(installation), site.sandbox, receiver, *vault) as month:
                month.run_tasks(receiver.url)
        site.assert_no_call_failed()
