"""The one wrapper around everything that acts: intent on disk, act, outcome on disk.

No change can forget its audit events, because whatever changes something outside is called through
`audited`. If OpenRouter refuses our own credential, all changes stop from here.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

from rotator.engine.context import Context, log
from rotator.errors import (
    AuditUnavailableError,
    OutcomeUnknownError,
    RejectedError,
    RotatorError,
    ServiceError,
    TransientError,
    UnauthorizedError,
)

if TYPE_CHECKING:
    from rotator.events import Event, Result

T = TypeVar("T")

_RETRY_INTERVAL_SECONDS = 1.0


def run_audited(
    context: Context,
    intent: Event,
    call: Callable[[], T],
    *,
    precondition: Callable[[], None] = lambda: None,
    retry_seconds: float = 0.0,
    outcome_fields: Callable[[T], dict[str, Any]] | None = None,
) -> T:
    """Write the intent, act, write the outcome, and return what the call returned.

    Args:
        intent: the event, in its intent phase.
        call: does the one thing.
        precondition: what allows the call, asked after the intent is on disk, since writing it
            may have taken long; it raises where the call must not be sent any more.
        retry_seconds: for how many seconds an audit trail that cannot be written is tried
            again, because the new key would be lost otherwise.
        outcome_fields: returns the outcome's further fields.

    Raises:
        AuditUnavailable: the intent could not be written, and nothing was done; or the
            outcome could not be written.
        RotatorError: as the guard raised it; nothing was sent.
        ServiceError: as the call raised it.
    """
    from rotator.events import Phase, Result  # a command that only looks has no use for them

    def ended(result: Result, **more: Any) -> None:
        append_audit_event(
            context, replace(intent, phase=Phase.OUTCOME, result=result, **more), retry_seconds
        )

    # The process must not exit between an intent and its outcome.
    with context.fleet.shutdown.track_change():
        append_audit_event(context, intent, retry_seconds)
        try:
            precondition()
        except RotatorError as error:
            ended(Result.FAILED, error=str(error))
            raise
        try:
            done = call()
        except ServiceError as error:
            _handle_provider_error(context, error)
            ended(_classify_error(error), error=str(error))
            raise
        more = outcome_fields(done) if outcome_fields is not None else {}
        ended(Result.DONE, **more)
        if intent.log_message:
            key = more.get("key_hash") or intent.key_hash or ""
            whose = f"target {intent.target}" if intent.target else "account"
            log.info("%s: %s %s", whose, intent.log_message, key[:12])
        return done


def append_audit_event(context: Context, event: Event, retry_seconds: float = 0.0) -> None:
    """Write one event, trying again for a while where there is something to lose.

    Raises:
        AuditUnavailable: it could not be written.
    """
    give_up = context.clock.monotonic() + retry_seconds
    while True:
        try:
            context.audit.append(event)
            return
        except AuditUnavailableError as error:
            log.error("the audit trail cannot be written: %s", error)
            if context.clock.monotonic() + _RETRY_INTERVAL_SECONDS > give_up:
                raise
            context.clock.sleep(_RETRY_INTERVAL_SECONDS)


def audit_command(
    context: Context,
    command: str,
    target: str | None,
    by: str,
    detail: str = "",
    key: str | None = None,
) -> None:
    """Write into the audit trail who asked for what, before anything is changed for it."""
    from rotator.events import OperatorCommand, Phase, Result

    event = OperatorCommand(
        phase=Phase.OUTCOME,
        op=f"{context.new_id()}/{command}",
        target=target,
        key_hash=key,
        result=Result.DONE,
        command=command,
        by=by,
        detail=detail,
    )
    append_audit_event(context, event)


def audit_attention(
    context: Context, target: str, detail: str, reason: str | None = None, key: str | None = None
) -> None:
    """Write into the audit trail that a target needs attention."""
    from rotator.events import Phase, Result, TargetAttention

    event = TargetAttention(
        phase=Phase.OUTCOME,
        op=f"{context.new_id()}/attention",
        target=target,
        reason=reason,
        key_hash=key,
        result=Result.FOUND,
        detail=detail,
    )
    append_audit_event(context, event)


def _classify_error(error: ServiceError) -> Result:
    """Return how an outcome names a failure."""
    from rotator.events import Result

    if isinstance(error, OutcomeUnknownError):
        return Result.UNKNOWN
    return Result.FAILED if isinstance(error, TransientError) else Result.REFUSED


def _handle_provider_error(context: Context, error: ServiceError) -> None:
    """Pause all writes on a 429, and stop all changes where our own credential is refused."""
    if error.service != "openrouter":
        return
    if isinstance(error, TransientError) and error.pauses_writes:
        context.rate_limiter.throttle(error.retry_after or None)
    if isinstance(error, RejectedError) and error.status == 403:
        try:
            context.issuer.whoami_management()
        except UnauthorizedError as refusal:
            context.rate_limiter.block_writes(str(refusal))
        except ServiceError:
            log.warning("a 403 could not be confirmed by asking about the management key")
    elif isinstance(error, UnauthorizedError):
        context.rate_limiter.block_writes(str(error))
