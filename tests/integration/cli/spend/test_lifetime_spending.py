"""``lifetime_spent`` in ``spend --json`` is what a lifetime limit would count, or null."""

from datetime import timedelta

import pytest

from tests.support.scenarios import customers
from tests.support.scenarios.customers import GROUP
from tests.support.scenarios.existing_keys import import_rows, make_key

pytestmark = pytest.mark.usefixtures("fixed_date")


def read_lifetimes(stand, *words):
    rows = stand.document("spend", *words)["spending"]
    return {row["name"]: row["lifetime_spent"] for row in rows}


def add_acme(stand, groups=GROUP):
    stand.write([], more=groups)
    customers.patch(stand, acme={})
    stand.call("run", "--once")
    return customers.key_of(stand, "acme")["hash"]


@pytest.mark.table
@pytest.mark.parametrize(
    ("key", "expected"),
    [("{}", 3), ("{ limit = 20 }", 3), ("{ limit = 20, include_byok_in_limit = true }", 4)],
)
def test_byok_counts_only_if_the_limit_counts_it(stand, key, expected):
    group = GROUP.replace('{ limit = 20.0, limit_reset = "monthly" }', key)
    stand.sandbox.account.spend(add_acme(stand, group), 3, byok=1)
    assert read_lifetimes(stand) == {"customers/acme": expected}


def test_the_spending_from_before_an_import_counts(stand, advance_clock):
    stand.write([], more=GROUP)
    key = make_key(stand, spent=30)
    advance_clock(timedelta(days=40))
    import_rows(stand, f"acme,{key},,,")
    assert read_lifetimes(stand) == {"customers/acme": 30}


@pytest.mark.slow
def test_it_is_unknown_if_a_key_was_deleted_before_any_reading(stand):
    add_acme(stand)
    stand.call("rotate", "acme")
    stand.sandbox.account.set_deleted(customers.key_of(stand, "acme")["hash"])
    assert read_lifetimes(stand) == {"customers/acme": None}
    stand.call("run", "--once")
    assert read_lifetimes(stand) == {"customers/acme": None}


def test_a_sum_of_targets_has_none_because_each_has_its_own_limit(stand):
    second = GROUP.replace('"customers"', '"background"').replace("secret/keys", "secret/second")
    stand.sandbox.account.spend(add_acme(stand, GROUP + second), 3)
    assert read_lifetimes(stand) == {"customers/acme": 3, "background/acme": 0}
    assert read_lifetimes(stand, "--by", "customer") == {"customers/acme": None}
    assert read_lifetimes(stand, "--by", "group") == {"customers": None, "background": None}
