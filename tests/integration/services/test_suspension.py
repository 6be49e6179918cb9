"""The suspension service, called without the command line."""

import pytest

from rotator.core.model.outcome import ResultCode
from rotator.sandbox.faults import Fault, FaultKind
from rotator.services.common.connection import Caller
from rotator.services.common.errors import CancelledError
from rotator.services.customers.changes import MassStop, select_customers
from rotator.services.customers.suspension import SuspensionRequest, suspend_customers
from rotator.services.customers.update import CustomerUpdateRequest, update_customers
from tests.support.scenarios.customers import GROUP, key_of, patch
from tests.support.stand import Stand

CUSTOMERS = ("acme", "beta", "gamma", "delta")
CALLER = Caller(warn=lambda _: None)


def unexpected_confirmation(mass_stop):
    pytest.fail(f"asked to confirm {mass_stop}")


@pytest.fixture
def stand(stand: Stand) -> Stand:
    """Four customers with keys. Stopping all of them needs a confirmation."""
    stand.write([], more=GROUP + "max_ended = 3\n")
    config = stand.config()
    customers = select_customers(config, CUSTOMERS)
    request = CustomerUpdateRequest(customers, {"state": "active"}, add=True)
    update_customers(config, request, CALLER, unexpected_confirmation)
    return stand


def suspend(stand, *ids, confirm=unexpected_confirmation):
    config = stand.config()
    request = SuspensionRequest(select_customers(config, ids))
    return suspend_customers(config, request, CALLER, confirm).outcomes


def disabled_customers(stand):
    return [customer for customer in CUSTOMERS if key_of(stand, customer)["disabled"]]


def suspended_in_list(stand):
    customers = stand.sandbox.vault.read("customers")["data"]
    return [customer for customer in CUSTOMERS if customers[customer]["state"] == "suspended"]


def reconcile_customer(stand, customer):
    """Make the customer's key match the customer list, without changing a setting."""
    config = stand.config()
    request = CustomerUpdateRequest(select_customers(config, [customer]), {})
    update_customers(config, request, CALLER, unexpected_confirmation)


def test_keys_are_disabled_and_the_customer_list_decides_from_then_on(stand):
    (outcome,) = suspend(stand, "acme")
    assert (outcome.name, outcome.verdict) == ("customers/acme", ResultCode.DONE)
    assert disabled_customers(stand) == ["acme"]
    assert suspended_in_list(stand) == ["acme"]

    patch(stand, acme={"state": "active"})
    reconcile_customer(stand, "acme")
    assert disabled_customers(stand) == []


def test_a_declined_confirmation_changes_nothing(stand):
    before, prompts = stand.state(), []

    def decline(mass_stop):
        prompts.append(mass_stop)
        return False

    with pytest.raises(CancelledError):
        suspend(stand, *CUSTOMERS, confirm=decline)
    assert prompts == [MassStop(stopped=CUSTOMERS, total=4)]
    assert stand.state() == before


def test_a_confirmed_mass_stop_suspends_all_customers(stand):
    suspend(stand, *CUSTOMERS, confirm=lambda _: True)
    assert disabled_customers(stand) == [*CUSTOMERS]
    assert suspended_in_list(stand) == [*CUSTOMERS]


def test_keys_are_disabled_and_stay_disabled_if_the_list_cannot_be_written(stand):
    path = "/v1/secret/data/customers"
    stand.sandbox.faults.add(
        Fault(api="vault", path=path, method="POST", kind=FaultKind.ERROR, status=403, count=None)
    )
    (outcome,) = suspend(stand, "acme")
    assert outcome.verdict is ResultCode.ATTENTION
    assert "the customer list was not updated" in outcome.detail
    assert disabled_customers(stand) == ["acme"]
    assert suspended_in_list(stand) == []

    stand.sandbox.faults.clear()
    reconcile_customer(stand, "acme")
    assert disabled_customers(stand) == ["acme"]


def test_a_customer_whose_id_is_the_name_of_the_group_can_be_suspended(stand):
    patch(stand, customers={})
    reconcile_customer(stand, "customers/customers")
    (outcome,) = suspend(stand, "customers")
    assert (outcome.name, outcome.verdict) == ("customers/customers", ResultCode.DONE)
    assert key_of(stand, "customers")["disabled"]
    assert disabled_customers(stand) == []
