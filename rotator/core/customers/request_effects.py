"""What a backend's request does to a customer's list entry and roster record.

The request is evaluated by the sync itself, so that it is valid exactly if the entry would be.
"""

from collections.abc import Mapping
from contextlib import suppress
from copy import replace
from datetime import datetime
from typing import Any

from rotator.core.customers.credit import (
    NEVER,
    compute_discarded_credit,
    compute_spent,
    compute_unspent_credit,
    find_early_credit_end,
    sum_spending,
)
from rotator.core.customers.group import Group
from rotator.core.customers.payments import compute_payment
from rotator.core.customers.receipts import (
    RECEIPTS_FIELD,
    Payment,
    read_listed_receipts,
    select_recent_receipts,
)
from rotator.core.customers.requests import CustomerRequest, RefusalError, build_settings
from rotator.core.customers.roster import Roster, SyncResult
from rotator.core.customers.scheduled_settings import evaluate_schedule, replace_current_value
from rotator.core.customers.settings import (
    Customer,
    InvalidSettingError,
    LimitIncrease,
    merge_settings,
    try_parse_settings,
)
from rotator.core.customers.sync import get_limit_settings, sync_roster
from rotator.core.formatting import format_exact_money
from rotator.core.keys.model import MAX_LIMIT_USD, get_limit_period_start
from rotator.core.target import NEVER_RESETS, STOPPED_STATES, AccessState
from rotator.structs import Frozen


class CustomerRecords(Frozen):
    """A customer's list entry, and the roster's record, which is None for a new customer."""

    entry: Any
    stored: Customer | None


def is_repeated(payment: Payment, records: CustomerRecords, now: datetime) -> bool:
    """Return whether a payment has counted. Raises `RefusalError` if another one had its id."""
    stored = select_recent_receipts(records.stored and records.stored.receipts, now)
    receipt = (read_listed_receipts(records.entry, now) | stored).get(payment.id_digest)
    if receipt is not None and receipt[0] != payment.build_receipt(now)[0]:
        raise RefusalError("id_reused", "this id was already used with other parameters")
    return receipt is not None


