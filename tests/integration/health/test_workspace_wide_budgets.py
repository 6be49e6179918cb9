"""A workspace-wide budget policy is an outage once a served key has spent it."""

from contextlib import closing
from datetime import timedelta

import pytest

from rotator.core.spending.guardrail_budgets import ApplicationSpending
from rotator.engine.guardrail_monitor import check_guardrails
from rotator.engine.observation.ledgers import read_ledger
from rotator.sandbox.faults import Fault, FaultKind
from rotator.wiring.mode import Mode
from rotator.wiring.runtime import create_runtime
from tests.support.clock import skip_sleeps
from tests.support.scenarios.existing_keys import run
from tests.support.scenarios.guardrail_budget import GuardedShop
from tests.support.scenarios.unmanaged import make_key

pytestmark = [pytest.mark.organization, pytest.mark.usefixtures("fixed_date", "advance_clock")]

ROUTE = "*/policies/account"


@pytest.fixture
def shop(stand, receiver, pager):
    """An application whose own policy allows $50."""
    return GuardedShop(stand, receiver, pager)


@pytest.fixture
def policy(shop):
    return shop.account.add_account_policy(shop.account.default_workspace, limit_usd=10.0)


def count_listings(stand):
    return stand.sandbox.calls.count("openrouter", path=ROUTE)


def fail(stand, status, kind=FaultKind.ERROR, count=None):
    stand.sandbox.faults.add(Fault(kind=kind, status=status, path=ROUTE, count=count))


def test_a_spent_budget_pages_once_and_ends_when_it_is_raised(shop, stand, policy):
    shop.account.spend(shop.first, 9)
    assert (shop.run(), count_listings(stand)) == (0, 1)
    shop.account.spend(shop.first, 1)
    assert not shop.can_spend()
    assert (shop.run(), shop.run(), count_listings(stand)) == (1, 0, 1)
    status = " ".join(stand.call("status").output.split())
    assert "shop has spent its workspace-wide budget of $10/month" in status
    assert stand.call("status").exit_code == 3
    policy["config"]["limit_usd"] = 20.0
    assert (shop.run(), shop.can_spend(), shop.limits()) == (0, True, [None, None])
    run(stand, "status")


def test_keys_without_a_member_do_not_share_the_budget(shop, policy):
    shop.spend_with_two_keys(8, 8)
    assert (shop.run(), shop.can_spend(), shop.limits()) == (0, True, [None, None])


@pytest.fixture
def member(shop):
    """The member who has created the application's key."""
    shop.account._key(shop.first).creator_user_id = "user_1"
    return "user_1"


@pytest.mark.usefixtures("policy", "member")
def test_neither_a_rotation_nor_the_old_key_s_deletion_hides_a_member_s_spending(shop, stand):
    stand.path.write_text(stand.path.read_text().replace('"4d"', '"4d"\nquarantine = "1h"'))
    shop.spend_with_two_keys(6, 4)
    assert (shop.run(), shop.can_spend()) == (1, False)
    run(stand, "retire", "shop")
    assert sum(shop.run(timedelta(hours=2)) for _ in range(2)) == 0
    assert stand.issued()[shop.first]["deleted"]
    assert not shop.can_spend()
    assert stand.call("status").exit_code == 3


@pytest.mark.usefixtures("policy")
@pytest.mark.parametrize("other", ["same member", "other member", "other workspace"])
def test_a_member_s_keys_count_together_in_one_workspace(shop, stand, member, other):
    settings = {"creator_user_id": "user_2" if other == "other member" else member}
    if other == "other workspace":
        settings["workspace_id"] = shop.account.add_workspace("Lab", "lab")
    shop.account.spend(make_key(stand, "notebook", **settings), 6)
    shop.account.spend(shop.first, 5)
    is_stopped = other == "same member"
    assert (shop.run(), shop.can_spend()) == (int(is_stopped), not is_stopped)
    for names in ((), ("shop",)):
        status = " ".join(stand.call("status", *names).output.split())
        assert ("$10/month together with its creator's other keys" in status) == is_stopped


