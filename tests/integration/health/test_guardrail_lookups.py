"""Another key's small budget does not cost a lookup for each application in each run."""

from contextlib import closing
from copy import replace
from datetime import timedelta

import pytest

from rotator.core.spending.guardrail_budgets import ApplicationSpending
from rotator.engine.guardrail_monitor import check_guardrails
from rotator.engine.observation.ledgers import read_ledger
from rotator.engine.observation.policies import read_workspace_policies
from rotator.sandbox.faults import Fault, FaultKind
from rotator.wiring.mode import Mode
from rotator.wiring.runtime import create_runtime
from tests.support.clock import skip_sleeps
from tests.support.scenarios.existing_keys import hash_of, make_key, run
from tests.support.scenarios.guardrail_budget import GuardedShop

pytestmark = pytest.mark.usefixtures("fixed_date", "advance_clock")

DOCUMENT = "rotator/spend/guardrails"


@pytest.fixture
def shop(stand, receiver, pager):
    """An application that has spent $8 of its $50, beside a laptop's key with a budget of $5."""
    shop = GuardedShop(stand, receiver, pager)
    stand.environment["STAND_VAULT_TOKEN"] = stand.least_token()
    shop.laptop = hash_of(make_key(stand))
    shop.small = shop.account.add_policy("budget", shop.laptop, limit_usd=5.0)
    shop.account.spend(shop.first, 8)
    assert (shop.run(), count_lookups(stand)) == (0, 1)
    return shop


def count_lookups(stand):
    return stand.sandbox.calls.count("openrouter", path="*/assignments/api-keys/*")


def count_writes(stand):
    return len(stand.sandbox.vault.secrets[DOCUMENT])


def move(shop, key, old, new):
    shop.account.unassign_policy(old, key)
    shop.account.assign_policy(new, key)


def test_later_runs_and_status_reuse_the_lookup(shop, stand):
    shop.run()
    run(stand, "status")
    assert (count_lookups(stand), count_writes(stand)) == (0, 1)


def test_a_reused_lookup_still_shows_the_key_s_own_budget(shop, stand):
    shop.account.spend(shop.first, 42)
    assert (shop.run(), shop.run(), count_writes(stand)) == (1, 0, 1)


def test_a_changed_key_count_repeats_the_lookup(shop):
    shop.account.assign_policy(shop.policy, hash_of(make_key(shop.stand)))
    shop.run()
    move(shop, shop.first, shop.policy, shop.small)
    assert shop.run() == 1


def test_a_new_default_repeats_the_lookup(shop):
    shop.account.unassign_policy(shop.policy, shop.first)
    assert shop.run() == 0
    shop.account._policies[shop.small].is_default = True
    assert shop.run() == 1


def test_a_new_key_is_looked_up(shop, stand):
    shop.account.unassign_policy(shop.policy, shop.first)
    shop.run()
    run(stand, "rotate", "shop")
    shop.account.unassign_policy(shop.small, shop.laptop)
    shop.account.assign_policy(shop.small, shop.served)
    shop.account.spend(shop.served, 5)
    assert shop.run() == 1


def test_swapped_keys_are_noticed_after_four_hours(shop):
    move(shop, shop.first, shop.policy, shop.small)
    move(shop, shop.laptop, shop.small, shop.policy)
    assert (shop.run(timedelta(hours=3)), shop.run(timedelta(hours=1))) == (0, 1)


def test_a_stored_lookup_alone_never_reports_a_spent_budget(shop):
    shop.account.spend(shop.first, 42)
    shop.account._policies[shop.small].config["limit_usd"] = 500.0
    move(shop, shop.first, shop.policy, shop.small)
    move(shop, shop.laptop, shop.small, shop.policy)
    assert shop.run() == 0


def test_changing_counts_do_not_cost_a_daemon_a_lookup_at_each_poll(shop, stand, monkeypatch):
    skip_sleeps(stand.times, monkeypatch.setattr)
    config = stand.config()
    with closing(create_runtime(config, mode=Mode.RUN)) as runtime:
        context = runtime.context()
        key = context.issuer.get(shop.first)
        ledger = read_ledger(context.ledgers, "shop")
        application = ApplicationSpending(config.targets[0], ledger, key, (), stand.times())
        stand.sandbox.calls.reset()
        for _ in range(3):
            shop.account.assign_policy(shop.small, hash_of(make_key(stand)))
            context.clock.sleep(120)
            read_workspace_policies(context, key.workspace_id, 10)  # as a rotation does
            check_guardrails(context, [application])
        assert count_lookups(stand) == 1
        context.clock.sleep(config.daemon.resync.total_seconds())
        check_guardrails(context, [application])
        assert count_lookups(stand) == 2
        successor = replace(key, hash=hash_of(make_key(stand)))
        check_guardrails(context, [replace(application, served=successor)])
        assert count_lookups(stand) == 3


@pytest.mark.parametrize("damage", [{}, {"targets": [1]}, {"targets": {"shop": ["", "soon", ""]}}])
def test_a_damaged_document_is_replaced(shop, stand, damage):
    stand.sandbox.vault.write(DOCUMENT, damage)
    for lookups in (1, 0):
        assert (shop.run(), count_lookups(stand)) == (0, lookups)


def test_a_denied_document_costs_only_the_lookups(shop, stand):
    denial = Fault(kind=FaultKind.ERROR, count=None, status=403, path="*/spend/guardrails")
    stand.sandbox.faults.add(denial)
    assert (shop.run(), count_lookups(stand)) == (0, 1)


def test_expired_lookups_of_other_targets_are_dropped(shop, stand):
    now = stand.times().timestamp()
    others = {"removed": ["", now - 86_400, ""], "elsewhere": ["", now, ""]}
    stand.sandbox.vault.write(DOCUMENT, {"targets": others})
    shop.run()
    assert stand.sandbox.vault.read(DOCUMENT)["data"]["targets"].keys() == {"elsewhere", "shop"}
