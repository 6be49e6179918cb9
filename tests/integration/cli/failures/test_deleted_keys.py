"""Commands right after served keys were deleted in the console, while `GET /key` accepts them."""

import json
import re
from datetime import timedelta
from unittest.mock import patch

import pytest

from rotator.adapters.clock import SystemClock
from rotator.sandbox.faults import Fault, FaultKind
from tests.support.daemon.harness import running, wait_until_resynced
from tests.support.scenarios.delays import measured_profile
from tests.support.stand import eventually

BOTH_CAUSES = re.compile("recently deleted, or (it |they )?belongs? to another account")
WAITING = "waiting up to"


@pytest.fixture
def account(stand, instant_sleep):
    stand.sandbox.account.deviations = measured_profile()
    return stand.sandbox.account


@pytest.fixture
def sleeps(account, monkeypatch):
    """The durations of rotator's sleeps."""
    durations = []
    sleep = SystemClock.sleep

    def record(clock, seconds):
        durations.append(seconds)
        sleep(clock, seconds)

    monkeypatch.setattr(SystemClock, "sleep", record)
    return durations


def serve(stand, names, *, deleted, more=""):
    stand.write(names, more=more)
    assert stand.call("run", "--once").exit_code == 0
    for name in deleted:
        stand.sandbox.account.set_deleted(stand.served(name))


def list_working(stand, names):
    keys = {name: stand.issued()[stand.served(name)] for name in names}
    return "".join(name for name, key in keys.items() if not (key["deleted"] or key["disabled"]))


def before_the_wait(monkeypatch, action):
    """Call `action` once, when rotator first sleeps for longer than its rate limiter does."""
    pending = [action]
    sleep = SystemClock.sleep

    def intercept(clock, seconds):
        if pending and seconds > 1:
            pending.pop()()
        sleep(clock, seconds)

    monkeypatch.setattr(SystemClock, "sleep", intercept)


def leaked(stand, *flags, stdin):
    """Run `leaked` in this process, so that it has the test's clock."""
    with patch("rotator.cli.commands.leaked.command.read_input", return_value=stdin.encode()):
        return stand.call("leaked", *flags)


COMMANDS = {
    "rotate": lambda stand, names: stand.call("rotate", *names),
    "compromised": lambda stand, names: stand.call("rotate", *names, "--compromised"),
    "leaked": lambda stand, names: leaked(stand, "--yes", stdin="\n".join(map(stand.value, names))),
    "leaked hash": lambda stand, names: leaked(
        stand, "--yes", stdin="\n".join(map(stand.served, names))
    ),
}


@pytest.mark.parametrize("command", COMMANDS)
def test_a_command_finishes_its_other_work_and_then_waits_to_replace_a_deleted_key(
    stand, account, monkeypatch, command
):
    restarted = stand.folder / "restarted"
    serve(
        stand,
        "ab",
        deleted="a",
        more=f'[[hook]]\non = "published"\ncall = ["/usr/bin/touch", "{restarted}"]\n',
    )
    restarted.unlink()
    other = stand.served("b")
    seen = []
    before_the_wait(
        monkeypatch, lambda: seen.extend([stand.issued()[other]["disabled"], restarted.exists()])
    )
    result = COMMANDS[command](stand, "ab")
    assert result.exit_code == 0, result.output
    assert seen == [command != "rotate", True]
    assert f"a: {WAITING} 70 s" in result.stderr
    assert list_working(stand, "ab") == "ab"


@pytest.mark.parametrize("command", COMMANDS)
def test_keys_that_stay_accepted_share_one_wait_and_get_no_replacement(
    stand, account, sleeps, command
):
    account.deviations.revoked_key_lookup_lag_seconds = 3600
    serve(stand, "ab", deleted="ab")
    result = COMMANDS[command](stand, "ab")
    assert result.exit_code == 3, result.output
    assert 0 < sum(sleeps) < 71
    assert len(stand.issued()) == 2
    assert BOTH_CAUSES.search(result.output)
    assert "key works" not in result.output
    assert "deletes the key" not in result.output


@pytest.mark.parametrize("command", ["rotate", "compromised", "leaked"])
def test_a_command_warns_of_the_outage_although_it_had_nothing_to_revoke(stand, account, command):
    serve(stand, "a", deleted="a")
    assert "Its requests fail until then" in COMMANDS[command](stand, "a").stderr


