"""The balance includes credit grants. If only grants remain, that is notified without a page."""

from contextlib import closing
from datetime import timedelta

import pytest

from rotator.adapters.clock import SystemClock
from tests.support.notifications import Receiver, configure_lists
from tests.support.scenarios.access import custom
from tests.support.scenarios.policies import output
from tests.support.scenarios.unmanaged import make_key

ONLY_GRANTS = ("info", "only credit grants remain")


@pytest.fixture
def run(stand, monkeypatch, tmp_path):
    """Return a function that spends an amount in a day, and returns the next run's notifications."""
    monkeypatch.setattr(SystemClock, "now", lambda _: stand.times())
    key = make_key(stand, "application")
    with closing(Receiver()) as chat:
        stand.write((), more=f"[notify]\n{configure_lists(tmp_path, to=chat)}")

        def spend_and_run(amount):
            stand.times.shift += timedelta(days=1)
            stand.sandbox.account.spend(key, amount)
            stand.call("run", "--once")
            return chat.take()

        yield spend_and_run


def test_each_time_that_only_grants_remain_is_notified_once(stand, run):
    account = stand.sandbox.account
    account.total_credits = 10
    account.grant_credits = 5000
    assert run(5) == []
    assert run(4.5) == [ONLY_GRANTS]
    assert run(12.5) == []
    assert "credit" not in output(stand, "status")
    assert "ok credit: $4,988 left, of which $4,988 are grants" in output(stand, "check")
    account.total_credits += 30
    assert run(0) == []
    assert run(30) == [ONLY_GRANTS]


def test_a_grant_is_forecast_and_its_end_pages(stand, run):
    account = stand.sandbox.account
    account.access = custom(without=["Activity"])
    account.total_credits = 1
    account.grant_credits = 100
    assert [run(10) for _ in range(3)] == [[ONLY_GRANTS], [], []]
    assert run(10) == [("warning", "the account's credits will run out within a week")]
    assert run(61) == [("failure", "the account's credits are exhausted")]


@pytest.mark.parametrize("is_invoiced", [False, True])
def test_the_end_of_a_grant_pages_an_account_that_has_no_other_way_to_pay(stand, run, is_invoiced):
    account = stand.sandbox.account
    account.deviations.billed_by_invoice = is_invoiced
    account.total_credits = 0
    assert run(0) == []
    account.grant_credits = 1000
    assert run(10) == [ONLY_GRANTS]
    exhausted = [("failure", "the account's credits are exhausted")]
    assert run(995 if is_invoiced else 990) == ([] if is_invoiced else exhausted)
    assert run(0) == []
    assert ("exhausted" in stand.call("status").output) is not is_invoiced
