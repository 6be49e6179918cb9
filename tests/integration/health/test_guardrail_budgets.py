"""A guardrail's budget holds across rotations, and is an outage once it is spent."""

from datetime import timedelta
from functools import partial

import pytest

from rotator.core.keys.model import get_limit_period_end
from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.openrouter import ApiError
from tests.support.scenarios.customers import GROUP, key_of
from tests.support.scenarios.existing_keys import hash_of, make_key, run
from tests.support.scenarios.guardrail_budget import GuardedShop

pytestmark = pytest.mark.usefixtures("fixed_date", "advance_clock")

MINUTE = timedelta(minutes=1)


@pytest.fixture
def guarded(stand, receiver, pager):
    return partial(GuardedShop, stand, receiver, pager)


@pytest.fixture
def stopped(guarded):
    shop = guarded()
    shop.spend_with_two_keys()
    assert (shop.run(), shop.limits()) == (1, [45, 5])
    return shop


def read_row(stand, *names, code):
    (row,) = stand.document("status", *names, code=code)["targets"]
    return row["state"], [outage["reason"] for outage in row["outages"]]


def count_lookups(stand):
    return stand.sandbox.calls.count("openrouter", path="*/assignments/api-keys/*")


def run_after_reset(shop):
    now = shop.stand.times()
    return shop.run(get_limit_period_end("monthly", now) - now + 20 * MINUTE)


@pytest.mark.parametrize(
    "budget",
    [{}, {"default": True}, {"reset_interval": "daily", "limit": 500}],
    ids=["assigned", "default", "daily beside a monthly limit"],
)
def test_a_spent_budget_pages_once_until_its_reset(guarded, stand, budget):
    shop = guarded(**budget)
    shop.account.spend(shop.first, 49.99)
    assert (shop.run(), count_lookups(stand), read_row(stand, code=0)) == (0, 0, ("ok", []))
    shop.account.spend(shop.first, 0.01)
    for names in ((), ("shop",)):
        assert read_row(stand, *names, code=3) == ("over_limit", ["budget_spent"])
    assert (shop.run(), shop.run(), shop.can_spend()) == (1, 0, False)
    assert stand.document("run", "--once")["targets"][0]["state"] == "over_limit"
    assert "budget is spent" in run(stand, "check", code=3)
    assert "1 over_limit" in run(stand, "plan")
    assert (run_after_reset(shop), read_row(stand, code=0)) == (0, ("ok", []))


def test_an_exempt_target_is_not_ok_but_notifies_nobody(guarded, stand, receiver):
    shop = guarded(settings="key.notify_at = [90]")
    receiver.take()
    shop.account.spend(shop.first, 50)
    assert (shop.run(), read_row(stand, code=0)) == (0, ("over_limit", []))
    assert not [message for message in receiver.messages if "budget" in message["body"]]


@pytest.mark.parametrize("case", ["another key's", "opted out", "own and default", "byok", "$0"])
def test_a_budget_that_does_not_stop_the_key_is_no_outage(guarded, stand, case):
    shop = guarded(default=case == "opted out", limit_usd=0 if case == "$0" else 50.0)
    if case == "another key's":
        shop.account.assign_policy(shop.policy, hash_of(make_key(stand)))
        shop.account.unassign_policy(shop.policy, shop.first)
    elif case == "opted out":
        shop.account.opt_out(shop.policy, shop.first)
    elif case == "own and default":
        shop.account.add_policy("budget", default=True, limit_usd=5.0)
        shop.set_budget(500)
    shop.account.spend(shop.first, *((0.0,) if case == "byok" else (60.0,)), byok=60.0)
    assert (shop.run(), read_row(stand, code=0)) == (0, ("ok", []))


def test_a_customer_at_a_budget_costs_no_request_and_no_page(guarded, stand):
    shop = guarded(settings=GROUP)
    run(stand, "customer", "add", "acme")
    key = key_of(stand, "acme")["hash"]
    shop.account.add_policy("budget", key, limit_usd=1.0)
    shop.account.spend(key, 1)
    assert (shop.run(), count_lookups(stand)) == (0, 0)


@pytest.mark.parametrize("status", [403, 500])
def test_unreadable_policies_fail_nothing_and_end_no_stop(stopped, stand, status):
    fault = Fault(kind=FaultKind.ERROR, count=None, status=status, path="*/guardrails/policies/*")
    stand.sandbox.faults.add(fault)
    assert (stopped.run(), stopped.limits()) == (0, [45, 5])
    assert read_row(stand, code=3) == ("over_limit", ["budget_spent"])
    stand.sandbox.faults.clear()
    assert stopped.run() == 0


def test_an_unreadable_workspace_hides_no_other_budget(guarded, stand):
    account = stand.sandbox.account
    team = account.add_workspace("Team", "team")
    shop = guarded()
    other = f'[[target]]\nname = "a"\nsecret = "secret/apps/a"\nkey.workspace_id = "{team}"\n'
    stand.path.write_text(stand.path.read_text().replace("[[target]]", f"{other}[[target]]"))
    shop.run()
    resolve = account._policy_workspace

    def deny_team(workspace, policy_type):
        if str(workspace) == team:
            raise ApiError(403, "Forbidden")
        return resolve(workspace, policy_type)

    account._policy_workspace = deny_team
    account.spend(shop.first, 50)
    assert shop.run() == 1


@pytest.mark.parametrize("restart", ["console", "limit"])
def test_a_second_stop_at_the_same_budget_pages_again(stopped, stand, restart):
    if restart == "console":
        bearer = f"Bearer {stand.sandbox.management_key}"
        stopped.account.update_key(bearer, stopped.served, {"limit": None})
    else:
        limit = 'key = { limit = 200, limit_reset = "monthly" }'  # `add` would refuse it.
        stand.path.write_text(f"{stand.path.read_text()}{limit}\n")
    assert (stopped.run(), stopped.run(), stopped.can_spend()) == (0, 0, True)
    stopped.account.spend(stopped.served, 45)
    assert (stopped.run(), stopped.run()) == (1, 0)


