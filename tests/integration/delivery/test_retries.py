"""Each attempt of a delivery may restart an application, so the attempts are limited."""

from datetime import timedelta

import pytest

from rotator.core.reasons import Reason
from rotator.core.rules.delivery_retries import MAX_PROMPT_ATTEMPTS
from rotator.sandbox.openrouter import key_hash
from tests.support.scenarios.application import NAME


def fail_restart(app, *options, files=None):
    """Rotate the key of a target whose restart hook fails."""
    app.configure(app.hook("restart"), files=files)
    app.set_failing("restart")
    app.run("rotate", NAME, *options, code=None)
    assert app.take_log() == ["restart"]


def count_restarts(app, runs, **interval):
    """Return the number of restarts in scheduled runs, none of which may report success."""
    for _ in range(runs):
        app.stand.times.shift += timedelta(**interval)
        result = app.stand.call("run", "--once")
        assert result.exit_code in (1, 3), result.output
    return len(app.take_log())


@pytest.mark.table
@pytest.mark.parametrize("command", [["rotate"], ["rotate", "--compromised", "--yes"], ["deliver"]])
def test_a_command_prints_a_failed_hook_once_and_only_json_has_the_general_sentence(app, command):
    fail_restart(app)
    output = app.stand.call(*command, NAME).output
    assert output.count("exit code 7") == output.count(f"{NAME}: The hook #1") == 1, output
    assert Reason.HOOK_FAILED.meaning not in output
    assert Reason.HOOK_FAILED.meaning in app.stand.call(*command, NAME, "--json").stdout


@pytest.mark.table
@pytest.mark.parametrize("files", [None, []], ids=["files", "no files"])
def test_a_command_that_keeps_failing_is_retried_daily_and_needs_attention(app, files):
    fail_restart(app, files=files)
    assert count_restarts(app, MAX_PROMPT_ATTEMPTS + 1, hours=1) == MAX_PROMPT_ATTEMPTS - 1
    status = app.run("status", NAME, code=3)
    assert "once a day" in status
    assert "A retry is due" not in status
    assert count_restarts(app, 1, hours=21) == 0
    assert count_restarts(app, 3, hours=2) == 1


@pytest.mark.slow
def test_status_states_a_failure_once_with_all_of_its_effects(app):
    fail_restart(app)
    count_restarts(app, MAX_PROMPT_ATTEMPTS, hours=7)
    for status in app.run("status", NAME, code=3), app.run("status", code=3):
        assert status.count("hook #1") == status.count("exit code 7") == 1
        assert "Old keys stay enabled" in status
        assert status.count(f"run `rotator deliver {NAME}`") == 1
        for repetition in "A hook or a file update", "yet to be delivered", "not have switched":
            assert repetition not in status
    (target,) = app.stand.document("status", code=3)["targets"]
    assert {finding["reason"] for finding in target["findings"]} >= {
        "not_announced",
        "not_switched",
    }


@pytest.mark.slow
@pytest.mark.parametrize("command", ["deliver", "release", "rotate"])
def test_an_operator_or_a_new_key_resets_the_count(app, command):
    fail_restart(app)
    count_restarts(app, MAX_PROMPT_ATTEMPTS, hours=1)
    app.run(command, NAME, code=None)
    assert app.take_log() == ["restart"]
    assert count_restarts(app, 2, hours=1) == 2


def test_a_hold_stops_the_retries_but_not_deliver(app):
    fail_restart(app)
    app.run("hold", NAME, "--why", "maintenance")
    app.wait(code=None, hours=2)
    app.wait(code=None, days=2)
    assert app.take_log() == []
    assert "The hold stops the retries" in app.run("status", NAME, code=None)
    app.run("deliver", NAME, code=3)
    app.wait(code=None, hours=2)
    assert app.take_log() == ["restart"]


@pytest.mark.slow
@pytest.mark.parametrize("is_held", [True, False])
def test_an_outage_is_retried_hourly_for_one_day(app, is_held):
    fail_restart(app, "--compromised")
    if is_held:
        app.run("hold", NAME, "--why", "maintenance")
    assert count_restarts(app, MAX_PROMPT_ATTEMPTS, hours=4) == MAX_PROMPT_ATTEMPTS
    assert count_restarts(app, 2, hours=1.5) == 2
    app.wait(code=None, hours=2)
    assert app.take_log() == []
    if is_held:
        assert "may still have a revoked key" in app.run("status", NAME, code=None)
    app.wait(code=None, days=1)
    assert app.take_log() == ([] if is_held else ["restart"])


def test_another_application_s_spending_does_not_end_an_outage(app):
    fail_restart(app, "--compromised")
    app.run("hold", NAME, "--why", "maintenance")
    app.use(app.key())
    assert count_restarts(app, 1, hours=1) == 1


@pytest.mark.table
@pytest.mark.parametrize("is_in_console", [True, False])
def test_an_outage_starts_with_the_revocation_and_not_with_the_rotation(app, is_in_console):
    fail_restart(app)
    app.run("hold", NAME, "--why", "maintenance")
    app.wait(code=None, days=3)
    if is_in_console:
        app.stand.sandbox.account.set_disabled(key_hash(app.first), disabled=True)
    else:
        app.run("retire", NAME, key_hash(app.first)[:12], code=None)
    assert not app.stand.works(app.first)
    app.take_log()
    assert count_restarts(app, 2, hours=11) == 2
    app.wait(code=None, hours=3)
    assert app.take_log() == []


@pytest.mark.slow
def test_repairs_are_counted_across_runs_that_are_far_apart(app):
    app.configure(app.hook("restart"))
    app.run("rotate", NAME, "--compromised")
    app.take_log()
    for _ in range(MAX_PROMPT_ATTEMPTS):
        app.deploy(app.first)
        app.wait(code=None, minutes=15)
    assert len(app.take_log()) == MAX_PROMPT_ATTEMPTS
    app.deploy(app.first)
    assert count_restarts(app, 2, hours=1) == 0
    assert "keeps coming back" in app.run("status", NAME, code=3)
    app.wait(code=None, days=1)
    assert (app.key(), app.take_log()) == (app.stand.value(), ["restart"])


def test_a_failed_restart_is_followed_by_the_command_that_repeats_it(app):
    fail_restart(app)
    advice = f"exit code 7. Fix the cause, and then run `rotator deliver {NAME}`. The served key"
    assert advice in app.run("status", code=None)
    assert advice in app.wait(None, minutes=10)
    app.set_failing("restart", fails=False)
    app.run("deliver", NAME)
    assert "rotator deliver" not in app.run("status")


def test_a_failed_hook_before_a_disable_gets_no_advice_to_deliver(app):
    app.configure(app.hook("guard").replace('"published"', '"before_disable"'))
    app.set_failing("guard")
    app.run("rotate", NAME)
    app.use(app.key())
    app.drain(None)
    status = app.run("status", code=None)
    assert "exit code 7" in status
    assert "rotator deliver" not in status
