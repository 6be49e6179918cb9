"""`customer refill` gives the regular limit again for the rest of the period."""

from datetime import timedelta

import pytest

from tests.support.scenarios.customers import GROUP, PLANS, key_of, patch, spend
from tests.support.scenarios.existing_keys import run
from tests.support.stand import Stand

pytestmark = pytest.mark.usefixtures("fixed_date", "instant_sleep")

MORE_PLANS = """
[group.plan.credit]
prepaid = true
[group.plan.none]
limit = 0
"""


@pytest.fixture(autouse=True)
def acme(stand: Stand) -> None:
    """A customer with $5 a month, on the second day of a month."""
    now = stand.times()
    stand.times.advance((now.replace(day=1) + timedelta(days=32)).replace(day=2) - now)
    group = f"{GROUP}max_limit = 80\n{PLANS}{MORE_PLANS}"
    stand.write([], policy='every = "never"', more=group)
    run(stand, "customer", "add", "acme", "--plan", "free")


def refill(stand, *names, code=0):
    return run(stand, "customer", "refill", "acme", *names, code=code)


def limit(stand, name="acme"):
    return key_of(stand, name)["limit"]


def increase(stand, amount, days):
    day = (stand.times() + timedelta(days=days)).date()
    run(stand, "customer", "set", "acme", "--limit", amount, "--until", str(day))


def test_a_refill_predicts_no_rejection_at_the_reset(stand):
    spend(stand, "acme", 5)
    output = refill(stand)
    assert "from then on $5/month" in output
    assert "rejected" not in output


def test_a_refill_counts_all_keys_and_ends_at_the_reset(stand):
    spend(stand, "acme", 2)
    run(stand, "rotate", "acme")
    spend(stand, "acme", 3)
    assert "limit $5/month -> $10/month" in refill(stand, "--why", "our outage")
    assert stand.document("customer", "list")["members"][0]["can_spend"] == 5
    assert "our outage" in run(stand, "history", "acme")
    stand.times.advance(timedelta(days=31))
    run(stand, "run", "--once")
    assert limit(stand) == 5


def test_a_downgrade_in_the_list_ends_a_refill(stand):
    patch(stand, acme={"plan": "pro"})
    spend(stand, "acme", 3)
    assert "-> $53/month" in refill(stand)
    patch(stand, acme={"plan": "free"})
    run(stand, "run", "--once")
    assert limit(stand) == 5


def test_refills_do_not_add_up(stand):
    assert "limit still $5/month" in refill(stand)
    spend(stand, "acme", 4)
    refill(stand)
    assert "limit still $9/month" in refill(stand)
    spend(stand, "acme", 1.5)
    refill(stand)
    assert limit(stand) == 10.5


def test_a_limit_of_zero_stays(stand):
    spend(stand, "acme", 4)
    run(stand, "customer", "set", "acme", "--plan", "none")
    assert "limit still $0/month" in refill(stand)


@pytest.mark.parametrize(
    ("amount", "days", "code", "expected"),
    [("6", 3, 0, 9), ("9", 3, 0, 9), ("20", 60, 0, 20), ("9", 60, 0, 9), ("6", 60, 2, 6), ("20", 3, 2, 20)],
)  # fmt: skip
def test_a_refill_takes_nothing_from_another_increase(stand, amount, days, code, expected):
    increase(stand, amount, days)
    spend(stand, "acme", 4)
    assert ("would lose the increase" in refill(stand, code=code)) is bool(code)
    assert limit(stand) == expected


@pytest.mark.parametrize(
    ("entry", "spent", "error"),
    [
        ({"plan": "pro"}, 30.01, "a limit of $80.01, which is above the group's max_limit of $80"),
        ({"plan": "credit", "limit": 10}, 10, "has a lifetime limit"),
    ],
)
def test_one_refusal_changes_no_customer(stand, entry, spent, error):
    patch(stand, beta=entry)
    run(stand, "run", "--once")
    spend(stand, "acme", 4)
    spend(stand, "beta", spent)
    assert error in refill(stand, "beta", code=2)
    run(stand, "run", "--once", code=None)
    assert limit(stand) == 5


def test_a_refill_may_reach_max_limit(stand):
    run(stand, "customer", "set", "acme", "--plan", "pro")
    spend(stand, "acme", 30)
    refill(stand)
    assert limit(stand) == 80


def test_a_customer_without_a_limit_is_refused(stand):
    stand.write([], more=f'{GROUP}[group.plan.free]\nlimit = "unlimited"')
    assert "has no limit to refill" in refill(stand, code=2)


def test_unknown_spending_is_refused(stand):
    patch(stand, beta={})
    assert "beta: the spending in this period is unknown" in refill(stand, "beta", code=2)
    stand.sandbox.account.unknown_key_fields = {"usage_monthly": None, "limit_remaining": None}
    assert "acme: the spending in this period is unknown" in refill(stand, code=2)
