"""Elections on three real Vault nodes, while a daemon with the default timers is changing keys."""

import random
import signal
import time

import pytest

from tests.chaos import harness
from tests.chaos.harness import GROUP, with_retries
from tests.chaos.tcp_proxy import LinkState
from tests.support.processes.harness import FIELD, eventually

ELECTIONS = 10
TARGETS = 30
SIGN_UPS = 4
WAIT_SECONDS = 600
CLAIM_SECONDS = 2 * WAIT_SECONDS
"""A daemon that waited for its own claim to expire would not finish its work within the wait."""


def configure(host, receiver):
    host.daemon = {"heartbeat": '"15s"', "claim_timeout": f'"{CLAIM_SECONDS}s"'}
    host.timeout = "30s"
    host.policy = {**host.policy, "every": '"30d"', "grace": '"30s"'}
    host.target_extra = ""
    host.group = f'{GROUP}\n[notify]\nto = [{{ env = "NOTIFY_URL" }}]\nevery = "1s"'
    host.environment["NOTIFY_URL"] = receiver.url
    host.configure()


def read_new_keys(host, target, after):
    """Return the distinct keys that replaced the key of a version. A fence repeats a key."""
    current = with_retries(host.served, target).version
    keys = [
        with_retries(host.read, f"{host.path_of(target)}?version={version}")["data"][FIELD]
        for version in range(max(after, 1), current + 1)
    ]
    return set(keys) - set(keys[:1] if after else ())


def hold_election(testbed, daemon, customers, rotated_first, link):
    """Kill the leader during rotations and sign-ups. Return the delay, and the keys by target.

    During the election, an open `link` leads to the standbys. Otherwise it is like a load balancer
    that routes only to an active node.
    """
    host = testbed.installation
    cluster = testbed.cluster
    names = [*testbed.targets, *(f"customers/{name}" for name in customers)]
    before = {name: with_retries(host.served, name) for name in names}
    leader = eventually(cluster.leader, "a leader")

    def is_finished(name):
        ledger = testbed.ledger(name)
        served = ledger.get("served")
        return served and served["hash"] != before[name].hash and not ledger["claim"]

    published = host.audit.read_text().count('"secret.publish"')
    daemon.process.send_signal(signal.SIGUSR1)
    eventually(
        lambda: host.audit.read_text().count('"secret.publish"') > published + 2 * rotated_first,
        "the first rotations",
        pause=0.01,
    )
    host.write("chaos/customers", {name: {} for name in customers})
    leader.stop(kill=True)
    testbed.vault_link.set(link)
    eventually(cluster.leader, "a new leader")
    testbed.vault_link.set(LinkState.OPEN)
    elected_at = time.monotonic()
    cluster.restart(leader, kill=True)
    for name in names:
        eventually(lambda name=name: is_finished(name), f"a key for {name}", WAIT_SECONDS)
    delay = time.monotonic() - elected_at
    # The reload starts a resync, which queues behind the work that could rotate a target again.
    resyncs = host.audit.read_text().count('"resync"')
    host.group += "\n# reload"
    host.configure()
    daemon.reload()
    eventually(lambda: host.audit.read_text().count('"resync"') > resyncs, "a resync")
    leader.wait_until(lambda: cluster.voters() == len(cluster.nodes), "full number of voters")
    return delay, {name: read_new_keys(host, name, before[name].version) for name in names}


@pytest.mark.full
@pytest.mark.timeout(ELECTIONS * WAIT_SECONDS)
def test_elections_cause_no_notification_no_failed_call_and_no_second_rotation(
    vault_binary, tmp_path, receiver
):
    chance = random.Random(1)
    with harness.Testbed(tmp_path, vault_binary, nodes=3, targets=TARGETS, seed=1) as testbed:
        configure(testbed.installation, receiver)
        testbed.installation.write("chaos/customers", {})
        daemon = testbed.installation.start("run")
        eventually(testbed.all_targets_served, "first keys", pause=0.5)
        testbed.watcher.stop.set()  # it knows no customers
        testbed.start_consumers()
        for election in range(1, ELECTIONS + 1):
            customers = [f"c{number}" for number in range(election * SIGN_UPS)]
            link = LinkState.OPEN if election % 3 else LinkState.RESET
            delay, keys = hold_election(
                testbed, daemon, customers, chance.randrange(TARGETS // 2), link
            )
            print(f"election {election}: all work was finished {delay:.1f} s after it")
            assert [name for name in keys if len(keys[name]) != 1] == []
        testbed.consumers.stop()
        assert testbed.consumers.failures == []
        assert receiver.messages == []
        assert "vault.address" not in daemon.err
