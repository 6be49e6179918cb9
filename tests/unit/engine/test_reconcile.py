"""How a reconcile reports failures, and what it passes on to the next reconcile."""

from datetime import timedelta

import pytest

from rotator.core.ledger.model import FailureRecord
from rotator.core.model.actions import RotateKey, UpdateLedger
from rotator.core.model.backoff import FailureCause, to_failure_cause
from rotator.core.reasons import Reason
from rotator.engine.observation.ledgers import parse_ledger_record
from rotator.engine.reconcile import reconcile
from rotator.errors import (
    AuditUnavailableError,
    InvariantViolationError,
    OutcomeUnknownError,
    RejectedError,
    ServiceError,
    TransientError,
    UnauthorizedError,
)
from tests.support.engine.harness import EngineHarness
from tests.support.fakes.faults import Kind, nth


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (InvariantViolationError("broken"), FailureCause(Reason.DEFECT, "broken")),
        (AuditUnavailableError("disk full"), FailureCause(Reason.AUDIT_UNAVAILABLE, "disk full")),
        (
            UnauthorizedError("vault", "read", "no"),
            FailureCause(Reason.UNAUTHORISED, "vault: read: no"),
        ),
        (
            TransientError("vault", "read", "no"),
            FailureCause(Reason.UNAVAILABLE, "vault: read: no"),
        ),
        (
            TransientError("vault", "read", "no", retry_after=7.0),
            FailureCause(Reason.UNAVAILABLE, "vault: read: no", 7.0),
        ),
        (RejectedError("vault", "read", "no"), FailureCause(Reason.REFUSED, "vault: read: no")),
        (
            OutcomeUnknownError("vault", "write", "no"),
            FailureCause(Reason.UNKNOWN_OUTCOME, "vault: write: no"),
        ),
    ],
    ids=lambda value: type(value).__name__,
)
def test_an_error_is_converted_to_its_reason_message_and_retry_delay(
    error: ServiceError | AuditUnavailableError | InvariantViolationError, cause: FailureCause
) -> None:
    assert to_failure_cause(error) == cause


def due_harness() -> EngineHarness:
    """Return a harness whose served key is due for rotation."""
    harness = EngineHarness()
    harness.run()
    harness.clock.advance(timedelta(hours=13))
    return harness


@pytest.mark.parametrize(
    ("call", "refused"), [("openrouter.get", True), ("vault.read_ledger", False)]
)
def test_only_an_unauthorized_error_from_openrouter_blocks_all_writes(
    call: str, refused: bool
) -> None:
    harness = due_harness()
    harness.faults.choose = nth(call, 1, Kind.UNAUTHORISED)
    report = reconcile(harness.context, harness.targets[0])
    assert report.failure is not None
    assert report.failure.reason is Reason.UNAUTHORISED
    expected_detail = f"{call.replace('.', ': ')}: refused"
    assert harness.context.rate_limiter.blocked_reason() == (expected_detail if refused else None)


@pytest.mark.parametrize(("call", "noted"), [("openrouter.get", True), ("vault.read", False)])
def test_a_failed_key_lookup_is_recorded_in_the_ledger_but_a_failed_vault_read_is_not(
    call: str, noted: bool
) -> None:
    harness = due_harness()
    if call == "vault.read":
        harness.vault.put("secret/app", harness.vault.current("secret/app") or {})
    harness.faults.choose = nth(call, 1, Kind.ERROR)
    report = reconcile(harness.context, harness.targets[0])
    ledger = harness.ledger()
    assert ledger is not None
    assert harness.faults.hit == [(call, Kind.ERROR)]
    assert report.failure is not None
    assert report.failure.detail == f"{call.replace('.', ': ')}: not now"
    assert ledger.failure == (report.failure if noted else None)
    assert (report.target.name, report.finished_at) == ("app", harness.clock.now())
    assert report.snapshot is not None
    assert report.wake_at == report.failure.next_try
    assert harness.context.rate_limiter.blocked_reason() is None


def test_an_interrupted_plan_is_reported_with_the_current_ledger() -> None:
    harness = due_harness()
    harness.faults.choose = nth("openrouter.create", 1, Kind.REFUSED)
    report = reconcile(harness.context, harness.targets[0])
    assert report.failure is not None
    assert report.wake_at == report.failure.next_try
    assert report.snapshot is not None
    assert report.snapshot.observed_ledger == parse_ledger_record(
        harness.context.ledgers.read("targets/app")
    )


def test_a_ledger_that_keeps_changing_is_observed_again_at_most_three_times() -> None:
    harness = due_harness()
    before_each, calls = harness.faults.before_each, len(harness.faults.calls)

    def before(service: str, name: str, is_write: bool) -> None:
        if name == "write_ledger":
            harness.vault.put("state/targets/app", harness.vault.current("state/targets/app") or {})
        before_each(service, name, is_write)

    harness.faults.before_each = before
    report = reconcile(harness.context, harness.targets[0])
    assert report.failure is not None
    assert report.failure.reason is Reason.CONFLICT
    assert report.failure.detail == "another process changed the ledger"
    assert harness.faults.calls[calls:].count("vault.metadata") == 1 + 3


def test_a_reconcile_that_cannot_observe_has_no_snapshot_and_continues_the_failure_count() -> None:
    harness = due_harness()
    now = harness.clock.now()
    earlier = FailureRecord(Reason.UNAVAILABLE, "vault was away", now, 3, now)
    harness.faults.choose = lambda service, *_: Kind.ERROR if service == "vault" else None
    report = reconcile(harness.context, harness.targets[0], previous_failure=earlier)
    assert (report.plan, report.snapshot, report.executed_actions) == (None, None, ())
    assert report.failure is not None
    assert report.failure.count == 4


@pytest.mark.parametrize(("earlier", "kept", "count"), [(3, 5, 6), (5, 3, 6), (None, 3, 4)])
def test_the_higher_of_the_stored_and_the_cached_failure_count_is_continued(
    earlier: int | None, kept: int, count: int
) -> None:
    harness = due_harness()
    harness.faults.choose = lambda _service, name, _acts: Kind.ERROR if name == "get" else None
    for _ in range(kept):
        report = reconcile(harness.context, harness.targets[0])
        assert report.failure is not None
        harness.clock.advance(report.failure.next_try - harness.clock.now())
    now = harness.clock.now()
    before = (
        FailureRecord(Reason.UNAVAILABLE, "", now, earlier, now) if earlier is not None else None
    )
    report = reconcile(harness.context, harness.targets[0], previous_failure=before)
    assert report.failure is not None
    assert report.failure.count == count


def test_actions_executed_before_a_failure_are_in_the_report() -> None:
    harness = EngineHarness()
    harness.faults.choose = nth("openrouter.get", 1, Kind.ERROR)
    report = harness.run()
    assert report.failure is not None
    assert report.failure.reason is Reason.UNAVAILABLE
    assert (report.executed_actions[0], report.executed_actions[-1]) == (UpdateLedger, RotateKey)
    assert report.plan is not None
    assert report.snapshot is not None
    assert report.snapshot.ledger.served is not None


def test_a_missing_key_counts_as_invalid_while_its_probe_fails() -> None:
    harness = EngineHarness()
    harness.run()
    served = harness.served_hash()
    assert served is not None
    harness.exempt_keys.add(served)
    del harness.account.keys[served]
    harness.faults.choose = lambda _service, name, _acts: Kind.ERROR if name == "whoami" else None
    harness.run(full=True)
    assert harness.context.fleet.dead_keys.dead_targets() == {"app"}
