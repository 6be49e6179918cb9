"""Commands that operate on targets while a daemon manages them."""

from collections.abc import Callable

import pytest

from rotator.sandbox.consumers import ConsumerFleet
from tests.support.processes.harness import Installation, eventually, verify_audit_files
from tests.support.processes.orphans import OrphanWatcher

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
            result = installation.run("rotate", target, "--json")
            (outcome,) = result.json["targets"]
            assert result.code == 0, result
            assert (outcome["result"], outcome["new"]) == (
                "rotated",
                installation.served(target).hash,
            )
            assert outcome["old"] != outcome["new"]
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
        processes = [installation.start("rotate", "billing", "--json") for _ in range(3)]
        while any(process.alive() for process in processes):
            watcher.sample()
        ended = [process.wait() for process in processes]
        outcomes = [result.json["targets"][0] for result in ended]
        served = installation.served("billing").hash
        eventually(lambda: all(map(installation.is_idle, TARGETS)), "the end of the old keys")
        watcher.sample()
    assert [result.code for result in ended] == [0, 0, 0], ended
    assert served in {outcome["new"] for outcome in outcomes}
    minted_hashes = {key.hash for key in installation.minted("billing")}
    first = next(
        key for key in minted_hashes if key not in {outcome["new"] for outcome in outcomes}
    )
    assert minted_hashes == {first, *(outcome["new"] for outcome in outcomes)}, (
        "a key that nobody told of"
    )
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
    (billing,) = [target for target in shown.json["targets"] if target["name"] == "billing"]
    assert billing["state"] == "held"
    assert billing["hold"]["why"] == "incident 4711"
    assert billing["served"]["hash"] == installation.served("billing").hash

    before = {target: installation.served(target).hash for target in TARGETS}
    result = installation.run("rotate", "--all", "--json")
    assert result.code == 0, result
    results = {target["name"]: target["result"] for target in result.json["targets"]}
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
    assert {target["hold"] for target in shown.json["targets"]} == {None}
