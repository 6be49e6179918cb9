"""What each route of the API does. A handler blocks its thread until its change is in effect."""

import logging
from collections.abc import Collection
from copy import replace
from datetime import UTC, datetime, timedelta
from heapq import nsmallest
from typing import Any

from rotator.core.customers.credit import compute_unspent_credit
from rotator.core.customers.group import Group
from rotator.core.customers.receipts import Payment, PaymentKind
from rotator.core.customers.requests import CustomerRequest, RefusalError
from rotator.core.customers.scheduled_settings import utc_midnight
from rotator.core.formatting import short_hash
from rotator.core.planner.reported_leaks import find_reported_key
from rotator.core.target import CustomerRef
from rotator.daemon.controller.state import DaemonState, require_context
from rotator.daemon.customer_wakeup import CustomerWakeup
from rotator.daemon.customer_writer import CustomerWriter
from rotator.engine.customers.keys import look_up_spending, read_served_key
from rotator.engine.observation.ledgers import read_ledger
from rotator.structs import Frozen
from rotator.web.api import schemas
from rotator.web.api.customer import describe_customer, find_settings
from rotator.web.api.routes import Route

_log = logging.getLogger(__name__)

_READ_SECONDS = 3.0
WRITE_SECONDS = 10.0
_FIRST_POLL_SECONDS = 0.005
_MAX_POLL_SECONDS = 0.2
_PAYMENT_KINDS: dict[type, PaymentKind] = {
    schemas.Credit: "credit",
    schemas.Refund: "refund",
    schemas.Refill: "refill",
}


class _Call(Frozen):
    """A request's group and customer, and the monotonic time until which it may wait.

    Unless it `concerns_limit`, the request is in effect even while the key has only an advance.
    """

    group: Group
    customer: CustomerRef
    deadline: float
    concerns_limit: bool = True


