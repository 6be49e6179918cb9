"""A key listing from another account must not be mistaken for the deletion of our keys."""

from datetime import timedelta

from rotator.core.reasons import Reason
from tests.support.engine.harness import CLAIM_TIMEOUT, EngineHarness
from tests.support.fakes.faults import Kind, nth


def test_no_key_is_created_in_the_wrong_account_and_the_orphan_is_removed_later() -> None:
    harness = EngineHarness()
    harness.run()
    harness.clock.advance(timedelta(hours=12))
    harness.faults.choose = nth("openrouter.create", 1, Kind.DIE_AFTER)
    harness.run()
    harness.clock.advance(CLAIM_TIMEOUT)
    ours, accepts = harness.account.keys, harness.account.accepts
    served = harness.served_hash()
    harness.account.keys = {}
    harness.account.accepts = lambda key_hash: key_hash == served or accepts(key_hash)  # type: ignore[method-assign]
    report = harness.run(full=True)
    assert report.plan is not None
    assert report.plan.reason is Reason.WRONG_ACCOUNT
    assert not harness.account.keys
    harness.account.keys = ours
    harness.run_for(timedelta(hours=9))
    harness.converge()
