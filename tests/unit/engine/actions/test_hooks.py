"""Hooks run for each new key, and an old key stays enabled until its hooks succeed."""

from collections.abc import Mapping
from copy import replace
from dataclasses import dataclass, field
from datetime import timedelta

import pytest

from rotator.cli.commands.plan import describe_next_step
from rotator.core.model.outcome import ResultCode
from rotator.core.model.request import OperatorRequest
from rotator.core.planner.plan import plan_target
from rotator.core.reasons import Reason
from rotator.core.status.target_status import build_target_status
from rotator.core.target import HookEvent, HookInfo, KeySettings
from rotator.engine.observation.observe import observe
from rotator.engine.operations.rotate import rotate_key
from rotator.errors import TransientError
from rotator.services.status.report import StatusRow
from tests.support.engine.harness import POLICY, EngineHarness, operation

TWO_ROTATIONS = timedelta(hours=26)
"""Long enough for two rotations and the deletion of the first old key."""


KEY_EVENTS = frozenset({HookEvent.PUBLISHED, HookEvent.BEFORE_DISABLE})


@dataclass
class RecordingHooks:
    """Hooks that record their calls, and fail for the events in `fail`."""

    on: frozenset[HookEvent] = KEY_EVENTS
    fail: frozenset[HookEvent] = frozenset()
    calls: list[tuple[HookEvent, str]] = field(default_factory=list)

    def find(self, target: str) -> tuple[HookInfo, ...]:
        return tuple(HookInfo(id=str(event), on=event) for event in sorted(self.on))

    def list_other_patterns(self, target: str) -> tuple[str, ...]:
        return ()

    def run(self, hook: HookInfo, facts: Mapping[str, str], key=None) -> None:
        assert (facts["target"], key) == ("app", None)
        if hook.on in self.fail:
            raise TransientError("hook", "restart", "exit code 1")
        self.calls.append((hook.on, facts["key"]))


def harness_with(hooks: RecordingHooks) -> EngineHarness:
    harness = EngineHarness()
    harness.process.context = replace(harness.context, hooks=hooks)
    return harness


def published(harness: EngineHarness) -> list[str | None]:
    """Return the keys that were published, in order."""
    events = harness.trail.events("secret.publish")
    return [event.key_hash for event in events if event.result is not None]


def test_hooks_run_once_for_each_new_key_and_before_each_old_key_is_disabled() -> None:
    hooks = RecordingHooks()
    harness = harness_with(hooks)
    harness.run_for(TWO_ROTATIONS)
    harness.converge()
    published_keys = [key for event, key in hooks.calls if event is HookEvent.PUBLISHED]
    assert published_keys == published(harness)
    assert len(published_keys) > 2
    gone = [key for event, key in hooks.calls if event is HookEvent.BEFORE_DISABLE]
    assert gone == published_keys[: len(gone)]
    assert gone


@pytest.mark.parametrize("event", sorted(KEY_EVENTS))
def test_an_old_key_stays_until_the_hook_succeeds(event: HookEvent) -> None:
    hooks = RecordingHooks(fail=frozenset({event}))
    harness = harness_with(hooks)
    harness.run_for(TWO_ROTATIONS)
    assert all(harness.account.accepts(key_hash or "") for key_hash in published(harness))
    ledger = harness.ledger()
    assert ledger is not None
    assert ledger.failure is not None
    assert ledger.failure.reason is Reason.HOOK_FAILED
    hooks.fail = frozenset()
    harness.clock.advance(timedelta(days=1))  # a command that keeps failing is retried daily
    harness.converge()
    assert hooks.calls


def test_a_manual_rotation_reports_a_failed_hook() -> None:
    harness = harness_with(RecordingHooks(fail=frozenset({HookEvent.PUBLISHED})))
    outcome = rotate_key(
        operation(harness.context, harness.targets[0]), OperatorRequest(names_target=True)
    )
    assert outcome.verdict is ResultCode.ROTATED
    assert "A hook or a file update failed" in outcome.detail
    assert "exit code 1" in outcome.detail


def test_the_plan_says_that_a_failed_hook_runs_again() -> None:
    harness = harness_with(RecordingHooks(fail=frozenset({HookEvent.PUBLISHED})))
    harness.run()
    harness.clock.advance(timedelta(minutes=1))
    snapshot = observe(harness.context, harness.targets[0], may_read_values=False).snapshot
    plan = plan_target(snapshot)
    row = StatusRow(build_target_status(snapshot, plan), plan)
    assert describe_next_step(row) == "deliver the key (not_announced)"


@pytest.mark.slow
def test_a_hook_that_always_fails_does_not_stop_rotations() -> None:
    harness = harness_with(RecordingHooks(fail=frozenset({HookEvent.PUBLISHED})))
    harness.targets = (
        replace(harness.targets[0], key=KeySettings(expires_in=timedelta(hours=20))),
    )
    harness.run_for(timedelta(days=3))
    assert harness.account.accepts(harness.served_hash() or "")
    assert len(published(harness)) >= 5


def test_a_leaked_key_does_not_wait_for_a_hook() -> None:
    hooks = RecordingHooks(fail=KEY_EVENTS)
    harness = harness_with(hooks)
    harness.run(full=True)
    leaked = harness.served_hash() or ""
    harness.exempt_keys.add(leaked)
    outcome = rotate_key(
        operation(harness.context, harness.targets[0]), OperatorRequest(compromised=True)
    )
    assert outcome.new is not None
    assert not harness.account.accepts(leaked)


def test_a_new_hook_does_not_run_for_keys_that_were_already_published() -> None:
    harness = EngineHarness()
    harness.run(full=True)
    hooks = RecordingHooks()
    harness.process.context = replace(harness.context, hooks=hooks)
    harness.run_for(POLICY.grace)
    assert not hooks.calls
    assert (
        rotate_key(operation(harness.context, harness.targets[0]), OperatorRequest()).new
        == harness.served_hash()
    )
    assert hooks.calls == [(HookEvent.PUBLISHED, harness.served_hash())]
