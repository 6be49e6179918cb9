"""`run --once` executes everything that is due, until all remaining work has to wait."""

import json
import re
from datetime import timedelta

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.integration.cli.terminal import on_a_terminal
from tests.support.clock import shift_system_clock
from tests.support.scenarios.customers import GROUP
from tests.support.scenarios.existing_keys import hash_of, import_rows, make_key
from tests.support.stand import DUE, QUICK, Stand, eventually


@pytest.mark.slow
def test_one_run_takes_every_target_as_far_as_possible(stand: Stand) -> None:
    names = [f"t{number}" for number in range(25)]
    stand.write(names)
    report = stand.document("run", "--once")
    assert {target["name"] for target in report["targets"]} == set(names)
    assert all("Rotate" in target["changed"] for target in report["targets"])
    assert all(stand.served(name) in stand.issued() for name in names)
    again = stand.document("run", "--once")
    assert all(target["changed"] == [] for target in again["targets"])


def test_an_old_key_is_retired_over_several_runs(stand: Stand) -> None:
    stand.write(policy=QUICK)
    stand.call("run", "--once")
    old = stand.served()
    stand.call("rotate", "billing-api")

    def gone() -> bool:
        assert stand.call("run", "--once").exit_code in (0, 3)
        return bool(stand.issued()[old]["deleted"])

    assert eventually(gone, "the old key is deleted")
    assert stand.sandbox.account.works(stand.served())


def test_a_claim_of_another_process_is_no_failure(stand: Stand) -> None:
    fault = stand.sandbox.faults.add(
        Fault(kind=FaultKind.LATENCY, api="openrouter", method="POST", seconds=60, effect=True)
    )
    other = stand.start("rotate", "billing-api")
    eventually(lambda: stand.sandbox.faults.hits(fault), "the other one has claimed the target")
    other.kill()
    other.communicate()
    stand.sandbox.faults.clear()
    result = stand.call("run", "--once")
    assert result.exit_code == 0, result.output
    assert "changing" in result.stdout
    assert result.stderr.count("every change waits") == 1
    assert "changing" in stand.call("status").stdout


def test_the_run_fails_and_says_so_if_the_key_listing_fails(stand: Stand) -> None:
    stand.call("run", "--once")
    fault = Fault(kind=FaultKind.HTML, api="openrouter", path="*/keys", status=502, count=None)
    stand.sandbox.faults.add(fault)
    result = stand.call("run", "--once")
    assert result.exit_code == 1
    assert "failed to list the account's keys" in result.stderr


def test_audit_intents_left_open_by_a_crashed_process_are_resolved(stand: Stand) -> None:
    fault = stand.sandbox.faults.add(
        Fault(kind=FaultKind.LATENCY, api="openrouter", method="POST", seconds=60, effect=True)
    )
    dying = stand.start("run", "--once")
    eventually(lambda: stand.sandbox.faults.hits(fault), "a create is under way")
    dying.kill()
    dying.communicate()
    stand.sandbox.faults.clear()
    stand.times.shift = timedelta(minutes=2)  # The claim has expired.

    def settled() -> bool:
        stand.call("run", "--once")
        intents = {e["op"] for e in stand.events() if e["phase"] == "intent"}
        return intents <= {e["op"] for e in stand.events() if e["phase"] == "outcome"}

    assert eventually(settled, "every intent has its outcome", 60)
    assert stand.call("audit", "verify", str(stand.audit)).exit_code == 0


def test_shutdown_finishes_targets_in_progress_and_skips_the_others(stand: Stand) -> None:
    names = [f"t{number}" for number in range(12)]
    stand.write(names, daemon='resync = "1h"\nworkers = 1')
    fault = stand.sandbox.faults.add(
        Fault(kind=FaultKind.LATENCY, api="openrouter", method="POST", seconds=60, effect=True)
    )
    process = stand.start("run", "--once", "--json")
    eventually(lambda: stand.sandbox.faults.hits(fault), "a create is under way")
    process.terminate()
    assert process.stderr is not None
    assert "finishing the current step" in process.stderr.readline()
    stand.sandbox.faults.clear()
    out, err = process.communicate(timeout=240)
    assert process.returncode == 1, err
    assert "Traceback" not in err
    assert len(stand.issued()) == 1
    rotated = [target for target in json.loads(out)["targets"] if "Rotate" in target["changed"]]
    assert [stand.served(target["name"]) for target in rotated] == list(stand.issued())


