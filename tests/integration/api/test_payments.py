"""Credits, refunds and refills through the API. `test_payment_books.py` has the random sequences."""

from datetime import timedelta

import pytest

from rotator.core.customers.receipts import RECEIPTS_FIELD
from tests.integration.api.backend import API, SHOP, UNPLANNED, on_both_stores, together
from tests.support.scenarios.customers import SIBLING_GROUP, patch
from tests.support.scenarios.existing_keys import run

LOST = 409, "credit_would_be_lost"


@on_both_stores
def test_a_prepaid_payment_counts_once_on_top_of_what_was_just_spent(api):
    api.create("acme", plan="free")
    api.spend("acme", 5)
    for _ in range(2):
        paid = api.pay("acme", "pi_1", 10, "never", plan="credit")
        assert paid.pick("limit_usd", "credit_usd", "resets_at") == (200, 15, 10, None)
    assert api.issued("acme")["limit_remaining"] == 10
    assert api.pay("acme", "pi_1", 10, "never").refusal == (409, "id_reused")
    assert api.refund("acme", "pi_1", 10).refusal == (409, "id_reused")
    assert api.refund("acme", "re_1", 10.01).refusal == (409, "insufficient_credit")
    assert api.refund("acme", "re_1", 4).pick("limit_usd", "credit_usd") == (200, 11, 6)
    assert api.refill("acme", "in_1", amount_usd=8).refusal == LOST
    assert api.refill("acme", "in_1", amount_usd=8, discard_credit=True).pick("limit_usd") == (
        200,
        13,
    )


@on_both_stores
def test_a_pack_survives_a_downgrade_an_upgrade_and_a_refill(api):
    api.create("acme", plan="pro")
    for _ in range(2):
        assert api.pay("acme", "pi_1", 10).pick("limit_usd", "credit_usd") == (200, 60, 10)
    api.spend("acme", 30)
    assert api.patch("acme", plan="free").pick("limit_usd", "credit_usd") == (200, 40, 10)
    api.spend("acme", 4)
    assert api.refill("acme", "in_1").pick("limit_usd", "credit_usd") == (200, 45, 6)
    assert api.patch("acme", plan="pro").pick("limit_usd", "credit_usd") == (200, 56, 6)
    assert api.refund("acme", "re_1", 6).pick("limit_usd", "credit_usd") == (200, 50, 0)
    assert api.issued("acme")["limit"] == 50


def test_a_payment_that_does_not_suit_the_plan_is_refused_and_keeps_its_id(api):
    api.create("monthly", plan="pro")
    api.create("prepaid", plan="credit")
    refused = (
        api.pay("monthly", "1", 5, "never"),
        api.pay("monthly", "1", 5, "never", plan="free"),
        api.refill("monthly", "1", amount_usd=5),
        api.pay("prepaid", "1", 5),
        api.refill("prepaid", "1"),
    )
    assert {answer.refusal for answer in refused} == {(409, "plan_mismatch")}
    assert api.pay("monthly", "1", 5, plan="free").refusal == (400, "invalid_request")
    assert api.pay("monthly", "1", 451).refusal == (422, "above_max_limit")
    assert api.pay("prepaid", "1", 501, "never").refusal == (422, "above_max_limit")
    assert (
        api.pay("monthly", "1", 450)["limit_usd"]
        == api.pay("prepaid", "1", 500, "never")["limit_usd"]
        == 500
    )
    api.spend("prepaid", 20)
    assert api.pay("prepaid", "2", 20, "never").pick("limit_usd", "credit_usd") == (200, 520, 500)


def test_a_customer_can_pay_before_the_first_key_exists(api, monkeypatch):
    monkeypatch.setattr("rotator.daemon.customer_wakeup._MAX_AWAITED_PAUSE_SECONDS", 0.3)
    api.fail(api="vault", method="POST", path="*/targets/customers/acme", status=400)
    assert api.create("acme", plan="credit").status == 202
    paid = api.pay("acme", "pi_1", 10, "never")
    assert (paid["limit_usd"], paid["pending"]["reason"]) == (10, "being_created")


def test_an_operators_increase_does_not_absorb_a_payment(api):
    api.create("acme", plan="pro")
    api.command("customer", "set", "acme", "--limit", "100", "--until", api.midnight(90)[:10])
    assert api.pay("acme", "pi_1", 10).refusal == (409, "needs_operator")


def test_a_change_of_period_erases_credit_only_on_request(api):
    api.create("acme", plan="credit")
    api.pay("acme", "pi_1", 20, "never")
    change = {"plan": "free", "at": api.midnight(9)}
    assert (
        api.patch("acme", plan="free").refusal
        == api.patch("acme", next_plan=change).refusal
        == LOST
    )
    assert api.patch("acme", next_plan=change, discard_credit=True).pick("credit_usd") == (200, 20)
    assert api.patch("acme", plan="credit").status == 200
    assert api.pay("acme", "pi_2", 5, "never").refusal == LOST
    assert api.refund("acme", "re_1", 5).pick("credit_usd") == (200, 15)
    api.spend("acme", 15)
    assert api.patch("acme", plan="pro", next_plan=None).pick("limit_usd") == (200, 50)


