"""The previous release shares the records of the rule for unmanaged keys. No alert may repeat."""

from datetime import timedelta

import pytest

from tests.compatibility.history import PREVIOUS
from tests.support.clock import FIXED_DATE
from tests.support.notifications import configure_lists
from tests.support.releases.stages import Program
from tests.support.scenarios.unmanaged import make_key

pytestmark = pytest.mark.usefixtures("advance_clock")


@pytest.fixture
def old(stand, released):
    def call(*arguments):
        stand.times.advance(timedelta(minutes=1))
        result = Program(stand, released(PREVIOUS)).run_shifted(*arguments)
        assert result.returncode == 0, result.stdout + result.stderr

    return call


@pytest.fixture
def key(stand, receiver, pager):
    """The hash of a key that the rule has disabled at a lifetime limit of $50."""
    stand.times.shift = FIXED_DATE - stand.times()
    lists = configure_lists(stand.folder, to=receiver, urgent=pager)
    stand.write((), more=f'[notify]\n{lists}[unmanaged_keys]\nover_limit = "disable"\n')
    key = make_key(stand, "notebook", limit=50)
    stand.sandbox.account.spend(key, 50)
    run(stand)
    assert stand.issued()[key]["disabled"]
    receiver.messages.clear()
    return key


def run(stand, minutes=1):
    stand.times.advance(timedelta(minutes=minutes))
    assert stand.call("run", "--once").exit_code == 0


def count(receiver, text):
    return sum(message["body"].count(text) for message in receiver.messages)


def test_a_spared_key_is_reported_once_and_both_releases_leave_it_enabled(
    stand, receiver, pager, old, key
):
    old("keys", "enable", key)
    assert stand.call("keys", "limit", key, "100", "--yes").exit_code == 0
    run(stand)
    stand.sandbox.account.spend(key, 50)
    for _ in range(2):
        old("run", "--once")
        run(stand)
    assert count(receiver, "has reached its limit of $100") == 1
    assert (stand.issued()[key]["disabled"], pager.messages) == (False, [])


def test_a_repeated_disabling_is_reported_once_and_either_release_can_undo_it(
    stand, receiver, pager, old, key
):
    assert stand.call("keys", "disable", key).exit_code == 0
    stand.sandbox.account.set_disabled(key, disabled=False)
    run(stand)
    old("run", "--once")
    run(stand, minutes=90)
    old("run", "--once")
    run(stand)
    # A record that the previous release could not read would cause a notification about the damage.
    assert (len(receiver.messages), count(receiver, "was disabled again")) == (1, 1)
    assert (stand.issued()[key]["disabled"], pager.messages) == (True, [])
    old("keys", "enable", key)
    old("audit", "verify")
    run(stand)
    assert not stand.issued()[key]["disabled"]