class RequestEvaluation(Frozen):
    """One request, applied to the customer's current records."""

    group: Group
    request: CustomerRequest
    records: CustomerRecords
    now: datetime

    def apply(self) -> tuple[CustomerRecords, Customer]:
        """Return the records to write, and the customer that a sync will make of them.

        Raises:
            RefusalError: the request is invalid for this customer, or would erase paid credit.
        """
        group, request, now = self.group, self.request, self.now
        name, payment = request.customer_id, request.payment
        if payment and payment.plan and payment.expires != "never":
            raise RefusalError("invalid_request", 'with a plan, expires must be "never"')
        old = self._sync(self.records.entry).roster.customers.get(name)
        old = old or Customer(AccessState.ACTIVE, now)
        settings = build_settings(group, old, request.fields, now)
        records, new = self._write_settings(self.records.entry, settings)
        lost = compute_discarded_credit(group, name, old, new, request.snapshot, now)
        lost += self._find_dropped_balance(old, records.entry)
        if payment is not None:
            spent = self._get_current_spending(new)
            limit = compute_payment(group, new, payment, spent, now)
            if isinstance(limit, float):
                lost += compute_unspent_credit(group, new, spent) if payment.kind == "refill" else 0
                records, new = self._write_balance(records.entry, payment, limit)
            else:
                records, new = self._write_increase(new, payment, limit)
            if payment.kind != "refund" and find_early_credit_end(group, name, new, now) < NEVER:
                lost += payment.amount or 0.0
        if lost and not (request.discards_credit or request.is_new):
            raise RefusalError(
                "credit_would_be_lost",
                f"this would erase {format_exact_money(lost)} of unspent paid credit, now or at a "
                "scheduled change of plan",
            )
        return records, new

    def _get_current_spending(self, customer: Customer) -> float | None:
        snapshot = self.request.snapshot
        period_start = get_limit_period_start(self.group.resolve_period(customer), self.now)
        if snapshot is not None and snapshot.earliest_now < period_start:
            raise RefusalError("unavailable", "the limit has just been reset: repeat the request")
        return compute_spent(self.group, customer, snapshot)

    def _has_prepaid_step(self, plan: Any) -> bool:
        """Return whether a raw `plan` setting is prepaid now or later. A past balance is gone."""
        with suppress(InvalidSettingError):
            current = evaluate_schedule("plan", str(plan), self.now)
            plan = replace_current_value("plan", current, {"plan": str(plan)}, self.now)
        return self.group.includes_prepaid_plan(plan)

    def _sync(
        self, entry: Any, increases: Mapping[str, LimitIncrease | None] | None = None
    ) -> SyncResult:
        """Sync only this customer. A deferred stop counts as applied, so that it is not undone."""
        name, stored = self.request.customer_id, self.records.stored
        spending = self.request.snapshot and sum_spending(self.request.snapshot)
        return sync_roster(
            self.group,
            Roster({name: stored} if stored else {}),
            {name: entry},
            self.now,
            release_deferred=True,
            limit_increases=increases,
            spent={name: spending} if spending else None,
        )

    def _require_valid(self, result: SyncResult, *, sets_limit: bool) -> Customer:
        customer = result.roster.customers.get(self.request.customer_id)
        if result.errors and self._sync(self.records.entry).errors:
            message = "the customer's entry in the list is invalid; rotator's log has the error"
            raise RefusalError("needs_operator", message)
        # The request's other values have been validated already.
        if result.errors or not customer or (sets_limit and self.group.is_reduced_by_cap(customer)):
            cap = format_exact_money(self.group.max_limit or MAX_LIMIT_USD)
            message = f"the limit would exceed max_limit, which is {cap}; amounts are US dollars"
            raise RefusalError("above_max_limit", message)
        return customer

    def _write_settings(
        self, entry: Any, settings: Mapping[str, Any]
    ) -> tuple[CustomerRecords, Customer]:
        if settings:
            entry = merge_settings(entry, settings, self._has_prepaid_step)
        result = self._sync(entry)
        fields = self.request.fields
        # These take effect even if the entry is invalid.
        is_stop = fields.keys() == {"state"} and fields["state"] in STOPPED_STATES
        if is_stop or "leaked" in fields:
            result = replace(result, errors={})
        customer = self._require_valid(result, sets_limit="limit" in settings)
        return replace(self.records, entry=entry), customer

    def _write_balance(
        self, entry: Any, payment: Payment, limit: float
    ) -> tuple[CustomerRecords, Customer]:
        receipts = read_listed_receipts(entry, self.now)
        receipts[payment.id_digest] = payment.build_receipt(self.now)
        return self._write_settings(entry, {"limit": limit, RECEIPTS_FIELD: receipts})

    def _write_increase(
        self, listed: Customer, payment: Payment, increase: LimitIncrease | None
    ) -> tuple[CustomerRecords, Customer]:
        # Without the entry, because writing the roster must not apply a deferred change.
        result = self._sync({}, {self.request.customer_id: increase})
        new = self._require_valid(result, sets_limit=False)
        if get_limit_settings(new) != get_limit_settings(listed):
            raise RefusalError("needs_operator", "a change of the customer's limit is deferred")
        receipts = {**new.receipts, payment.id_digest: payment.build_receipt(self.now)}
        new = replace(new, receipts=receipts)
        return replace(self.records, stored=new), new

    def _find_dropped_balance(self, old: Customer, entry: Any) -> float:
        """Return what the entry has lost of a balance that waited for a scheduled prepaid plan."""
        group = self.group
        limit = (try_parse_settings(self.records.entry) or {}).get("limit")
        is_waiting = not group.is_prepaid(old) and self._has_prepaid_step(old.schedules.get("plan"))
        is_dropped = "limit" not in (try_parse_settings(entry) or {})
        if not (is_waiting and is_dropped and isinstance(limit, int | float)):
            return 0.0
        spent = compute_spent(group, replace(old, limit_reset=NEVER_RESETS), self.request.snapshot)
        return max(0.0, limit - (spent or 0.0))
