"""Limits hold although OpenRouter shows spending, and applies a raised limit, only after a delay."""

from datetime import timedelta

import pytest

from rotator.sandbox.openrouter import ApiError, key_hash
from tests.support.scenarios.delays import measured_profile
from tests.support.scenarios.unmanaged import monitor_unmanaged_keys

pytestmark = pytest.mark.usefixtures("fixed_date", "instant_sleep")

PREPAID_GROUP = """
[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/apps/{member}"
policy = "standard"
max_limit = 100
key = { over_limit = "%s" }
plan.credit = { prepaid = true }
"""


@pytest.fixture
def account(stand):
    stand.sandbox.account.deviations = measured_profile()
    stand.sandbox.account.completion_cost = 0
    return stand.sandbox.account


def call(stand, *arguments):
    result = stand.call(*arguments)
    assert result.exit_code == 0, result.output


def run_after(stand, **duration):
    stand.times.advance(timedelta(**duration))
    call(stand, "run", "--once")


def request_status(account, key):
    try:
        account.complete(f"Bearer {key}", {})
    except ApiError as error:
        return error.status
    return 200


@pytest.mark.parametrize("limit", ["limit = 10", 'limit = 10, limit_reset = "monthly"'])
@pytest.mark.parametrize(
    "commands",
    [
        ["rotate billing-api"],
        ["rotate billing-api --compromised"],
        ["rotate billing-api", "retire billing-api"],
    ],
    ids=["routine", "leak", "retire"],
)
def test_spending_that_appears_after_a_rotation_counts_toward_the_limit(
    stand, account, commands, limit
):
    stand.path.write_text(f"{stand.path.read_text()}key = {{ {limit} }}\n")
    call(stand, "run", "--once")
    old = stand.served()
    account.spend(old, 8)
    for command in commands:
        call(stand, *command.split())
    assert stand.issued()[old]["usage"] == 0
    assert request_status(account, stand.value()) == 200
    account.spend(stand.served(), 2)
    run_after(stand, seconds=account.deviations.spending_lag_seconds)
    assert request_status(account, stand.value()) == 403
    # The drain takes the late spending for a use, and counts from the run that records it.
    for hours in (1, 25, 73):
        run_after(stand, hours=hours)
    assert stand.issued()[old]["deleted"]
    assert request_status(account, stand.value()) == 403


@pytest.mark.parametrize("over_limit", ["refuse", "disable"])
def test_a_top_up_works_after_the_delay_without_further_writes(stand, account, over_limit):
    stand.write((), more=PREPAID_GROUP % over_limit)
    call(stand, "customer", "add", "acme", "--plan", "credit", "--limit", "10")
    key = stand.value("acme")
    account.spend(key_hash(key), 10)
    run_after(stand, hours=1)
    call(stand, "customer", "set", "acme", "--limit", "30")
    stand.sandbox.calls.reset()
    assert request_status(account, key) == 403
    run_after(stand, seconds=1)
    run_after(stand, seconds=25)
    assert request_status(account, key) == 200
    assert stand.value("acme") == key
    assert stand.issued()[key_hash(key)]["limit_remaining"] == 20
    assert stand.sandbox.calls.count("openrouter", "PATCH") == 0


def test_the_rule_disables_a_key_once_its_spending_appears_and_a_raise_enables_it(stand, account):
    stand.write(())
    monitor_unmanaged_keys(stand)
    key = stand.make_key("runaway")
    account.spend(key_hash(key), 60)
    call(stand, "keys", "limit", "--default", "50/day", "--over-limit", "disable", "--yes")
    assert request_status(account, key) == 200
    run_after(stand, seconds=account.deviations.spending_lag_seconds)
    assert request_status(account, key) == 401
    call(stand, "keys", "limit", "--default", "100/day", "--over-limit", "disable", "--yes")
    run_after(stand, seconds=1)
    assert request_status(account, key) == 403
    run_after(stand, seconds=25)
    assert request_status(account, key) == 200
