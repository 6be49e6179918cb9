"""Changes one unmanaged key, so that the rule and a revocation cannot overlook each other.

The rule claims the key's record, and then reads the key. A revocation disables the key, and then
marks the record. So the rule either finds the key disabled, or loses its next check-and-set.
"""

from collections.abc import Callable
from copy import replace
from datetime import datetime

from rotator.core.keys.model import IssuedKey
from rotator.core.spending.key_rule import KeyRecord, KeyState, RuleStep
from rotator.engine.actions.direct import build_limit_intent, change_key_without_claim
from rotator.engine.context import Context
from rotator.engine.rate_limiter import WritePriority
from rotator.engine.storage.audit import run_audited
from rotator.engine.storage.key_records import cancel_enabling, update_record
from rotator.errors import STORE, OutcomeUnknownError, ServiceError, TransientError
from rotator.events import KeyDisable, KeyEnable, Phase


def change_key(
    context: Context, key_hash: str, plan: Callable[[IssuedKey, KeyRecord], RuleStep | None]
) -> RuleStep | None:
    """Plan and execute one step under a claim. Return the step, or None if nothing was changed.

    The caller must have waited for the rate limiter. After an unknown outcome, the intention and
    the claim stay, because the request may still take effect.
    """
    claim_id = context.new_id()
    timeout = context.settings.claim_timeout
    deadline = context.clock.monotonic() + timeout.total_seconds() / 2

    def claim(record: KeyRecord, now: datetime) -> KeyRecord:
        if now < record.claimed_until:
            return record
        return replace(record, claim=claim_id, claimed_until=now + timeout)

    def require_claim() -> None:
        if context.clock.monotonic() > deadline:
            raise TransientError(STORE, "change an unmanaged key", "the claim is about to expire")

    def release(result: KeyRecord) -> KeyRecord:
        def merge(record: KeyRecord, _now: datetime) -> KeyRecord:
            if record.claim != claim_id:
                return record
            # What an operator has recorded in the meantime takes precedence.
            return (result if record == intention else record).without_claim()

        return update_record(context, key_hash, merge)

    intention = claimed = update_record(context, key_hash, claim)
    if claimed.claim != claim_id:
        return None
    try:
        key = context.issuer.get(key_hash)
        step = plan(key, claimed) if key is not None else None
        if step is not None and step.changes_key:
            intention = replace(step.intention, claim=claim_id, claimed_until=claimed.claimed_until)
        stored = update_record(
            context, key_hash, lambda old, _: intention if old == claimed else old
        )
        if step is None or not step.changes_key or stored != intention:
            release(claimed)
            return None
        _send(context, step, require_claim)
    except ServiceError as error:
        if not isinstance(error, OutcomeUnknownError):
            release(claimed)
        raise
    if release(step.result).state is KeyState.REVOKED and step.disabled is False:
        _disable_again(context, step.changed_key)
        return None
    return step


def _send(context: Context, step: RuleStep, precondition: Callable[[], None]) -> None:
    key = step.key
    if (limit := step.limit) is not None:
        run_audited(
            context,
            build_limit_intent(context, key, limit, None),
            lambda: context.issuer.set_limit(key.hash, limit),
            precondition=precondition,
        )
        return
    event_type = KeyDisable if step.disabled else KeyEnable
    # The log takes the cause from this name, and a revoked key is not disabled for its limit.
    name = "disable" if step.result.is_disabled_again else "over-limit"
    intent = event_type(phase=Phase.INTENT, op=f"{context.new_id()}/{name}", key_hash=key.hash)
    change_key_without_claim(context, key, intent, precondition)


def _disable_again(context: Context, key: IssuedKey) -> None:
    context.rate_limiter.acquire(WritePriority.URGENT)
    intent = KeyDisable(phase=Phase.INTENT, op=f"{context.new_id()}/disable", key_hash=key.hash)
    change_key_without_claim(context, key, intent)


def keep_disabled(context: Context, key_hash: str) -> None:
    """Make a disabled key's revocation last, even if the rule has just enabled the key.

    Raises:
        ServiceError, AuditUnavailableError: the key may still be enabled.
    """
    cancel_enabling(context, key_hash)
    if (key := context.issuer.get(key_hash)) is not None and not key.disabled:
        _disable_again(context, key)
