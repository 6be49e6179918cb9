"""Reloading the configuration atomically, and requests to rotate all targets."""

from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest

from rotator.config import Config
from rotator.daemon.loop import Daemon
from rotator.daemon.reload import reload_config
from rotator.engine.context import Context
from rotator.errors import ConfigurationError
from rotator.sandbox.faults import Fault, FaultKind
from tests.support.clock import ShiftedClock, SkewedClock
from tests.support.daemon.harness import (
    running,
    wait_until_reconciled,
    wait_until_resynced,
    wait_until_rotated,
)
from tests.support.stand import CALM, QUICK, Stand, eventually

SLOW = 'every = "30d"\ngrace = "10m"\nquarantine = "10ms"\ndrain = { quiet_for = "10ms", deadline = "1d", then = "keep", evidence = "usage" }'


def reloads(stand: Stand) -> list[dict[str, object]]:
    return [event for event in stand.events() if event["event"] == "process.reload"]


def reload_error(daemon: Daemon) -> str | None:
    """Return the error of the last reload."""
    return daemon.state.reload_error


def has_keys(stand: Stand, count: int) -> None:
    eventually(lambda: len(stand.issued()) == count, f"there are {count} keys")


@pytest.mark.slow
def test_an_added_target_gets_its_first_key_and_a_changed_policy_is_followed(stand: Stand) -> None:
    stand.write(["a"], policy=CALM)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        stand.write(["a", "b"], policy='every = "10ms"\ngrace = "1d"')
        daemon.reload()
        wait_until_reconciled(daemon, "b")
        eventually(lambda: stand.served("a") != next(iter(stand.issued())), "a is rotated")
        assert stand.served("b") in stand.issued()
        assert len(daemon.state.config.targets) == 2
    assert [event["result"] for event in reloads(stand)] == ["done"]
    assert reloads(stand)[0]["config_sha256"] == stand.config().sha256


@pytest.mark.slow
def test_a_removed_target_keeps_its_key_and_its_old_keys_are_retired(stand: Stand) -> None:
    stand.write(["a", "b"], policy=SLOW)
    with running(stand, stand.times) as daemon:
        wait_until_resynced(daemon)
        old = stand.served("b")
        daemon.rotate_all()
        has_keys(stand, 4)
        wait_until_rotated(daemon)
        kept = stand.served("b")
        assert kept != old
        stand.write(["a"], policy=SLOW)
        daemon.reload()
        assert set(daemon.state.registry.reports()) == {"a"}
        eventually(lambda: daemon.state.registry.report("b"), "the removed target is reconciled")
        assert stand.sandbox.account.works(old)
        stand.times.advance(timedelta(minutes=11))  # past the grace period
        eventually(lambda: stand.issued()[old]["deleted"], "the old key of b is gone")
        assert stand.sandbox.account.works(kept)
        assert stand.served("b") == kept
        assert len(stand.issued()) == 4, "and b is not rotated away"
    assert stand.call("audit", "verify", str(stand.audit)).exit_code == 0


def test_a_target_that_comes_back_is_the_same_target(stand: Stand) -> None:
    stand.write(["a", "b"], policy=CALM)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        served = stand.served("b")
        stand.write(["a"], policy=CALM)
        daemon.reload()
        stand.write(["a", "b"], policy=CALM)
        daemon.reload()
        wait_until_reconciled(daemon, "b")
        assert stand.served("b") == served
        assert len(stand.issued()) == 2


def test_a_target_at_another_path_starts_there_and_leaves_the_old_one_alone(stand: Stand) -> None:
    stand.write(["a"], policy=CALM)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        served = stand.served("a")
        text = stand.path.read_text().replace("secret/apps/a", "secret/apps/moved")
        stand.path.write_text(text)
        daemon.reload()
        has_keys(stand, 2)
        eventually(
            lambda: any(
                e["event"] == "secret.publish"
                and e["path"] == "secret/apps/moved"
                and e["phase"] == "outcome"
                for e in stand.events()
            ),
            "the new path is served",
        )
        assert stand.served("moved") in stand.issued()
        assert stand.served("a") == served


