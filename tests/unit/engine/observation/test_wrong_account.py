"""A key listing from another account must not be mistaken for the deletion of our keys."""

from __future__ import annotations

from datetime import timedelta

from rotator.core.reasons import Reason
from tests.support.fakes.faults import Kind, nth
from tests.unit.engine.harness import CLAIM_TIMEOUT, Lab


def test_no_key_is_created_in_the_wrong_account_and_the_orphan_is_removed_later() -> None:
    lab = Lab()
    lab.run()
    lab.clock.advance(timedelta(hours=12))
    lab.faults.choose = nth("openrouter.create", 1, Kind.DIE_AFTER)
    lab.run()
    lab.clock.advance(CLAIM_TIMEOUT)
    ours, accepts = lab.account.keys, lab.account.accepts
    served = lab.served_hash()
    lab.account.keys = {}
    lab.account.accepts = lambda key_hash: key_hash == served or accepts(key_hash)  # type: ignore[method-assign]
    report = lab.run(full=True)
    assert report.plan is not None
    assert report.plan.reason is Reason.WRONG_ACCOUNT
    assert not lab.account.keys
    lab.account.keys = ours
    lab.live(timedelta(hours=9))
    lab.come_to_rest()
