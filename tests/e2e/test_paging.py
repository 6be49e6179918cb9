"""A daemon with a real Vault pages for an outage, and for nothing else."""

import re

import pytest

from rotator.sandbox.consumers import ConsumerFleet
from tests.support.daemon.http_server import http_get, table
from tests.support.notifications import configure_lists
from tests.support.processes.harness import FIELD, eventually

pytestmark = pytest.mark.slow

POLICY = {
    "every": '"5s"',
    "grace": '"2s"',
    "drain": '{ quiet_for = "1s", deadline = "10m", evidence = "usage" }',
    "quarantine": '"1s"',
}


def test_rotations_page_nobody_and_a_placeholder_pages_once_until_its_remedy(
    make_installation, tmp_path, receiver, pager
):
    lists = configure_lists(tmp_path, to=receiver, urgent=pager)
    site = make_installation(
        policy=POLICY, daemon={"watch": '"1s"'}, group=f'[notify]\nevery = "1s"\n{lists}{table()}'
    )
    daemon = site.start("run")
    serving = r'"serving HTTP".*"address":"[^"]*:(\d+)"'
    port = int(eventually(lambda: re.search(serving, daemon.err), "the HTTP server")[1])

    def list_verdicts():
        """Return whether `status`, the headline and the metrics show an outage."""
        headline = re.search("(?s)<h1.*?</h1>", http_get(port, "/")[1])[0]
        return [
            "Outage: the key was overwritten" in site.run("status").out,
            "healthy" not in headline,
            'rotator_target_rejected{reason="foreign_value"' in http_get(port, "/metrics")[1],
        ]

    eventually(lambda: site.served("billing").hash, "the first key")
    with ConsumerFleet(
        [site.consumer_of("billing")],
        openrouter_url=site.sandbox.url,
        vault_url=site.real_vault.address,
        vault_token=site.real_vault.root_token,
        cache_for=0.5,
    ) as fleet:
        eventually(lambda: sum(key.deleted for key in site.minted()) >= 2, "two whole rotations")
        site.configure(every='"1h"')
        daemon.reload()
        eventually(lambda: site.is_idle("billing"), "the end of the old keys")
    assert fleet.report().failures == ()
    assert not pager.messages

    site.write(site.path_of("billing"), {FIELD: "changeme"})
    (page,) = eventually(lambda: list(pager.messages), "the page")
    eventually(lambda: all(list_verdicts()), "the outage in every view")
    remedy = re.search("`rotator ([^`]+)`", page["body"])[1]
    assert site.run(*remedy.split()).code == 0
    eventually(lambda: not any(list_verdicts()), "the end of the outage in every view")
    assert daemon.stop().code == 0
    assert pager.take() == [("failure", "billing: the key was overwritten")]
