"""Custom fields in a customer's record are ignored, unless they look like misspelled settings."""

from copy import replace
from math import inf
from typing import Any

import pytest

from rotator.core.customers.group import CustomerPlan
from rotator.core.customers.settings import merge_settings
from rotator.core.customers.stale_writes import restore_roster_settings
from rotator.core.customers.sync import sync_roster
from rotator.core.target import KeySettings
from tests.support.samples.builders import NOW
from tests.support.samples.customers import FACTS, GROUP, sync_in_order, targets

NO_LIMIT = replace(GROUP, key=KeySettings(), max_limit=None)


def test_custom_fields_are_ignored() -> None:
    result = sync_in_order({"beta": FACTS, "acme": FACTS | {"limit": 50}})
    assert result == sync_in_order({"beta": {}, "acme": {"limit": 50}})
    assert targets(result).keys() == {"customers/beta", "customers/acme"}


@pytest.mark.parametrize(
    ("name", "value", "meant"),
    [
        ("plna", "pro", "plan"),
        ("Limit", 5, "limit"),
        ("Limit", "five", "limit"),
        ("limt", 5, "limit"),
        ("limits", 5, "limit"),
        ("limitreset", "daily", "limit_reset"),
        ("limitReset", "daily", "limit_reset"),
        ("State", "suspended", "state"),
        ("stat", "suspended", "state"),
        ("polcy", "fast", "policy"),
        ("status", "Suspended", "state"),
        ("monthlyLimit", 5, "limit"),
        ("limit_usd", "$5", "limit"),
    ],
)
def test_a_field_that_looks_like_a_misspelled_setting_is_rejected(
    name: str, value: Any, meant: str
) -> None:
    """Otherwise the customer might spend without the limit, or after the end."""
    result = sync_in_order({"beta": {**FACTS, name: value}}, group=NO_LIMIT)
    assert result.errors == {"beta": f'a setting has an unknown name (did you mean "{meant}"?)'}
    assert not result.roster.customers
    kept = sync_in_order({"beta": {"limit": 7}}, {"beta": {name: value}}, group=NO_LIMIT)
    assert (kept.roster.customers["beta"].limit, list(kept.errors)) == (7, ["beta"])


def test_if_the_setting_itself_is_present_only_a_misspelling_of_it_is_rejected() -> None:
    own = {"limit": 5, "state": "active", "old_limit": 9, "status": "suspended"}
    assert not sync_in_order({"beta": own}).errors
    assert sync_in_order({"beta": own | {"Limit": 9}}).errors
    sold = replace(GROUP, plans={"pro": CustomerPlan(limit=inf)})
    assert not sync_in_order({"beta": {"plan": "pro", "seat_limit": 9}}, group=sold).errors


def test_writing_a_setting_replaces_its_misspellings_and_keeps_custom_fields() -> None:
    wrong = FACTS | {"Limit": 5, "plna": "pro"}
    assert merge_settings(wrong, {"limit": 6}) == FACTS | {"plna": "pro", "limit": 6}
    assert merge_settings(wrong, {"plan": "pro"}) == FACTS | {"plan": "pro"}
    assert merge_settings(wrong, {"state": "active"}) == wrong | {"state": "active"}


def test_custom_fields_are_kept_when_a_stale_list_is_repaired() -> None:
    roster = sync_roster(
        GROUP, sync_in_order({"beta": {}}).roster, {"beta": {"limit": 5}}, NOW
    ).roster
    assert restore_roster_settings(GROUP, roster, {"beta": FACTS}, {"beta"}) == {
        "beta": FACTS | {"state": "active", "limit": 5.0}
    }
