"""Wrong clocks cause no rotation that the policy does not call for."""

from copy import replace
from datetime import timedelta

import pytest

from rotator.core.ledger.codec import encode_ledger
from rotator.core.target import RotationPolicy
from tests.support.engine.harness import POLICY, EngineHarness, target

HOUR = timedelta(hours=1)
EVERY = replace(POLICY, every=1.5 * HOUR)
CRON = replace(POLICY, every=None, cron="0 * * * *", min_age=HOUR / 2)


def count_keys_after(harness: EngineHarness, hours: int) -> int:
    """Reconcile every minute for `hours`, and return the number of keys that were created."""
    ends = harness.clock.now() + hours * HOUR
    while harness.clock.now() < ends and harness.account.minted < 20:
        harness.run()
        harness.clock.advance(timedelta(minutes=1))
    return harness.account.minted


@pytest.mark.slow
@pytest.mark.parametrize("behind", [2 * HOUR, -2 * HOUR], ids=["behind", "ahead"])
@pytest.mark.parametrize(("policy", "keys"), [(EVERY, 4), (CRON, 6)], ids=["every", "cron"])
def test_the_clock_of_openrouter_does_not_decide_how_often_keys_are_replaced(
    behind: timedelta, policy: RotationPolicy, keys: int
) -> None:
    harness = EngineHarness(targets=(target(policy=policy),))
    right = harness.account.now
    harness.account.now = lambda: right() - behind
    assert count_keys_after(harness, 6) == keys


def test_a_key_whose_age_an_earlier_release_took_from_openrouter_is_not_rotated_early() -> None:
    harness = EngineHarness(targets=(target(policy=EVERY),))
    harness.run()
    document = encode_ledger(harness.ledger() or pytest.fail("no ledger"))
    hours_ago = (harness.clock.now() - 2 * HOUR).isoformat()
    document["served"] |= {"minted_at": hours_ago, "due_from": hours_ago}
    harness.vault.put("state/targets/app", document)
    harness.run()
    assert harness.account.minted == 1
