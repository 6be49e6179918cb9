"""The quarantine of a key that two targets with different policies have shared."""

from copy import replace

import pytest

from rotator.core.ledger.model import RetirementPolicy
from rotator.core.model.snapshot import PeerEntry
from rotator.core.rules.drain import compute_stage_with_peers
from tests.support.samples.builders import DAY, HOUR, NOW, B, ledger, quarantined, snapshot, target


def find_deletion_time(own, peer):
    """Return when a key is deleted, given each target's record of it and its quarantine."""
    (key, quarantine), (peer_key, peer_quarantine) = own, peer
    observed = snapshot(ledger(retiring=(key,)))
    policy = replace(observed.target.policy, quarantine=quarantine)
    peer_policy = replace(RetirementPolicy.from_policy(policy), quarantine=peer_quarantine)
    observed = replace(
        observed,
        target=replace(observed.target, policy=policy),
        peer_entries={B: (PeerEntry(target(name="search"), peer_key, peer_policy),)},
    )
    return compute_stage_with_peers(observed, key).until


@pytest.mark.parametrize(
    ("disable_claimed", "start"),
    [(True, NOW), (False, NOW - HOUR)],
    ids=["disabled again", "only found disabled"],
)
def test_both_targets_count_the_longer_quarantine_from_the_last_disable(disable_claimed, start):
    first = (quarantined(disabled_at=NOW - HOUR), 7 * DAY)
    second = (quarantined(disabled_at=NOW, disable_claimed=disable_claimed), DAY)
    assert find_deletion_time(first, second) == start + 7 * DAY
    assert find_deletion_time(second, first) == start + 7 * DAY
