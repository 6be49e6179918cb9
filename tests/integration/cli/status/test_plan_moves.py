"""`status`, `plan` and `check` show what follows a change of a target's `secret` or `field`."""

import json
from datetime import datetime, timedelta

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.scenarios.customers import GROUP
from tests.support.scenarios.existing_keys import run
from tests.support.stand import FIELD, Stand

PATH_TYPO = ("secret/apps/shop", "secret/apps/shp")
FIELD_TYPO = (FIELD, "OPENROUTER_KEY")
LEFT_BEHIND = f"so the key in secret/apps/shop#{FIELD} is no longer rotated"


@pytest.fixture(autouse=True)
def _shop(stand: Stand) -> None:
    stand.write(["shop"])
    run(stand, "run", "--once")


def edit(stand: Stand, old: str, new: str) -> None:
    stand.path.write_text(stand.path.read_text().replace(old, new))


def next_step(stand: Stand, *names: str) -> tuple[str | None, str]:
    (target,) = json.loads(stand.call("plan", *names, "--json").stdout)["targets"]
    return target["change"], target["reason"]


@pytest.mark.parametrize("typo", [PATH_TYPO, FIELD_TYPO])
def test_plan_shows_the_first_key_that_the_next_run_creates_after_a_typo(stand, typo):
    edit(stand, *typo)
    before = stand.state()
    output = run(stand, "plan", code=3)
    assert "shop now create a key, NO spending limit (first_key)" in output
    assert LEFT_BEHIND in output
    assert next_step(stand) == next_step(stand, "shop") == ("Rotate", "first_key")
    (target,) = stand.document("plan", code=3)["targets"]
    assert datetime.fromisoformat(target["next_due"]) < stand.times() + timedelta(hours=1)
    assert stand.state() == before
    run(stand, "run", "--once", code=3)
    assert len(stand.issued()) == 2


@pytest.mark.parametrize("typo", [PATH_TYPO, FIELD_TYPO])
def test_check_counts_a_mistyped_target_as_working_only_after_the_advised_correction(stand, typo):
    stand.write(["shop", "search"])
    run(stand, "run", "--once")
    correct = stand.path.read_text()
    stand.path.write_text(correct.replace(*typo, 1))
    output = run(stand, "check")
    assert "one target with a working key" in output
    assert LEFT_BEHIND in output
    assert "correct `secret` or `field` in the configuration" in run(stand, "plan", code=3)

    stand.path.write_text(correct)
    assert "2 targets with a working key" in run(stand, "check")
    run(stand, "run", "--once")
    assert len(stand.issued()) == 2


@pytest.mark.parametrize("value", [None, "a password"])
@pytest.mark.parametrize("typo", [PATH_TYPO, FIELD_TYPO])
def test_a_typo_needs_attention_before_the_next_run_as_it_does_after_it(stand, typo, value):
    if value is not None:
        stand.put(value, "shp")
        stand.sandbox.vault.write("apps/shop", {FIELD: stand.value("shop"), FIELD_TYPO[1]: value})
    edit(stand, *typo)
    for command in (["status"], ["status", "shop"], ["check", "--strict"]):
        result = stand.call(*command)
        assert result.exit_code != 0
        assert " ".join(result.stdout.split()).count(LEFT_BEHIND) == 1, result.stdout
    for _ in range(2):
        (target,) = stand.document("status", code=3)["targets"]
        assert "left_behind" in [finding["reason"] for finding in target["findings"]]
        stand.call("run", "--once")


def test_plan_announces_no_first_key_during_a_hold(stand):
    run(stand, "hold", "shop", "--why", "freeze")
    edit(stand, *PATH_TYPO)
    assert "shop now leave the served key behind (moved)" in run(stand, "plan", code=3)
    assert next_step(stand) == ("Record", "moved")
    run(stand, "run", "--once", code=None)
    assert len(stand.issued()) == 1


def test_plan_still_shows_that_the_key_is_left_behind_if_openrouter_fails(stand):
    edit(stand, *PATH_TYPO)
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, api="openrouter", status=400, count=None))
    assert "leave the served key behind (moved)" in run(stand, "plan", code=1)


def test_a_move_to_a_secret_that_has_the_served_key_gets_no_first_key(stand):
    stand.put(stand.value("shop"), "shp")
    edit(stand, *PATH_TYPO)
    output = run(stand, "plan")
    assert "shop now update the ledger (moved)" in output
    assert "no longer rotated" not in output
    assert next_step(stand) == ("Record", "moved")
    assert "one target with a working key" in run(stand, "check", "--strict")
    assert stand.document("status")["targets"][0]["state"] == "ok"


def test_a_new_target_leaves_no_key_behind(stand):
    stand.write(["shop", "search"])
    output = run(stand, "plan")
    assert "search: the secret secret/apps/search does not exist yet" in output
    assert "no longer rotated" not in output
    assert "correct `secret`" not in output


def test_a_typo_in_a_group_s_secret_shows_its_customers_first_keys(stand):
    stand.write([], more=GROUP)
    run(stand, "customer", "add", "acme")
    assert "customers/acme" not in run(stand, "plan")
    edit(stand, "secret/keys/", "secret/kyes/")
    assert "customers/acme now create a key, limit $20/month (first_key)" in run(
        stand, "plan", code=3
    )
    assert "0 targets with a working key" in run(stand, "check")
