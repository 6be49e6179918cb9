"""Records that a disabled or deleted key may still be accepted for a while."""

from __future__ import annotations

from contextlib import suppress

from rotator.core.keys.model import ASSUMED_PROPAGATION_SECONDS
from rotator.engine.context import Context, log
from rotator.engine.storage.audit import append_audit_event
from rotator.errors import AuditUnavailableError
from rotator.events import Event, KeyPropagation, Phase, Result


def record_propagation(
    context: Context, intent: Event, seconds: float | None, *, was_enabled: bool = True
) -> None:
    """Remember, log and audit the `propagation_seconds` of a disable or delete.

    Only a figure above zero is logged and audited, and an unwritable audit trail is not raised. An
    assumed figure never replaces a deadline that is already recorded.

    Args:
        intent: the intent of the disable or delete, which has succeeded.
        seconds: the figure in OpenRouter's response, or None if it had none or was lost.
        was_enabled: whether the key was enabled before. If so, a missing figure is replaced by an
            assumed one: OpenRouter omits it when a request is repeated after a lost response.
    """
    assert intent.key_hash is not None
    propagation, now = context.propagation, context.clock.monotonic()
    if seconds is not None:
        propagation.record(intent.key_hash, seconds, now)
    elif was_enabled and not propagation.has_deadline(intent.key_hash):
        propagation.record(intent.key_hash, ASSUMED_PROPAGATION_SECONDS, now)
    if not seconds:
        return
    log.info(
        "OpenRouter may accept key %s for up to %g more seconds", intent.key_hash[:12], seconds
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
