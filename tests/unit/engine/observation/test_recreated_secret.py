"""A secret that was deleted with all its versions may have been moved, with its key still in use."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from rotator.core.ledger.codec import encode_ledger
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason, TargetState
from rotator.core.target import AccessState, DeadlineAction
from rotator.engine.operations.retire import retire_keys
from rotator.engine.operations.rotate import rotate_key
from tests.support.fakes.faults import Kind, nth
from tests.unit.engine.harness import PATH, POLICY, Lab, operation, target
from tests.unit.engine.observation.test_restarted_grace_periods import DEADLINE, MINUTE, status

DISABLING = replace(
    POLICY, every=timedelta(days=30), drain=replace(POLICY.drain, then=DeadlineAction.DISABLE)
)


def deleted(*, all_versions=True):
    """Return a lab whose secret was just deleted, and the hash of the key that it held."""
    lab = Lab(targets=(target(policy=DISABLING),))
    lab.run()
    old = lab.served_hash()
    lab.clock.advance(MINUTE)
    lab.began.clear()
    lab.checker.other_field_value = None
    (lab.vault.forget if all_versions else lab.vault.delete)(PATH)
    return lab, old


def recreated():
    lab, old = deleted()
    lab.run()
    assert lab.account.accepts(lab.served_hash())
    return lab, old


def assert_cleared(lab):
    assert Reason.SECRET_RECREATED not in status(lab).problem_reasons
    assert "secret_recreated" not in str(encode_ledger(lab.ledger()))


def test_the_old_key_needs_attention_immediately_and_is_not_disabled_by_any_deadline():
    lab, old = recreated()
    for _ in range(2):
        seen = status(lab)
        assert seen.state is TargetState.ATTENTION
        (finding,) = seen.attention_findings
        assert (finding.reason, finding.key) == (Reason.SECRET_RECREATED, old)
        assert f"rotator retire app {old[:12]}" in finding.detail
        lab.live(2 * DEADLINE)
        assert lab.account.accepts(old)


@pytest.mark.parametrize("kind", [Kind.DIE_AFTER, Kind.LATE, Kind.VERY_LATE])
def test_an_interrupted_publish_does_not_lose_the_finding(kind):
    lab, old = deleted()
    lab.faults.choose = nth("vault.write", 1, kind)
    lab.live(2 * DEADLINE)
    assert lab.account.accepts(old)
    assert (Reason.SECRET_RECREATED, old) in {
        (x.reason, x.key) for x in status(lab).attention_findings
    }


def test_a_soft_deleted_version_does_not_count_as_a_recreated_secret():
    lab, old = deleted(all_versions=False)
    lab.live(DEADLINE)
    assert not lab.account.accepts(old)


def test_retire_disables_the_key_and_clears_the_finding():
    lab, old = recreated()
    lab.excused.add(old)
    retire_keys(operation(lab.context, lab.targets[0]), old[:12])
    assert not lab.account.accepts(old)
    assert_cleared(lab)
    lab.live(POLICY.quarantine + 2 * MINUTE)
    assert old in lab.account.deleted


@pytest.mark.parametrize("before_recreation", [True, False])
def test_a_leak_is_not_delayed(before_recreation):
    lab, old = deleted() if before_recreation else recreated()
    lab.excused.update(lab.account.keys)
    rotate_key(operation(lab.context, lab.targets[0]), OperatorRequest(compromised=True))
    assert not lab.account.accepts(old)
    assert_cleared(lab)


@pytest.mark.parametrize("access", [AccessState.SUSPENDED, AccessState.ENDED])
def test_a_suspension_is_not_delayed(access):
    lab, old = recreated()
    lab.targets = (replace(lab.targets[0], access=access),)
    lab.run()
    assert not lab.account.accepts(old)
    assert_cleared(lab)


@pytest.mark.parametrize("how", ["disabled", "deleted", "expired"])
def test_the_finding_ends_when_the_key_no_longer_works(how):
    lab, old = recreated()
    lab.excused.add(old)
    if how == "deleted":
        del lab.account.keys[old]
    else:
        change = {"disabled": True} if how == "disabled" else {"expires_at": lab.clock.now()}
        lab.account.change(old, **change)
    lab.clock.advance(MINUTE)
    lab.run(full=True)
    assert_cleared(lab)
    lab.live(DEADLINE)
    assert lab.ledger().retiring == ()