@pytest.mark.parametrize(
    ("policies", "is_stopped"),
    [
        ([{"default": True}], True),
        ([{"default": True, "opted_out": "other"}], True),
        ([{"default": True, "opted_out": "own"}], False),
        ([{"covers": "other"}], False),
        ([{"default": True}, {"covers": "own", "limit_usd": 20.0}], False),
        ([{"default": True}, {"covers": "own", "limit_usd": None}], False),
        ([{"default": True, "opted_out": "own"}, {"covers": "own"}], True),
    ],
)
def test_only_the_policy_that_covers_the_workspace_counts(shop, policies, is_stopped):
    account = shop.account
    ids = {"own": [account.default_workspace], "other": [account.add_workspace("Other", "other")]}
    for settings in map(dict, policies):
        opted_out = ids.get(settings.pop("opted_out", None), ())
        account.add_account_policy(
            *ids.get(settings.pop("covers", None), ()), opted_out=opted_out, **settings
        )
    account.spend(shop.first, 6)
    assert (shop.run(), shop.can_spend()) == (int(is_stopped), not is_stopped)


@pytest.mark.parametrize("cause", ["workspace's key", 400, 404, 500, "HTML", "malformed"])
def test_a_listing_that_cannot_be_read_fails_nothing_and_hides_no_other_budget(
    shop, stand, policy, cause
):
    if cause == "workspace's key":
        shop.account.only_workspace = shop.account.default_workspace
    elif cause == "HTML":
        fail(stand, 200, FaultKind.HTML)
    elif cause == "malformed":
        policy["workspace_ids"] = {shop.account.default_workspace: True}
    else:
        fail(stand, cause)
    shop.account.spend(shop.first, 10)
    assert (shop.run(), count_listings(stand)) == (0, 1)
    run(stand, "status")
    shop.account.spend(shop.first, 40)
    assert shop.run() == 1


def test_a_failed_listing_does_not_repeat_the_page(shop, stand, policy):
    shop.account.spend(shop.first, 10)
    assert shop.run() == 1
    fail(stand, 500, count=1)
    assert (shop.run(), shop.run()) == (0, 0)


def test_a_guardrail_pages_again_although_the_listing_is_forbidden(shop, stand):
    fail(stand, 403)
    shop.account.spend(shop.first, 50)
    pages = []
    for amount in (50.0, 60.0, 50.0):
        shop.set_budget(amount)
        pages.append(shop.run())
    assert pages == [1, 0, 1]


def test_polls_reuse_the_listing_unless_it_shows_a_spent_budget(shop, stand, policy, monkeypatch):
    skip_sleeps(stand.times, monkeypatch.setattr)
    config = stand.config()
    with closing(create_runtime(config, mode=Mode.CHECK)) as runtime:
        context = runtime.context()
        ledger = read_ledger(context.ledgers, "shop")

        def poll(minutes):
            context.clock.sleep(60 * minutes)
            stand.sandbox.calls.reset()
            key = context.issuer.get(shop.first)
            application = ApplicationSpending(config.targets[0], ledger, key, (), stand.times())
            return len(check_guardrails(context, [application]).problems), count_listings(stand)

        assert [poll(0), poll(5), poll(60)] == [(0, 1), (0, 0), (0, 1)]
        policy["config"]["limit_usd"] = 20.0
        shop.account.spend(shop.first, 10)
        assert poll(5) == (0, 1), "an outdated amount pages nobody"
        shop.account.spend(shop.first, 10)
        assert poll(5) == (1, 1)
        fail(stand, 500)
        assert poll(5) == (1, 1), "the last listing applies"


def test_the_budget_is_reported_although_the_workspace_s_policies_cannot_be_listed(
    shop, stand, policy
):
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, status=403, path="*/policies/budget", count=None)
    )
    shop.account.spend(shop.first, 10)
    assert shop.run() == 1


def test_nothing_is_listed_without_an_application(stand):
    stand.write(())
    run(stand, "run", "--once")
    assert count_listings(stand) == 0
