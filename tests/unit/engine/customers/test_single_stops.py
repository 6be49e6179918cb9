"""With the default `max_ended`, writes that each stop one customer have a higher threshold."""

from copy import replace

import pytest

from rotator.config.targets import GroupTable
from rotator.core.target import SafetyThreshold
from rotator.engine.customers.sync import sync_customer_list
from rotator.secret import SecretFields
from tests.unit.engine.customers.builders import group, vault_and_context

DEFAULT = GroupTable.model_fields["max_ended"].default
SUSPENDED = {"state": "suspended"}
CANCELLED = {"state": "active until 2399-01-01 then ended"}
LEAKED = {"leaked": "0123456789ab"}


class Shop:
    def __init__(self, size, max_ended=DEFAULT):
        _, self.context = vault_and_context()
        self.group = replace(group("shop"), max_ended=max_ended)
        self.fields = {}
        self.write({}, *range(size))
        self.sync()

    def write(self, settings, *numbers):
        self.fields = self.fields | {f"c{number}": settings for number in numbers}
        version = self.context.secrets.metadata("secret/shop").version
        self.context.secrets.write("secret/shop", SecretFields(self.fields), version)

    def sync(self):
        """Return the numbers of the deferred customers."""
        deferred = sync_customer_list(self.context, self.group, "secret/shop").sync_result.deferred
        return sorted(int(name[1:]) for name in deferred)

    def write_each(self, settings, numbers, *, syncs=True):
        for number in numbers:
            self.write(settings, number)
            if syncs:
                self.sync()
        return self.sync()


@pytest.mark.parametrize("settings", [SUSPENDED, CANCELLED, LEAKED])
@pytest.mark.parametrize(("size", "allowed"), [(5, 3), (12, 6), (24, 10), (120, 12)])
def test_ten_single_writes_apply_but_at_most_half_and_at_least_three(settings, size, allowed):
    assert Shop(size).write_each(settings, range(allowed + 2)) == [allowed, allowed + 1]


def test_a_configured_threshold_is_not_raised():
    assert Shop(24, SafetyThreshold(share=0.1)).write_each(SUSPENDED, range(4)) == [3]


def test_cancellations_for_a_later_day_do_not_defer_a_suspension():
    shop = Shop(7)
    assert shop.write_each(CANCELLED, range(3)) == []
    assert shop.write_each(SUSPENDED, range(3, 7)) == [6]


@pytest.mark.parametrize("settings", [SUSPENDED, LEAKED])
def test_single_writes_that_one_sync_finds_apply_in_their_order(settings):
    assert Shop(12).write_each(settings, reversed(range(8)), syncs=False) == [0, 1]


def test_one_write_with_several_stops_keeps_the_lower_threshold_for_both_kinds_together():
    shop = Shop(24)
    shop.fields |= {"c0": CANCELLED, "c1": CANCELLED}
    shop.write({"state": "ended"}, 2, 3, 4, 5)
    assert shop.sync() == shop.sync() == [0, 1, 2, 3, 4, 5]


def test_a_deferred_import_neither_blocks_single_stops_nor_is_released_by_other_writes():
    shop = Shop(24)
    shop.write(SUSPENDED, *range(4))
    assert shop.write_each(SUSPENDED, [10, 11], syncs=False) == [0, 1, 2, 3]
    assert shop.write_each(SUSPENDED | {"limit": 9}, [0]) == [0, 1, 2, 3]


def test_a_tiny_limit_counts_with_the_suspensions_and_each_stop_counts_once():
    shop = Shop(12)
    assert shop.write_each({"limit": 0}, range(3)) == []
    assert shop.write_each(SUSPENDED, range(3, 7)) == [6]