@pytest.mark.slow
def test_a_removed_targets_old_keys_are_retired_and_reported(stand: Stand) -> None:
    stand.write(["stays", "goes"], policy=QUICK)
    stand.call("run", "--once")
    old = stand.served("goes")
    stand.call("rotate", "goes")
    stand.write(["stays"], policy=QUICK)

    def finished() -> bool:
        for target in stand.document("run", "--once", code=0)["targets"]:
            changes.setdefault(target["name"], []).extend(target["changed"])
        return bool(stand.issued()[old]["deleted"])

    changes: dict[str, list[str]] = {}
    assert eventually(finished, "its old key is gone")
    assert list(changes) == ["stays", "goes"]
    assert {"Disable", "Delete"} <= set(changes["goes"])
    assert not stand.issued()[stand.served("goes")]["disabled"]


@pytest.mark.slow
@pytest.mark.parametrize("may_look", [True, False])
def test_a_run_does_not_report_problems_of_another_configurations_targets(
    stand: Stand, *, may_look: bool
) -> None:
    stand.write(["broken", "theirs"])
    stand.call("run", "--once")
    stand.put("no key", "broken")
    assert stand.call("run", "--once").exit_code == 3
    stand.write(["ours"])
    token = stand.environment["STAND_VAULT_TOKEN"] if may_look else stand.least_token()
    result = stand.run("run", "--once", STAND_VAULT_TOKEN=token)
    assert (result.returncode, result.stdout) == (0, "ours: ok, created the first key\n1 target\n")
    assert "broken" not in result.stderr
    assert "theirs" not in result.stderr


def test_force_rotates_each_target_once_except_one_on_hold(stand: Stand) -> None:
    stand.write(["calm", "held"])
    stand.call("run", "--once")
    stand.call("hold", "held", "--why", "test")
    before = {name: stand.served(name) for name in ("calm", "held")}
    stand.write(["calm", "held", "new"])
    result = stand.call("run", "--once", "--force")
    assert result.exit_code == 0, result.output
    assert stand.served("calm") != before["calm"]
    assert stand.served("held") == before["held"]
    assert "held: held, nothing done" in result.stdout
    assert 'skipped the requested rotation of one target: held (`held`)"' in result.stderr
    assert len(stand.issued()) == 4
    assert stand.sandbox.account.works(before["calm"]), "the old key has its grace period"
    *_, command = (event for event in stand.events() if event["event"] == "operator.command")
    assert (command["command"], command["detail"]) == ("rotate", "--all")


def test_an_idle_run_says_what_is_due_next_only_on_a_terminal(stand: Stand) -> None:
    def run() -> str:
        return " ".join(on_a_terminal(stand, "run", "--once"))

    assert "Next:" not in run(), "this run creates the first key"
    assert "Nothing is due (1 target). Next: billing-api is due for rotation at 2" in run()
    piped = stand.call("run", "--once")
    assert piped.stdout == "1 target; nothing to do for 1\n"
    assert "Next:" not in piped.stderr
    old = stand.served()
    stand.call("rotate", "billing-api")
    assert f"Next: the grace period of billing-api's old key {old[:12]} ends" in run()
    stand.call("hold", "billing-api", "--why", "test")
    held = run()
    assert "Next:" not in held
    assert "1 target; nothing to do for 1" in held, "a hold can hide a step that is due"


