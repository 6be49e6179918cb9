"""A customer who has copied a key is not cut off by a rotation, and a dormant one is not reported."""

from datetime import timedelta

import pytest

from rotator.core.formatting import format_utc_day
from tests.support.notifications import configure_lists
from tests.support.scenarios.customers import GROUP, key_of, patch, spend
from tests.support.scenarios.existing_keys import run

pytestmark = pytest.mark.usefixtures("fixed_date", "instant_sleep")


@pytest.fixture
def old(stand, receiver):
    """The hash of acme's first key, which has spent and was just replaced."""
    lists = configure_lists(stand.folder, to=receiver)
    stand.write([], policy='every = "30d"\ngrace = "4d"', more=f"{GROUP}\n[notify]\n{lists}")
    run(stand, "customer", "add", "acme")
    spend(stand, "acme", 1)
    first = key_of(stand, "acme")["hash"]
    stand.times.advance(timedelta(hours=1))
    run(stand, "rotate", "acme")
    return first


def run_after(stand, *pauses, code=0):
    for days in pauses:
        stand.times.advance(timedelta(days=days))
        run(stand, "run", "--once", code=code)


def test_an_idle_key_is_disabled_quietly_on_the_date_that_status_names(stand, old, receiver):
    ends = format_utc_day(stand.times() + timedelta(days=35))
    run_after(stand, 5, 15, 14)
    assert stand.sandbox.account.works(old)
    assert f"that wait ends on {ends}" in run(stand, "status", "acme")
    run_after(stand, 1.1)
    assert not stand.sandbox.account.works(old)
    assert not receiver.messages


def test_the_old_key_does_not_wait_if_the_new_key_spends(stand, old):
    spend(stand, "acme", 1)
    run_after(stand, 5)
    assert not stand.sandbox.account.works(old)


def test_a_copy_keeps_working_and_is_reported_once_despite_pauses(stand, old, receiver):
    run_after(stand, 5, 15)
    for _ in range(2):
        stand.sandbox.account.spend(old, 1)
        run_after(stand, 1, 5, 20, code=3)
    assert stand.sandbox.account.works(old)
    (message,) = receiver.messages
    assert "give the customer the new key" in message["body"]
    spend(stand, "acme", 1)
    run_after(stand, 1)
    assert not stand.sandbox.account.works(old)


@pytest.mark.parametrize(
    "command",
    [
        "customer suspend acme",
        "customer end acme --yes",
        "rotate acme --compromised",
        "retire --all --yes",
    ],
)
def test_a_stop_does_not_wait(stand, old, command):
    run_after(stand, 5)
    stand.sandbox.account.spend(old, 1)
    run(stand, *command.split())
    assert not stand.sandbox.account.works(old)


def test_after_a_rename_of_the_group_the_key_waits_and_a_stop_reaches_it(stand, old):
    stand.path.write_text(stand.path.read_text().replace('name = "customers"', 'name = "clients"'))
    run_after(stand, 5, 1)
    assert stand.sandbox.account.works(old)
    patch(stand, acme={"state": "suspended"})
    run_after(stand, 0)
    assert not stand.sandbox.account.works(old)
