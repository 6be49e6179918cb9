"""A key that has a part of a configured limit gets the whole of it, even if the limit is removed."""

from copy import replace
from datetime import UTC, datetime

import pytest

from rotator.core.ledger.console_limits import SharedConsoleLimit, find_lowered_limit
from rotator.core.target import AccessState, KeySettings
from rotator.engine.operations.ledger_edits import edit_ledger
from rotator.engine.resync import resync
from tests.support.fakes.faults import Kind, ProcessDeath, nth
from tests.support.samples.builders import HOUR
from tests.unit.engine.customers.button import Customer

APRIL = datetime(2026, 4, 1, tzinfo=UTC)


def with_remainder():
    """Return a customer whose new key has $5 of $50."""
    customer = Customer()
    customer.spend(45)
    customer.wait(5)
    customer.rotate()
    assert customer.limit == 5
    return customer


def before_stop():
    """Return an application whose two keys have spent $45 and $5 of $50."""
    application = Customer(name="app")
    application.spend(45)
    application.rotate()
    application.spend(5)
    return application


def stopped():
    application = before_stop()
    application.run()
    assert application.limit == 5
    return application


def run_after_reset(shop):
    return shop.run(after=APRIL + HOUR - shop.now)


@pytest.mark.parametrize("start", [with_remainder, stopped])
@pytest.mark.parametrize("removed", ["nothing", "limit", "target"])
def test_the_whole_limit_returns_at_the_reset(start, removed):
    shop = start()
    name = shop.target.name
    if removed == "limit":
        shop.change(key=KeySettings())
    elif removed == "target":
        shop.configure()
    shop.run()
    assert shop.limit == 5
    run_after_reset(shop)
    assert shop.limit == 50
    assert find_lowered_limit(shop.harness.ledger(name), shop.served) is None


@pytest.mark.parametrize("start", [with_remainder, stopped])
def test_a_daemon_restores_a_removed_limit_at_its_first_poll_after_the_reset(start):
    shop = start()
    shop.change(key=KeySettings())
    shop.harness.clock.advance(APRIL - HOUR - shop.now)
    shop.wait(55)
    assert shop.limit == 5
    shop.wait(5)
    assert shop.limit == 50


@pytest.mark.parametrize("start", [with_remainder, stopped])
@pytest.mark.parametrize("edit", [0, 20, 80, None])
def test_an_edit_in_the_console_stays(start, edit):
    shop = start()
    shop.change(key=KeySettings())
    shop.edit(edit)
    shop.run()
    run_after_reset(shop)
    assert shop.limit == edit


def test_a_leaked_key_is_not_raised():
    shop = stopped()
    leaked = shop.served
    shop.rotate(compromised=True)
    shop.change(key=KeySettings())
    run_after_reset(shop)
    assert (shop.account._keys[leaked].limit, shop.limit) == (5, 50)


def test_the_last_configured_amount_returns():
    shop = stopped()
    shop.change(key=replace(shop.target.key, limit=46.0))
    shop.run()
    shop.change(key=KeySettings())
    run_after_reset(shop)
    assert shop.limit == 46


def test_a_suspended_customer_gets_the_whole_limit_when_resumed():
    customer = with_remainder()
    customer.change(key=KeySettings(), access=AccessState.SUSPENDED)
    run_after_reset(customer)
    customer.change(access=AccessState.ACTIVE)
    customer.run()
    assert customer.limit == 50


@pytest.mark.parametrize(("kind", "later"), [("monthly", 50), ("prepaid", 40)])
def test_an_advance_is_raised_even_if_the_limit_is_removed_meanwhile(kind, later):
    customer = Customer(kind)
    customer.spend(10)
    customer.press()
    customer.change(key=KeySettings())
    customer.wait(7)
    assert customer.limit == 40
    run_after_reset(customer)
    assert (customer.limit, find_lowered_limit(customer.ledger, customer.served)) == (later, None)


def test_the_remainder_of_a_lifetime_limit_stays():
    customer = Customer("prepaid")
    customer.spend(45)
    customer.wait(5)
    customer.rotate()
    assert find_lowered_limit(customer.ledger, customer.served) is None
    customer.change(key=KeySettings())
    run_after_reset(customer)
    assert customer.limit == 5


def test_the_next_run_records_a_stop_that_a_crash_has_interrupted():
    shop = before_stop()
    shop.harness.clock.advance(HOUR)
    shop.daemon.faults.choose = nth("openrouter.limit", 2, Kind.DIE_AFTER)
    with pytest.raises(ProcessDeath):
        resync(shop.daemon.context, shop.harness.targets)
    shop.run()
    assert find_lowered_limit(shop.ledger, shop.served).whole == 50


def test_a_key_that_the_previous_release_has_lowered_gets_its_entry():
    shop = stopped()
    edit_ledger(shop.daemon.context, shop.target, SharedConsoleLimit())
    shop.run()
    assert find_lowered_limit(shop.ledger, shop.served).whole == 50


@pytest.mark.parametrize("start", [with_remainder, stopped])
def test_an_idle_run_looks_up_no_key_and_rewrites_no_entry(start):
    shop = start()
    shop.run()
    before = shop.ledger.extensions
    shop.daemon.faults.calls.clear()
    shop.run()
    assert "openrouter.get" not in shop.daemon.faults.calls
    assert shop.ledger.extensions == before
