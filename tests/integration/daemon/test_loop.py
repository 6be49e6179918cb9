"""The daemon's main loop, in process against the sandbox: when it reconciles and what it calls."""

import logging
import threading
from copy import deepcopy
from datetime import datetime, timedelta, tzinfo
from typing import Any

import pytest
from apscheduler.schedulers import base as schedulers
from apscheduler.triggers import interval

from rotator.adapters import clock as clocks
from rotator.adapters.logs import is_not_already_logged
from rotator.core.reasons import Reason
from rotator.daemon.controller.timers import TimerScheduler
from rotator.daemon.loop import Daemon
from rotator.engine.reconcile import ReconcileReport
from rotator.sandbox.faults import Fault, FaultKind
from tests.support.clock import ShiftedClock, SkewedClock
from tests.support.daemon.harness import running, wait_until_reconciled, wait_until_resynced
from tests.support.stand import CALM, QUICK, Stand, eventually

EVERY_SECOND = """\
every = "1s"
grace = "10ms"
drain = { quiet_for = "10ms", deadline = "1d", then = "keep", evidence = "usage" }
quarantine = "10ms"
"""


FREQUENT_WATCH = 'resync = "1h"\nwatch = "200ms"'


def silent(stand: Stand, daemon: Daemon) -> bool:
    """Return whether five heartbeats pass without any call to a service."""
    stand.sandbox.calls.reset()
    wait_for_heartbeats(daemon, 5)
    return stand.sandbox.calls.last() == []


def test_the_daemon_creates_first_keys_rotates_them_and_deletes_old_keys(stand: Stand) -> None:
    stand.write(["a", "b"], policy=EVERY_SECOND)
    with running(stand):
        eventually(
            lambda: len([key for key in stand.issued().values() if key["deleted"]]) >= 4,
            "two targets have rotated twice, and the old keys are gone",
        )
    for name in "ab":
        assert stand.sandbox.account.works(stand.served(name))
    names = [event["event"] for event in stand.events()]
    assert names[0] == "process.start"
    assert names[-1] == "process.stop"
    assert stand.call("audit", "verify", str(stand.audit)).exit_code == 0


@pytest.mark.slow
def test_an_idle_daemon_reads_no_secret_ledger_or_key_between_polls(stand: Stand) -> None:
    stand.write(["a", "b"], policy=CALM, daemon='resync = "1h"\nwatch = "1h"')
    with running(stand, stand.times) as daemon:
        wait_until_reconciled(daemon, "a", "b")
        wait_until_resynced(daemon)
        eventually(lambda: silent(stand, daemon), "the work of the start is done")
        for _ in range(10):
            stand.times.advance(timedelta(minutes=5))
            wait_for_heartbeats(daemon, 2)  # The first may have begun before the clock advanced.
        assert stand.sandbox.calls.count("vault", path="*/apps/*") == 0
        assert stand.sandbox.calls.count("vault", path="*/targets/*") == 0
        assert stand.sandbox.calls.count("openrouter", path="*/key*") == 0


def test_a_manually_deleted_key_is_detected_by_the_listing(stand: Stand) -> None:
    stand.write(["a", "b"], policy=CALM, daemon=FREQUENT_WATCH)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        before, other = stand.served("a"), stand.served("b")
        stand.sandbox.account.set_deleted(before)
        eventually(lambda: stand.served("a") != before, "it is replaced")
        assert stand.served("b") == other


def test_a_deleted_secret_gets_a_key_without_waiting_for_a_resync(
    stand: Stand,
) -> None:
    stand.write(["a", "b"], policy=CALM, daemon=FREQUENT_WATCH)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        other = stand.served("b")
        stand.sandbox.vault.delete("apps/a")
        eventually(
            lambda: stand.sandbox.vault.metadata("apps/a")["current_version"] == 2,
            "it has a key again",
        )
        assert stand.sandbox.account.works(stand.served("a"))
        assert stand.served("b") == other


def test_a_manually_disabled_key_is_still_reported_at_the_next_reconcile(
    stand: Stand,
) -> None:
    stand.write(policy=CALM, daemon=FREQUENT_WATCH)
    with running(stand) as daemon:
        wait_until_resynced(daemon)

        def disabled_report() -> ReconcileReport | None:
            """The last report, if it says that the key is disabled."""
            report = daemon.state.registry.reports()["billing-api"]
            disabled = report.plan is not None and report.plan.reason is Reason.DISABLED_BY_HAND
            return report if disabled else None

        stand.sandbox.account.set_disabled(stand.served(), disabled=True)
        first = eventually(disabled_report, "it is noticed")
        daemon._reconciler.enqueue("billing-api")
        eventually(
            lambda: daemon.state.registry.reports()["billing-api"] is not first, "it is looked at"
        )
        assert disabled_report()
    events = [event for event in stand.events() if event["event"] == "target.attention"]
    assert len(events) == 1


