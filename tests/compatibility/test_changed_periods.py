"""0.16.0 keeps a warning about a former period, and records a plan's change as a write."""

from datetime import timedelta

import pytest

from tests.support.releases.stages import Program
from tests.support.scenarios.customers import GROUP, PLANS, key_of, patch, spend
from tests.support.scenarios.existing_keys import run

TRIAL = '[group.plan.trial]\nlimit = 5\nlimit_reset = "never"\n'


@pytest.fixture
def earlier(stand, receiver, released):
    stand.environment["NOTIFY_URL"] = receiver.url
    stand.write([], more=GROUP + PLANS + TRIAL + '[notify]\nto = [{ env = "NOTIFY_URL" }]\n')
    patch(stand, acme={"state": "active", "plan": "trial"}, beta={"state": "active"})
    run(stand, "run", "--once")
    return Program(stand, released("0.16.0"))


def test_a_warning_about_a_former_period_ends_for_both_releases(stand, earlier, receiver):
    now = stand.sandbox.account.now
    stand.sandbox.account.now = lambda: now() - timedelta(days=40)
    spend(stand, "acme", 5)
    stand.sandbox.account.now = now
    earlier.do("run --once")
    run(stand, "run", "--once")
    assert sum("100%" in message["message"] for message in receiver.messages) == 1
    patch(stand, acme={"plan": "free"})
    for _ in range(2):
        run(stand, "run", "--once")
        earlier.do("run --once")
    assert sum("100%" in message["message"] for message in receiver.messages) == 1
    assert "over_limit" not in earlier.run("status").stdout


def test_a_recorded_edit_of_a_plan_is_no_evidence_of_a_stale_list(stand, earlier):
    first = stand.sandbox.vault.read("customers")["data"]
    run(stand, "customer", "suspend", "beta")
    stand.path.write_text(stand.path.read_text().replace(TRIAL, TRIAL.replace("5", "6")))
    earlier.do("run --once")
    patch(stand, beta={"state": "active"})
    assert "outdated copy" not in run(stand, "run", "--once")
    earlier.do("run --once")
    assert not key_of(stand, "beta")["disabled"]

    for name in first:
        earlier.do(f"customer suspend {name}")
    stand.sandbox.vault.write("customers", first)
    assert "outdated copy" in " ".join(stand.call("run", "--once").output.split())
    assert all(key_of(stand, name)["disabled"] for name in first)


def test_a_cap_that_lost_a_cent_gives_one_limit_and_one_warning(stand, earlier, receiver):
    group = GROUP.replace("20.0", "19.99") + "max_limit = 19.99\n"
    stand.path.write_text(stand.path.read_text().replace(GROUP + PLANS, group))
    patch(stand, old={"state": "active"})
    assert "more than `max_limit` for old" in earlier.run("run", "--once").stderr
    run(stand, "customer", "add", "new")
    messages = list(receiver.messages)
    for call in (stand.call, earlier.run):
        call("run", "--once")
        assert receiver.messages == messages
        assert [key_of(stand, name)["limit"] for name in ("old", "new")] == [19.98, 19.99]
    run(stand, "customer", "set", "old", "--limit", "default")
    run(stand, "run", "--once")
    assert stand.document("customer", "list")["members"][-1]["limit"] == 19.99
