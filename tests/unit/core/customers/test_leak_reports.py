"""Which reports of leaked keys a sync accepts."""

import pytest

from rotator.core.customers.roster import decode_roster, encode_roster
from rotator.core.customers.sync import sync_roster
from rotator.core.target import AccessState
from tests.support.samples.builders import DAY, HOUR, NOW
from tests.support.samples.customers import GROUP, MANY, sync_in_order, targets

HASH = "0123456789ab" + "c" * 52


def reporting(count, key=HASH):
    return MANY | {f"c{number}": {"leaked": key} for number in range(count)}


def accepted(result):
    return {name: aim.leaked_key for name, aim in targets(result).items() if aim.leaked_key}


@pytest.mark.parametrize("value", [HASH, HASH[:12], HASH.upper()])
def test_a_hash_is_accepted_and_stored(value):
    result = sync_in_order(MANY, reporting(1, value), MANY)
    assert accepted(result) == {"customers/c0": HASH[:12]}
    assert decode_roster(encode_roster(result.roster)).customers == result.roster.customers


@pytest.mark.parametrize("value", [True, None, "", HASH[:11], HASH + "0", 123456789012, [HASH]])
def test_another_value_is_ignored(value):
    result = sync_in_order(MANY, reporting(1, value))
    assert (accepted(result), result.errors) == ({}, {})


def test_an_invalid_setting_does_not_block_a_report():
    assert accepted(sync_in_order(MANY, MANY | {"c0": {"leaked": HASH, "limit": "lots"}}))


def test_the_reports_of_a_day_count_together():
    result = sync_in_order(MANY, reporting(3), reporting(4))
    assert (len(accepted(result)), result.deferred_leaks) == (3, ("c3",))
    later = sync_roster(GROUP, result.roster, reporting(4), NOW + DAY + 2 * HOUR)
    assert (len(accepted(later)), later.deferred_leaks) == (4, ())


def test_the_old_reports_that_a_new_group_finds_in_the_list_are_not_counted():
    result = sync_in_order(reporting(10))
    assert (len(accepted(result)), result.deferred_leaks) == (10, ())
    later = sync_roster(GROUP, result.roster, reporting(13), NOW)
    assert (len(accepted(later)), later.deferred_leaks) == (13, ())


def test_a_second_report_does_not_wait_for_those_of_other_customers():
    result = sync_in_order(MANY, reporting(3), reporting(4, "f" * 12))
    assert (set(accepted(result).values()), result.deferred_leaks) == ({"f" * 12}, ("c3",))


@pytest.mark.parametrize("count", [3, 10])
def test_reports_defer_no_suspension(count):
    stops = {f"c{number}": {"state": "suspended"} for number in (17, 18, 19)}
    result = sync_in_order(MANY, reporting(count), reporting(count) | stops)
    assert result.roster.customers["c19"].access is AccessState.SUSPENDED