@pytest.mark.slow
def test_a_rotation_by_another_process_is_noticed_by_the_listing(stand: Stand) -> None:
    stand.write(policy=QUICK, daemon=FREQUENT_WATCH)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        before = stand.served()
        assert stand.call("rotate", "billing-api").exit_code == 0
        eventually(lambda: stand.issued()[before]["deleted"], "the daemon removes the old key")


def wait_for_heartbeats(daemon: Daemon, count: int) -> None:
    """Wait for `count` heartbeats."""
    for _ in range(count):
        last = daemon.state.heartbeat_at

        def came(last: float | None = last) -> bool:
            daemon.keep_pace()  # as the main thread does
            return daemon.state.heartbeat_at != last

        eventually(came, "a heartbeat")


def test_the_vault_token_of_an_idle_daemon_is_renewed_with_a_heartbeat(
    stand: Stand, monkeypatch: pytest.MonkeyPatch
) -> None:
    stand.write(policy=CALM)
    token = stand.sandbox.vault.add_token(ttl=timedelta(hours=1))
    monkeypatch.setenv("STAND_VAULT_TOKEN", token)
    clock = ShiftedClock()
    with running(stand, clock) as daemon:
        wait_until_reconciled(daemon, "billing-api")
        wait_until_resynced(daemon)
        eventually(lambda: silent(stand, daemon), "the work of the start is done")

        def token_calls() -> list[str]:
            paths = [call.path for call in stand.sandbox.calls.last()]
            return [path.rsplit("/")[-1] for path in paths if "/auth/token/" in path]

        clock.shift = timedelta(minutes=45)
        eventually(lambda: token_calls() == ["lookup-self"], "it asks how long the token lives")
        # Any task that uses the token may have sent the lookup, so wait for all of them.
        eventually(lambda: not daemon.state.watchdog.activities(), "it has the answer")
        clock.shift = timedelta(minutes=90)
        eventually(lambda: "renew-self" in token_calls(), "the token is renewed")


def test_a_missing_token_is_logged_once_and_read_again_later(
    stand: Stand, caplog: pytest.LogCaptureFixture
) -> None:
    stand.write(policy=CALM)
    file = stand.folder / "token"
    text = stand.path.read_text()
    stand.path.write_text(text.replace('{ env = "STAND_VAULT_TOKEN" }', f'{{ file = "{file}" }}'))
    file.write_text(stand.sandbox.vault.add_token(ttl=timedelta(hours=1)))
    clock = ShiftedClock()
    # If another job needs the token before the renewal does, that job declares an outage.
    recoveries = {
        "failed to renew the Vault token": "logged in to Vault again",
        "Vault is unavailable": "Vault is available again",
    }

    def has_recovered() -> bool:
        return all(end in caplog.text for start, end in recoveries.items() if start in caplog.text)

    with running(stand, clock) as daemon:
        wait_until_reconciled(daemon, "billing-api")
        file.unlink()
        clock.shift = timedelta(hours=2)
        wait_for_heartbeats(daemon, 3)
        clock.shift = timedelta(hours=4)
        eventually(lambda: any(start in caplog.text for start in recoveries), "an error is logged")
        clock.shift = timedelta(hours=5)
        wait_for_heartbeats(daemon, 3)
        file.write_text(stand.sandbox.vault.add_token(ttl=timedelta(hours=1)))
        clock.shift = timedelta(hours=6)
        eventually(has_recovered, "the recovery is logged")
    assert max(map(caplog.text.count, recoveries)) == 1


def test_one_targets_failure_does_not_block_other_targets(stand: Stand) -> None:
    stand.write(["bad", "good"], policy=CALM)
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="vault", path="*/rotator/targets/bad", count=None)
    )
    with running(stand) as daemon:
        wait_until_reconciled(daemon, "bad", "good")
        assert daemon.state.registry.reports()["bad"].failure is not None
        eventually(
            lambda: daemon.state.registry.reports()["good"].failure is None,
            "the good one is served",
        )
        assert stand.served("good") in stand.issued()
        stand.sandbox.faults.clear()


def test_a_failed_target_is_retried_after_its_backoff(stand: Stand) -> None:
    fault = Fault(kind=FaultKind.RATE_LIMIT, api="vault", path="*/apps/*", count=2, retry_after=6)
    stand.sandbox.faults.add(fault)
    clock = SkewedClock()
    with running(stand, clock) as daemon:
        wait_until_reconciled(daemon, "billing-api")
        failure = daemon.state.registry.reports()["billing-api"].failure
        assert failure is not None
        clock.skew = timedelta(seconds=70)
        eventually(
            lambda: daemon.state.registry.reports()["billing-api"].failure is None,
            "it was tried again",
            60,
        )
        assert stand.served() in stand.issued()


