"""Without a schedule, a customer's key is replaced only on request, and its copy keeps working."""

from datetime import timedelta

import pytest

from tests.support.notifications import configure_lists
from tests.support.scenarios.customers import GROUP, key_of, spend
from tests.support.scenarios.existing_keys import run

pytestmark = pytest.mark.usefixtures("fixed_date", "instant_sleep")

STANDARD, ON_REQUEST = 'policy = "standard"', 'policy = "on-request"'


def configure(stand, line, more=""):
    group = GROUP.replace(STANDARD, f"{line}\nmax_limit = 50")
    stand.write([], policy='every = "30d"\ngrace = "4d"', more=group + more)


def add_acme(stand):
    run(stand, "customer", "add", "acme")
    return key_of(stand, "acme")["hash"]


def run_after(stand, *pauses, code=0):
    for days in pauses:
        stand.times.advance(timedelta(days=days))
        run(stand, "run", "--once", code=code)


@pytest.mark.parametrize(
    ("line", "is_rotated"), [("", False), (ON_REQUEST, False), (STANDARD, True)]
)
def test_only_a_policy_with_a_schedule_rotates_customers(stand, line, is_rotated):
    configure(stand, line)
    first = add_acme(stand)
    (target,) = stand.document("status", "acme")["targets"]
    assert (target["next_due"] is not None) is is_rotated
    run_after(stand, 50 * 365)
    assert (key_of(stand, "acme")["hash"] != first) is is_rotated


def test_a_plans_policy_wins(stand):
    configure(stand, ON_REQUEST, f"[group.plan.pro]\n{STANDARD}")
    run(stand, "customer", "add", "acme", "--plan", "pro")
    first = key_of(stand, "acme")["hash"]
    run_after(stand, 31)
    assert key_of(stand, "acme")["hash"] != first


@pytest.mark.parametrize("line", [STANDARD, ON_REQUEST])
def test_the_operator_is_asked_once_and_either_answer_ends_the_question(stand, receiver, line):
    notify = f"[notify]\n{configure_lists(stand.folder, to=receiver)}"
    configure(stand, "", notify)
    add_acme(stand)
    run_after(stand, 0, 40)
    (message,) = receiver.messages
    for text in (message["body"], run(stand, "status"), run(stand, "check", "--offline")):
        assert STANDARD in text
        assert ON_REQUEST in text
    assert stand.call("check", "--offline", "--strict").exit_code != 0

    configure(stand, line, notify)
    run_after(stand, 0)
    assert ON_REQUEST not in run(stand, "status") + run(stand, "check", "--offline", "--strict")
    assert len(receiver.messages) == 1


def test_an_expiring_key_is_renewed(stand):
    configure(stand, ON_REQUEST)
    stand.path.write_text(
        stand.path.read_text().replace("key = { limit", 'key = { expires_in = "45d", limit')
    )
    first = add_acme(stand)
    run_after(stand, 33)
    assert key_of(stand, "acme")["hash"] == first
    (target,) = stand.document("status", "acme")["targets"]
    assert target["due_why"] == "expiring"
    run_after(stand, 2)
    assert key_of(stand, "acme")["hash"] != first


def test_an_idle_copy_outlasts_a_manual_rotation_but_an_unused_second_key_does_not(stand):
    configure(stand, ON_REQUEST)
    first = add_acme(stand)
    spend(stand, "acme", 1)
    run(stand, "rotate", "acme")
    second = key_of(stand, "acme")["hash"]
    run(stand, "rotate", "acme")
    run_after(stand, 5, 1)
    run_after(stand, 60, code=3)
    assert [stand.sandbox.account.works(key) for key in (first, second)] == [True, False]
    assert "give the customer the new key" in run(stand, "status", "acme", code=3)
    spend(stand, "acme", 1)
    run_after(stand, 1)
    assert not stand.sandbox.account.works(first)
