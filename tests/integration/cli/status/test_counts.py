"""`rotator status` counts targets and customers as the status page does."""

from tests.support.scenarios.customers import GROUP, patch
from tests.support.stand import CALM, Stand


def test_customers_are_not_counted_as_targets(stand: Stand) -> None:
    stand.write(["billing-api"], policy=CALM, more=GROUP)
    patch(stand, acme={}, beta={})
    lines = stand.call("status", "--all").stdout.splitlines()
    assert "1 target: 1 new" in lines
    assert "customers in the table: 2 new" in lines


def test_a_group_with_several_customer_lists_is_counted_once(stand: Stand) -> None:
    group = GROUP.replace('"secret/customers"', '["secret/one", "secret/two"]')
    stand.write([], policy=CALM, more=group)
    stand.sandbox.vault.write("one", {"acme": {}, "gamma": {"state": "suspended"}})
    stand.sandbox.vault.write("two", {"beta": {}})
    counts = [line for line in stand.call("status").stdout.splitlines() if " active, " in line]
    assert counts == ["customers: 2 active, 1 suspended, 0 ended"]
