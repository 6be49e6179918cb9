"""A customer's old key follows the customer into another group."""

from datetime import timedelta

import pytest

from tests.support.scenarios.customers import SIBLING_GROUP, key_of, spend
from tests.support.scenarios.existing_keys import run

pytestmark = pytest.mark.usefixtures("fixed_date", "instant_sleep")

POLICY = 'every = "never"\ngrace = "4d"'
GROUPS = SIBLING_GROUP.format("eu", 20) + SIBLING_GROUP.format("us", 50)


def write(stand, **entries):
    for group, entry in entries.items():
        stand.sandbox.vault.write(group, {"acme": entry})


def run_after(stand, days):
    stand.times.advance(timedelta(days=days))
    run(stand, "run", "--once")


def working(stand):
    return [key for key in stand.issued() if stand.sandbox.account.works(key)]


@pytest.fixture
def old(stand):
    """The hash of a key that has spent and was replaced in `eu`. No run has seen the move to `us`."""
    stand.write([], policy=POLICY, more=GROUPS)
    run(stand, "customer", "add", "acme", "--group", "eu")
    spend(stand, "acme", 1)
    first = key_of(stand, "acme")["hash"]
    run(stand, "rotate", "eu/acme")
    write(stand, eu={"state": "ended"}, us={})
    return first


def test_an_idle_key_waits_until_any_newer_key_has_spent(stand, old):
    run_after(stand, 5)
    assert old in working(stand)
    run(stand, "rotate", "us/acme")
    spend(stand, "acme", 1)
    run_after(stand, 1)
    assert old not in working(stand)


@pytest.mark.parametrize("state", ["suspended", "ended"])
def test_a_stop_in_the_list_disables_the_key_for_good(stand, old, state):
    write(stand, us={"state": state})
    run_after(stand, 0)
    assert not working(stand)
    write(stand, us={"state": "active"})
    run_after(stand, 0)
    assert working(stand) == [key_of(stand, "acme")["hash"]]


def test_a_scheduled_stop_disables_the_key_on_its_day_despite_a_hold(stand, old):
    day = (stand.times() + timedelta(days=1)).date()
    write(stand, us={"state": f"active until {day} then suspended"})
    run(stand, "hold", "us/acme", "--why", "migration")
    run_after(stand, 0)
    assert old in working(stand)
    run_after(stand, 1)
    assert not working(stand)


def test_an_end_in_the_last_active_group_disables_all_keys(stand, old):
    run(stand, "rotate", "us/acme")
    assert "all its keys are disabled" in run(stand, "customer", "end", "acme", "--group", "us")
    assert not working(stand)


def test_a_stop_in_the_former_group_disables_no_key(stand, old):
    write(stand, eu={})
    assert "served as us/acme" in run(stand, "customer", "end", "acme", "--group", "eu")
    run_after(stand, 0)
    assert len(working(stand)) == 2


def test_a_stop_spares_a_key_that_an_application_serves(stand):
    stand.write(["shop"], policy=POLICY, more=GROUPS)
    run(stand, "customer", "add", "acme", "--group", "eu")
    first = key_of(stand, "acme")["hash"]
    stand.sandbox.vault.write("apps/shop", stand.sandbox.vault.read("keys/acme")["data"])
    run(stand, "rotate", "eu/acme")
    write(stand, eu={"state": "ended"}, us={"state": "suspended"})
    stand.call("run", "--once")
    assert working(stand) == [first]


def test_a_reported_key_is_disabled(stand, old):
    write(stand, us={"leaked": old})
    run_after(stand, 0)
    assert old not in working(stand)