def test_an_invalid_file_keeps_the_old_configuration_and_reports_the_error_until_fixed(
    stand: Stand, caplog: pytest.LogCaptureFixture
) -> None:
    stand.write(["a"], policy=CALM)
    good = stand.path.read_text()
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        stand.path.write_text(good + '\n[[target]]\nname = "b"\n')
        daemon.reload()
        daemon.reload()
        error = reload_error(daemon)
        assert error is not None
        assert "secret" in error
        assert len(daemon.state.config.targets) == 1
        assert "keeping the previous configuration" in caplog.text
        stand.path.write_text(good)
        with caplog.at_level("INFO", "rotator.daemon.reload"):
            daemon.reload()
        assert reload_error(daemon) is None
        assert "nothing has changed" not in caplog.text
        assert "matches the running configuration again" in caplog.text
    events = reloads(stand)
    assert [event["result"] for event in events] == ["failed"], "told once, not at each signal"
    assert "secret" in str(events[0]["error"])


def test_a_credential_in_a_reload_error_is_redacted_before_the_error_is_stored(stand):
    def load():
        raise ConfigurationError(("cannot use https://ops:hunter2@vault.example",))

    with running(stand) as daemon:
        wait_until_resynced(daemon)
        assert not reload_config(daemon.state, load, pytest.fail)
        assert "vault.example" in reload_error(daemon)
        assert "hunter2" not in reload_error(daemon)


