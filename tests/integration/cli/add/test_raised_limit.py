"""A new lifetime limit reaches the served key, and warnings follow the limit that is in force."""

import json
import re
import shlex

import pytest

pytestmark = pytest.mark.usefixtures("fixed_date", "instant_sleep")


def limit_of(user, name="shop"):
    key = user.stand.issued()[user.hash(user.served(name))]
    return key["limit"], key["limit_reset"]


def spend(user, amount):
    user.account.spend(user.hash(user.served("shop")), amount)


def configure(user, limit):
    text = re.sub(r"(?m)^key = .*\n", "", user.config.read_text())
    user.config.write_text(f'{text}\nkey = {{ limit = {limit}, limit_reset = "never" }}\n')


@pytest.fixture
def shop(user):
    """An application that has spent $85 of $100 with its first key, so that its second has $15."""
    key = user.create_key(limit=100)
    user.account.spend(user.hash(key), 85)
    preview = user.add(user.write("shop/.env", key))
    assert "each new key inherits what is left of $100 lifetime" in preview
    user.run("rotate", "shop")
    assert limit_of(user) == (15, None)
    return user


def test_the_served_key_gets_the_new_limit_minus_what_the_other_keys_have_spent(shop):
    spend(shop, 15)
    output = shop.add("--name", "shop", "--limit", "300")
    assert "may be missing from rotator's records, which have $100" in output
    assert "from $15 lifetime to $215 lifetime" in output
    assert limit_of(shop) == (215, None)
    assert "Nothing was changed" in shop.add("--name", "shop", "--limit", "300")
    shop.run("rotate", "shop")
    assert limit_of(shop) == (200, None)


def test_the_recorded_spending_of_an_old_key_that_was_deleted_in_the_console_counts(shop):
    shop.wait(hours=1)
    (old,) = (key for key, data in shop.stand.issued().items() if data["limit"] == 100)
    shop.account.set_deleted(old)
    assert "which have $85" in shop.add("--name", "shop", "--limit", "300")
    assert limit_of(shop) == (215, None)


def test_nothing_is_raised_without_a_confirmation(shop):
    assert "may be missing" in shop.run("add", "--name", "shop", "--limit", "300", code=None)
    configure(shop, 300)
    shop.wait(hours=1)
    assert limit_of(shop) == (15, None)


def test_a_command_that_lowers_the_configured_limit_raises_nothing(shop):
    configure(shop, 300)
    assert "limit in force is $100 lifetime" in shop.add("--name", "shop", "--limit", "200")
    assert limit_of(shop) == (15, None)


def test_a_limit_below_the_recorded_spending_is_pointed_out(shop):
    assert "has already reached $20" in shop.add("--name", "shop", "--limit", "20")
    assert limit_of(shop) == (0, None)
    assert [key["limit"] for key in shop.stand.issued().values() if key["usage"] == 85] == [20]


def test_a_mistaken_raise_is_taken_back_by_the_configuration_despite_a_gap_in_the_history(shop):
    shop.wait(hours=1)
    (old,) = (key for key, data in shop.stand.issued().items() if data["limit"] == 100)
    shop.account.set_deleted(old)
    shop.add("--name", "shop", "--limit", "1000")
    configure(shop, 100)
    shop.wait(hours=1)
    spend(shop, 14)
    shop.wait(hours=1)
    assert limit_of(shop) == (100, None)
    spend(shop, 1)
    assert "has spent 100% of its limit: $100 of $100" in shop.wait(hours=1)
    assert limit_of(shop) == (15, None)


@pytest.mark.parametrize("settings", [{"limit": 9}, {"limit": 9, "limit_reset": "monthly"}])
def test_a_first_key_is_raised_without_a_warning_about_earlier_keys(user, settings):
    file = user.write("shop/.env", user.create_key(**settings))
    assert "may be missing" not in user.add(file, "--limit", "20", "--reset", "never")
    assert limit_of(user) == (20, None)


def test_a_pushed_key_gets_the_rest_of_the_raised_limit(user):
    old = user.hash(user.create_key(limit=100))
    user.account.spend(old, 85)
    user.add("--name", "ci", "--push", "cat > pushed", "--replaces", old[:12], "--limit", "300")
    assert limit_of(user, "ci") == (215, None)


@pytest.mark.slow
def test_warnings_follow_the_served_key_and_their_advice_ends_the_problem(shop):
    configure(shop, 300)
    spend(shop, 6)
    assert "has spent 90% of its limit: $91 of $100" in shop.wait(hours=1)
    assert "with $9 left to spend" in shop.run("check", "shop")
    spend(shop, 9)
    assert "has spent 100% of its limit: $100 of $100" in shop.wait(hours=1)
    assert "has spent" not in shop.wait(hours=1)
    status = shop.run("status", "shop", code=3)
    assert "$100 limit reached" in status
    (advice,) = re.findall("`rotator (add .*?)`", status)
    assert advice in shop.run("check")
    assert "has spent $100 of $100" in shop.run("check", "shop")

    shop.run(*shlex.split(advice), "--yes")
    (target,) = json.loads(shop.run("status", "shop", "--json"))["targets"]
    assert not [found for found in target["findings"] if found["reason"].startswith("limit")]
    shop.wait(hours=1)
    spend(shop, 50)
    assert "has spent 50% of its limit: $150 of $300" in shop.wait(hours=1)


def test_a_key_that_inherits_nothing_is_not_said_to_have_spent_0_of_0(shop):
    spend(shop, 15)
    shop.run("rotate", "shop")
    assert "can spend nothing, because its key has a limit of $0" in shop.wait(hours=1)
    assert "rotator add --name shop --limit AMOUNT" in shop.run("check", "shop")


def test_a_key_that_its_lower_limit_has_disabled_works_after_the_raise(shop):
    configure(shop, '300, over_limit = "disable"')
    spend(shop, 15)
    shop.wait(hours=1)
    served = shop.hash(shop.served("shop"))
    assert not shop.account.works(served)
    shop.add("--name", "shop", "--limit", "300", code=3)  # until a run enables the key
    shop.wait(minutes=1)
    assert shop.account.works(served)
    assert limit_of(shop) == (215, None)
