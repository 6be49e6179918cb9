"""`run_audited`: the order of intent, precondition, call and outcome, and error handling."""

import contextlib
from datetime import timedelta
from typing import NoReturn

import pytest

from rotator.core.reasons import Reason
from rotator.engine.actions.errors import ActionFailedError
from rotator.engine.storage.audit import run_audited
from rotator.errors import (
    AuditUnavailableError,
    OutcomeUnknownError,
    RejectedError,
    ServiceError,
    ShutdownRequestedError,
    TransientError,
    UnauthorizedError,
)
from rotator.events import KeyDelete, Phase, Result
from tests.support.engine.harness import EngineHarness
from tests.support.fakes.faults import Kind, nth

_REVOKED = "openrouter: whoami_management: the management key is refused"

INTENT = KeyDelete(phase=Phase.INTENT, op="op/delete", target="app", key_hash="1" * 64)


def _raises(error: Exception) -> NoReturn:
    raise error


def _results(harness: EngineHarness) -> list[tuple[Phase, Result | None]]:
    return [
        (event.phase, event.result) for _, event in harness.trail.lines if event.name == INTENT.name
    ]


def test_an_audited_call_counts_as_active_until_its_outcome_is_written() -> None:
    harness = EngineHarness()
    recorded: list[bool] = []

    run_audited(
        harness.context,
        INTENT,
        lambda: recorded.append(harness.context.fleet.shutdown.has_active_changes()),
    )

    assert recorded == [True]
    assert not harness.context.fleet.shutdown.has_active_changes()


def test_no_intent_is_written_once_shutdown_has_begun() -> None:
    harness = EngineHarness()
    fleet = harness.context.fleet
    assert run_audited(harness.context, INTENT, fleet.shutdown.try_close) is False
    assert fleet.shutdown.try_close()
    with pytest.raises(ShutdownRequestedError):
        run_audited(harness.context, INTENT, lambda: None)
    assert len(_results(harness)) == 2, "those of the first call"


def test_the_intent_is_on_disk_before_the_call_and_the_outcome_after() -> None:
    harness = EngineHarness()
    results = run_audited(
        harness.context,
        INTENT,
        lambda: _results(harness),
        outcome_fields=lambda _: {"reason": "because"},
    )
    assert results == [(Phase.INTENT, None)]
    assert _results(harness) == [(Phase.INTENT, None), (Phase.OUTCOME, Result.DONE)]
    assert harness.trail.lines[-1][1].reason == "because"


