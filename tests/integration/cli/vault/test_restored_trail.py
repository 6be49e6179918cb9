"""The audit trail supplies what a restored ledger lacks: a lowered limit, and a customer's end."""

from copy import deepcopy
from datetime import timedelta

import pytest

from rotator.adapters.audit import key_changes
from rotator.core.keys.model import get_limit_period_end
from tests.support.scenarios.customers import GROUP
from tests.support.scenarios.existing_keys import run
from tests.support.scenarios.guardrail_budget import GuardedShop
from tests.support.stand import FIELD

pytestmark = pytest.mark.usefixtures("fixed_date", "advance_clock")

HOUR = timedelta(hours=1)


@pytest.fixture
def scans(monkeypatch):
    """Return a list that gets an item for each scan of the audit trail."""
    scans = []
    original = key_changes.open_audit_history

    def open_audit_history(*arguments):
        scans.append(arguments)
        return original(*arguments)

    monkeypatch.setattr(key_changes, "open_audit_history", open_audit_history)
    return scans


def begin_next_month(stand):
    now = stand.times()
    stand.times.advance(get_limit_period_end("monthly", now) - now + HOUR)


def set_limit(shop, amount):
    credential = f"Bearer {shop.stand.sandbox.management_key}"
    shop.account.update_key(credential, shop.served, {"limit": amount})


@pytest.fixture
def build_shop(stand, receiver, pager):
    """Return a function that opens a shop with $50 a month, from the console or a guardrail."""
    begin_next_month(stand)
    return lambda limit: GuardedShop(
        stand, receiver, pager, limit=limit, limit_usd=1000.0 if limit else 50.0
    )


def stop_and_restore(shop, *, is_rotation_lost=False):
    vault = shop.stand.sandbox.vault
    backup = deepcopy(vault.secrets)
    shop.spend_with_two_keys()
    backup = backup if is_rotation_lost else deepcopy(vault.secrets)
    shop.run()
    assert shop.limits() == [45, 5]
    vault.secrets = backup
    run(shop.stand, "adopt", "--all")


@pytest.mark.parametrize("is_rotation_lost", [False, True])
@pytest.mark.parametrize("limit", [50, None])
def test_a_lowered_limit_ends_at_the_reset(stand, build_shop, limit, is_rotation_lost):
    shop = build_shop(limit)
    stop_and_restore(shop, is_rotation_lost=is_rotation_lost)
    shop.run()
    assert not shop.can_spend()
    begin_next_month(stand)
    shop.run()
    assert shop.limits()[1] == limit


def test_a_limit_is_recovered_if_the_first_run_follows_the_reset(stand, build_shop):
    shop = build_shop(50)
    stop_and_restore(shop)
    begin_next_month(stand)
    shop.run()
    assert shop.limits()[1] == 50


def test_a_rotation_before_the_first_run_does_not_inherit_the_lowered_limit(stand, build_shop):
    shop = build_shop(50)
    stop_and_restore(shop)
    run(stand, "rotate", "shop")
    begin_next_month(stand)
    shop.run()
    assert shop.limits()[1] == 50


@pytest.mark.parametrize("amount", [0, 2])
def test_an_operators_limit_stays_after_a_restore(stand, build_shop, amount):
    shop = build_shop(50)
    stop_and_restore(shop)
    set_limit(shop, amount)
    shop.run()
    begin_next_month(stand)
    shop.run()
    assert shop.limits()[1] == amount


def test_an_operator_may_later_choose_the_amount_of_a_stop(stand, build_shop):
    shop = build_shop(50)
    shop.spend_with_two_keys()
    shop.run()
    for amount in (80, 5):
        set_limit(shop, amount)
        shop.run()
    begin_next_month(stand)
    shop.run()
    assert shop.limits()[1] == 5


def test_a_stop_and_its_end_need_no_scan(stand, build_shop, scans):
    shop = build_shop(50)
    shop.spend_with_two_keys()
    shop.run()
    shop.run()
    begin_next_month(stand)
    shop.run()
    assert (shop.limits()[1], scans) == (50, [])


def test_a_key_that_has_spent_its_own_limit_causes_only_one_scan(build_shop, scans):
    shop = build_shop(50)
    shop.account.spend(shop.first, 50)
    for _ in range(3):
        shop.run()
    assert len(scans) == 1


def list_working_keys(stand):
    keys = stand.issued().items()
    return [key_hash for key_hash, key in keys if not (key["disabled"] or key["deleted"])]


def restore_after(stand, *commands):
    """Restore Vault from before some commands, once they have led to the deletion of old keys."""
    stand.write([], more=GROUP)
    run(stand, "customer", "add", "acme", "beta")
    backup = deepcopy(stand.sandbox.vault.secrets)
    stand.times.advance(HOUR)
    for command in commands:
        run(stand, *command.split())
    for _ in range(2):
        stand.times.advance(timedelta(days=40))
        run(stand, "run", "--once")
    stand.sandbox.vault.secrets = backup


def test_ended_customers_get_no_key_before_the_adoption(stand, scans):
    restore_after(stand, "customer end acme --yes", "customer end beta --yes")
    assert scans == []
    stand.call("run", "--once")
    assert (list_working_keys(stand), len(scans)) == ([], 1)
    assert "rotator deleted it" in " ".join(stand.call("status", "customers/acme").stdout.split())
    stand.call("rotate", "--all", "--yes")
    assert list_working_keys(stand) == []
    run(stand, "rotate", "customers/acme")
    assert len(list_working_keys(stand)) == 1


def test_a_customer_whose_deleted_key_has_a_working_successor_gets_a_key(stand):
    restore_after(stand, "rotate customers/acme", "retire customers/acme")
    known = stand.sandbox.vault.read("keys/acme")["data"][FIELD]
    run(stand, "adopt", "--all")
    stand.call("run", "--once")
    assert stand.sandbox.vault.read("keys/acme")["data"][FIELD] != known


@pytest.mark.parametrize("damage", ["", '{"ts":"2026","event":"key.delete"}\n\0\n'])
def test_a_key_that_was_deleted_in_the_console_is_replaced(stand, damage):
    stand.write([], more=GROUP)
    run(stand, "customer", "add", "acme", "beta")
    stand.audit.with_suffix(".jsonl.1").write_text(damage)
    stand.sandbox.account.set_deleted(list_working_keys(stand)[0])
    stand.times.advance(HOUR)
    stand.call("run", "--once")
    assert len(list_working_keys(stand)) == 2


def test_an_emergency_before_the_first_run_does_not_inherit_the_lowered_limit(stand, build_shop):
    shop = build_shop(50)
    stop_and_restore(shop)
    run(stand, "rotate", "shop", "--compromised")
    begin_next_month(stand)
    shop.run()
    assert stand.issued()[stand.served("shop")]["limit"] == 50
