"""Wrong clocks cause no rotation that the policy does not call for."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from rotator.core.ledger.codec import encode_ledger
from rotator.core.target import RotationPolicy
from tests.unit.engine.harness import POLICY, Lab, target

HOUR = timedelta(hours=1)
EVERY = replace(POLICY, every=1.5 * HOUR)
CRON = replace(POLICY, every=None, cron="0 * * * *", min_age=HOUR / 2)


def keys_made_in(lab: Lab, hours: int) -> int:
    """Look every minute for some hours, and return how many keys there were."""
    ends = lab.clock.now() + hours * HOUR
    while lab.clock.now() < ends and lab.account.minted < 20:
        lab.run()
        lab.clock.advance(timedelta(minutes=1))
    return lab.account.minted


@pytest.mark.parametrize("behind", [2 * HOUR, -2 * HOUR], ids=["behind", "ahead"])
@pytest.mark.parametrize(("policy", "keys"), [(EVERY, 4), (CRON, 6)], ids=["every", "cron"])
def test_the_clock_of_openrouter_does_not_decide_how_often_keys_are_replaced(
    behind: timedelta, policy: RotationPolicy, keys: int
) -> None:
    lab = Lab(targets=(target(policy=policy),))
    right = lab.account.now
    lab.account.now = lambda: right() - behind
    assert keys_made_in(lab, 6) == keys


def test_a_key_whose_age_an_earlier_release_took_from_openrouter_is_not_rotated_early() -> None:
    lab = Lab(targets=(target(policy=EVERY),))
    lab.run()
    document = encode_ledger(lab.ledger() or pytest.fail("no ledger"))
    hours_ago = (lab.clock.now() - 2 * HOUR).isoformat()
    document["served"] |= {"minted_at": hours_ago, "due_from": hours_ago}
    lab.vault.put("state/targets/app", document)
    lab.run()
    assert lab.account.minted == 1
