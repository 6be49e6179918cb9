"""Records that a disabled or deleted key may still be accepted for a while."""

from contextlib import suppress

from rotator.core.formatting import short_hash
from rotator.core.keys.model import ASSUMED_PROPAGATION_SECONDS
from rotator.engine.context import Context, log
from rotator.engine.storage.audit import append_audit_event
from rotator.errors import AuditUnavailableError
from rotator.events import Event, KeyPropagation, Phase, Result


def record_propagation(
    context: Context, intent: Event, seconds: float | None, *, was_enabled: bool = True
) -> None:
    """Record how long OpenRouter may still accept a key that was disabled or deleted.

    The deadline is kept in `context.propagation`. A delay above zero that OpenRouter reported is
    also logged and audited; an unwritable audit trail raises no error. An assumed delay is neither
    logged nor audited, and never replaces a deadline that is already recorded.

    Args:
        intent: the intent of the disable or delete, which has succeeded.
        seconds: the response's `propagation_seconds`, or None if the field or response is missing.
        was_enabled: whether the key was enabled before. If so and `seconds` is None, the delay is
            assumed to be `ASSUMED_PROPAGATION_SECONDS`, because OpenRouter omits the field when a
            request is repeated after a lost response.
    """
    assert intent.key_hash is not None
    propagation = context.propagation
    now = context.clock.monotonic()
    if seconds is not None:
        propagation.record(intent.key_hash, seconds, now)
    elif was_enabled and not propagation.has_deadline(intent.key_hash):
        propagation.record(intent.key_hash, ASSUMED_PROPAGATION_SECONDS, now)
    if not seconds:
        return
    log.info(
        "OpenRouter may accept key %s for up to %g more seconds",
        short_hash(intent.key_hash),
        seconds,
    )
    event = KeyPropagation(
        phase=Phase.OUTCOME,
        op=f"{intent.op}-propagation",
        target=intent.target,
        key_hash=intent.key_hash,
        result=Result.FOUND,
        propagation_seconds=seconds,
    )
    # The error is already logged, and the change itself has been audited.
    with suppress(AuditUnavailableError):
        append_audit_event(context, event)
