"""Writes that rotator cannot inspect restart an old key's grace period, but never its deadline."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from rotator.core.ledger.codec import encode_ledger
from rotator.core.model.request import OperatorRequest
from rotator.core.planner.recovery import MAX_VERSIONS_PER_POLL
from rotator.core.reasons import Reason, TargetState
from rotator.core.target import DeadlineAction, SecretRef
from rotator.engine.observation.observe import observe
from rotator.engine.observation.resolve_plan import resolve_plan
from rotator.engine.operations.retire import retire_keys
from rotator.engine.reconcile import ReconcileReport
from rotator.events import TargetAttention
from tests.unit.engine.harness import PATH, POLICY, Lab, operation, target
from tests.unit.engine.invariants import FIELD

MINUTE = timedelta(minutes=1)
STEP = POLICY.grace / 2
DEADLINE = POLICY.grace + POLICY.drain.deadline


def rotated(then=DeadlineAction.KEEP):
    """Return a lab whose target was just rotated, and the hash of the old key."""
    policy = replace(POLICY, every=timedelta(days=30), drain=replace(POLICY.drain, then=then))
    lab = Lab(targets=(target(policy=policy),))
    lab.run()
    old = lab.served_hash()
    lab.clock.advance(MINUTE)
    lab.run(demand=OperatorRequest())
    return lab, old


def rewrite(lab, path=PATH):
    """Write more unchanged versions than rotator reads."""
    for _ in range(MAX_VERSIONS_PER_POLL + 2):
        lab.vault.put(path, lab.vault.current(path))


def keep_rewriting(lab, duration, path=PATH):
    for _ in range(duration // STEP):
        lab.clock.advance(STEP)
        rewrite(lab, path)
        report = lab.run()
    return report.status


def status(lab):
    """Return the view of a process that reads no secret values."""
    context, watched = lab.another("status").context, lab.targets[0]
    observation = observe(context, watched, may_read_values=False)
    chosen = resolve_plan(context, observation)
    return ReconcileReport(watched, lab.clock.now(), chosen, observation.snapshot).status


@pytest.mark.parametrize("then", DeadlineAction)
def test_a_key_whose_grace_keeps_restarting_is_blocked_at_its_deadline(then):
    lab, old = rotated(then)
    assert keep_rewriting(lab, DEADLINE - STEP).state is TargetState.OK
    seen = keep_rewriting(lab, 4 * STEP)
    assert seen.state is TargetState.BLOCKED
    assert lab.account.accepts(old)
    assert f"rotator retire app {old[:12]}" in seen.attention_findings[0].detail
    assert "max_versions" in seen.attention_findings[0].detail
    assert [event.reason for event in lab.trail.events(TargetAttention.name)] == [Reason.BLOCKED]
    rewrite(lab)
    assert status(lab).state is TargetState.BLOCKED


def test_the_daemon_wakes_for_a_deadline_that_falls_within_a_restarted_grace():
    lab, old = rotated()
    deadline = lab.ledger().find_retiring_key(old).since + DEADLINE
    keep_rewriting(lab, DEADLINE - STEP)
    assert deadline <= lab.next_wake() < deadline + MINUTE


def test_an_unused_key_is_disabled_once_the_writes_stop():
    lab, old = rotated()
    keep_rewriting(lab, DEADLINE + STEP)
    lab.live(POLICY.grace + POLICY.drain.quiet_for + 10 * MINUTE)
    assert not lab.account.accepts(old)
    assert status(lab).state is TargetState.OK
    assert "first_since" not in str(encode_ledger(lab.ledger()))


def test_then_disable_waits_one_full_grace_after_the_last_restart_and_no_second_deadline():
    lab, old = rotated(DeadlineAction.DISABLE)
    keep_rewriting(lab, DEADLINE + STEP)
    lab.live(POLICY.grace - MINUTE)
    lab.account.use(old)
    lab.run()
    assert lab.account.accepts(old)
    lab.live(2 * MINUTE)
    assert not lab.account.accepts(old)


def test_a_disabled_key_is_deleted_although_the_writes_continue():
    lab, old = rotated()
    lab.live(POLICY.grace + POLICY.drain.quiet_for + 10 * MINUTE)
    assert lab.account.keys[old].disabled
    keep_rewriting(lab, POLICY.quarantine + STEP)
    assert old in lab.account.keys  # the quarantine was extended
    keep_rewriting(lab, POLICY.quarantine + STEP)
    assert old in lab.account.deleted


def test_writes_to_a_path_that_is_no_longer_configured_do_not_postpone_the_deadline():
    lab, old = rotated()
    served = lab.served_hash()
    lab.vault.put("secret/moved", lab.vault.current(PATH))
    lab.targets = (replace(lab.targets[0], secret=SecretRef("secret/moved", FIELD)),)
    seen = keep_rewriting(lab, DEADLINE + 4 * STEP)
    assert (lab.served_hash("secret/moved"), lab.account.accepts(old)) == (served, True)
    assert (Reason.BLOCKED, old) in {(found.reason, found.key) for found in seen.attention_findings}


def test_retire_ends_the_wait():
    lab, old = rotated()
    keep_rewriting(lab, DEADLINE + STEP)
    retire_keys(operation(lab.context, lab.targets[0]), None)
    assert not lab.account.accepts(old)
    assert status(lab).state is TargetState.OK
