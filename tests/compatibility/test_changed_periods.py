"""The previous release shares the warnings and the records of a group whose plans change."""

from datetime import timedelta

import pytest

from tests.compatibility.history import PREVIOUS
from tests.support.releases.stages import Program
from tests.support.scenarios.customers import GROUP, PLANS, key_of, patch, spend
from tests.support.scenarios.existing_keys import run

TRIAL = '[group.plan.trial]\nlimit = 5\nlimit_reset = "never"\n'
NOTIFY = '[notify]\nto = [{ env = "NOTIFY_URL" }]\n'


@pytest.fixture
def previous(stand, receiver, released):
    stand.environment["NOTIFY_URL"] = receiver.url
    stand.write([], more=GROUP + PLANS + TRIAL + NOTIFY)
    patch(stand, acme={"state": "active", "plan": "trial"}, beta={"state": "active"})
    run(stand, "run", "--once")
    return Program(stand, released(PREVIOUS))


def test_a_warning_about_a_former_period_ends_for_both_releases(stand, previous, receiver):
    now = stand.sandbox.account.now
    stand.sandbox.account.now = lambda: now() - timedelta(days=40)
    spend(stand, "acme", 5)
    stand.sandbox.account.now = now
    previous.do("run --once")
    run(stand, "run", "--once")
    assert sum("100%" in message["message"] for message in receiver.messages) == 1
    patch(stand, acme={"plan": "free"})
    for _ in range(2):
        run(stand, "run", "--once")
        previous.do("run --once")
    assert sum("100%" in message["message"] for message in receiver.messages) == 1
    assert "over_limit" not in previous.run("status").stdout


def test_a_recorded_edit_of_a_plan_is_no_evidence_of_a_stale_list(stand, previous):
    first = stand.sandbox.vault.read("customers")["data"]
    run(stand, "customer", "suspend", "beta")
    stand.path.write_text(stand.path.read_text().replace(TRIAL, TRIAL.replace("5", "6")))
    previous.do("run --once")
    patch(stand, beta={"state": "active"})
    assert "outdated copy" not in run(stand, "run", "--once")
    previous.do("run --once")
    assert not key_of(stand, "beta")["disabled"]

    for name in first:
        previous.do(f"customer suspend {name}")
    stand.sandbox.vault.write("customers", first)
    assert "outdated copy" in " ".join(stand.call("run", "--once").output.split())
    assert all(key_of(stand, name)["disabled"] for name in first)


def test_a_limit_that_0_16_0_stored_a_cent_too_low_gets_that_cent_with_the_next_key(
    stand, receiver, released
):
    stand.environment["NOTIFY_URL"] = receiver.url
    stand.write([], more=GROUP.replace("20.0", "19.99") + "max_limit = 19.99\n" + NOTIFY)
    patch(stand, old={"state": "active"})
    earlier = Program(stand, released("0.16.0"))
    assert "more than `max_limit` for old" in earlier.run("run", "--once").stderr
    messages = list(receiver.messages)

    run(stand, "customer", "add", "new")
    stand.call("run", "--once")
    assert receiver.messages == messages
    run(stand, "rotate", "customers/old")
    assert [key_of(stand, name)["limit"] for name in ("old", "new")] == [19.99, 19.99]


def test_the_previous_release_applies_an_increase_that_has_a_period(stand, previous):
    run(stand, "customer", "set", "beta", "--limit", "90", "--until", "friday")
    previous.do("run --once")
    assert key_of(stand, "beta")["limit"] == 90
