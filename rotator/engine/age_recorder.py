"""Records the oldest working keys of a resync's listing, once a day."""

from datetime import datetime
from functools import partial

from rotator.core.keys.age_records import AgeRecord, adds_evidence, build_age_record
from rotator.core.model.snapshot import MAX_CLOCK_SKEW
from rotator.core.spending.usage import format_period_name
from rotator.engine.context import Context, log
from rotator.engine.observation.key_listing import AccountListing
from rotator.engine.observation.key_owners import find_indexed_owner
from rotator.engine.storage.key_ages import locate_key_ages
from rotator.errors import AuditUnavailableError, ServiceError


def record_key_ages(context: Context, account: AccountListing | None) -> None:
    """Store a listing's record, unless it adds no evidence or may lack keys. Errors are logged."""
    if account is None or not account.is_complete or context.is_stopping():
        return
    at = account.started_at
    record = build_age_record(account.keys.values(), at, partial(find_indexed_owner, context))

    def append(records: tuple[AgeRecord, ...], now: datetime) -> tuple[AgeRecord, ...] | None:
        # With a wrong local clock, the record would vouch for another day.
        is_skewed = abs(context.clock.now() - now) > MAX_CLOCK_SKEW
        if is_skewed or not adds_evidence(record, records):
            return None
        return *records, record

    try:
        locate_key_ages(format_period_name("monthly", at), partial(log.error, "%s")).update(
            context, append
        )
    except (ServiceError, AuditUnavailableError) as error:
        log.warning("failed to record the ages of the account's keys, will retry: %s", error)
