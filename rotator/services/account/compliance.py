"""Checks the keys of a past period against a maximum age, for ``keys --older-than --since``."""

from __future__ import annotations

from datetime import datetime, timedelta

from rotator.config import Config
from rotator.core.formatting import format_age
from rotator.core.keys.age_records import build_age_record
from rotator.core.keys.compliance import ComplianceReport, assess_compliance
from rotator.core.keys.owner import UNKNOWN_OWNER
from rotator.core.model.snapshot import MAX_CLOCK_SKEW
from rotator.engine.storage.key_ages import read_key_ages
from rotator.errors import OperatorActionRequiredError
from rotator.services.account.keys import KeyListEntry, list_keys_with_owners
from rotator.services.common.clock import current_time
from rotator.services.common.connection import Caller, open_runtime
from rotator.wiring.mode import Mode

MAX_PERIOD = timedelta(days=3660)
"""The longest period, because each month costs a request to the store."""


def check_compliance(
    config: Config,
    caller: Caller,
    *,
    max_age: timedelta,
    period: timedelta,
) -> tuple[list[KeyListEntry], ComplianceReport]:
    """Return a complete listing, and the report of the period that ends with it. Changes nothing.

    Raises:
        ServiceError: the keys could not be listed, or the records could not be read.
        OperatorActionRequiredError: this machine's clock is wrong.
    """
    with open_runtime(config, Mode.KEYS, caller) as runtime:
        entries = list_keys_with_owners(runtime, caller, may_skip=False)
        now = current_time()
        _require_correct_clock(now, runtime.issuer.current_time())
        start = now - period
        # A record can cover up to `max_age` after it.
        stored = read_key_ages(runtime.ledgers, start - min(max_age, MAX_PERIOD), now, caller.warn)
    owners = {entry.key.hash: entry.owner or UNKNOWN_OWNER for entry in entries}
    keys = [entry.key for entry in entries]
    current = build_age_record(keys, now, lambda key: owners[key.hash], max_keys=len(keys))
    return entries, assess_compliance(stored, current, max_age, start)


def _require_correct_clock(now: datetime, openrouter_time: datetime | None) -> None:
    """Refuse a verdict that would cover another period, and might understate each key's age."""
    if openrouter_time is not None and (skew := abs(now - openrouter_time)) > MAX_CLOCK_SKEW:
        raise OperatorActionRequiredError(
            "cannot check the period, because this machine's clock differs from OpenRouter's by "
            f"{format_age(skew.total_seconds())}: synchronize the clock, and run this command again"
        )
