"""Several daemons of one installation share a real Vault.

`make test-full` kills twenty of them instead of three.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Callable

import pytest

from rotator.sandbox.consumers import ConsumerFleet
from tests.support.processes.harness import (
    Installation,
    RotatorProcess,
    eventually,
    verify_audit_files,
)
from tests.support.processes.orphans import OrphanWatcher
from tests.support.processes.pause import pause
from tests.support.tiers import FULL

pytestmark = pytest.mark.slow

KILL_COUNT = 20 if FULL else 3
TIMEOUT = "1500ms"

TARGETS = ("billing", "search", "support")
POLICY = {
    "every": '"6s"',
    "grace": '"2s"',
    "drain": '{ quiet_for = "1s", deadline = "60s", then = "keep", evidence = "usage" }',
    "quarantine": '"1s"',
}
DAEMON = {"claim_timeout": '"6s"', "resync": '"5s"'}


def consumers_of(installation: Installation) -> ConsumerFleet:
    return ConsumerFleet(
        [installation.consumer_of(target) for target in installation.targets],
        openrouter_url=installation.sandbox.url,
        vault_url=installation.real_vault.address,
        vault_token=installation.real_vault.root_token,
        cache_for=0.5,
    )


def assert_clean_end(
    installation: Installation, processes: list[RotatorProcess], *, killed: bool = False
) -> None:
    """Stop further rotations, wait until all targets are idle, and verify the audit trail.

    If processes were `killed`, a rotation that one of them started is recorded as a failure until
    its retry, which may come after this check.
    """
    for process in processes:
        assert process.stop().code == 0, installation.logs()
    installation.configure(every='"1h"')
    last = installation.start("run")
    eventually(
        lambda: all(map(installation.is_idle, installation.targets)), "the end of the old keys"
    )
    assert last.stop().code == 0, installation.logs()
    left = [
        leftover for target in installation.targets for leftover in installation.leftovers(target)
    ]
    if killed:
        waits = re.compile(r"ledger: failure = .*'reason': 'claim_expired'")
        left = [leftover for leftover in left if not waits.match(leftover)]
    assert left == [], installation.logs()
    verdict = verify_audit_files([installation.audit])
    assert verdict.code == 0, verdict.out


def wait_for_rotation(installation: Installation) -> None:
    """Wait until every target serves a new key."""
    before = {target: installation.served(target).hash for target in installation.targets}
    eventually(
        lambda: all(
            installation.served(target).hash != before[target] for target in installation.targets
        ),
        "a rotation of each",
    )


@pytest.mark.full
def test_three_daemons_share_the_work_and_continue_when_one_is_killed(
    make_installation: Callable[..., Installation],
) -> None:
    installation = make_installation(policy=POLICY, daemon=DAEMON, targets=TARGETS, timeout=TIMEOUT)
    running = [installation.start("run") for _ in range(3)]
    eventually(lambda: all(installation.served(target).hash for target in TARGETS), "first keys")
    watcher = OrphanWatcher(installation)
    with consumers_of(installation) as fleet:
        for _ in range(KILL_COUNT):
            wait_for_rotation(installation)
            running.pop(0).kill()
            running.append(installation.start("run"))
            watcher.sample()
        assert_clean_end(installation, running, killed=True)
        watcher.sample()
    assert watcher.orphans == []
    assert fleet.report().failures == ()


def test_a_daemon_that_was_paused_until_its_claims_expired_does_no_harm_when_resumed(
    make_installation: Callable[..., Installation],
) -> None:
    installation = make_installation(policy=POLICY, daemon=DAEMON, targets=TARGETS, timeout=TIMEOUT)
    running = [installation.start("run"), installation.start("run")]
    eventually(lambda: all(installation.served(target).hash for target in TARGETS), "first keys")
    watcher = OrphanWatcher(installation)
    with consumers_of(installation) as fleet:
        pause(running[0].process, installation.audit)
        for _ in range(2):  # the second rotation outlasts any claim of the paused daemon
            wait_for_rotation(installation)
        running[0].process.send_signal(signal.SIGCONT)
        wait_for_rotation(installation)
        watcher.sample()
        assert_clean_end(installation, running)
        watcher.sample()
    assert watcher.orphans == []
    assert fleet.report().failures == ()