def test_a_balance_that_waits_for_its_plan_to_return_is_protected_too(api):
    api.create("acme", plan="credit")
    api.pay("acme", "pi_1", 20, "never")
    api.command("customer", "set", "acme", "--plan", "pro", "--until", api.midnight(3)[:10])
    assert api.patch("acme", next_plan=None).refusal == LOST
    assert api.patch("acme", plan="credit").pick("credit_usd") == (200, 20)


def test_without_plans_a_lifetime_limit_is_the_balance(start):
    api = start(UNPLANNED.replace('"monthly"', '"never"'))
    api.create("acme", limit_usd=0)
    assert api.pay("acme", "pi_1", 20, "never").pick("credit_usd") == (200, 20)
    assert api.patch("acme", limit_usd=10).refusal == LOST
    assert api.patch("acme", limit_usd=501).refusal == (422, "above_max_limit")


@on_both_stores
def test_payments_that_arrive_at_two_daemons_at_once_add_up(start, monkeypatch):
    first = start()
    first.stand.audit = first.stand.folder / "second.jsonl"
    daemons = first, start()
    first.create("prepaid", plan="credit")
    first.create("subscriber", plan="pro")
    terms = {"prepaid": "never", "subscriber": "period_end"}
    payments = [(api, name, number) for number in range(6) for name in terms for api in daemons]
    answers = together(lambda job: job[0].pay(job[1], str(job[2]), 1, terms[job[1]]), payments)
    assert {answer.status for answer in answers} <= {200, 202}
    for api in daemons:
        assert (api.get("prepaid")["limit_usd"], api.get("subscriber")["limit_usd"]) == (6, 56)


def test_a_payment_during_an_advance_is_pending_until_the_key_has_its_remainder(api, advance_clock):
    replaced = api.replace_key("acme", api.create("acme", plan="pro")["key_hash"])
    assert replaced.status == 200
    advance = {"reason": "advance", "needs_operator": False}
    assert api.pay("acme", "pi_1", 10)["pending"] == api.get("acme")["pending"] == advance
    assert api.patch("acme", ends_at=api.midnight(9)).status == 200
    advance_clock(timedelta(minutes=6))
    api.daemon._account_watcher._run_resync()
    assert api.get("acme").pick("limit_usd") == (200, 60)
    assert api.issued("acme")["limit"] == 60


def test_a_payment_waits_for_openrouter_but_a_change_of_plan_does_not(api, monkeypatch):
    monkeypatch.setattr("rotator.daemon.customer_wakeup._MAX_AWAITED_PAUSE_SECONDS", 0.3)
    api.create("acme", plan="free")
    api.fail(api="openrouter", status=400)
    assert api.pay("acme", "pi_1", 10).refusal == (503, "unavailable")
    assert api.patch("acme", plan="pro").pick("limit_usd") == (202, 50)


def test_a_receipt_lasts_thirty_days_and_is_then_removed(api, advance_clock):
    together(lambda name: api.create(name, plan="credit"), ["acme", "beta"])
    api.pay("acme", "pi_1", 10, "never")
    advance_clock(timedelta(days=30))
    assert api.pay("acme", "pi_1", 10, "never")["limit_usd"] == 10
    advance_clock(timedelta(days=1))
    api.pay("beta", "pi_1", 10, "never")
    assert [RECEIPTS_FIELD in api.listed()[name] for name in ("acme", "beta")] == [False, True]


@pytest.mark.parametrize(("plan", "expires"), [("credit", "never"), ("pro", "period_end")])
def test_a_full_list_refuses_a_payment_and_changes_nothing_but_still_takes_a_stop(
    api, plan, expires
):
    api.create("acme", plan=plan)
    patch(api.stand, acme={"notes": "x" * 1_020_000})
    api.get("acme")
    state = api.stand.state()
    assert (
        api.pay("acme", "pi_1", 10, expires).refusal
        == api.create("beta").refusal
        == (409, "list_full")
    )
    assert api.stand.state() == state
    assert api.patch("acme", state="suspended").status == 200
    patch(api.stand, acme={"notes": ""})
    assert api.pay("acme", "pi_1", 10, expires).pick("credit_usd") == (200, 10)


