"""What `spend` needs beside a period's amounts: the subscriptions, or why there is no report."""

from collections.abc import Callable
from collections.abc import Set as AbstractSet
from datetime import UTC, datetime, timedelta

from rotator.core.customers.month_ends import Subscription, Subscriptions
from rotator.core.formatting import format_names
from rotator.core.keys.model import RESET_LAG, get_limit_period_end, get_limit_period_start
from rotator.core.spending.usage import PeriodLength
from rotator.engine.customers.store import reveal_list_fields, roster_document_name
from rotator.engine.storage.month_ends import read_subscriptions
from rotator.services.common.clock import current_time
from rotator.wiring import Runtime


def read_month(
    runtime: Runtime, start: datetime, spenders: AbstractSet[str], warn: Callable[[str], None]
) -> Subscriptions:
    """Return the subscriptions at a month's end, or the present ones, by the primary target's name."""
    end = _find_end("monthly", start)
    now = current_time()
    at = min(now, end - timedelta.resolution)
    found: dict[str, Subscription] = {}
    unknown = []
    for group in (group for group in runtime.config.groups if group.is_primary):
        for path in group.members:
            roster_name = roster_document_name(group, path)
            listed = reveal_list_fields(runtime.secrets.read(path))
            subscriptions = read_subscriptions(runtime.ledgers, roster_name, listed, at)
            unknown += [path] if subscriptions is None else []
            for customer, subscription in (subscriptions or {}).items():
                # A customer who has moved is in both rosters. `find_customer_list` chooses likewise.
                known = found.get(name := f"{group.name}/{customer}")
                if known is None or (subscription.is_listed and not known.is_listed):
                    found[name] = subscription
    unknown = unknown or sorted(spenders - found.keys())
    if unknown and end <= now:
        warn(
            f"the plans and states of {format_names(unknown)} at the end of {start:%Y-%m} are no "
            "longer known, so their columns are empty, and customers who spent nothing may be missing"
        )
    return found


def explain_missing_report(period: str, now: datetime) -> str:
    """Return why a month, or the last week, has no stored report, and when to ask again."""
    length: PeriodLength = "weekly" if "W" in period else "monthly"
    if length == "weekly":
        end = get_limit_period_start(length, now)
    else:
        end = _find_end(length, datetime.strptime(period, "%Y-%m").replace(tzinfo=UTC))
    missing = f"there is no spend report for {period}"
    if now < end + RESET_LAG:
        when = f"after {end + RESET_LAG:%Y-%m-%d %H:%M} UTC"
        return f"{missing} yet: rotator stores it at its first run or resync {when}. Ask again after that"
    if now < _find_end(length, end):
        return (
            f"{missing} yet: a daemon stores it at its next resync, and `rotator run --once` does "
            f"so now. If the report is then still missing, rotator did not run in {period}"
        )
    return f"{missing}, because rotator did not run in that period or in the next one"


def _find_end(length: PeriodLength, start: datetime) -> datetime:
    end = get_limit_period_end(length, start)
    assert end is not None
    return end
