"""The previous release keeps paid credit and its receipts, although it knows neither."""

from datetime import timedelta

import pytest

from rotator.core.keys.model import get_limit_period_end
from tests.compatibility.history import PREVIOUS
from tests.support.clock import skip_sleeps
from tests.support.releases.stages import Program
from tests.support.scenarios.customers import GROUP, PLANS
from tests.support.scenarios.existing_keys import run

PREPAID = "[group.plan.credit]\nprepaid = true\n"


class Shop:
    """A shop in which `wallet` has $15 of prepaid credit, and `acme` a $10 pack on a $50 plan."""

    def __init__(self, stand, previous):
        self.stand = stand
        self.previous = previous
        stand.write([], more=GROUP + PLANS + PREPAID)
        run(stand, "customer", "add", "acme", "other", "--plan", "pro")
        run(stand, "customer", "add", "wallet", "--plan", "free")
        self.pay("first")

    def pay(self, payment_id):
        for payment in (
            "acme --amount 10 --expires period_end",
            "wallet --amount 15 --expires never --plan credit",
        ):
            run(self.stand, "customer", "credit", *payment.split(), "--id", payment_id)

    def run_previous(self, command):
        result = self.previous.run_shifted(*command.split())
        assert result.returncode == 0, result.stdout + result.stderr

    def find_key(self, name):
        (key,) = (key for key in self.stand.issued().values() if f"/{name}/" in key["name"])
        return key

    def limits(self):
        return [self.find_key(name)["limit"] for name in ("acme", "wallet")]


@pytest.fixture(params=["stand", "embedded"])
def shop(request, monkeypatch, released):
    stand = request.getfixturevalue(request.param)
    skip_sleeps(stand.times, monkeypatch.setattr)
    now = stand.times()
    # Early in a month, so that the pack does not expire during the test.
    stand.times.advance(get_limit_period_end("monthly", now) - now + timedelta(hours=1))
    return Shop(stand, Program(stand, released(PREVIOUS)))


def test_payments_count_once_and_a_pack_stays_a_pack_across_a_downgrade_and_an_upgrade(shop):
    for command in (
        "run --once",
        "customer suspend acme wallet",
        "customer resume acme wallet",
        "customer set other --plan free",
        "status",
        "audit verify",
    ):
        shop.run_previous(command)
        assert shop.limits() == [60, 15], command
    assert shop.find_key("other")["limit"] == 5

    shop.pay("first")
    assert shop.limits() == [60, 15]
    shop.pay("second")
    assert shop.limits() == [70, 30]
    # An increase that is no pack would end here.
    run(shop.stand, "customer", "set", "acme", "--plan", "free")
    assert shop.limits() == [25, 30]


def test_a_pack_is_on_top_of_a_larger_plan_that_the_previous_release_has_assigned(shop):
    path = shop.stand.path
    path.write_text(path.read_text() + '[group.plan.max]\nlimit = 100.0\nlimit_reset = "monthly"\n')
    shop.run_previous("customer set acme --plan max")
    assert shop.limits() == [100, 15]
    run(shop.stand, "run", "--once")
    shop.pay("first")
    assert shop.limits() == [110, 15]


def test_an_increase_with_which_the_previous_release_has_replaced_a_pack_is_no_pack(shop):
    shop.run_previous(f"customer set acme --limit 52 --until {shop.stand.times().year + 1}-01-01")
    run(shop.stand, "run", "--once")
    assert shop.limits() == [52, 15]
