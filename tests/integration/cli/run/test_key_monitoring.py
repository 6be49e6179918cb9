"""Notifications about unmanaged and exempt keys, and `max_age` for adopted keys."""

import hashlib
import re
from datetime import UTC, datetime, timedelta

import pytest

from rotator.adapters.clock import SystemClock
from rotator.adapters.notify import Notifier
from rotator.daemon.account_watch import AccountWatcher
from rotator.daemon.jobs import JobSet
from rotator.daemon.notifications import NotificationLoop
from rotator.sandbox.faults import Fault, FaultKind
from tests.support.daemon.harness import running, wait_until_resynced
from tests.support.scenarios.access import custom
from tests.support.scenarios.unmanaged import make_key
from tests.support.stand import Stand, eventually


@pytest.fixture
def sent(stand: Stand, monkeypatch) -> list[str]:
    """Start both clocks in the middle of a month, and collect the notifications."""
    messages: list[str] = []
    noon = datetime(datetime.now(UTC).year + 1, 1, 14, 12, tzinfo=UTC)
    stand.times.shift = noon - datetime.now(UTC)
    monkeypatch.setattr(SystemClock, "now", lambda _: stand.times())
    monkeypatch.setattr(Notifier, "send", lambda _, __, text, **___: messages.append(text))
    stand.environment["DESTINATION"] = "json://127.0.0.1:9/"
    return messages


NOTIFY = '[notify]\nto = [{ env = "DESTINATION" }]\n'


def spend(stand: Stand, value: str, amount: float) -> None:
    stand.sandbox.account.spend(hashlib.sha256(value.encode()).hexdigest(), amount)


def turn_on_warnings(stand: Stand) -> None:
    setting = "[openrouter]\nwarn_unmanaged_keys = true\n"
    stand.path.write_text(stand.path.read_text().replace("[openrouter]\n", setting))


def run(stand: Stand, days: float = 0) -> int:
    stand.times.shift += timedelta(days=days)
    return stand.call("run", "--once").exit_code


def test_keys_at_small_limits_do_not_hide_a_runaway_key(stand: Stand, sent) -> None:
    stand.write((), more=NOTIFY)
    turn_on_warnings(stand)
    for number in range(6):
        stand.sandbox.account.spend(make_key(stand, f"trial {number}", limit=2), 2)
    spend(stand, stand.make_key("runaway"), 900)
    assert run(stand) == 0
    assert "has spent $900" in sent[0]
    assert "1 more about unmanaged keys" in sent[0]


def test_unmanaged_keys_are_reported_once_and_their_names_stay_text(stand: Stand, sent) -> None:
    stand.write((), more=NOTIFY)
    name = '`@all` <!here> "[a](http://b.c)\n'
    for _ in range(7):
        spend(stand, stand.make_key(name), 60)
    assert (run(stand), sent) == (0, [])
    turn_on_warnings(stand)
    assert (run(stand), run(stand), len(sent)) == (0, 0, 1)
    *lines, summary = sent[0].splitlines()
    assert ["has spent $60" in line for line in lines] == [True] * 5
    assert "2 more about unmanaged keys" in summary
    assert not [part for part in ("@all", "<!", "](", "://", "b.c") if part in sent[0]]

    spend(stand, stand.make_key("capped"), 8)
    (capped,) = (key for key, data in stand.issued().items() if data["name"] == "capped")
    stand.call("keys", "limit", capped, "10/never")
    run(stand)
    assert '"capped" has spent 75% of its limit' in sent[1]


def test_a_summary_shows_the_unmanaged_keys_that_spend_most(stand: Stand, sent) -> None:
    stand.write((), more=NOTIFY)
    turn_on_warnings(stand)
    for amount in range(30, 42):
        spend(stand, stand.make_key(), amount)
    run(stand)
    assert re.findall(r"has spent \$(\d+)", sent[0]) == ["41", "40", "39", "38", "37"]


@pytest.mark.table
@pytest.mark.parametrize("reset", ["monthly", "never"])
def test_the_alert_about_an_exempt_key_says_what_a_rotation_does(stand: Stand, sent, reset) -> None:
    stand.write(policy='every = "365d"', more=NOTIFY)
    limit = f'key = {{ limit = 50, limit_reset = "{reset}" }}\n'
    stand.path.write_text(stand.path.read_text() + limit)
    stand.put(value := stand.make_key())
    spend(stand, value, 80)
    run(stand)
    old_hash = stand.served()
    assert stand.call("rotate", "billing-api").exit_code == 0
    run(stand)
    keys = stand.issued()
    assert (keys[old_hash]["limit"], keys[stand.served()]["limit"]) == (None, 50)
    assert "new key that can spend up to $50 more" in sent[0]
    assert "old key can still spend until it is disabled" in sent[0]


