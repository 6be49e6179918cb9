"""Tells the operator which of another installation's keys a command leaves working."""

from copy import replace

from rotator.core.keys.model import find_invalid_reason
from rotator.core.ledger.model import Ledger
from rotator.core.ledger.returned_keys import list_returned_keys
from rotator.core.model.borrowing import describe_borrowed_keys
from rotator.core.model.outcome import Outcome, ResultCode
from rotator.core.reasons import Reason
from rotator.engine.context import Context
from rotator.errors import ServiceError


def describe_working_keys(context: Context, ledger: Ledger) -> str:
    """Name the target's present and former borrowed keys that may still work, or return ""."""
    return describe_borrowed_keys(find_working_keys(context, ledger))


def find_working_keys(context: Context, ledger: Ledger) -> tuple[str, ...]:
    """Return the hashes of the target's present and former borrowed keys that may still work."""

    def may_work(key_hash: str) -> bool:
        try:
            return find_invalid_reason(context.issuer.get(key_hash), context.clock.now()) is None
        except ServiceError:
            return True

    hashes = [key for key in list_returned_keys(ledger) if not ledger.tracks_key(key)]
    if ledger.served is not None and ledger.served.is_read_only:
        hashes.append(ledger.served.hash)
    return tuple(filter(may_work, hashes))


def require_all_keys_stopped(context: Context, outcome: Outcome) -> Outcome:
    """Return a stop's outcome as needing attention, if a borrowed key still works.

    A copy is exempt, because it is meant to leave the original's keys alone.
    """
    is_stopped = outcome.reason in (Reason.SUSPENDED, Reason.ENDED)
    if outcome.is_success and is_stopped and outcome.working_keys and not context.identity.is_copy:
        detail = (
            f"the customer is {outcome.reason}, but {describe_borrowed_keys(outcome.working_keys)}"
        )
        return replace(outcome, verdict=ResultCode.ATTENTION, detail=detail)
    return outcome
