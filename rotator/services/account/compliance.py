"""Checks the keys of a past period against a maximum age, for ``keys --older-than --since``."""

from datetime import UTC, date, datetime, time, timedelta

from rotator.config import Config
from rotator.core.formatting import format_age
from rotator.core.keys.age_records import build_age_record
from rotator.core.keys.compliance import ComplianceReport, assess_compliance
from rotator.core.keys.owner import UNKNOWN_OWNER
from rotator.core.model.snapshot import MAX_CLOCK_SKEW
from rotator.engine.installation import read_installation
from rotator.engine.storage.key_ages import read_key_ages
from rotator.errors import OperatorActionRequiredError
from rotator.services.account.keys import KeyListEntry, list_keys_with_owners
from rotator.services.common.clock import current_time
from rotator.services.common.connection import Caller, open_runtime
from rotator.services.common.errors import InvalidRequestError
from rotator.structs import Frozen
from rotator.wiring.mode import Mode

MAX_PERIOD = timedelta(days=3660)
"""How far back a period can begin, because each month costs a request to the store."""


class ComplianceCheck(Frozen):
    """A period's report, with what identifies its origin.

    Attributes:
        entries: the account's keys at `checked_at`.
        installation: the installation's ID, or None before its first run.
    """

    report: ComplianceReport
    entries: list[KeyListEntry]
    instance: str
    installation: str | None
    checked_at: datetime


def check_compliance(
    config: Config,
    caller: Caller,
    *,
    max_age: timedelta,
    since: date | timedelta,
    until: date | None,
) -> ComplianceCheck:
    """Assess a period by its records and a complete listing. Changes nothing.

    Args:
        since: the period's first UTC day, or its length.
        until: the period's last UTC day. The period ends now if that is today or None.

    Raises:
        InvalidRequestError: the period is in the future, reversed or too long ago.
        ServiceError: the keys could not be listed, or the records could not be read.
        OperatorActionRequiredError: this machine's clock is wrong.
    """
    _resolve_period(since, until, current_time())  # refuses a wrong period before any request
    with open_runtime(config, Mode.KEYS, caller) as runtime:
        entries = list_keys_with_owners(runtime, caller, may_skip=False)
        now = current_time()
        _require_correct_clock(now, runtime.issuer.current_time())
        start, end = _resolve_period(since, until, now)
        installation = read_installation(runtime.ledgers)
        # A record can cover up to `max_age` after it.
        stored = read_key_ages(runtime.ledgers, start - min(max_age, MAX_PERIOD), now, caller.warn)
    owners = {entry.key.hash: entry.owner or UNKNOWN_OWNER for entry in entries}
    keys = [entry.key for entry in entries]
    current = build_age_record(keys, now, lambda key: owners[key.hash], max_keys=len(keys))
    report = assess_compliance(stored, current, max_age, start, end)
    installation_id = installation.id if installation else None
    return ComplianceCheck(report, entries, config.instance, installation_id, now)


def _resolve_period(
    since: date | timedelta, until: date | None, now: datetime
) -> tuple[datetime, datetime]:
    """Return the first and the last moment of a period."""
    today = now.date()
    earliest = today - MAX_PERIOD
    for option, day in (("--since", since), ("--until", until)):
        if isinstance(day, date) and not earliest <= day <= today:
            problem = "in the future" if day > today else "too long ago"
            raise InvalidRequestError(
                f"{option} {day} is {problem}: choose a day from {earliest} to {today} (UTC)"
            )
    end = now
    if until is not None and until < today:
        end = datetime.combine(until, time.max, UTC)
    if isinstance(since, timedelta):
        return (now if end == now else end + timedelta.resolution) - since, end
    if since > end.date():
        raise InvalidRequestError(f"--since {since} is after --until {until}: swap the dates")
    return datetime.combine(since, time.min, UTC), end


def _require_correct_clock(now: datetime, openrouter_time: datetime | None) -> None:
    """Refuse a verdict that would cover another period, and might understate each key's age."""
    if openrouter_time is not None and (skew := abs(now - openrouter_time)) > MAX_CLOCK_SKEW:
        raise OperatorActionRequiredError(
            "cannot check the period, because this machine's clock differs from OpenRouter's by "
            f"{format_age(skew.total_seconds())}: synchronize the clock, and run this command again"
        )
