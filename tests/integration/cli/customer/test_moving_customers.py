"""Moving a customer between two groups that have the same secret template."""

from typing import Any

import pytest

from tests.support.scenarios.customers import SIBLING_GROUP, key_of, spend
from tests.support.stand import CALM, Stand

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _groups(stand: Stand) -> None:
    stand.write(
        [], policy=CALM, more=SIBLING_GROUP.format("eu", 20) + SIBLING_GROUP.format("us", 50)
    )


def lists(stand: Stand, **groups: dict[str, Any]) -> None:
    """Write the customer list of each group, and run rotator once."""
    for group, members in groups.items():
        stand.sandbox.vault.write(group, members)
    result = stand.call("run", "--once")
    assert result.exit_code == 0 or "eu lacks acme" in result.output, result.output


def now(stand: Stand) -> tuple[bool, float]:
    """Return whether the customer's key works, and its limit."""
    key = key_of(stand, "acme")
    assert key is not None
    return not key["disabled"], key["limit"]


ACTIVE, SUSPENDED, ENDED = (
    {"acme": {"state": state}} for state in ("active", "suspended", "ended")
)


@pytest.mark.parametrize("left", [ENDED, SUSPENDED, {}])
def test_a_customer_added_to_the_new_group_before_leaving_the_old_one_keeps_the_key(
    stand: Stand, left: dict[str, Any]
) -> None:
    lists(stand, eu=ACTIVE)
    key = key_of(stand, "acme") or {}
    lists(stand, us=ACTIVE)
    assert now(stand) == (True, 20), "the first group has him"
    lists(stand, eu=left)
    lists(stand)
    assert now(stand) == (True, 50)
    assert (key_of(stand, "acme") or {})["hash"] == key["hash"]


@pytest.mark.parametrize("left", [ENDED, SUSPENDED])
@pytest.mark.parametrize(("old", "new", "limit"), [("eu", "us", 50), ("us", "eu", 20)])
def test_a_customer_who_leaves_first_regains_access_when_added_to_the_new_group(
    stand: Stand, left: dict[str, Any], old: str, new: str, limit: float
) -> None:
    lists(stand, **{old: ACTIVE})
    lists(stand, **{old: left})
    assert not now(stand)[0]
    lists(stand, **{new: ACTIVE})
    assert now(stand) == (True, limit)
    lists(stand, **{new: left})
    assert not now(stand)[0]
    lists(stand, **{old: ACTIVE})
    lists(stand)
    assert now(stand)[0], "and back"


def test_commands_say_where_a_customer_is_served(stand: Stand) -> None:
    for group in ("eu", "us"):
        assert stand.call("customer", "add", "acme", "--group", group).exit_code == 0
    assert len(stand.issued()) == 1
    status = stand.call("status", "--all").stdout
    assert (status.count("ok "), "us: served by another group: eu/acme" in status) == (1, True)
    assert "us: 1 active, 0 suspended, 0 ended (including 1 served by another group)" in status
    assert "served as eu/acme" in stand.call("status", "us/acme").output
    assert "see eu/acme" in stand.call("customer", "list", "--group", "us").stdout
    moved = stand.call("customer", "end", "acme", "--group", "eu")
    assert (moved.exit_code, "served as us/acme" in moved.output) == (0, True), moved.output
    assert stand.call("run", "--once").exit_code == 0
    assert now(stand) == (True, 50)


@pytest.mark.parametrize("group", ["eu", "us"])
@pytest.mark.parametrize("lock", [[], ["--lock"]])
def test_a_customer_in_two_groups_is_suspended_and_resumed_in_both(
    stand: Stand, group: str, lock: list[str]
) -> None:
    lists(stand, eu=ACTIVE, us=ACTIVE)
    stopped = stand.call("customer", "suspend", "acme", *lock, "--group", group)
    assert stopped.exit_code == 0, stopped.output
    lists(stand)
    assert not now(stand)[0]
    for region in ("eu", "us"):
        assert stand.sandbox.vault.read(region)["data"] == SUSPENDED
    assert stand.call("customer", "resume", "acme", "--group", group).exit_code == 0
    assert now(stand) == (True, 20 if group == "eu" else 50)
    assert stand.call("customer", "suspend", "acme", "--lock", "--group", "us").exit_code == 0
    lists(stand, eu=ACTIVE)
    assert not now(stand)[0]
    freed = stand.call("customer", "resume", "acme", "--group", "us")
    assert (freed.exit_code, now(stand)) == (0, (True, 20)), freed.output


def test_the_customer_list_applies_again_after_a_suspension_whichever_group_is_first(
    stand: Stand,
) -> None:
    lists(stand, eu=SUSPENDED, us=ACTIVE)
    assert now(stand) == (True, 50)
    assert stand.call("customer", "suspend", "acme", "--group", "us").exit_code == 0
    assert not now(stand)[0]
    lists(stand, us=ACTIVE)
    assert now(stand) == (True, 50)


def test_a_suspension_disables_an_old_key_of_the_former_group(stand):
    lists(stand, eu=ACTIVE)
    assert stand.call("rotate", "eu/acme").exit_code == 0
    lists(stand, us=ACTIVE)
    lists(stand, eu=ENDED)
    assert stand.call("customer", "suspend", "acme", "--group", "us").exit_code == 0
    lists(stand)
    assert [key["disabled"] for key in stand.issued().values()] == [True, True]
    assert stand.call("customer", "resume", "acme", "--group", "us").exit_code == 0
    lists(stand)
    assert now(stand) == (True, 50)


def test_the_suspension_of_a_moved_customer_without_old_keys_lists_no_keys(stand):
    lists(stand, eu=ACTIVE)
    lists(stand, us=ACTIVE)
    lists(stand, eu=ENDED)
    before = stand.sandbox.calls.count("openrouter", "GET", "*/keys")
    assert stand.call("customer", "suspend", "acme", "--group", "us").exit_code == 0
    assert stand.sandbox.calls.count("openrouter", "GET", "*/keys") == before
    assert not now(stand)[0]


def test_a_customer_who_moved_can_be_suspended_without_vault(stand: Stand) -> None:
    lists(stand, eu=ACTIVE)
    lists(stand, us=ACTIVE)
    lists(stand, eu=ENDED)
    stand.sandbox.vault.sealed = True
    stand.call("customer", "suspend", "acme", "--group", "us", "--timeout", "3s")
    stand.sandbox.vault.sealed = False
    assert not now(stand)[0]


def test_a_customer_who_moves_can_top_up_prepaid_credit_in_the_new_group(stand: Stand) -> None:
    assert (
        stand.call("customer", "add", "acme", "--group", "eu", "--limit", "400/never").exit_code
        == 0
    )
    spend(stand, "acme", 350.0)
    for verb, group in (("set", "eu"), ("add", "us")):
        bought = stand.call("customer", verb, "acme", "--group", group, "--limit", "800/never")
        assert bought.exit_code == 0, bought.output
