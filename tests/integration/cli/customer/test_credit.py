"""`customer credit`, and what the other commands do to paid credit."""

from datetime import timedelta

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.scenarios.customers import GROUP, PLANS, key_of, patch, spend

pytestmark = pytest.mark.usefixtures("fixed_date")


@pytest.fixture
def call(stand):
    stand.write([], more=GROUP + PLANS + "[group.plan.credit]\nprepaid = true\n")

    def call(line, code=0):
        result = stand.call(*line.split())
        assert result.exit_code == code, result.output
        return " ".join(result.output.split())

    call("customer add acme --plan pro")
    return call


PACK = "customer credit acme --amount 10 --expires period_end --id pi_1"
PREPAID = "customer credit acme --amount 20 --expires never --plan credit --id pi_2"


def limit(stand):
    return key_of(stand, "acme")["limit"]


def test_a_payment_counts_once_and_is_audited(stand, call):
    assert "$50/month -> $60/month" in call(f"{PACK} --why order-7")
    assert "had already been counted" in call(PACK)
    assert "already used with other parameters" in call(PACK.replace("10", "11"), 2)
    assert "would erase $10 of unspent paid credit" in call(PREPAID, 2)
    assert limit(stand) == 60
    details = [event["detail"] for event in stand.events() if event.get("command") == "member"]
    assert details[1:] == ["credit=10.0 id=pi_1 (order-7)"]


@pytest.mark.parametrize("amount", ["0", "-1", "nan", "unlimited", "10/month", "1.000"])
def test_an_unclear_amount_is_refused(stand, call, amount):
    call(PACK.replace("10", amount), 2)
    assert limit(stand) == 50


def test_a_refill_comes_on_top_of_what_is_left_of_a_pack(stand, call):
    call(PACK)
    spend(stand, "acme", 4)
    assert "discards" not in call("customer refill acme")
    assert limit(stand) == 4 + 50 + 10
    spend(stand, "acme", 53)
    call("customer refill acme")
    assert limit(stand) == 57 + 50 + 7


@pytest.mark.parametrize("way", ["command", "list", "schedule", "while suspended"])
def test_a_pack_survives_a_downgrade_on_top_of_the_latest_spending(stand, call, advance_clock, way):
    call(PACK)
    spend(stand, "acme", 30)
    if way == "list":
        patch(stand, acme={"plan": "free"})
    elif way == "schedule":
        output = call(
            f"customer set acme --plan free --from {stand.times() + timedelta(days=1):%Y-%m-%d}"
        )
        assert "discards" not in output
        assert "ends it" not in output
        advance_clock(timedelta(days=1))
    elif way == "command":
        assert "discards" not in call("customer set acme --plan free")
    else:
        for command in "suspend acme", "set acme --plan free", "resume acme":
            call(f"customer {command}")
    call("run --once")
    assert limit(stand) == 40


def test_a_pack_stays_on_top_of_a_plan_or_group_whose_limit_is_raised(stand, call):
    call("customer add beta")
    for name in "acme", "beta":
        call(PACK.replace("acme", name))
    stand.path.write_text(
        stand.path.read_text().replace("= 50.0", "= 80.0").replace("= 20.0", "= 70.0")
    )
    call("run --once")
    assert (limit(stand), key_of(stand, "beta")["limit"]) == (90, 80)


@pytest.mark.parametrize(
    ("payment", "change", "discarded"),
    [
        (PACK, "--plan credit", 7),
        (PACK, "--limit default", 7),
        (PREPAID, "--plan pro --json", 17),
        (PREPAID, "--plan pro --from 2099-01-01", 17),
        (PREPAID, "--limit 15", 5),
        (PREPAID, "--limit 25", 0),
    ],
)
def test_set_names_the_credit_that_it_discards(stand, call, payment, change, discarded):
    call(payment)
    spend(stand, "acme", 53 if payment == PACK else 3)
    output = call(f"customer set acme {change}")
    assert (
        (f"discards ${discarded} of unspent credit" in output)
        == ("discards" in output)
        == bool(discarded)
    )


def test_an_imports_preview_names_the_credit_that_it_discards(stand, call):
    call(PREPAID)
    spend(stand, "acme", 3)
    (file := stand.folder / "plans.csv").write_text("member,plan\nacme,pro\n")
    assert "acme: discards $17 of unspent credit" in call(f"customer import {file} --dry-run")
    assert limit(stand) == 20


def test_set_says_that_a_temporary_plan_uses_up_a_balance(call):
    call(PREPAID)
    assert "uses up $20 of unspent credit" in call(
        "customer set acme --plan pro --until 2099-01-01"
    )


def test_a_failed_lookup_neither_blocks_the_list_nor_costs_a_pack(stand, call):
    call("customer add beta")
    call(PACK)
    spend(stand, "acme", 30)
    path = f"*/{key_of(stand, 'acme')['hash']}"
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, method="GET", path=path, status=400))
    patch(stand, acme={"plan": "free"}, beta={"state": "suspended"})
    call("run --once")
    assert (limit(stand), key_of(stand, "beta")["disabled"]) == (60, True)
