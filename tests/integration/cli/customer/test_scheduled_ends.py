"""A trial's end survives a new plan, so an import and the sign-up page say how to cancel it."""

import json
import re
from datetime import timedelta

import pytest

from tests.support.docs.markdown import part
from tests.support.scenarios.customers import GROUP, PLANS, SIBLING_GROUP, key_of, patch
from tests.support.scenarios.existing_keys import run
from tests.support.stand import Stand


@pytest.fixture
def day(fixed_date, stand: Stand) -> str:
    """The day on which the trial of the customer zeta ends."""
    day = f"{stand.times() + timedelta(days=14):%Y-%m-%d}"
    stand.write([], more=GROUP + PLANS)
    run(stand, "customer", "add", "zeta", "--plan", "free", "--until", day)
    return day


def import_rows(stand: Stand, *rows: str, options=()) -> str:
    text = "\n".join(["member,plan,state", *rows])
    return run(stand, "customer", "import", "-", *options, stdin=text)


def has_access_after_the_trial(stand: Stand, advance_clock) -> bool:
    advance_clock(timedelta(days=15))
    run(stand, "run", "--once")
    return stand.sandbox.account.works(key_of(stand, "zeta")["hash"])


@pytest.mark.parametrize("plan", ["pro", "free"])
def test_an_import_names_an_end_that_still_stands(stand, day, advance_clock, plan):
    for options in (["--dry-run"], []):
        assert f"zeta on {day}" in import_rows(stand, f"zeta,{plan},", options=options)
    assert not has_access_after_the_trial(stand, advance_clock)


def test_the_advised_command_cancels_the_end_and_lifts_a_suspension(stand, day, advance_clock):
    stand.write([], more=GROUP + PLANS + SIBLING_GROUP.format("other", 1).replace("/keys", "/k"))
    run(stand, "customer", "suspend", "customers/zeta")
    output = import_rows(stand, "zeta,pro,", options=["--group", "customers"])
    advice = re.search(r"`rotator ([^`]+)`, which also lifts a suspension", output)
    run(stand, *advice[1].replace("NAME", "zeta").split())
    assert has_access_after_the_trial(stand, advance_clock)


@pytest.mark.parametrize(
    "row", ["acme,pro,", "zeta,pro,active", "zeta,pro,active until {day} then ended"]
)
def test_no_end_is_named_if_the_file_omits_the_customer_or_sets_the_state(stand, day, row):
    assert "scheduled end" not in import_rows(stand, row.format(day=day))


def test_another_scheduled_change_is_no_end(stand, day):
    stand.write([], more=GROUP + PLANS.replace("plan.pro", "plan.ended"))
    patch(stand, zeta={"state": f"active until {day} then suspended"})
    assert "scheduled end" not in import_rows(stand, f"zeta,free until {day} then ended,")


def test_a_long_list_starts_with_the_changed_customers_and_a_dry_run_names_all(stand, day):
    trials = [f"c{number:02}" for number in range(25)]
    trial = {"plan": "free", "state": f"active until {day} then ended"}
    patch(stand, **dict.fromkeys(trials, trial))
    rows = [*(f"{name},free," for name in trials), "zeta,pro,"]
    assert import_rows(stand, *rows, options=["--dry-run"]).count(f" on {day}") == 26
    output = import_rows(stand, *rows)
    assert f"zeta on {day}" in output
    assert "and 6 more; --dry-run lists all" in output


def test_the_write_on_the_sign_up_page_turns_a_trial_into_a_paid_plan(stand, day, advance_clock):
    section = part("docs/customer-signup.md", "## Write the customer list in Vault", "\n## ")
    write = re.search(r"trial[^`]*`(\{.+?\})`", section)
    patch(stand, zeta=json.loads(write[1]))
    assert has_access_after_the_trial(stand, advance_clock)
    assert key_of(stand, "zeta")["limit"] == 50