@pytest.mark.slow
def test_an_exempt_key_is_reported_once_in_each_period(stand: Stand, sent) -> None:
    stand.write(policy='every = "365d"', more=NOTIFY)
    limit = 'key = { limit = 50, limit_reset = "monthly" }\n'
    stand.path.write_text(stand.path.read_text() + limit)
    stand.put(value := stand.make_key())
    for month in (1, 2):
        spend(stand, value, 80)
        run(stand)
        run(stand)
        assert sum("`rotator rotate billing-api`" in text for text in sent) == month
        # No run sees the key below the limit, which would end the exemption.
        stand.times.shift += timedelta(days=31)


@pytest.mark.usefixtures("sent")
def test_max_age_counts_from_creation_and_is_spread_from_when_it_is_noticed(stand: Stand) -> None:
    stand.write(policy='every = "85d"')
    stand.put(value := stand.make_key())
    stand.times.shift += timedelta(days=400)
    assert stand.call("adopt", "billing-api").exit_code == 0
    stand.write(policy='every = "85d"\nmax_age = "90d"')
    stand.path.write_text(stand.path.read_text().replace('adopt_over = "0s"', 'adopt_over = "7d"'))
    run(stand, days=30)
    run(stand)
    assert stand.value() == value
    assert "overdue" in stand.call("status").stdout
    run(stand, days=7)
    assert stand.value() != value


def serve_old_key(stand: Stand) -> str:
    """Put a key of 400 days into the secret of a target with `max_age`, and return the key."""
    stand.write(policy='every = "30d"\nmax_age = "90d"')
    stand.put(value := stand.make_key())
    stand.times.shift += timedelta(days=400)
    return value


@pytest.mark.table
@pytest.mark.usefixtures("sent")
@pytest.mark.parametrize("commands", [["adopt"], ["rotate", "rollback"]], ids=" ".join)
def test_an_operator_postpones_the_rotation_of_a_key_beyond_max_age(stand: Stand, commands) -> None:
    value = serve_old_key(stand)
    for command in commands:
        assert stand.call(command, "billing-api").exit_code == 0
    assert (run(stand, days=29), stand.value()) == (3, value)
    assert "overdue" in stand.call("status").stdout
    run(stand, days=2)
    assert stand.value() != value


@pytest.mark.usefixtures("sent")
def test_a_postponement_outlasts_a_failed_read_of_its_record(stand: Stand) -> None:
    value = serve_old_key(stand)
    stand.call("adopt", "billing-api")
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="vault", path="*/max-age-*", status=400, count=None)
    )
    assert (run(stand, days=2), stand.value()) == (3, value)


def test_a_daily_run_at_midnight_reports_a_limit_that_does_not_reset_then(
    stand: Stand, sent
) -> None:
    stand.write((), more=NOTIFY)
    turn_on_warnings(stand)
    spend(stand, stand.make_key("capped"), 8)
    (capped,) = (key for key, data in stand.issued().items() if data["name"] == "capped")
    stand.call("keys", "limit", capped, "10", "--reset", "monthly")
    run(stand, days=0.5)
    run(stand, days=1)
    assert ["75% of its limit" in text for text in sent] == [True]


def test_the_daemon_reports_unmanaged_keys_from_resyncs_and_listings(stand: Stand, sent) -> None:
    stand.write(policy='every = "365d"')
    turn_on_warnings(stand)
    stand.put(adopted := stand.make_key("adopted"))
    spend(stand, adopted, 60)
    spend(stand, stand.make_key("first"), 60)
    with running(stand) as daemon:
        state = daemon.state
        loop = NotificationLoop(state, Notifier(list), timedelta(hours=1), lambda: state.context)
        wait_until_resynced(daemon)
        loop.send()
        spend(stand, stand.make_key("second"), 60)
        watcher = AccountWatcher(
            state, JobSet(state.watchdog), daemon._reconciler, lambda: state.context.identity
        )
        watcher._poll_key_listing()
        loop.send()
        loop.send()
    names = [re.findall(r'Unmanaged key \w+ "(\w+)"', text) for text in sent]
    assert names == [["first"], ["second"]]


@pytest.mark.slow
@pytest.mark.usefixtures("sent")
def test_a_postponement_outlasts_delete_version_after(stand: Stand) -> None:
    value = serve_old_key(stand)
    stand.sandbox.vault.delete_version_after[""] = timedelta(days=10)
    stand.call("adopt", "billing-api")
    run(stand, days=8)
    run(stand, days=8)
    assert stand.value() == value


@pytest.mark.slow
def test_the_keys_that_remove_has_kept_are_reported_as_unmanaged(stand: Stand, sent) -> None:
    stand.write(more=NOTIFY)
    turn_on_warnings(stand)
    run(stand)
    old_hash = stand.served()
    stand.call("rotate", "billing-api")
    stand.call("hold", "billing-api", "--reason", "not restarted yet")
    assert stand.call("remove", "billing-api", "--yes").exit_code == 0
    assert (run(stand), sent) == (0, [])
    for key_hash in (old_hash, stand.served()):
        stand.sandbox.account.spend(key_hash, 60)
    run(stand)
    assert sent[0].count("Unmanaged key") == 2


