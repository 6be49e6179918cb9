"""Sets the spending limits of keys, and reports warnings about limits."""

from collections.abc import Mapping
from contextlib import suppress

from rotator.core.formatting import format_exact_money, format_money
from rotator.core.keys.model import KeyLimit
from rotator.core.ledger.edits import MarkLostLimitReported, RecordByokWarning, RecordLimitWarning
from rotator.core.ledger.expected_limits import RecordExpectedLimits
from rotator.core.model.actions import SetKeyLimit
from rotator.core.planner.lost_limit import describe_lost_limit
from rotator.core.reasons import Reason
from rotator.core.spending.limit_warnings import get_warned_limit
from rotator.core.spending.reached_limits import describe_warning
from rotator.core.spending.remainders import build_configured_entries
from rotator.core.spending.restored_limit import find_unrecorded_limits
from rotator.core.target import Target
from rotator.engine.actions.attempt import ActionAttempt
from rotator.engine.actions.errors import ActionFailedError
from rotator.engine.actions.permits import acquire_write_permit
from rotator.engine.context import Context, log
from rotator.engine.observation.observe import Observation, look_up_key, observe
from rotator.engine.storage.audit import append_audit_event, audit_attention, run_audited
from rotator.errors import RejectedError, RotatorError, ServiceError
from rotator.events import KeyLimitSet, Phase, Result, TargetByokSpending, TargetSpending

_RETRY_AFTER_REJECTION_SECONDS = 3600.0
"""The delay before a rejected or contested limit is set again."""

_MAX_DAILY_REPEATS = 2
"""How often a key is lowered to the same limit in one day, if another writer keeps raising it."""


def set_key_limit(attempt: ActionAttempt, action: SetKeyLimit) -> None:
    """Set a key's spending limit at OpenRouter. This is idempotent, so it takes no claim.

    This waits for the rate limiter, and records a successful write in the fleet's limit history.
    After a rejection or a contested limit, the retry is due in an hour.

    Raises:
        ActionFailedError: the request failed, another writer keeps raising the limit, or the
            target's settings changed during the wait for the rate limiter.
    """
    limit = action.limit
    if _is_limit_contested(attempt, action):
        assert limit.amount is not None  # Only a lower limit can be contested.
        detail = (
            f"another writer keeps raising the limit above {format_exact_money(limit.amount)}; "
            "check for another rotator with different settings"
        )
        raise ActionFailedError(
            Reason.LIMIT_NOT_SET, detail, retry_after=_RETRY_AFTER_REJECTION_SECONDS
        )
    acquire_write_permit(attempt)
    attempt.require_not_removed()
    target = attempt.snapshot.target
    # Checked after the wait, or an outdated limit could overwrite one that a command has just set.
    if attempt.context.refresh_target(target) != target:
        raise ActionFailedError(Reason.READ_STALE, is_expected=True)
    event = attempt.build_intent(
        KeyLimitSet,
        "limit",
        key_hash=action.key,
        limit=limit.amount,
        limit_reset=limit.reset,
        include_byok_in_limit=limit.include_byok,
    )
    attempt.changed_keys = (*attempt.changed_keys, action.key)
    issuer = attempt.context.issuer
    try:
        run_audited(attempt.context, event, lambda: issuer.set_limit(action.key, limit))
    except ServiceError as error:
        is_rejected = isinstance(error, RejectedError)
        retry_after = _RETRY_AFTER_REJECTION_SECONDS if is_rejected else error.retry_after
        raise ActionFailedError(Reason.LIMIT_NOT_SET, str(error), retry_after=retry_after) from None
    now = attempt.context.clock.monotonic()
    attempt.context.fleet.limit_history.record_write(action.key, limit, now)


def record_expected_limits(
    context: Context,
    target: Target,
    limits: Mapping[str, KeyLimit],
    observation: Observation | None = None,
) -> None:
    """Store limits that rotator has just set. `record_accepted_limits` repairs a failure.

    Args:
        observation: the target's latest observation, which saves a read unless it is outdated.
    """
    if not limits:
        return
    with suppress(RotatorError):
        try:
            _write_expected_limits(context, observation or observe(context, target), limits)
        except ActionFailedError:  # another process has written the ledger
            _write_expected_limits(context, observe(context, target), limits)


