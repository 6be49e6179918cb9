"""A new target that rotator's Vault policy does not cover yet disturbs nothing else."""

from datetime import timedelta

import pytest

from tests.support.notifications import configure_lists
from tests.support.scenarios.existing_keys import run
from tests.support.scenarios.unmanaged import make_key

pytestmark = pytest.mark.usefixtures("fixed_date", "instant_sleep")


@pytest.fixture
def configure(stand, receiver, pager):
    """Return a function that configures targets, and writes the policy unless told otherwise."""
    lists = configure_lists(stand.folder, to=receiver, urgent=pager)
    more = f'[notify]\n{lists}\n[unmanaged_keys]\nlimit = 50\nlimit_reset = "monthly"\n'

    def configure(*names, is_granted=True):
        stand.write(names, more=more)
        if is_granted:
            stand.environment["STAND_VAULT_TOKEN"] = stand.least_token(sees_others=True)

    return configure


def run_after(stand, hours, code):
    stand.times.advance(timedelta(hours=hours))
    return run(stand, "run", "--once", code=code)


def test_the_rule_continues_and_one_notification_follows_after_a_day(
    stand, configure, receiver, pager
):
    configure("billing")
    run_after(stand, 0, code=0)
    stand.put(stand.make_key(), "shop")
    configure("billing", "shop", is_granted=False)
    notebook = make_key(stand, "notebook")
    for hours in (0, 23):
        run_after(stand, hours, code=1)
    assert stand.issued()[notebook]["limit"] == 50
    assert [message["type"] for message in receiver.messages] == ["info"]  # about the new limit
    for command in ("status", "check"):
        assert "secret/metadata/apps/shop" in run(stand, command, code=None)
    for hours in (1.1, 24):
        run_after(stand, hours, code=1)
    (_, message) = receiver.messages
    assert message["body"].startswith("shop: rotator cannot use its secret")
    assert not pager.messages


def test_a_policy_that_is_written_within_a_day_causes_no_notification(stand, configure, receiver):
    configure("billing")
    configure("billing", "shop", is_granted=False)
    run_after(stand, 0, code=1)
    configure("billing", "shop")
    for hours in (1, 24):
        run_after(stand, hours, code=0)
    assert stand.served("shop") in stand.issued()
    assert not receiver.messages


@pytest.mark.parametrize(("hours", "limit"), [(23, None), (25, 50)])
def test_the_rule_spares_an_added_key_for_a_day(stand, configure, hours, limit):
    configure("billing")
    run_after(stand, 0, code=0)
    stand.put(stand.make_key(), "shop")
    login = {"VAULT_ADDR": stand.sandbox.vault_url, "VAULT_TOKEN": stand.sandbox.vault_token}
    assert stand.call("add", "secret/apps/shop", "--yes", **login).exit_code == 0
    for wait in (0, hours):
        run_after(stand, wait, code=1)
    configure("billing", "shop")
    run_after(stand, 2, code=0)
    assert stand.issued()[stand.served("shop")]["limit"] == limit


def test_a_secret_that_was_readable_stops_the_rule_and_is_reported_immediately(
    stand, configure, receiver
):
    configure("billing", "shop")
    run_after(stand, 0, code=0)
    configure("billing")
    configure("billing", "shop", is_granted=False)
    notebook = make_key(stand, "notebook")
    run_after(stand, 0, code=1)
    assert stand.issued()[notebook]["limit"] is None
    (message,) = receiver.messages
    assert "shop: rotator cannot use its secret" in message["body"]
    assert "cannot tell which keys belong to targets" in message["body"]


def test_a_renamed_target_is_reported_immediately(stand, configure, receiver):
    configure("billing")
    run_after(stand, 0, code=0)
    stand.path.write_text(stand.path.read_text().replace('name = "billing"', 'name = "bills"'))
    run_after(stand, 0, code=1)
    (message,) = receiver.messages
    assert "needs create on secret/data/rotator/targets/bills" in message["body"]
