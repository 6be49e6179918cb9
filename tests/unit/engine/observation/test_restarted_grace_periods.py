"""Writes that rotator cannot inspect restart an old key's grace period, but never its deadline."""

from copy import replace
from datetime import timedelta

import pytest

from rotator.core.ledger.codec import encode_ledger
from rotator.core.model.request import OperatorRequest
from rotator.core.planner.recovery import MAX_VERSIONS_PER_POLL
from rotator.core.reasons import Reason, TargetState
from rotator.core.target import DeadlineAction, SecretRef
from rotator.engine.operations.retire import retire_keys
from rotator.events import TargetAttention
from tests.support.engine.harness import PATH, POLICY, EngineHarness, operation, target
from tests.support.engine.invariants import FIELD
from tests.unit.engine.observation.grace_periods import DEADLINE, MINUTE, status

STEP = POLICY.grace / 2


def rotated_harness(then=DeadlineAction.KEEP):
    """Return a harness whose target was just rotated, and the hash of the old key."""
    policy = replace(POLICY, every=timedelta(days=30), drain=replace(POLICY.drain, then=then))
    harness = EngineHarness(targets=(target(policy=policy),))
    harness.run()
    old = harness.served_hash()
    harness.clock.advance(MINUTE)
    harness.run(request=OperatorRequest())
    return harness, old


def rewrite(harness, path=PATH):
    """Write more unchanged versions than rotator reads."""
    for _ in range(MAX_VERSIONS_PER_POLL + 2):
        harness.vault.put(path, harness.vault.current(path))


def keep_rewriting(harness, duration, path=PATH):
    for _ in range(duration // STEP):
        harness.clock.advance(STEP)
        rewrite(harness, path)
        report = harness.run()
    return report.status


@pytest.mark.parametrize("then", DeadlineAction)
def test_a_key_whose_grace_keeps_restarting_is_blocked_at_its_deadline(then):
    harness, old = rotated_harness(then)
    assert keep_rewriting(harness, DEADLINE - STEP).state is TargetState.OK
    target_status = keep_rewriting(harness, 4 * STEP)
    assert target_status.state is TargetState.BLOCKED
    assert harness.account.accepts(old)
    assert f"rotator retire app {old[:12]}" in target_status.attention_findings[0].detail
    assert "max_versions" in target_status.attention_findings[0].detail
    assert [event.reason for event in harness.trail.events(TargetAttention.name)] == [
        Reason.BLOCKED
    ]
    rewrite(harness)
    assert status(harness).state is TargetState.BLOCKED


def test_the_daemon_wakes_for_a_deadline_that_falls_within_a_restarted_grace():
    harness, old = rotated_harness()
    deadline = harness.ledger().find_retiring_key(old).since + DEADLINE
    keep_rewriting(harness, DEADLINE - STEP)
    assert deadline <= harness.next_wake() < deadline + MINUTE


def test_an_unused_key_is_disabled_once_the_writes_stop():
    harness, old = rotated_harness()
    keep_rewriting(harness, DEADLINE + STEP)
    harness.run_for(POLICY.grace + POLICY.drain.quiet_for + 10 * MINUTE)
    assert not harness.account.accepts(old)
    assert status(harness).state is TargetState.OK
    assert "first_since" not in str(encode_ledger(harness.ledger()))


def test_then_disable_waits_one_full_grace_after_the_last_restart_and_no_second_deadline():
    harness, old = rotated_harness(DeadlineAction.DISABLE)
    keep_rewriting(harness, DEADLINE + STEP)
    harness.run_for(POLICY.grace - MINUTE)
    harness.account.use(old)
    harness.run()
    assert harness.account.accepts(old)
    harness.run_for(2 * MINUTE)
    assert not harness.account.accepts(old)


def test_a_disabled_key_is_deleted_although_the_writes_continue():
    harness, old = rotated_harness()
    harness.run_for(POLICY.grace + POLICY.drain.quiet_for + 10 * MINUTE)
    assert harness.account.keys[old].disabled
    keep_rewriting(harness, POLICY.quarantine + STEP)
    assert old in harness.account.keys  # the quarantine was extended
    keep_rewriting(harness, POLICY.quarantine + STEP)
    assert old in harness.account.deleted


def test_writes_to_a_path_that_is_no_longer_configured_do_not_postpone_the_deadline():
    harness, old = rotated_harness()
    served = harness.served_hash()
    harness.vault.put("secret/moved", harness.vault.current(PATH))
    harness.targets = (replace(harness.targets[0], secret=SecretRef("secret/moved", FIELD)),)
    target_status = keep_rewriting(harness, DEADLINE + 4 * STEP)
    assert (harness.served_hash("secret/moved"), harness.account.accepts(old)) == (served, True)
    assert (Reason.BLOCKED, old) in {
        (finding.reason, finding.key) for finding in target_status.attention_findings
    }


def test_retire_ends_the_wait():
    harness, old = rotated_harness()
    keep_rewriting(harness, DEADLINE + STEP)
    retire_keys(operation(harness.context, harness.targets[0]), None)
    assert not harness.account.accepts(old)
    assert status(harness).state is TargetState.OK