@pytest.mark.parametrize(
    ("error", "result"),
    [
        (TransientError("vault", "write", "busy"), Result.FAILED),
        (RejectedError("vault", "write", "no"), Result.REFUSED),
        (UnauthorizedError("vault", "write", "no"), Result.REFUSED),
        (OutcomeUnknownError("vault", "write", "no answer"), Result.UNKNOWN),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_failure_is_the_outcome_and_is_raised(error: ServiceError, result: Result) -> None:
    harness = EngineHarness()
    with pytest.raises(type(error)):
        run_audited(harness.context, INTENT, lambda: _raises(error))
    assert _results(harness)[-1] == (Phase.OUTCOME, result)
    assert harness.trail.lines[-1][1].error == str(error)
    assert not harness.trail.unsettled()


def test_nothing_is_called_where_the_intent_cannot_be_written() -> None:
    harness = EngineHarness()
    harness.faults.choose = nth("audit.append", 1, Kind.ERROR)
    with pytest.raises(AuditUnavailableError):
        run_audited(harness.context, INTENT, lambda: pytest.fail("called without an intent"))
    assert harness.trail.lines == []


def test_a_failed_precondition_prevents_the_call_and_is_audited_as_the_outcome() -> None:
    harness = EngineHarness()
    refusal = ActionFailedError(Reason.CLAIM_RUNNING_OUT)
    with pytest.raises(ActionFailedError) as caught:
        run_audited(
            harness.context,
            INTENT,
            lambda: pytest.fail("called though the guard refused"),
            precondition=lambda: _raises(refusal),
        )
    assert caught.value is refusal
    assert _results(harness) == [(Phase.INTENT, None), (Phase.OUTCOME, Result.FAILED)]
    assert harness.trail.lines[-1][1].error == str(refusal)


@pytest.mark.parametrize("way", ["refused by the guard", "failed", "done"])
def test_with_retry_seconds_every_kind_of_outcome_is_retried_until_it_is_written(way: str) -> None:
    harness = EngineHarness()
    requested: list[float] = []

    def guard() -> None:
        requested.append(harness.clock.monotonic())
        harness.faults.choose = lambda *_: Kind.ERROR if harness.clock.monotonic() < 5 else None
        if way == "refused by the guard":
            _raises(ActionFailedError(Reason.CLAIM_RUNNING_OUT))

    def call() -> None:
        if way == "failed":
            _raises(RejectedError("vault", "write", "no"))

    with contextlib.suppress(ActionFailedError, RejectedError):
        run_audited(harness.context, INTENT, call, precondition=guard, retry_seconds=30.0)
    assert requested == [0.0]
    assert harness.clock.monotonic() == 5.0
    assert not harness.trail.unsettled()


def test_an_audit_write_is_retried_while_the_next_try_is_within_retry_seconds() -> None:
    harness = EngineHarness()
    harness.faults.choose = lambda *_: Kind.ERROR if harness.clock.monotonic() < 2 else None
    run_audited(harness.context, INTENT, lambda: None, retry_seconds=2.0)
    assert harness.clock.monotonic() == 2.0


def test_a_429_without_retry_after_pauses_all_writes_briefly() -> None:
    harness = EngineHarness()
    with pytest.raises(TransientError):
        run_audited(
            harness.context,
            INTENT,
            lambda: _raises(TransientError("openrouter", "delete", "busy", pauses_writes=True)),
        )
    assert harness.context.rate_limiter.throttled_until() == harness.clock.now() + timedelta(
        seconds=2
    )


def test_a_retry_after_from_vault_does_not_pause_writes_to_openrouter() -> None:
    harness = EngineHarness()
    busy = TransientError("vault", "write", "busy", retry_after=12.0, pauses_writes=True)
    with pytest.raises(TransientError):
        run_audited(harness.context, INTENT, lambda: _raises(busy))
    assert harness.context.rate_limiter.throttled_until() is None


@pytest.mark.parametrize("error", [RejectedError("openrouter", "delete", "no", status=404), None])
def test_only_a_403_from_openrouter_triggers_a_check_of_the_management_key(
    error: RejectedError | None,
) -> None:
    harness = EngineHarness()
    refused = error or RejectedError("vault", "write", "no", status=403)
    harness.account.manages = False
    with pytest.raises(RejectedError):
        run_audited(harness.context, INTENT, lambda: _raises(refused))
    assert "openrouter.whoami_management" not in harness.faults.calls
    assert harness.context.rate_limiter.blocked_reason() is None


def test_the_precondition_is_checked_after_the_intent_was_written() -> None:
    harness = EngineHarness()
    harness.faults.slow_by = timedelta(minutes=10)
    harness.faults.choose = nth("audit.append", 1, Kind.SLOW)
    requested: list[float] = []
    run_audited(
        harness.context,
        INTENT,
        lambda: None,
        precondition=lambda: requested.append(harness.clock.monotonic()),
    )
    assert requested == [600.0]


def test_an_outcome_that_cannot_be_written_is_an_error_though_the_call_is_done() -> None:
    harness = EngineHarness()
    harness.faults.choose = nth("audit.append", 2, Kind.ERROR)
    called: list[int] = []
    with pytest.raises(AuditUnavailableError):
        run_audited(harness.context, INTENT, lambda: called.append(1))
    assert called == [1]
    assert [event.op for event in harness.trail.unsettled()] == [INTENT.op]


def test_a_429_pauses_all_writes_for_as_long_as_it_says() -> None:
    harness = EngineHarness()
    busy = TransientError("openrouter", "delete key", "busy", retry_after=12.0, pauses_writes=True)
    with pytest.raises(TransientError):
        run_audited(harness.context, INTENT, lambda: _raises(busy))
    assert harness.context.rate_limiter.throttled_until() == harness.clock.now() + timedelta(
        seconds=12
    )


def test_a_failure_that_is_no_429_pauses_nothing() -> None:
    harness = EngineHarness()
    busy = TransientError("openrouter", "delete key", "busy", retry_after=12.0)
    with pytest.raises(TransientError):
        run_audited(harness.context, INTENT, lambda: _raises(busy))
    assert harness.context.rate_limiter.throttled_until() is None


def test_a_401_of_openrouter_stops_all_changes() -> None:
    harness = EngineHarness()
    with pytest.raises(UnauthorizedError):
        run_audited(
            harness.context,
            INTENT,
            lambda: _raises(UnauthorizedError("openrouter", "delete key", "no")),
        )
    assert harness.context.rate_limiter.blocked_reason() == "openrouter: delete key: no"


def test_a_401_of_vault_fails_its_own_change_only() -> None:
    harness = EngineHarness()
    with pytest.raises(UnauthorizedError):
        run_audited(
            harness.context, INTENT, lambda: _raises(UnauthorizedError("vault", "write", "no"))
        )
    assert harness.context.rate_limiter.blocked_reason() is None


@pytest.mark.parametrize("revoked", [True, False])
def test_a_403_blocks_all_writes_only_if_the_management_key_itself_is_rejected(
    revoked: bool,
) -> None:
    harness = EngineHarness()
    harness.account.manages = not revoked
    forbidden = RejectedError("openrouter", "delete key", "forbidden", status=403)
    with pytest.raises(RejectedError):
        run_audited(harness.context, INTENT, lambda: _raises(forbidden))
    assert harness.faults.calls.count("openrouter.whoami_management") == 1
    assert harness.context.rate_limiter.blocked_reason() == (_REVOKED if revoked else None)


def test_a_403_that_cannot_be_confirmed_fails_its_own_change_only() -> None:
    harness = EngineHarness()
    harness.faults.choose = nth("openrouter.whoami_management", 1, Kind.ERROR)
    forbidden = RejectedError("openrouter", "delete key", "forbidden", status=403)
    with pytest.raises(RejectedError):
        run_audited(harness.context, INTENT, lambda: _raises(forbidden))
    assert harness.context.rate_limiter.blocked_reason() is None


def test_nothing_is_claimed_while_the_management_key_is_rejected_and_then_work_resumes() -> None:
    harness = EngineHarness()
    harness.run()
    harness.clock.advance(timedelta(hours=12))
    harness.account.manages = False
    harness.run(full=True)
    assert harness.context.rate_limiter.blocked_reason() is not None
    before = harness.faults.calls.count("openrouter.create")
    harness.run_for(timedelta(hours=2))
    ledger = harness.ledger()
    assert ledger is not None
    assert ledger.claim is None
    assert harness.faults.calls.count("openrouter.create") <= before + 1
    harness.account.manages = True
    harness.run_for(timedelta(hours=9))
    harness.converge()