def test_a_clock_step_triggers_a_reconcile_of_every_target(
    stand: Stand, caplog: pytest.LogCaptureFixture
) -> None:
    stand.write(["a", "b"], policy=CALM)
    clock = SkewedClock()
    with running(stand, clock) as daemon:
        wait_until_reconciled(daemon, "a", "b")
        before = {
            name: report.finished_at for name, report in daemon.state.registry.reports().items()
        }
        clock.skew = timedelta(seconds=-30)
        eventually(
            lambda: all(
                daemon.state.registry.reports()[name].finished_at != at
                for name, at in before.items()
            ),
            "both were looked at again",
        )
    assert "system clock stepped by -30 s" in caplog.text


class WallClockShift:
    """Shifts the wall time for both APScheduler, which reads the time itself, and rotator."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.step = timedelta()
        wall_clock = self

        class Set(datetime):
            @classmethod
            def now(cls, tz: tzinfo | None = None) -> Set:
                return super().now(tz) + wall_clock.step

        for module in (schedulers, interval, clocks):
            patch.setattr(module, "datetime", Set)


def test_the_heartbeat_continues_when_the_system_clock_is_set_back(
    stand: Stand, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    wall_clock = WallClockShift(monkeypatch)
    stand.write(policy=CALM)
    with running(stand) as daemon:
        wait_until_reconciled(daemon, "billing-api")
        wall_clock.step = timedelta(hours=-1)
        wait_for_heartbeats(daemon, 5)
    assert "system clock stepped by -3600 s" in caplog.text


def test_a_clock_jump_of_years_does_not_replay_all_missed_timer_runs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    wall_clock, job_ran, schedule = (
        WallClockShift(monkeypatch),
        threading.Semaphore(0),
        TimerScheduler(),
    )
    schedule.run_every(timedelta(seconds=0.05), job_ran.release, "beat")
    schedule.start()
    try:
        assert job_ran.acquire(timeout=240)
        wall_clock.step = timedelta(days=3650)  # six billion missed runs
        for _ in range(5):
            assert job_ran.acquire(timeout=240)
    finally:
        schedule.stop()


def test_the_daemon_waits_for_an_unavailable_vault_at_startup_and_logs_it_once(
    stand: Stand, caplog: pytest.LogCaptureFixture
) -> None:
    stand.sandbox.vault.sealed = True
    with running(stand):
        eventually(lambda: "failed to reach Vault, will retry" in caplog.text, "it has said so")
        eventually(lambda: stand.sandbox.calls.count("vault") >= 3, "it has tried again")
        stand.sandbox.vault.sealed = False
        eventually(stand.issued, "it goes on by itself")
    lines = [record for record in caplog.records if "failed to reach Vault" in record.getMessage()]
    assert len(lines) == 1
    assert "sealed" in lines[0].getMessage()


def test_the_daemon_waits_for_an_unavailable_openrouter_at_startup_and_then_creates_the_key(
    stand: Stand,
) -> None:
    stand.install()
    stand.sandbox.faults.add(Fault(kind=FaultKind.RATE_LIMIT, api="openrouter", count=None))
    clock = SkewedClock()
    with running(stand, clock) as daemon:
        wait_until_reconciled(daemon, "billing-api")
        assert stand.issued() == {}
        stand.sandbox.faults.clear()
        clock.skew = timedelta(seconds=70)
        eventually(stand.issued, "the first key is made", 60)


def test_a_new_installation_waits_for_openrouter_and_an_operator_before_creating_a_key(
    stand: Stand, caplog: pytest.LogCaptureFixture
) -> None:
    marker = f"rotator/test/{'a' * 16}/billing-api/{'b' * 16}"
    stand.make_key(marker)
    stand.sandbox.faults.add(Fault(kind=FaultKind.RATE_LIMIT, api="openrouter", count=None))
    with running(stand) as daemon:
        eventually(lambda: daemon.state.waits_for() == "OpenRouter", "it says what it waits for")
        stand.sandbox.faults.clear()
        eventually(daemon.state.question, "it asks whose key that is")
        assert daemon.state.summary() == "waiting for operator action"
        assert "`rotator adopt --all`" in caplog.text
        assert len(stand.issued()) == 1
        assert stand.call("adopt", "--all").exit_code == 0
        eventually(lambda: len(stand.issued()) == 2, "it goes on by itself", 90)
    assert len({key["name"].split("/")[2] for key in stand.issued().values()}) == 1


@pytest.mark.slow
def test_a_daemon_picks_up_an_adoption_after_vault_was_restored(stand: Stand) -> None:
    stand.write(daemon=FREQUENT_WATCH)
    account, secrets = stand.sandbox.account, stand.sandbox.vault.secrets
    assert stand.call("run", "--once").exit_code == 0
    backup = deepcopy(secrets["rotator/targets/billing-api"]), deepcopy(secrets["apps/billing-api"])
    account.now = lambda: stand.times() + timedelta(hours=1)
    assert stand.call("rotate", "billing-api").exit_code == 0
    newer = stand.served()
    secrets["rotator/targets/billing-api"], secrets["apps/billing-api"] = backup

    def stored_ledger() -> Any:
        return stand.sandbox.vault.read("rotator/targets/billing-api")["data"]

    with running(stand):
        eventually(lambda: stored_ledger().get("unexplained") == [newer], "it reports the key")
        assert stand.call("adopt", "--all").exit_code == 0
        eventually(
            lambda: newer in [key["hash"] for key in stored_ledger()["retiring"]],
            "it takes it over",
        )
        eventually(lambda: "unexplained" not in stored_ledger(), "all is explained")


def test_a_rejected_management_key_stops_changes_until_it_is_accepted_again(
    stand: Stand, caplog: pytest.LogCaptureFixture
) -> None:
    stand.install()
    key = stand.folder / "management-key"
    key.write_text("sk-or-mgmt-wrong\n")
    stand.write(management_key=f'{{ file = "{key}" }}', daemon=FREQUENT_WATCH)
    clock = SkewedClock()
    with running(stand, clock) as daemon:
        wait_until_reconciled(daemon, "billing-api")

        def stop_warnings() -> list[logging.LogRecord]:
            return [
                record for record in caplog.records if "changes are stopped" in record.getMessage()
            ]

        eventually(lambda: len(stop_warnings()) > 2, "it asks again and again")
        assert sum(map(is_not_already_logged, stop_warnings())) == 1
        assert stand.issued() == {}
        key.write_text(stand.sandbox.management_key)
        eventually(lambda: "accepts the management key again" in caplog.text, "it is accepted")
        clock.skew = timedelta(seconds=70)
        eventually(stand.issued, "the first key is made", 60)


def test_a_management_key_in_vault_is_read_once_and_again_when_it_is_rejected(
    stand: Stand, caplog: pytest.LogCaptureFixture
) -> None:
    vault = stand.sandbox.vault
    vault.write("root", {"key": stand.sandbox.management_key})
    stand.write(
        management_key='{ vault = "secret/root#key" }', policy=EVERY_SECOND, daemon=FREQUENT_WATCH
    )

    def reads() -> int:
        return sum(1 for call in stand.sandbox.calls.last() if call.path.endswith("/data/root"))

    with running(stand):
        eventually(lambda: len(stand.issued()) >= 2, "it rotates")
        assert reads() == 1
        another = stand.sandbox.account.add_management_key()
        old = stand.sandbox.account.all_keys()[0]["hash"]
        vault.write("root", {"key": another})
        stand.sandbox.account.set_deleted(old)
        eventually(lambda: "HTTP 401" in caplog.text, "the old one is refused")
        eventually(lambda: "changes continue" in caplog.text, "the other one is read and accepted")
        assert reads() >= 2


def test_shutdown_lets_a_rotation_in_progress_finish(stand: Stand) -> None:
    stand.write()
    fault = stand.sandbox.faults.add(
        Fault(kind=FaultKind.LATENCY, api="openrouter", method="POST", seconds=60, effect=True)
    )
    with running(stand) as daemon:
        eventually(lambda: stand.sandbox.faults.hits(fault), "a create is under way")
        daemon.state.stop.set()
        stand.sandbox.faults.clear()
    assert stand.served() in stand.issued()
    assert len(stand.issued()) == 1
    assert stand.events()[-1]["event"] == "process.stop"


@pytest.mark.slow
def test_an_old_key_is_retired_by_timers_without_waiting_for_a_resync(stand: Stand) -> None:
    """The next resync is an hour away, so only timers can trigger the steps of the retirement."""
    stand.write(policy=QUICK)
    with running(stand) as daemon:
        wait_until_resynced(daemon)  # Otherwise, the first key could satisfy `rotate`.
        assert stand.call("rotate", "billing-api").exit_code == 0
        stand.call("status")
    with running(stand):
        eventually(
            lambda: len([key for key in stand.issued().values() if key["deleted"]]) == 1,
            "the old key is gone",
        )