class ApiHandlers:
    """Serves the routes for the groups that the token can reach. Any thread may call `handle`."""

    def __init__(
        self,
        state: DaemonState,
        groups: Collection[str],
        wakeup: CustomerWakeup,
        writer: CustomerWriter,
    ) -> None:
        self._state = state
        self._groups = groups
        self._wakeup = wakeup
        self._writer = writer

    def handle(self, route: Route, customer: CustomerRef, parsed: schemas.Input) -> Frozen:
        """Return the body of the response.

        Raises:
            RefusalError: nothing was changed.
            RotatorError, TimeoutError: a change may be saved.
        """
        state = self._state
        group = next((group for group in state.config.groups if group.name == customer.group), None)
        if group is None or group.name not in self._groups:
            raise RefusalError("not_found", "http.api.groups has no such group")
        is_loaded = len(state.find_customer_lists(group.name)) == len(group.members)
        is_from_memory = route.method == "GET" and route.output is not schemas.Key
        if not is_loaded or not (is_from_memory or state.may_act()):
            raise RefusalError("unavailable", "rotator is starting, or cannot reach its store")
        if route.method != "GET" and not group.is_primary:
            raise RefusalError("invalid_request", "this group has second keys, which are read-only")
        seconds = _READ_SECONDS if route.method == "GET" else WRITE_SECONDS
        call = _Call(group, customer, state.clock.monotonic() + seconds)
        match parsed:
            case schemas.PageQuery():
                return self._list(call, parsed)
            case schemas.KeyReplacement():
                return self._replace_key(replace(call, concerns_limit=False), parsed.key_hash)
            case schemas.NewCustomer():
                call = replace(call, customer=CustomerRef(group.name, parsed.id))
                return self._change(call, parsed)
            case _ if route.method != "GET":
                return self._change(call, parsed)
        return self._read_key(call) if route.output is schemas.Key else self._read(call)

    def _list(self, call: _Call, query: schemas.PageQuery) -> schemas.Page:
        self._refresh(call)
        lists = self._state.find_customer_lists(call.group.name)
        later = {name for own in lists for name in own.roster.customers if name > query.after}
        names = nsmallest(query.limit, later)
        data = [describe_customer(self._state, call.group, name) for name in names]
        return schemas.Page(data, len(later) > query.limit)

    def _read(self, call: _Call) -> schemas.Customer:
        self._require_customer(call)
        return self._await_effect(call, 0)

    def _read_key(self, call: _Call) -> schemas.Key:
        name = str(call.customer)
        for is_last in (False, True):
            target = self._state.registry.find_configured([name])
            if target and (key := read_served_key(require_context(self._state), target)):
                fields = {"target": name, "key": short_hash(key.sha256())}
                _log.info("the API has returned a customer's key", extra=fields)
                return schemas.Key(key.reveal(), key.sha256())
            if not is_last:  # The customer may be new, or may just have been resumed.
                self._read(call)
        raise RefusalError("no_key", "the customer is not active, or has no key of its own yet")

    def _replace_key(self, call: _Call, key_hash: str) -> schemas.Customer:
        self._require_customer(call)
        target = self._state.registry.find_configured([str(call.customer)])
        ledger = target and read_ledger(require_context(self._state).ledgers, target.name)
        keys = (*ledger.list_tracked_keys(), *ledger.deleted) if ledger else ()
        is_known = any(key.hash.startswith(key_hash) for key in keys)
        if not (target and ledger and (is_known or key_hash[:12] == target.leaked_key)):
            raise RefusalError("unknown_key", "the customer has had no such key")
        # An entry has one report, so a late repetition must not replace a report that is waiting.
        if find_reported_key(replace(target, leaked_key=key_hash), ledger) is None:
            return self._await_effect(call, 0)
        request = CustomerRequest(
            customer_id=call.customer.customer_id, fields={"leaked": key_hash}
        )
        return self._save(call, request)

    def _change(self, call: _Call, body: schemas.Input) -> schemas.Customer:
        state, group, customer = self._state, call.group, call.customer
        request = _build_request(customer.customer_id, body)
        if request.is_new:
            return self._save(call, request)
        if find_settings(state, customer) is None:
            self._refresh(call)  # Another process may have added the customer.
        before = find_settings(state, customer)
        target = state.find_serving_target(customer)
        if request.payment and target and target.name != str(customer):
            raise RefusalError("needs_operator", "another group serves the customer's key")
        # Other changes do not depend on OpenRouter, so they are saved during its outages too.
        has_credit = before is not None and compute_unspent_credit(group, before) > 0
        sets_limit = bool(request.fields.keys() & {"plan", "limit_usd"})
        may_erase_credit = has_credit and (sets_limit or "next_plan" in request.fields)
        if target and (request.payment or may_erase_credit):
            request = replace(request, snapshot=look_up_spending(require_context(state), target))
        return self._save(
            replace(call, concerns_limit=bool(sets_limit or request.payment)), request
        )

    def _save(self, call: _Call, request: CustomerRequest) -> schemas.Customer:
        seconds = call.deadline - self._state.clock.monotonic()
        return self._await_effect(
            call, self._writer.write(call.group, request, seconds).list_version
        )

    def _refresh(self, call: _Call) -> bool:
        """Wait until other processes' changes are known, and return whether that has succeeded."""
        result = self._wakeup.refresh(call.customer)
        try:
            return result.result(call.deadline - self._state.clock.monotonic())
        except TimeoutError:
            return False

    def _require_customer(self, call: _Call) -> None:
        is_current = self._refresh(call)
        if find_settings(self._state, call.customer) is None:
            if not is_current:
                raise RefusalError(
                    "unavailable", "rotator cannot read the list: repeat the request"
                )
            raise RefusalError("unknown_customer", "the group has no such customer")

    def _await_effect(self, call: _Call, list_version: int) -> schemas.Customer:
        state = self._state
        pause = _FIRST_POLL_SECONDS
        while self._wakeup.request(call.customer, list_version):
            if state.clock.monotonic() >= call.deadline or state.stop.wait(pause):
                break
            pause = min(1.3 * pause, _MAX_POLL_SECONDS)
        name = call.customer.customer_id
        return describe_customer(
            state, call.group, name, list_version, awaits_remainder=call.concerns_limit
        )


def _build_request(customer_id: str, body: schemas.Input) -> CustomerRequest:
    fields: dict[str, Any] = body.get_given_fields()
    if fields.get("ends_at"):
        fields["ends_at"] = _round_up_to_midnight(fields["ends_at"])
    if change := fields.get("next_plan"):
        fields["next_plan"] = {"plan": change.plan, "at": _round_up_to_midnight(change.at)}
    payment = None
    given_id = fields.pop("id", "")
    if kind := _PAYMENT_KINDS.get(type(body)):
        terms = fields.pop("amount_usd", None), fields.pop("expires", None), fields.get("plan")
        payment = Payment(given_id, kind, *terms)
    return CustomerRequest(
        customer_id=customer_id,
        discards_credit=fields.pop("discard_credit", False),
        fields=fields,
        is_new=isinstance(body, schemas.NewCustomer),
        payment=payment,
    )


def _round_up_to_midnight(time: datetime) -> datetime:
    """Return the next midnight UTC, because schedules have days, and paid time must not be lost."""
    # Seconds that were taken for milliseconds give 1970, which would end the customer immediately.
    if not 2000 <= time.year < 2400:
        raise RefusalError("invalid_request", "a time must be between the years 2000 and 2399")
    return utc_midnight((time.astimezone(UTC) + timedelta(days=1, microseconds=-1)).date())
