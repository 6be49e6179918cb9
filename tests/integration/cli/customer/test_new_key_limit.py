"""From half of a customer's periodic limit, a new key gets only the remainder."""

from datetime import timedelta

import pytest

from tests.support.scenarios.customers import GROUP, key_of, patch, spend
from tests.support.scenarios.existing_keys import run

pytestmark = pytest.mark.usefixtures("fixed_date", "instant_sleep")


@pytest.fixture(autouse=True)
def _customer(stand):
    stand.write([], more=GROUP)
    run(stand, "customer", "add", "acme")


@pytest.mark.parametrize("options", [[], ["--compromised"]])
def test_the_remainder_counts_all_keys_and_lasts_until_the_reset(stand, advance_clock, options):
    limits = []
    for amount in (6, 6):
        spend(stand, "acme", amount)
        run(stand, "rotate", "acme", *options)
        limits.append(key_of(stand, "acme")["limit"])
    assert limits == [20, 8]
    run(stand, "run", "--once")
    assert key_of(stand, "acme")["limit"] == 8
    assert "limit_differs" not in run(stand, "status", "acme", "--json")

    advance_clock(timedelta(days=31))
    stand.path.write_text(stand.path.read_text().replace('"30d"', '"300d"'))
    run(stand, "run", "--once")
    assert key_of(stand, "acme")["limit"] == 20


@pytest.mark.parametrize(("new_limit", "key_limit"), [(30, 11), (50, 31), ("unlimited", None)])
def test_an_upgrade_raises_the_remainder(stand, new_limit, key_limit):
    spend(stand, "acme", 19)
    run(stand, "rotate", "acme")
    patch(stand, acme={"limit": new_limit})
    run(stand, "run", "--once")
    assert key_of(stand, "acme")["limit"] == key_limit