def test_an_internal_error_during_reload_is_reported_as_a_failed_reload(
    stand: Stand, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    stand.write(["a"], policy=CALM)
    good, defects = stand.config, list[Exception]()

    def read() -> Config:
        for defect in defects:
            raise defect
        return good()

    monkeypatch.setattr(stand, "config", read)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        defects.append(RuntimeError("sk-or-v1-0123456789abcdef"))
        daemon.reload()
        assert reload_error(daemon) == "internal error: RuntimeError"
        defects.clear()
        daemon.reload()
        assert reload_error(daemon) is None
    assert [event["result"] for event in reloads(stand)] == ["failed"]
    assert "RuntimeError" in caplog.text


@pytest.mark.table
@pytest.mark.parametrize(
    ("change", "named"),
    [
        (lambda text: text.replace('instance = "test"', 'instance = "other"'), "instance"),
        (lambda text: text.replace("secret/rotator", "secret/another"), "vault.state"),
        (lambda text: text.replace("6000", "5000"), "openrouter.writes_per_minute"),
        (lambda text: text.replace("[daemon]", "[daemon]\nworkers = 3"), "daemon.workers"),
        (lambda text: text.replace("audit.jsonl", "other.jsonl"), "audit.path"),
        (lambda text: text + '\n[http]\nlisten = "127.0.0.1:9464"\n', "http"),
    ],
)
def test_a_change_that_needs_a_restart_rejects_the_whole_reload(
    stand: Stand, change: Callable[[str], str], named: str
) -> None:
    stand.write(["a"], policy=CALM)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        before = daemon.state.config
        stand.write(["a", "b"], policy=CALM)
        stand.path.write_text(change(stand.path.read_text()))
        daemon.reload()
        assert daemon.state.config is before
        error = reload_error(daemon)
        assert error is not None
        assert named in error
        assert "needs a restart" in error
        assert set(daemon.state.registry.reports()) == {"a"}
        assert len(stand.issued()) == 1


def test_a_renamed_audit_file_is_detected_and_the_chain_continues(stand: Stand) -> None:
    stand.write(["a"], policy=CALM)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        old = Path(f"{stand.audit}.1")
        stand.audit.rename(old)
        daemon.rotate_all()
        has_keys(stand, 2)
    assert stand.call("audit", "verify", str(old), str(stand.audit)).exit_code == 0


def test_a_reload_while_vault_is_unavailable_takes_effect_when_it_recovers(stand: Stand) -> None:
    stand.sandbox.vault.sealed = True
    stand.write(["a"], policy=CALM)
    with running(stand) as daemon:
        stand.write(["b"], policy=CALM)
        daemon.reload()
        assert daemon.state.summary() == "waiting for Vault"
        stand.sandbox.vault.sealed = False
        wait_until_reconciled(daemon, "b")
        eventually(stand.issued, "a first key")
        assert daemon.state.context is not None
        assert "a" not in daemon.state.registry.reports()


def all_observed(context: Context) -> bool:
    """Return whether the served key of every target is known."""
    return not context.fleet.index.targets_not_observed_since(0.0)


def test_nothing_is_disabled_after_a_reload_until_every_target_was_observed(
    stand: Stand,
) -> None:
    """An added target may serve a key that is an old key of another target."""
    stand.write(["a"], policy=CALM)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        context = daemon.state.context
        assert context is not None
        assert all_observed(context)
        hit = stand.sandbox.faults.add(
            Fault(kind=FaultKind.LATENCY, api="vault", path="*/apps/b", seconds=600)
        )
        stand.write(["a", "b"], policy=QUICK)
        daemon.reload()
        eventually(lambda: stand.sandbox.faults.hits(hit), "b is being looked at")
        assert not all_observed(context)
        stand.sandbox.faults.clear()
        eventually(lambda: all_observed(context), "all were looked at")


def test_a_target_renamed_during_a_reconcile_is_not_blocked_by_its_former_name(
    stand: Stand,
) -> None:
    stand.write(["a"], policy=CALM)
    clock = SkewedClock()
    with running(stand, clock) as daemon:
        wait_until_resynced(daemon)
        before = stand.served("a")
        slow = stand.sandbox.faults.add(
            Fault(kind=FaultKind.LATENCY, api="vault", path="*/metadata/apps/a", seconds=600)
        )
        clock.skew = timedelta(seconds=30)  # Every target is reconciled again.
        eventually(lambda: stand.sandbox.faults.hits(slow), "a pass of the old name is under way")
        stand.path.write_text(stand.path.read_text().replace('name = "a"', 'name = "b"'))
        daemon.reload()
        context = daemon.state.context
        assert context is not None
        wait_until_reconciled(daemon, "b")
        eventually(lambda: all_observed(context), "all were looked at")
        stand.sandbox.faults.clear()
        eventually(
            lambda: all(activity.task != "a" for activity in daemon.state.watchdog.activities()),
            "the pass of the old name is over",
        )
        daemon.rotate_all()
        wait_until_rotated(daemon)
        assert stand.served("a") != before


@pytest.mark.slow
def test_a_request_to_rotate_everything_rotates_each_target_once(stand: Stand) -> None:
    names = [f"t{number}" for number in range(5)]
    stand.write(names, policy=CALM)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        before = {name: stand.served(name) for name in names}
        daemon.rotate_all()
        for _ in range(20):
            daemon.rotate_all()
        wait_until_rotated(daemon)
        assert all(stand.served(name) != before[name] for name in names)
        key_count = len(stand.issued())
        assert 10 <= key_count <= 15, "what came while one waited merged into it"


def test_setting_the_clock_back_after_rotate_all_causes_no_repeated_rotations(stand: Stand) -> None:
    stand.write(["a"], policy=CALM)
    clock = SkewedClock()
    clock.skew = timedelta(minutes=4)
    with running(stand, clock) as daemon:
        wait_until_resynced(daemon)
        slow = stand.sandbox.faults.add(
            Fault(kind=FaultKind.LATENCY, api="vault", path="*/metadata/apps/a", seconds=600)
        )
        daemon.rotate_all()
        eventually(lambda: stand.sandbox.faults.hits(slow), "its turn has begun")
        clock.skew = timedelta()
        stand.sandbox.faults.clear()
        wait_until_rotated(daemon)
        assert len(stand.issued()) == 2


def test_rotate_all_during_a_reconcile_is_executed_after_it(stand: Stand) -> None:
    stand.write(["a"], policy=CALM)
    clock = SkewedClock()
    with running(stand, clock) as daemon:
        wait_until_resynced(daemon)
        before = stand.served("a")
        slow = stand.sandbox.faults.add(
            Fault(kind=FaultKind.LATENCY, api="vault", path="*/metadata/apps/a", seconds=600)
        )
        clock.skew = timedelta(seconds=30)  # Every target is reconciled again.
        eventually(lambda: stand.sandbox.faults.hits(slow), "a pass is under way")
        daemon.rotate_all()
        assert len(daemon.state.registry.pending_requests()) == 1
        stand.sandbox.faults.clear()
        wait_until_rotated(daemon)
        assert stand.served("a") != before
        assert len(stand.issued()) == 2


def test_rotate_all_while_vault_is_unavailable_is_executed_when_it_recovers(
    stand: Stand,
) -> None:
    stand.write(["a"], policy=CALM)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        before = stand.served("a")
        stand.sandbox.vault.sealed = True
        daemon.rotate_all()
        assert daemon.state.registry.pending_requests()
        stand.sandbox.vault.sealed = False
        wait_until_rotated(daemon)
        assert stand.served("a") != before
        assert len(stand.issued()) == 2


def test_rotate_all_skips_a_held_target(stand: Stand) -> None:
    stand.write(["a", "b"], policy=CALM)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
    assert stand.call("hold", "a", "--why", "migration").exit_code == 0
    with running(stand) as daemon:
        wait_until_reconciled(daemon, "a", "b")
        held = stand.served("a")
        daemon.rotate_all()
        wait_until_rotated(daemon)
        assert stand.served("a") == held
        assert len(stand.issued()) == 3


def test_a_request_that_fails_is_kept_until_it_is_fulfilled(stand: Stand) -> None:
    stand.write(["a"], policy=CALM)
    clock = ShiftedClock()
    with running(stand, clock) as daemon:
        wait_until_resynced(daemon)
        before = stand.served("a")
        fault = Fault(
            kind=FaultKind.RATE_LIMIT, api="openrouter", method="POST", count=1, retry_after=0
        )
        hit = stand.sandbox.faults.add(fault)
        daemon.rotate_all()
        eventually(lambda: stand.sandbox.faults.hits(hit), "the first try failed")
        eventually(lambda: daemon.state.registry.reports()["a"].failure, "the failure is recorded")
        clock.shift = stand.times.shift = timedelta(minutes=1)  # past the backoff
        eventually(lambda: stand.served("a") != before, "it was tried again", 90)
        wait_until_rotated(daemon)


def test_a_management_key_file_that_changes_is_used_without_a_restart(stand: Stand) -> None:
    key = stand.folder / "management-key"
    key.write_text(stand.sandbox.management_key)
    stand.write(["a"], policy=CALM, management_key=f'{{ file = "{key}" }}')
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        old = stand.sandbox.account.all_keys()[0]["hash"]
        fresh = stand.folder / "fresh"
        fresh.write_text(stand.sandbox.account.add_management_key())
        fresh.replace(key)
        stand.sandbox.account.set_deleted(old)
        daemon.rotate_all()
        has_keys(stand, 2)
        assert daemon.state.management_key_error() is None


def test_the_daemon_state_reports_a_healthy_process(stand: Stand) -> None:
    stand.write(["a"], policy=CALM)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        state = daemon.state
        assert state.unhealthy_reason() is None
        assert state.resync_error is None
        assert state.summary() == "one target"


def test_the_watchdog_shows_a_workers_current_call(stand: Stand) -> None:
    fault = Fault(kind=FaultKind.LATENCY, api="openrouter", method="POST", seconds=600)
    hit = stand.sandbox.faults.add(fault)

    def minting(daemon: Daemon) -> bool:
        return any(
            activity.call == "openrouter.create" for activity in daemon.state.watchdog.activities()
        )

    with running(stand) as daemon:
        eventually(lambda: stand.sandbox.faults.hits(hit), "a create is under way")
        assert minting(daemon)
        assert daemon.state.overdue_activities() == ()
        stand.sandbox.faults.clear()
        eventually(lambda: not minting(daemon), "it is over")