def test_an_outdated_copy_of_the_list_loses_neither_payments_nor_their_receipts(api):
    together(lambda name: api.create(name, plan="credit"), ["acme", "beta"])
    for name in "acme", "beta":
        api.pay(name, "pi_1", 10, "never")
    outdated = api.listed()
    for name in "acme", "beta":
        api.pay(name, "pi_2", 10, "never")
    api.stand.sandbox.vault.write("customers", outdated)
    assert api.pay("acme", "pi_3", 10, "never")["limit_usd"] == 30
    assert api.pay("beta", "pi_2", 10, "never")["limit_usd"] == 20


def test_a_discarded_balance_does_not_return(api, advance_clock):
    api.create("acme", plan="credit")
    api.pay("acme", "pi_1", 20, "never")
    api.patch("acme", next_plan={"plan": "free", "at": api.midnight(1)}, discard_credit=True)
    advance_clock(timedelta(days=1))
    assert api.pay("acme", "pi_2", 10, "never", plan="credit").pick("credit_usd") == (200, 10)


def test_a_scheduled_limit_blocks_payments_only_until_its_day(start, advance_clock):
    api = start(UNPLANNED)
    api.create("acme")
    api.command("customer", "set", "acme", "--limit", "30", "--from", api.midnight(1)[:10])
    assert api.pay("acme", "pi_1", 10).refusal == (409, "needs_operator")
    advance_clock(timedelta(days=1))
    assert api.pay("acme", "pi_1", 10).pick("limit_usd") == (200, 40)


def test_max_limit_cuts_a_pack_only_on_request_and_blocks_no_refund(api):
    api.create("acme", plan="free")
    api.pay("acme", "pi_1", 495)
    refused = api.patch("acme", plan="pro")
    assert (refused.refusal, "erase $45 of" in refused["error"]["message"]) == (LOST, True)
    assert api.patch("acme", plan="pro", discard_credit=True).pick("credit_usd") == (200, 450)
    assert api.refund("acme", "re_1", 20).pick("limit_usd", "credit_usd") == (200, 480, 430)


def test_a_refill_does_not_use_the_spending_of_the_previous_period(api, advance_clock, monkeypatch):
    api.create("acme", plan="pro")
    api.spend("acme", 45)
    write = api.daemon.customer_writer.write

    def write_next_month(*arguments):
        advance_clock(timedelta(days=31))
        return write(*arguments)

    monkeypatch.setattr(api.daemon.customer_writer, "write", write_next_month)
    assert api.refill("acme", "in_1").refusal == (503, "unavailable")


def test_a_payment_is_refused_while_another_group_serves_the_key(start):
    groups = SIBLING_GROUP.format("eu", 30) + UNPLANNED
    api = start(groups, API.replace('"customers"', '"customers", "eu"'))
    api.command("customer", "add", "acme", "--group", "eu")
    assert api.get("acme").refusal == (404, "unknown_customer")
    api.create("acme")
    assert api.pay("acme", "pi_1", 10).refusal == (409, "needs_operator")


@pytest.mark.parametrize("receipts", ["damaged", {"a": 1, "b": [], "c": ["x", "y"]}])
def test_damaged_receipts_and_other_writers_entries_block_no_payment(api, receipts):
    api.create("acme", plan="credit")
    other = '{"plan": "pro", "rotator_receipts": {}}'
    api.stand.sandbox.vault.write(
        "customers", {"acme": {"plan": "credit", RECEIPTS_FIELD: receipts}, "beta": other}
    )
    assert api.pay("acme", "pi_1", 10, "never").pick("credit_usd") == (200, 10)
    assert (len(api.listed()["acme"][RECEIPTS_FIELD]), api.listed()["beta"]) == (1, other)


def test_a_lifetime_limit_that_is_not_prepaid_takes_no_payment_but_a_former_balance_is_safe(
    start, stand
):
    trial = '[group.plan.trial]\nlimit = 3.0\nlimit_reset = "never"\n'
    stand.write([], more=SHOP + trial + "[group.plan.former]\nprepaid = true\n")
    run(stand, "customer", "add", "tester", "--plan", "trial")
    run(stand, "customer", "add", "acme", "--plan", "former", "--limit", "10")
    api = start(SHOP + trial)
    for name in "tester", "acme":
        assert api.pay(name, "pi_2", 5, "never").refusal == (409, "plan_mismatch")
    assert api.patch("tester", plan="pro").status == 200
    assert api.patch("acme", plan="pro").refusal == LOST


def test_a_refund_and_a_prepaid_top_up_count_the_spending_of_their_own_period(api, advance_clock):
    together(lambda name: api.create(name, plan="free"), ["monthly", "prepaid"])
    for name in "monthly", "prepaid":
        api.spend(name, 5)
    advance_clock(timedelta(days=31))
    api.pay("monthly", "pi_1", 10)
    api.spend("monthly", 7)
    assert api.refund("monthly", "re_1", 8).pick("limit_usd", "credit_usd") == (200, 7, 0)
    assert api.pay("prepaid", "pi_1", 10, "never", plan="credit").pick("limit_usd") == (200, 15)
