"""The safeguard `max_ended`, which defers stops and reports of leaked keys if there are too many.

A write that stops several customers may be a wrong import. A write that stops one is routine for a
billing service, so it gets a second chance, with a threshold that may be higher.
"""

from collections.abc import Collection, Iterable, Mapping
from copy import replace
from datetime import UTC, datetime, timedelta
from typing import Any

from rotator.core.customers.roster import Roster
from rotator.core.customers.scheduled_settings import upcoming_changes
from rotator.core.customers.settings import Customer, LeakReport, parse_leaked_key
from rotator.core.target import AccessState, SafetyThreshold
from rotator.structs import Frozen

_DAY = timedelta(days=1)
LONG_AGO = datetime.min.replace(tzinfo=UTC)


class Safeguard(Frozen):
    """What one sync may apply.

    Attributes:
        window_start: earlier stops and reports do not count.
        max_customers: the threshold for a write that affects several customers.
        max_single: the threshold for a write that affects one customer.
        single_ids: the customers who are known to come from such a write.
    """

    now: datetime
    window_start: datetime
    max_customers: float
    max_single: float
    single_ids: Collection[str]

    def apply_stops(
        self, before: Roster, customers: dict[str, Customer], stops: Mapping[str, Customer]
    ) -> tuple[str, ...]:
        """Apply the stops to `customers` unless there are too many, and return the deferred ids."""
        if not stops:
            return ()
        recent = [
            customer
            for customer in before.customers.values()
            if (customer.stopped_at or LONG_AGO) > self.window_start
        ]
        # Try suspensions and ends alone first, so that deferred limit reductions do not block them.
        for batch in (select_deactivations(stops), stops):
            if len(recent) + len(batch) <= self.max_customers:
                customers.update(batch)
        recent += (stop for name, stop in stops.items() if customers[name] is stop)
        for name in self._select_single(stops):
            # Counted apart, so that cancellations for the month's end cannot defer a suspension.
            kinds = [*map(self._is_scheduled, recent)]
            has_room = kinds.count(self._is_scheduled(stops[name])) < self.max_single
            if has_room and customers[name] is not stops[name]:
                customers[name] = stops[name]
                recent.append(stops[name])
        return tuple(name for name, stop in stops.items() if customers[name] is not stop)

    def accept_leak_reports(
        self, customers: dict[str, Customer], fields: Mapping[str, Any], exempt_ids: Collection[str]
    ) -> tuple[str, ...]:
        """Record new reports in `customers` unless there are too many, and return the deferred ids.

        Reports are counted apart from stops, so that visitors cannot defer a suspension.
        """
        recent: set[str] = set()
        new: dict[str, str] = {}
        for name, customer in customers.items():
            if (accepted := customer.leaked) is not None and accepted.at > self.window_start:
                recent.add(name)
            key = parse_leaked_key(fields.get(name, {}))
            if key is not None and (accepted is None or accepted.key != key):
                new[name] = key
        # A customer who is already counted may have lost the new key, and does not wait for others.
        deferred = new.keys() - recent - {*exempt_ids}
        if len(recent | deferred) <= self.max_customers:
            deferred = set()
        for name in self._select_single(deferred):
            if len(recent) < self.max_single:
                recent.add(name)
                deferred.remove(name)
        for name in new.keys() - deferred:
            customers[name] = replace(customers[name], leaked=LeakReport(new[name], self.now))
        return tuple(sorted(deferred))

    def _select_single(self, ids: Collection[str]) -> list[str]:
        return [*ids] if len(ids) == 1 else [name for name in self.single_ids if name in ids]

    def _is_scheduled(self, stopped: Customer) -> bool:
        is_active = stopped.access is AccessState.ACTIVE
        return is_active and bool(upcoming_changes(stopped.schedules, self.now))


def build_safeguard(
    max_ended: SafetyThreshold, roster: Roster, now: datetime, single_ids: Collection[str]
) -> Safeguard:
    """Return the thresholds for a list's customers.

    Ended customers stay in the list, so a small share of all entries can exceed the number of
    current customers. Such a share therefore allows at most half of those.
    """
    max_customers = max_ended.get_max_affected(len(roster.customers))
    max_single = max(max_customers, max_ended.min_single)
    if max_ended.share is not None and max_ended.share < 0.5:
        current = sum(
            customer.access is not AccessState.ENDED or now - customer.since < _DAY
            for customer in roster.customers.values()
        )
        half = max(SafetyThreshold.MIN_COUNT, current // 2)
        max_customers = min(max_customers, half)
        max_single = min(max_single, half)
    window_start = max(now - _DAY, roster.released_at or LONG_AGO)
    return Safeguard(now, window_start, max_customers, max_single, single_ids)


def import_leak_reports(
    customers: dict[str, Customer], fields: Mapping[str, Any], new_ids: Iterable[str], now: datetime
) -> None:
    """Record the reports of customers who are new to the roster, as too old to count.

    A report stays in the list for good, so a group that is added later finds many old ones.
    """
    for name in new_ids:
        if (key := parse_leaked_key(fields[name])) is not None:
            customers[name] = replace(customers[name], leaked=LeakReport(key, now - _DAY))


def select_deactivations(stops: Mapping[str, Customer]) -> dict[str, Customer]:
    return {name: stop for name, stop in stops.items() if stop.access is not AccessState.ACTIVE}