def record_accepted_limits(context: Context, observation: Observation) -> None:
    """Store the right limits that keys have, if the ledger expects others. A failure is ignored."""
    with suppress(RotatorError):
        # The listing may be older than a limit that another process has set and recorded.
        unrecorded = find_unrecorded_limits(observation.snapshot)
        for key_hash in sorted(unrecorded.keys() - observation.snapshot.lookups.keys()):
            look_up_key(context, observation, key_hash)
        if unrecorded and unrecorded == find_unrecorded_limits(observation.snapshot):
            _write_expected_limits(context, observation, unrecorded)


def _write_expected_limits(
    context: Context, observation: Observation, limits: Mapping[str, KeyLimit]
) -> None:
    ledger = observation.snapshot.observed_ledger.ledger
    if ledger is not None and ledger.claim is None:
        attempt = ActionAttempt.start(context, observation, Reason.LIMIT_DIFFERS)
        lowered = build_configured_entries(observation.snapshot, limits)
        with context.fleet.shutdown.track_change():
            attempt.edit_ledger(RecordExpectedLimits(limits, lowered))


def _is_limit_contested(attempt: ActionAttempt, action: SetKeyLimit) -> bool:
    """Return whether the action lowers a limit that another writer keeps raising again.

    An increase never counts as contested, so that a dispute cannot get requests rejected.

    That is assumed once this process has set the same limit on the key twice within a day.
    """
    key = attempt.snapshot.find_key(action.key)
    amount = action.limit.amount
    current_limit = key.limit if key is not None else None
    lowers = amount is not None and (current_limit is None or current_limit > amount)
    history = attempt.context.fleet.limit_history
    now = attempt.context.clock.monotonic()
    return (
        lowers and history.count_recent_writes(action.key, action.limit, now) >= _MAX_DAILY_REPEATS
    )


def report_limit_warning(attempt: ActionAttempt, edit: RecordLimitWarning) -> None:
    """Record, log and audit that a target is approaching its limit.

    The ledger is written first, so that only the process that wins the check-and-set reports it.

    Raises:
        ActionFailedError, ServiceError: the ledger could not be written.
        AuditUnavailableError: the audit event could not be written.
    """
    attempt.edit_ledger(edit)
    warning = edit.warning
    name = attempt.snapshot.target.name
    log.warning("target %s %s", name, describe_warning(attempt.snapshot, warning, warning.share))
    event = TargetSpending(
        phase=Phase.OUTCOME,
        op=f"{attempt.context.new_id()}/spending",
        target=name,
        reason=str(Reason.LIMIT_NEAR),
        result=Result.FOUND,
        share=warning.share,
        spent=warning.spent,
        limit=get_warned_limit(attempt.snapshot, warning),
        limit_reset=warning.reset,
    )
    append_audit_event(attempt.context, event)


def report_byok_warning(attempt: ActionAttempt, edit: RecordByokWarning) -> None:
    """Record and report that BYOK spending took a target past a limit that does not count BYOK.

    The ledger is written first, so that only the process that wins the check-and-set reports it.

    Raises:
        ActionFailedError, ServiceError: the ledger could not be written.
        AuditUnavailableError: the audit event could not be written.
    """
    attempt.edit_ledger(edit)
    warning = edit.warning
    name = attempt.snapshot.target.name
    log.warning(
        "target %s has spent %s including BYOK, but its limit of %s does not count BYOK: "
        "set `include_byok_in_limit = true` to enforce the limit on both",
        name, format_money(warning.spent), format_exact_money(warning.limit),
    )  # fmt: skip
    event = TargetByokSpending(
        phase=Phase.OUTCOME,
        op=f"{attempt.context.new_id()}/byok_spending",
        target=name,
        reason=str(attempt.reason),
        result=Result.FOUND,
        spent=warning.spent,
        limit=warning.limit,
        limit_reset=warning.reset,
    )
    append_audit_event(attempt.context, event)


def report_lost_limit(attempt: ActionAttempt, edit: MarkLostLimitReported) -> None:
    """Record and report that the served key lacks the limit of an earlier key.

    The ledger is written first, so that only the process that wins the check-and-set reports it.

    Raises:
        ActionFailedError, ServiceError: the ledger could not be written.
        AuditUnavailableError: the audit event could not be written.
    """
    ledger = attempt.snapshot.ledger
    name = attempt.snapshot.target.name
    # The planner has checked both.
    assert ledger.lost_limit is not None
    assert ledger.served is not None
    attempt.edit_ledger(edit)
    message = describe_lost_limit(ledger.lost_limit, ledger.served)
    log.warning("target %s: %s", name, message)
    audit_attention(attempt.context, name, message, key=ledger.served.hash)