@pytest.mark.table
@pytest.mark.parametrize("owner", ["target", "unmanaged"])
@pytest.mark.parametrize("notify_at", [[], [75], [50, 100]], ids=str)
def test_only_the_chosen_thresholds_notify_even_if_spending_jumps_past_them(
    stand: Stand, sent, owner, notify_at
) -> None:
    stand.write(more=NOTIFY)
    turn_on_warnings(stand)
    text = stand.path.read_text()
    if owner == "target":
        stand.path.write_text(f"{text}key = {{ limit = 10, notify_at = {notify_at} }}\n")
        run(stand)
        value = stand.value()
    else:
        stand.path.write_text(text.replace("warn_", f"notify_at = {notify_at}\nwarn_"))
        value = stand.make_key("capped")
        stand.call("keys", "limit", "capped", "10/never")
    for amount in (5, 4, 1):
        spend(stand, value, amount)
        run(stand)
    shares = [re.search(r"(\d+)% of|has reached its limit", text)[1] for text in sent]
    assert [int(share or 100) for share in shares] == notify_at
    assert owner != "target" or "90%" in stand.call("history", "billing-api").stdout


@pytest.mark.parametrize("value", ["90", '"none"', "[80]", '["90%"]', "[0.9]", "[[90]]", "false"])
def test_other_thresholds_are_rejected_with_the_choices(stand: Stand, value) -> None:
    stand.path.write_text(f"{stand.path.read_text()}key = {{ notify_at = {value} }}\n")
    result = stand.call("check", "--offline")
    assert result.exit_code == 2
    assert "50, 75, 90 and 100" in result.output


def spend_on_a_deleted_key(stand: Stand, amount: float) -> None:
    spend(stand, value := stand.make_key(), amount)
    stand.sandbox.account.set_deleted(hashlib.sha256(value.encode()).hexdigest())


@pytest.mark.slow
@pytest.mark.parametrize("withheld", [[], ["Activity"]], ids=["activity", "no activity"])
def test_spending_that_no_listing_shows_is_forecast_across_a_purchase(
    stand: Stand, sent, withheld
) -> None:
    stand.write((), more=NOTIFY)
    stand.sandbox.account.access = custom(without=withheld)
    run(stand)
    stand.sandbox.account.total_credits += 50
    requests = stand.sandbox.faults.add(Fault(kind=FaultKind.LATENCY, path="*/activity", seconds=0))
    for days_left in (9.5, 8.5, 7.5, 6.5, 5.5):
        spend_on_a_deleted_key(stand, 100)
        assert run(stand, days=1) == 0
        assert ["credits" in text for text in sent] == ([True] if days_left < 7 else [])
    assert stand.sandbox.faults.hits(requests) == 0


@pytest.mark.table
@pytest.mark.parametrize("process", ["run", "daemon", "no activity", "no record", "damaged record"])
def test_the_credits_are_forecast_on_the_first_day(stand: Stand, sent, process) -> None:
    stand.write((), more=NOTIFY)
    stand.times.shift -= timedelta(days=14)
    for _ in range(14):
        if process == "no activity":
            stand.sandbox.account.access = custom(without=["Activity"])
            spend(stand, stand.make_key(), 50)
        else:
            spend_on_a_deleted_key(stand, 50)
        stand.times.shift += timedelta(days=1)
    if process == "no record":
        stand.sandbox.faults.add(
            Fault(kind=FaultKind.ERROR, api="vault", path="*/spend/credit", status=400, count=None)
        )
    if process == "damaged record":
        stand.sandbox.vault.write("rotator/spend/credit", {"used": [[1, None]]})
    if process == "daemon":
        with running(stand) as daemon:
            eventually(lambda: daemon.state.credit, "the credits were read")
            assert daemon.state.credit_ends_at - daemon.state.credit.observed_at == timedelta(
                days=6
            )
    else:
        assert (run(stand), ["credits" in text for text in sent]) == (0, [True])


@pytest.mark.slow
@pytest.mark.parametrize("owner", ["target", "unmanaged"])
def test_a_surge_that_begins_at_noon_is_notified_once_despite_a_limit(
    stand: Stand, sent, owner
) -> None:
    stand.write(more=NOTIFY, policy='every = "365d"')
    stand.path.write_text(f"{stand.path.read_text()}key = {{ limit = 5000 }}\n")
    turn_on_warnings(stand)
    stand.sandbox.account.total_credits = 100_000
    stand.sandbox.vault.write("rotator/spend/days", {"keys": {"damaged": [1]}})
    stand.times.shift -= timedelta(days=14)
    value = stand.make_key("evals")
    stand.call("keys", "limit", "evals", "5000/never")
    if owner == "target":
        stand.put(value)
    counts = []
    for day, amount in enumerate([20] * 14 + [20, 70, 120, 120, 120]):
        spend(stand, value, amount)
        if day >= 14:
            assert run(stand) == 0
            counts.append(len(sent))
        stand.times.shift += timedelta(days=1)
    assert counts == [0, 0, 1, 1, 1]
    assert "$120 today, compared with a usual $20" in sent[0]
    if owner == "target":
        assert "$360 since 16 Jan" in stand.call("status").stdout
        assert stand.call("history", "billing-api").stdout.count("usual") == 1