@pytest.mark.parametrize(("how", "period"), [("add", "monthly"), ("edit", None)])
def test_a_configured_limit_does_not_inherit_the_period_of_a_stop(guarded, stand, how, period):
    shop = guarded(reset_interval="daily")
    shop.spend_with_two_keys()
    assert (shop.run(), shop.limits()) == (1, [45, 5])
    if how == "add":
        run(stand, "add", "--name", "shop", "--limit", "300", "--yes")
    else:
        stand.path.write_text(f"{stand.path.read_text()}key.limit = 300\n")
    shop.run()
    shop.run()
    assert stand.issued()[shop.served]["limit_reset"] == period


def test_a_configured_limit_takes_over_the_report_of_a_stop(stopped, stand):
    run(stand, "add", "--name", "shop", "--limit", "50/month", "--yes")
    stopped.run()
    assert read_row(stand, code=3) == ("over_limit", ["limit_spent"])


def test_keys_share_the_budget_until_the_reset(stopped, stand):
    assert (stopped.run(), stopped.can_spend()) == (0, False)
    assert read_row(stand, "shop", code=3) == ("over_limit", ["budget_spent"])
    assert (run_after_reset(stopped), stopped.limits()[1]) == (0, None)
    assert stand.issued()[stopped.served]["limit_reset"] is None
    assert read_row(stand, code=0) == ("ok", [])


@pytest.mark.parametrize("names", [(), ("shop",)])
def test_check_advises_a_higher_budget_and_no_limit(stopped, stand, names):
    output = run(stand, "check", *names, code=0)
    assert "Raise that budget" in output
    assert "--limit" not in output


def test_a_rotation_neither_refills_a_spent_budget_nor_pages_again(guarded, stand):
    shop = guarded()
    shop.account.spend(shop.first, 50)
    assert (shop.run(), shop.limits()) == (1, [None, None])
    for _ in range(2):
        run(stand, "rotate", "shop")
        assert (shop.run(), shop.limits()) == (0, [None, 0])
    run_after_reset(shop)
    assert shop.limits()[1] is None


def test_the_keys_share_a_raised_budget(stopped, stand):
    stopped.set_budget(100)
    assert (stopped.run(), stopped.limits()) == (0, [None, None])
    assert read_row(stand, code=0) == ("ok", [])
    stopped.account.spend(stopped.served, 50)
    assert (stopped.run(), stopped.limits()) == (1, [45, 55])


@pytest.mark.parametrize("end", ["deleted budget", "leak", "remove", "uninstall"])
def test_the_served_key_becomes_unlimited_again(stopped, stand, end):
    served = stopped.served
    if end == "deleted budget":
        stopped.account.delete_policy(stopped.policy)
        stopped.run()
    elif end == "leak":
        run(stand, "rotate", "shop", "--compromised")
        stopped.run()
        served = stopped.served
    else:
        run(stand, end, *(["shop"] if end == "remove" else []), "--yes")
    assert stand.issued()[served]["limit"] is None


@pytest.mark.parametrize(("edit", "after_reset"), [(15, None), (80, 80), (None, None)])
def test_an_edit_of_the_lowered_key_is_not_undone_before_the_reset(stopped, edit, after_reset):
    bearer = f"Bearer {stopped.stand.sandbox.management_key}"
    stopped.account.update_key(bearer, stopped.served, {"limit": edit})
    assert (stopped.run(), stopped.run(), stopped.limits()[1]) == (0, 0, edit)
    assert read_row(stopped.stand, code=0)[0] == "ok"
    run_after_reset(stopped)
    assert stopped.limits()[1] == after_reset


@pytest.mark.parametrize(
    "budget",
    [{"default": True}, {"reset_interval": None}, {"limit": 500}, {"limit_usd": 50.01}],
    ids=["default", "lifetime", "keys with a limit", "not spent"],
)
def test_nothing_is_lowered_for(guarded, budget):
    shop = guarded(**budget)
    shop.account.add_guardrail(shop.first)
    shop.spend_with_two_keys()
    assert (shop.run(), shop.limits()) == (0, [budget.get("limit")] * 2)


def test_keys_that_were_rotated_before_the_upgrade_share_nothing(guarded, stand):
    shop = guarded()
    shop.spend_with_two_keys()
    ledger = stand.sandbox.vault.read("rotator/targets/shop")["data"]
    del ledger["extensions"]["console_limit"]
    stand.sandbox.vault.write("rotator/targets/shop", ledger)
    assert (shop.run(), shop.limits()) == (0, [None, None])


def test_a_lowered_old_key_in_use_causes_no_second_page(guarded, stand):
    shop = guarded()
    shop.spend_with_two_keys(first=30, second=0)
    in_use = shop.served
    run(stand, "rotate", "shop")
    stand.times.advance(timedelta(hours=2))
    shop.account.spend(in_use, 20)
    assert (shop.run(), shop.run(), stand.issued()[in_use]["limit"]) == (1, 0, 20)
    assert read_row(stand, code=3) == ("over_limit", ["budget_spent"])


def test_without_a_budget_a_run_lists_the_policies_once_for_all_targets(stand):
    stand.write([f"app{number}" for number in range(5)])
    run(stand, "run", "--once")
    stand.times.advance(timedelta(days=1))
    stand.sandbox.calls.reset()
    run(stand, "run", "--once")
    assert stand.sandbox.calls.count("openrouter", path="*/guardrails/policies/*") == 5
