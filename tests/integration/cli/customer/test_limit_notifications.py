"""Notifications about customers' limits say what matters, without flooding the chat."""

from datetime import timedelta

import pytest

from tests.support.clock import shift_system_clock
from tests.support.scenarios.customers import GROUP, key_of, patch, spend
from tests.support.scenarios.existing_keys import run
from tests.support.stand import TARGET_TEMPLATE

pytestmark = pytest.mark.usefixtures("fixed_date")


@pytest.fixture
def notify(stand, receiver):
    """A function that makes a run, and returns the text of its notifications."""
    stand.environment["NOTIFY_URL"] = receiver.url
    stand.write([], more=GROUP + '[notify]\nto = [{ env = "NOTIFY_URL" }]\n')

    def run_once():
        receiver.messages.clear()
        run(stand, "run", "--once")
        return "\n".join(notification["message"] for notification in receiver.messages)

    return run_once


def set_in_console(stand, customer, limit):
    login = f"Bearer {stand.sandbox.management_key}"
    stand.sandbox.account.update_key(login, key_of(stand, customer)["hash"], {"limit": limit})


def test_many_similar_incidents_are_one_line_an_hour(stand, notify, monkeypatch):
    names = [f"c{number}" for number in range(6)]
    patch(stand, **dict.fromkeys(names))
    notify()

    def raise_and_spend(*numbers):
        for number in numbers:
            set_in_console(stand, names[number], 100 + number)
            spend(stand, names[number], 30)
        return notify()

    assert "customers/c0: rotator lowered the served key's limit from $100" in raise_and_spend(0)
    summary = raise_and_spend(1, 2, 3)
    assert summary.count("rotator lowered") == 1
    assert "`rotator status --all`" in summary
    assert "rotator lowered" not in raise_and_spend(4)
    assert len(stand.document("status")["incidents"]) == 5

    stand.times.shift = timedelta(hours=1)
    shift_system_clock(stand.times.shift, monkeypatch.setattr)
    assert "customers/c5: rotator lowered" in raise_and_spend(5)


def test_an_ended_customer_s_threshold_is_notified_only_after_a_resume_and_once(stand, notify):
    run(stand, "customer", "add", "acme")
    spend(stand, "acme", 11)
    for is_first in (True, False):
        run(stand, "customer", "end", "acme")
        assert "50%" not in notify()
        run(stand, "customer", "resume", "acme")
        assert ("50%" in notify()) is is_first


def test_similar_incidents_of_applications_name_each_application(stand, notify):
    names = [f"app{number}" for number in range(4)]
    with stand.path.open("a") as config:
        for name in names:
            config.write(TARGET_TEMPLATE.format(name=name))
            config.write('key = { limit = 5, limit_reset = "monthly" }\n')
    notify()
    login = f"Bearer {stand.sandbox.management_key}"
    for name in names:
        stand.sandbox.account.spend(stand.served(name), 1)
        stand.sandbox.account.update_key(login, stand.served(name), {"limit": 0})
    text = notify()
    assert [name for name in names if f"{name}: rotator raised" in text] == names
