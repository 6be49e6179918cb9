"""Limits set in OpenRouter's console are honored, and spending outside a limit is reported."""

import json
from datetime import timedelta

import pytest

from tests.support.scenarios.customers import GROUP, key_of, patch

pytestmark = pytest.mark.usefixtures("fixed_date")


def set_limit(stand, key, **limit):
    stand.sandbox.account.update_key(f"Bearer {stand.sandbox.management_key}", key, limit)


def adopt_key(stand, **limit):
    stand.put(stand.make_key())
    set_limit(stand, stand.served(), **limit)
    assert stand.call("run", "--once").exit_code == 0
    return stand.served()


def state(stand):
    result = stand.call("status", "--json")
    (target,) = json.loads(result.stdout)["targets"]
    assert result.exit_code == (0 if target["state"] == "ok" else 3)
    return target["state"]


def events(stand, name):
    return [event for event in stand.events() if event["event"] == name]


def test_a_console_limit_is_reported_like_a_configured_one_and_left_unchanged(stand):
    key = adopt_key(stand, limit=10, limit_reset="monthly")
    stand.sandbox.account.spend(key, 9.5)
    for _ in range(2):
        stand.call("run", "--once")
    assert [event["share"] for event in events(stand, "target.spending")] == [90]
    (row,) = stand.document("spend", "--over", "80")["spending"]
    assert (row["allowance"]["spent"], row["allowance"]["limit"]) == (9.5, 10)
    assert state(stand) == "ok"

    stand.sandbox.account.spend(key, 0.5)
    assert state(stand) == "over_limit"  # before any run has recorded it
    before = stand.issued()
    assert stand.call("run", "--once").exit_code == 0
    assert stand.issued() == before
    details = " ".join(stand.call("status", "billing-api").stdout.split())
    assert "$10 limit reached. Requests are rejected until 1 " in details
    assert "(set on the key at OpenRouter)" in details
    check = stand.call("check")
    assert check.exit_code == 0
    assert (
        "warn  served keys: billing-api: The target has reached its spending limit" in check.stdout
    )


def test_over_limit_disable_does_not_disable_a_key_for_its_console_limit(stand):
    stand.path.write_text(stand.path.read_text() + 'key = { over_limit = "disable" }\n')
    key = adopt_key(stand, limit=1)
    stand.sandbox.account.spend(key, 2)
    stand.call("run", "--once")
    assert (state(stand), stand.issued()[key]["disabled"]) == ("over_limit", False)


@pytest.mark.table
@pytest.mark.parametrize("change", ["raise", "remove", "leak"])
def test_a_second_exhaustion_in_one_period_is_warned_about_again(stand, change):
    key = adopt_key(stand, limit=10, limit_reset="monthly")
    stand.sandbox.account.spend(key, 10)
    stand.call("run", "--once")
    if change == "leak":
        assert stand.call("rotate", "billing-api", "--compromised").exit_code == 0
    else:
        set_limit(stand, key, limit=100 if change == "raise" else None)
    assert state(stand) == "ok"
    stand.call("run", "--once")
    assert stand.sandbox.vault.read("rotator/targets/billing-api")["data"].get("warned") is None

    set_limit(stand, stand.served(), limit=10)
    stand.sandbox.account.spend(stand.served(), 10)
    stand.call("run", "--once")
    assert [event["share"] for event in events(stand, "target.spending")] == [100, 100]


def test_the_successor_of_an_exhausted_lifetime_limit_is_over_its_limit(stand):
    stand.sandbox.account.spend(adopt_key(stand, limit=5), 5)
    assert stand.call("rotate", "billing-api").exit_code == 0
    assert (stand.issued()[stand.served()]["limit"], state(stand)) == (0, "over_limit")


def test_customers_at_their_limit_are_named_when_there_are_too_many_for_rows(stand, monkeypatch):
    stand.write([], more=GROUP)
    patch(stand, acme={}, other={})
    stand.call("run", "--once")
    stand.sandbox.account.spend(key_of(stand, "acme")["hash"], 20)
    monkeypatch.setattr("rotator.services.status.customers.MAX_CUSTOMER_LOOKUPS", 1)
    assert (
        "customers/acme: The target has reached its spending limit" in stand.call("status").stdout
    )
    assert "one target with a working key; 1 at their" in stand.call("check").stdout


@pytest.mark.slow
def test_byok_spending_past_a_limit_is_warned_about_once_and_stays_visible(stand):
    stand.write([], more=GROUP)
    patch(stand, acme={})
    stand.call("run", "--once")
    key = key_of(stand, "acme")["hash"]
    stand.sandbox.account.spend(key, 4, byok=16)
    stand.call("run", "--once")
    assert not events(stand, "target.byok_spending")  # the limit is reached, not exceeded
    for _ in range(2):
        stand.sandbox.account.spend(key, 0, byok=1)
        stand.call("run", "--once")
    (event,) = events(stand, "target.byok_spending")
    assert (event["target"], event["spent"], event["limit"]) == ("customers/acme", 21, 20)
    for command in ("status", "check"):
        result = stand.call(command)
        assert (result.exit_code, "include_byok_in_limit" in result.stdout) == (0, True)
    (row,) = stand.document("spend")["spending"]
    assert (row["spent"], row["byok"], row["allowance"]["spent"]) == (4, 18, 4)
    assert "through BYOK" in " ".join(stand.call("history", "customers/acme").stdout.split())

    stand.write(
        [], more=GROUP.replace("limit = 20.0", "limit = 20.0, include_byok_in_limit = true")
    )
    stand.call("run", "--once")
    assert "byok_warned" not in stand.sandbox.vault.read("rotator/targets/customers/acme")["data"]
    assert stand.document("status")["targets"][0]["state"] == "over_limit"