def test_an_idle_run_names_no_blocked_step_and_a_failed_run_names_none(
    stand: Stand, advance_clock, monkeypatch
) -> None:
    monkeypatch.setattr("rotator.cli.commands.run.is_terminal", lambda: True)
    stand.write(["billing-api", "disabled", "healthy"])
    stand.put("not a key")
    stand.call("run", "--once")
    stand.sandbox.account.set_disabled(stand.served("disabled"), disabled=True)
    stand.times.advance(timedelta(days=40))
    stand.call("run", "--once")
    assert "Next: the grace period of healthy's" in stand.call("run", "--once").stdout
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="vault", path="*/apps/disabled", status=400, count=None)
    )
    assert "Next:" not in stand.call("run", "--once").stdout


def test_force_fails_if_a_rotation_has_to_wait(stand: Stand) -> None:
    stand.call("run", "--once")
    limited = Fault(
        kind=FaultKind.RATE_LIMIT,
        retry_after=120,
        api="openrouter",
        method="POST",
        count=None,
    )
    stand.sandbox.faults.add(limited)
    result = stand.call("run", "--once", "--force")
    assert result.exit_code == 1, result.output
    assert "the rotation of billing-api did not finish" in result.stderr


def test_force_needs_once(stand: Stand) -> None:
    result = stand.call("run", "--force")
    assert (result.exit_code, "SIGUSR1" in result.stderr) == (2, True)


@pytest.mark.parametrize("has_key", [False, True])
def test_a_run_during_a_backoff_dates_the_failure_and_names_the_retry(stand, has_key):
    if has_key:
        stand.call("run", "--once")
        stand.write(policy=DUE)
    stand.sandbox.account.access = "Read only"
    eventually(lambda: stand.call("run", "--once").exit_code == 1, "the rotation fails")
    stand.sandbox.account.access = "Read/write"
    result = stand.call("run", "--once")
    assert result.exit_code == 1
    assert result.stdout.startswith("billing-api: nothing done; failing since")
    assert re.search("failing since .* Next retry in .*`rotator rotate billing-api`", result.stdout)
    assert stand.call("rotate", "billing-api").exit_code == 0


def test_a_run_suggests_no_rotation_if_none_waits_for_the_backoff(stand):
    stand.call("run", "--once")
    stand.sandbox.account.access = "Read only"
    stand.call("rotate", "billing-api")
    output = stand.call("run", "--once").stdout
    assert "does not retry a failed command" in output
    assert "rotator rotate" not in output


def test_the_replacement_of_a_customer_s_deleted_key_is_called_retried(stand):
    stand.write([], more=GROUP)
    key = make_key(stand, 1, limit=20)
    import_rows(stand, f"acme,{key},,active,")
    stand.sandbox.account.set_deleted(hash_of(key))
    stand.sandbox.account.access = "Read only"
    stand.call("run", "--once")
    assert "Next retry" in " ".join(stand.call("status", "customers/acme").stdout.split())


def test_a_run_suggests_no_retry_that_a_hold_prevents(stand, monkeypatch):
    stand.sandbox.account.access = "Read only"
    assert "since" not in stand.call("run", "--once").stdout, "this failure is new"
    stand.call("hold", "billing-api", "--why", "migration")
    shift_system_clock(timedelta(minutes=2), monkeypatch.setattr)
    output = stand.call("run", "--once").stdout
    assert re.search("; failing since .* The retry is postponed", output)
    assert "rotator rotate" not in output


@pytest.mark.usefixtures("instant_sleep")
def test_a_new_key_that_failed_its_test_is_not_called_an_old_key(stand):
    stand.sandbox.account.max_lifetime = timedelta(days=90)
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, method="PATCH", status=403, count=None))
    result = stand.call("run", "--once")
    assert result.exit_code == 1
    assert [key["disabled"] for key in stand.issued().values()] == [False]
    assert "billing-api: the old key" not in result.stdout
    assert re.search(r"billing-api: the unpublished key \w+ still works", result.stdout)


def test_dry_run_suggests_plan(stand):
    result = stand.call("run", "--once", "--dry-run")
    assert result.exit_code == 2
    assert "`rotator plan`" in result.stderr
    assert "No such option" in stand.call("run", "--xyzzy").stderr
