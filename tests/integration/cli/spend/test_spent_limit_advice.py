"""The advice for a spent limit comes early, and makes the next request succeed."""

import re
import shlex
from datetime import timedelta

import pytest

from rotator.sandbox.openrouter.errors import ApiError
from tests.support.daemon.harness import running, wait_until_reconciled, wait_until_resynced
from tests.support.scenarios.existing_keys import make_key, run
from tests.support.stand import eventually

pytestmark = pytest.mark.usefixtures("fixed_date")

MONTHLY = 'key = { limit = 20, limit_reset = "monthly" }'
LIMITS = {
    "monthly": (MONTHLY, "monthly"),
    "disabling": (MONTHLY.replace(" }", ', over_limit = "disable" }'), "monthly"),
    "lifetime": ('key = { limit = 20, limit_reset = "never" }', None),
    "the key's own monthly": ("", "monthly"),
    "the key's own lifetime": ("", None),
}


def spend(stand, amount, settings=MONTHLY, reset="monthly"):
    """Let a target spend an amount of its limit of $20, and return what the next run logs."""
    stand.path.write_text(f"{stand.path.read_text()}{settings}\n")
    stand.put(make_key(stand, limit=20, limit_reset=reset))
    run(stand, "run", "--once")
    stand.sandbox.account.spend(stand.served(), amount)
    return run(stand, "run", "--once")


def is_request_accepted(stand):
    body = {"model": "sandbox/echo", "messages": [{"role": "user", "content": "ping"}]}
    try:
        stand.sandbox.account.complete(f"Bearer {stand.value()}", body)
    except ApiError:
        return False
    return True


def list_commands(text):
    commands = re.findall(r"`rotator ((?:add|run) [^`]+)`", text.replace("AMOUNT", "100"))
    return [shlex.split(command) for command in commands]


@pytest.mark.parametrize("kind", LIMITS)
def test_on_a_schedule_the_advised_commands_end_the_outage(stand, advance_clock, kind):
    logged = spend(stand, 20, *LIMITS[kind])
    assert not is_request_accepted(stand)
    raise_limit, apply_limit = list_commands(logged)[:2]
    assert list_commands(run(stand, "status", code=3)) == [raise_limit, apply_limit]
    assert apply_limit in list_commands(" ".join(run(stand, "check").split()))
    run(stand, *raise_limit, "--yes")
    run(stand, *apply_limit)
    assert is_request_accepted(stand)


@pytest.mark.slow
@pytest.mark.parametrize("kind", LIMITS)
def test_with_a_daemon_the_advised_command_and_a_reload_end_the_outage(stand, kind):
    spend(stand, 20, *LIMITS[kind])
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        wait_until_reconciled(daemon, "billing-api")
        assert not is_request_accepted(stand)
        advice = run(stand, "status", code=3)
        assert "After a manual edit, reload the daemon" in advice
        run(stand, *list_commands(advice)[0], "--yes")
        daemon.reload()
        # The next resync is an hour away.
        eventually(lambda: is_request_accepted(stand), "a request succeeds", 30)


@pytest.mark.parametrize(("amount", "is_advised"), [(16, False), (18.5, True)])
def test_the_last_warning_says_how_to_raise_the_limit(stand, advance_clock, amount, is_advised):
    logged = spend(stand, amount)
    assert "% of its limit" in logged
    assert ("of $20. To raise the limit, run" in logged) is is_advised
    assert ("requests can fail about $1 early" in logged) is is_advised


def test_a_nearly_spent_limit_leads_with_its_action(stand, advance_clock):
    spend(stand, 19.5)
    advice = "billing-api: Only $0.50 of the limit is left: lower max_tokens, or raise the limit."
    assert advice in run(stand, "status", code=3)


def test_a_configured_limit_of_zero_gets_no_advice(stand, advance_clock):
    stand.path.write_text(f"{stand.path.read_text()}{MONTHLY.replace('20', '0')}\n")
    run(stand, "run", "--once")
    output = run(stand, "status")
    assert "$0 limit reached" in output
    assert "To raise" not in output


@pytest.mark.usefixtures("instant_sleep")
@pytest.mark.parametrize(("settings", "is_accepted"), [("", True), (MONTHLY, False)])
def test_leaked_reports_a_spent_limit_only_if_it_stops_the_new_key(
    stand, monkeypatch, settings, is_accepted
):
    hook = '[[hook]]\non = "published"\ncall = ["true"]'  # The delivery needs another reconcile.
    spend(stand, 20, f"{settings}\n{hook}")
    monkeypatch.setattr("rotator.cli.commands.leaked.command.read_input", stand.value().encode)
    result = stand.call("leaked", "--yes")
    stand.call("run", "--once")
    assert (result.exit_code, is_request_accepted(stand)) == (0, is_accepted)
    assert ("limit reached" not in " ".join(result.output.split())) == is_accepted


def test_a_limit_that_was_raised_as_advised_only_needs_the_next_run(stand):
    spend(stand, 15, "")
    stand.call("rotate", "billing-api")
    stand.sandbox.account.spend(stand.served(), 5)
    stand.call("run", "--once")
    assert stand.call("add", "--name", "billing-api", "--limit", "30/month", "--yes").exit_code == 0
    status = " ".join(stand.call("status").output.split())
    assert "has not restored the limit that it lowered. Run `rotator run --once`" in status
    stand.call("run", "--once")
    assert is_request_accepted(stand)


@pytest.mark.usefixtures("instant_sleep")
@pytest.mark.parametrize(("hours", "is_accepted"), [(0, False), (48, True)])
def test_check_reports_rejected_requests_only_if_the_key_is_stopped(stand, hours, is_accepted):
    spend(stand, 15, "")
    stand.call("rotate", "billing-api")
    stand.sandbox.account.spend(stand.served(), 5)
    stand.times.shift += timedelta(hours=hours)
    stand.call("run", "--once")
    check = " ".join(stand.call("check", "billing-api").output.split())
    assert "billing-api has spent $20 of $20" in check
    assert ("requests are rejected" not in check) == is_request_accepted(stand) == is_accepted