@pytest.mark.table
@pytest.mark.parametrize("limit", [{"limit": None}, {"limit": 5, "include_byok_in_limit": True}])
def test_byok_spending_needs_no_warning_without_a_limit_that_excludes_it(stand, limit):
    stand.sandbox.account.spend(adopt_key(stand, **limit), 0, byok=15)
    stand.call("run", "--once")
    assert not events(stand, "target.byok_spending")
    assert "include_byok_in_limit" not in stand.call("status").stdout


def test_a_share_that_counts_only_the_served_key_says_so(stand):
    stand.sandbox.account.spend(adopt_key(stand, limit=10, limit_reset="monthly"), 2.0)
    stand.call("rotate", "--all")
    assert "It has spent $2 of its limit of $10" in stand.call("spend").stdout
    stand.call("rotate", "billing-api", "--compromised")
    assert "Its served key has spent $0 of its limit" in stand.call("spend").stdout
    text = stand.write(names=("billing-api", "shop")).read_text()
    stand.path.write_text(text + 'key = { limit = 5.0, limit_reset = "monthly" }\n')
    stand.call("run", "--once")
    assert "For billing-api, OF LIMIT counts only the served key." in stand.call("spend").stdout


def test_the_rotation_of_an_exempt_key_ends_the_rejection(stand):
    stand.path.write_text(stand.path.read_text() + 'key = { limit = 5, limit_reset = "monthly" }\n')
    stand.put(stand.make_key())
    set_limit(stand, stand.served(), limit=5, limit_reset="monthly")
    stand.sandbox.account.spend(stand.served(), 5)
    stand.call("run", "--once")
    before = " ".join(stand.call("status", "billing-api").stdout.split())
    assert "rejected" not in stand.call("rotate", "billing-api", "--yes").output
    assert stand.issued()[stand.served()]["limit"] == 5
    assert state(stand) == "ok"
    assert "or the next rotation" in before
    stand.call("run", "--once")
    stand.sandbox.account.spend(stand.served(), 5)
    stand.call("run", "--once")
    assert [event["share"] for event in events(stand, "target.spending")] == [100, 100]
    after = " ".join(stand.call("status", "billing-api").stdout.split())
    assert "or the next rotation" not in after


def text(stand, *arguments):
    return " ".join(stand.call(*arguments).output.split())


def spend_with_two_keys(stand, reset="monthly"):
    """Let an old key and the served key spend $45 and $5 of $50, and return both."""
    old = adopt_key(stand, limit=50, limit_reset=reset)
    stand.sandbox.account.spend(old, 45)
    assert "stop the new key" not in text(stand, "rotate", "billing-api")
    stand.sandbox.account.spend(stand.served(), 5)
    return old, stand.served()


def limits(stand, keys):
    return [stand.issued()[key]["limit"] for key in keys]


def test_each_view_shows_the_sum_of_the_keys_against_the_whole_amount(stand):
    keys = spend_with_two_keys(stand)
    assert "to $5/month (limit_spent)" in text(stand, "plan")
    assert stand.call("run", "--once").exit_code == 0
    assert (limits(stand, keys), state(stand)) == ([45, 5], "over_limit")
    (event,) = events(stand, "target.spending")
    assert (event["share"], event["spent"], event["limit"]) == (100, 50, 50)
    assert "It has spent $50 of its limit of $50" in text(stand, "spend")
    details = text(stand, "status", "billing-api")
    assert "$50 limit reached. Requests are rejected until 1 January" in details
    assert "$50/month (set on the key at OpenRouter)" in details
    assert "may stop the new key until 1 January" in text(stand, "rotate", "billing-api")


@pytest.mark.usefixtures("instant_sleep")
def test_status_says_that_a_limit_is_still_lowered_after_the_reset(stand):
    old = adopt_key(stand, limit=50, limit_reset="daily")
    stand.sandbox.account.spend(old, 50)
    stand.call("rotate", "billing-api")
    stand.call("run", "--once")
    stand.times.shift += timedelta(days=1)
    assert "has not restored the limit that it lowered" in text(stand, "status", "billing-api")
    stand.call("run", "--once")
    assert (limits(stand, [stand.served()]), state(stand)) == ([50], "ok")


@pytest.mark.usefixtures("instant_sleep")
def test_a_rare_run_lowers_nothing_as_the_plan_has_shown_and_says_why(stand, receiver):
    keys = spend_with_two_keys(stand, "daily")
    stand.times.shift += timedelta(hours=2)
    assert "limit_spent" not in text(stand, "plan")
    stand.path.write_text(stand.path.read_text() + '[notify]\nto = [{ env = "URL" }]\n')
    assert stand.call("run", "--once", URL=receiver.url).exit_code == 0
    (message,) = receiver.messages
    assert "$50 of $50. rotator does not stop its keys, because it runs too" in message["message"]
    assert (limits(stand, keys), stand.call("status").exit_code) == ([50, 50], 0)


@pytest.mark.parametrize("command", [("remove", "billing-api"), ("uninstall",)])
@pytest.mark.parametrize(("edit", "expected"), [({}, 50), ({"limit": 2}, 2)])
def test_remove_and_uninstall_restore_a_lowered_limit_unless_it_was_edited(
    stand, command, edit, expected
):
    _, served = spend_with_two_keys(stand)
    stand.call("run", "--once")
    set_limit(stand, served, **{"limit": 5, **edit})
    result = stand.call(*command, "--yes")
    assert (result.exit_code, limits(stand, [served])) == (0, [expected])
