"""Several daemons of one installation over a real Vault.

`make test-full` kills twenty of them instead of three.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Callable

import pytest

from sandbox.consumers import ConsumerFleet
from tests.e2e.harness import Place, Running, eventually, verified
from tests.e2e.many_targets import Watcher
from tests.support.pause import pause
from tests.support.tiers import FULL

pytestmark = pytest.mark.slow

TRIES = 20 if FULL else 3
TIMEOUT = "1500ms"

TARGETS = ("billing", "search", "support")
POLICY = {
    "every": '"6s"',
    "grace": '"2s"',
    "drain": '{ quiet_for = "1s", deadline = "60s", then = "keep", evidence = "usage" }',
    "quarantine": '"1s"',
}
DAEMON = {"claim_timeout": '"6s"', "resync": '"5s"'}


def consumers_of(place: Place) -> ConsumerFleet:
    return ConsumerFleet(
        [place.consumer_of(target) for target in place.targets],
        openrouter_url=place.sandbox.url,
        vault_url=place.real_vault.address,
        vault_token=place.real_vault.root_token,
        cache_for=0.5,
    )


def ends_well(place: Place, processes: list[Running], *, killed: bool = False) -> None:
    """The schedule is stilled, everything comes to rest, and the trail is whole.

    Where processes were killed, a rotation that one of them began counts as a failure until its
    next try, which may be later than this.
    """
    for each in processes:
        assert each.stop().code == 0, place.story()
    place.configure(every='"1h"')
    last = place.start("run")
    eventually(lambda: all(map(place.at_rest, place.targets)), "the end of the old keys")
    assert last.stop().code == 0, place.story()
    left = [each for target in place.targets for each in place.not_clean(target)]
    if killed:
        waits = re.compile(r"ledger: failure = .*'reason': 'claim_expired'")
        left = [each for each in left if not waits.match(each)]
    assert left == [], place.story()
    verdict = verified([place.audit])
    assert verdict.code == 0, verdict.out


def rotated(place: Place) -> None:
    """Wait until every target serves another key."""
    before = {target: place.served(target).hash for target in place.targets}
    eventually(
        lambda: all(place.served(each).hash != before[each] for each in place.targets),
        "a rotation of each",
    )


def test_three_daemons_share_the_work_and_go_on_when_one_is_killed(
    make_place: Callable[..., Place],
) -> None:
    place = make_place(policy=POLICY, daemon=DAEMON, targets=TARGETS, timeout=TIMEOUT)
    running = [place.start("run") for _ in range(3)]
    eventually(lambda: all(place.served(each).hash for each in TARGETS), "first keys")
    watcher = Watcher(place)
    with consumers_of(place) as fleet:
        for _ in range(TRIES):
            rotated(place)
            running.pop(0).kill()
            running.append(place.start("run"))
            watcher.sample()
        ends_well(place, running, killed=True)
        watcher.sample()
    assert watcher.orphans == []
    assert fleet.report().failures == ()


def test_a_daemon_that_was_paused_past_its_claims_does_no_harm_when_it_wakes(
    make_place: Callable[..., Place],
) -> None:
    place = make_place(policy=POLICY, daemon=DAEMON, targets=TARGETS, timeout=TIMEOUT)
    running = [place.start("run"), place.start("run")]
    eventually(lambda: all(place.served(each).hash for each in TARGETS), "first keys")
    watcher = Watcher(place)
    with consumers_of(place) as fleet:
        pause(running[0].process, place.audit)
        for _ in range(2):  # the second lies past any claim of the paused one
            rotated(place)
        running[0].process.send_signal(signal.SIGCONT)
        rotated(place)
        watcher.sample()
        ends_well(place, running)
        watcher.sample()
    assert watcher.orphans == []
    assert fleet.report().failures == ()