def test_the_targets_own_old_keys_are_revoked_before_the_wait(stand, account, monkeypatch):
    serve(stand, "a", deleted="")
    old = stand.served("a")
    assert stand.call("rotate", "a").exit_code == 0
    account.set_deleted(stand.served("a"))
    seen = []
    before_the_wait(monkeypatch, lambda: seen.append(account.works(old)))
    assert stand.call("rotate", "a", "--compromised").exit_code == 0
    assert seen == [False]


def test_a_failed_test_does_not_end_the_wait(stand, account, monkeypatch):
    serve(stand, "a", deleted="a")
    fault = Fault(kind=FaultKind.ERROR, api="openrouter", path="*/key", status=403)
    before_the_wait(monkeypatch, lambda: stand.sandbox.faults.add(fault))
    assert stand.call("rotate", "a").exit_code == 0


def test_a_postponed_key_keeps_its_place_in_the_results(stand, account):
    serve(stand, "abcd", deleted="ac")
    result = leaked(stand, "--yes", "--json", stdin="\n".join(map(stand.value, "abcd")))
    assert [key["target"] for key in json.loads(result.stdout)["keys"]] == [*"abcd"]


def test_the_wait_stays_within_the_timeout(stand, account, sleeps):
    serve(stand, "a", deleted="a")
    assert stand.call("rotate", "a", "--timeout", "10s").exit_code == 3
    assert sum(sleeps) < 11


def test_a_key_that_another_process_replaces_during_the_wait_is_not_replaced_again(
    stand, account, monkeypatch
):
    serve(stand, "a", deleted="a")

    def repair():
        stand.times.advance(timedelta(seconds=67))
        assert stand.run("run", "--once").returncode == 0

    before_the_wait(monkeypatch, repair)
    assert stand.call("rotate", "a").exit_code == 0
    assert len(stand.issued()) == 2


def test_previews_and_old_keys_cause_no_wait(stand, account):
    serve(stand, "ab", deleted="a")
    old_key, old_hash = stand.value("b"), stand.served("b")
    assert stand.call("rotate", "b").exit_code == 0
    account.set_deleted(old_hash)
    for result in (
        stand.call("rotate", "a", "--dry-run"),
        leaked(stand, stdin=stand.value("a")),
        leaked(stand, "--yes", stdin=old_key),
    ):
        assert result.exit_code == 3, result.output
        assert BOTH_CAUSES.search(result.output)
        assert WAITING not in result.output


@pytest.mark.parametrize("deleted", ["a", "ab"])
def test_check_fails_and_names_both_causes(stand, account, deleted):
    serve(stand, "ab", deleted=deleted)
    result = stand.call("check")
    assert result.exit_code == 3, result.output
    assert BOTH_CAUSES.search(result.output)


@pytest.mark.parametrize("command", ["status", "rotate --all", "rotate --all --dry-run"])
def test_after_a_mass_deletion_one_advised_command_repairs_every_target(stand, account, command):
    serve(stand, "abcde", deleted="abcde")
    if command != "rotate --all":
        stand.times.advance(timedelta(minutes=2))
    result = stand.call(*command.split())
    assert result.exit_code == 3, result.output
    (advised,) = re.findall("`rotator (rotate [^`]*)`", result.output)
    assert not list_working(stand, "abcde")
    assert stand.call(*advised.split()).exit_code == 0
    assert list_working(stand, "abcde") == "abcde"


def test_a_shared_key_that_was_deleted_is_replaced_in_each_target(stand, account):
    stand.write("ab")
    shared = stand.make_key()
    for name in "ab":
        stand.put(shared, name)
    stand.call("run", "--once")
    account.set_deleted(stand.served("a"))
    assert stand.call("rotate", "a", "--compromised").exit_code == 0
    assert list_working(stand, "ab") == "ab"


def test_leaked_does_not_say_that_a_key_works_which_was_just_disabled(stand, account):
    serve(stand, "a", deleted="")
    account.set_disabled(stand.served("a"), disabled=True)
    assert "The key is disabled, but" in COMMANDS["leaked"](stand, "a").stdout
    assert list_working(stand, "a") == "a"


def test_a_daemon_keeps_reporting_a_missing_key_between_listings(stand):
    stand.sandbox.account.deviations.revoked_key_lookup_lag_seconds = 3600
    serve(stand, "a", deleted="a")
    stand.write("a", daemon='watch = "1h"')
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        registry = daemon.state.registry
        first = registry.report("a")
        daemon._reconciler.enqueue("a")
        eventually(lambda: registry.report("a") is not first, "another reconcile")
        assert registry.report("a").status.is_key_missing
