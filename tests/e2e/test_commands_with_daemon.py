"""Commands that operate on targets while a daemon manages them."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from rotator.sandbox.consumers import ConsumerFleet
from tests.e2e.harness import Installation, eventually, verify_audit_files
from tests.e2e.many_targets import OrphanWatcher

pytestmark = pytest.mark.slow

TARGETS = ("billing", "search", "support")
POLICY = {
    "every": '"1h"',
    "grace": '"2s"',
    "drain": '{ quiet_for = "1s", deadline = "60s", then = "keep", evidence = "usage" }',
    "quarantine": '"1s"',
}
DAEMON = {"claim_timeout": '"20s"', "resync": '"2s"'}


@pytest.fixture
def installation(make_installation: Callable[..., Installation]) -> Installation:
    installation = make_installation(policy=POLICY, daemon=DAEMON, targets=TARGETS)
    installation.start("run")
    eventually(lambda: all(map(installation.is_idle, TARGETS)), "first keys")
    return installation


def consumers_of(installation: Installation) -> ConsumerFleet:
    return ConsumerFleet(
        [installation.consumer_of(target) for target in installation.targets],
        openrouter_url=installation.sandbox.url,
        vault_url=installation.real_vault.address,
        vault_token=installation.real_vault.root_token,
        cache_for=0.5,
    )


def assert_clean_end(installation: Installation) -> None:
    """Stop the daemon, and check its exit code, the targets and the audit trail."""
    assert installation.processes[0].stop().code == 0, installation.logs()
    assert [installation.leftovers(target) for target in installation.targets] == [[]] * len(
        installation.targets
    )
    verdict = verify_audit_files([installation.audit])
    assert verdict.code == 0, verdict.out
    assert verdict.json["notes"] == []


def test_a_manual_rotation_while_the_daemon_runs_serves_the_key_that_it_prints(
    installation: Installation,
) -> None:
    watcher = OrphanWatcher(installation)
    with consumers_of(installation) as fleet:
        for target in ("billing", "search"):
            done = installation.run("rotate", target, "--json")
            (told,) = done.json["targets"]
            assert done.code == 0, done
            assert (told["result"], told["new"]) == ("rotated", installation.served(target).hash)
            assert told["old"] != told["new"]
            watcher.sample()
        eventually(lambda: all(map(installation.is_idle, TARGETS)), "the end of the old keys")
        watcher.sample()
    assert watcher.orphans == []
    assert fleet.report().failures == ()
    assert {target: len(installation.minted(target)) for target in TARGETS} == {
        "billing": 2,
        "search": 2,
        "support": 1,
    }
    assert_clean_end(installation)


def test_concurrent_rotations_report_every_key_that_they_create_and_leave_no_orphan(
    installation: Installation,
) -> None:
    watcher = OrphanWatcher(installation)
    with consumers_of(installation) as fleet:
        at_once = [installation.start("rotate", "billing", "--json") for _ in range(3)]
        while any(each.alive() for each in at_once):
            watcher.sample()
        ended = [each.wait() for each in at_once]
        told = [done.json["targets"][0] for done in ended]
        served = installation.served("billing").hash
        eventually(lambda: all(map(installation.is_idle, TARGETS)), "the end of the old keys")
        watcher.sample()
    assert [done.code for done in ended] == [0, 0, 0], ended
    assert served in {each["new"] for each in told}
    made = {key.hash for key in installation.minted("billing")}
    first = next(key for key in made if key not in {each["new"] for each in told})
    assert made == {first, *(each["new"] for each in told)}, "a key that nobody told of"
    assert watcher.orphans == []
    assert fleet.report().failures == ()
    assert_clean_end(installation)


def test_a_hold_excludes_a_target_from_rotate_all_until_it_is_released(
    installation: Installation,
) -> None:
    held = installation.run("hold", "billing", "--why", "incident 4711")
    assert held.code == 0, held
    shown = installation.run("status", "--json")
    assert shown.code == 0, shown
    (billing,) = [each for each in shown.json["targets"] if each["name"] == "billing"]
    assert billing["state"] == "held"
    assert billing["hold"]["why"] == "incident 4711"
    assert billing["served"]["hash"] == installation.served("billing").hash

    before = {target: installation.served(target).hash for target in TARGETS}
    done = installation.run("rotate", "--all", "--json")
    assert done.code == 0, done
    results = {each["name"]: each["result"] for each in done.json["targets"]}
    assert results == {"billing": "held", "search": "rotated", "support": "rotated"}
    changed = {target for target in TARGETS if installation.served(target).hash != before[target]}
    assert changed == {"search", "support"}

    assert installation.run("release", "billing").code == 0
    named = installation.run("rotate", "billing", "--json")
    assert named.code == 0, named
    assert (
        named.json["targets"][0]["new"] == installation.served("billing").hash != before["billing"]
    )
    shown = installation.run("status", "--json")
    assert {each["hold"] for each in shown.json["targets"]} == {None}


def test_manual_rotations_that_race_with_scheduled_ones_succeed_and_leave_no_orphan(
    make_installation: Callable[..., Installation],
) -> None:
    installation = make_installation(
        policy=POLICY | {"every": '"4s"'}, daemon=DAEMON, targets=("billing",)
    )
    daemon = installation.start("run")
    eventually(lambda: installation.is_idle("billing"), "a first key")
    watcher = OrphanWatcher(installation)
    with consumers_of(installation) as fleet:
        done = []
        for _ in range(4):
            done.append(installation.run("rotate", "billing", "--json"))
            watcher.sample()
        stopped = daemon.stop()
        installation.configure(every='"1h"')
        daemon = installation.start("run")
        eventually(lambda: installation.is_idle("billing"), "the end of the old keys")
        watcher.sample()
    assert {each.code for each in done} == {0}, done
    assert stopped.code == 0, stopped
    assert watcher.orphans == []
    assert fleet.report().failures == ()
    told = {each.json["targets"][0]["new"] for each in done}
    assert told <= {key.hash for key in installation.minted("billing")}
    assert daemon.stop().code == 0
    assert installation.leftovers("billing") == []
