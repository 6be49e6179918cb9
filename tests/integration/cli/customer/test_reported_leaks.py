"""A sign-up service replaces a customer's key by writing its hash into `leaked`."""

from contextlib import closing
from datetime import timedelta

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.daemon.timed_daemon import TimedDaemon
from tests.support.network.loopback import Receiver
from tests.support.scenarios.customers import GROUP, key_of, patch, spend
from tests.support.scenarios.existing_keys import make_key, run
from tests.support.stand import FIELD

pytestmark = pytest.mark.usefixtures("fixed_date", "instant_sleep")


def start(stand, *names, group=GROUP):
    group = group.replace('policy = "standard"\n', "") + 'policy = "on-request"\nmax_ended = 3\n'
    stand.write([], more=group)
    patch(stand, **{name: {} for name in names})
    stand.call("run", "--once")


def served(stand, name="acme"):
    return key_of(stand, name)["hash"]


def working(stand):
    return set(filter(stand.sandbox.account.works, stand.issued()))


def report(stand, name="acme", key=None, **settings):
    """Report a key, by default the served one, run rotator, and return the key's hash."""
    key = key or served(stand, name)
    patch(stand, **{name: {"leaked": key, **settings}})
    stand.call("run", "--once")
    return key


def disable(stand, key):
    stand.sandbox.account.update_key(
        f"Bearer {stand.sandbox.management_key}", key, {"disabled": True}
    )


@pytest.mark.parametrize("names_old_key", [False, True])
def test_a_report_revokes_all_keys_of_the_customer_once(stand, names_old_key):
    start(stand, "acme", "beta")
    old = served(stand)
    run(stand, "rotate", "acme")
    before = set(stand.issued())
    report(stand, key=old if names_old_key else None)
    run(stand, "run", "--once")
    assert set(stand.issued()) - before == {served(stand)}
    assert working(stand) == {served(stand), served(stand, "beta")}
    run(stand, "status")
    run(stand, "audit", "verify")


@pytest.mark.parametrize("quarantine", ["7d", "10ms"])
def test_a_fourth_report_waits_for_a_day(stand, advance_clock, quarantine):
    start(stand, "acme")
    text = stand.path.read_text().replace('policy = "on-request"', 'policy = "own"')
    stand.path.write_text(f'{text}[policy.own]\nevery = "never"\nquarantine = "{quarantine}"\n')
    for _ in range(3):
        assert report(stand) not in working(stand)
        advance_clock(timedelta(hours=1))
    fourth = report(stand)
    advance_clock(timedelta(hours=20))
    run(stand, "run", "--once")
    assert working(stand) == {fourth}
    advance_clock(timedelta(hours=2))
    run(stand, "run", "--once")
    assert working(stand) == {served(stand)} != {fourth}


@pytest.mark.parametrize(
    ("period", "spent", "left"), [("monthly", 20, 0), ("monthly", 19, 1), ("never", 5, 1.5)]
)
def test_a_report_gives_no_fresh_money(stand, period, spent, left):
    start(stand, "acme", group=GROUP.replace("monthly", period))
    spend(stand, "acme", spent)
    for _ in range(2):
        assert report(stand) != served(stand)
        assert key_of(stand, "acme")["limit"] == left


def start_with_console_limit(stand):
    key = make_key(stand, limit=20, limit_reset="monthly")
    stand.sandbox.vault.write("keys/acme", {FIELD: key})
    start(stand, "acme", group=GROUP.partition("key =")[0])


def test_a_report_does_not_refill_a_limit_from_the_console(stand, advance_clock):
    start_with_console_limit(stand)
    spend(stand, "acme", 20)
    assert report(stand) != served(stand)
    assert key_of(stand, "acme")["limit"] == 0

    # After an operator's top-up, the keys do not share the limit until the reset.
    bearer = f"Bearer {stand.sandbox.management_key}"
    stand.sandbox.account.update_key(bearer, served(stand), {"limit": 5})
    stand.call("run", "--once")
    spend(stand, "acme", 5)
    leaked = report(stand)
    assert leaked == served(stand)
    advance_clock(timedelta(days=17))
    stand.call("run", "--once")
    assert working(stand) == {served(stand)} != {leaked}


@pytest.mark.parametrize("is_configured", [True, False])
def test_a_report_after_an_operator_s_leak_response_waits_unless_the_limit_is_configured(
    stand, is_configured
):
    if is_configured:
        start(stand, "acme")
    else:
        start_with_console_limit(stand)
    run(stand, "rotate", "acme", "--compromised", "--yes")
    stand.call("run", "--once")
    spend(stand, "acme", 20)
    assert (report(stand) != served(stand)) is is_configured
    assert key_of(stand, "acme")["limit_remaining"] == 0


@pytest.mark.parametrize("state", ["suspended", "ended"])
def test_a_stopped_customer_gets_the_new_key_only_when_resumed(stand, state):
    start(stand, "acme")
    leaked = report(stand, state=state)
    assert (set(stand.issued()), working(stand)) == ({leaked}, set())
    run(stand, "customer", "resume", "acme")
    assert working(stand) == {served(stand)} != {leaked}


def test_a_report_that_cannot_be_checked_does_not_delay_a_suspension(stand):
    start(stand, "acme")
    path = f"*/keys/{served(stand)}"
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, method="GET", path=path, count=None))
    report(stand, state="suspended")
    assert not working(stand)


def test_a_report_lifts_no_locked_suspension(stand):
    start(stand, "acme")
    run(stand, "customer", "suspend", "acme", "--lock", "--yes")
    report(stand, state="active")
    assert not working(stand)


def test_a_report_lifts_no_stop_in_the_console_but_revokes_an_old_key(stand):
    start(stand, "acme")
    old = served(stand)
    run(stand, "rotate", "acme")
    disable(stand, served(stand))
    report(stand)
    assert working(stand) == {old}
    report(stand, key=old)
    assert not working(stand)


def test_a_report_does_not_replace_a_deleted_key_that_a_hold_keeps_stopped(stand):
    start(stand, "acme")
    key = served(stand)
    run(stand, "hold", "acme", "--why", "fraud")
    stand.sandbox.account.set_deleted(key)
    report(stand, key=key)
    assert not working(stand)


def test_the_hash_of_another_customer_changes_no_key_and_blocks_no_setting(stand):
    start(stand, "acme", "beta")
    before = working(stand)
    report(stand, key=served(stand, "beta"), limit=30)
    assert working(stand) == before
    assert key_of(stand, "acme")["limit"] == 30


def test_a_key_that_another_customer_uses_is_left_alone(stand):
    key = make_key(stand)
    for name in ("acme", "beta"):
        stand.sandbox.vault.write(f"keys/{name}", {FIELD: key})
    start(stand, "acme", "beta")
    shared = report(stand)
    assert working(stand) == {shared}

    report(stand, key="0" * 12)
    stand.call("rotate", "acme")
    own = report(stand)
    assert working(stand) == {shared, served(stand)}
    assert served(stand, "beta") == shared
    assert served(stand) not in (own, shared)


def test_too_many_reports_wait_for_an_operator(stand):
    names = ("a", "b", "c", "d", "e")
    start(stand, *names)
    before = working(stand)
    patch(stand, **{name: {"leaked": served(stand, name)} for name in names})
    output = " ".join(stand.call("run", "--once").output.split())
    assert "reports leaked keys of a, b, c, d" in output
    assert "cut off" not in output
    assert working(stand) == before

    first = served(stand, "a")
    run(stand, "release", "customers/a")
    stand.call("run", "--once")
    assert before - working(stand) == {first}
    assert "4 customers released" in run(stand, "release", "customers")
    run(stand, "run", "--once")
    assert not before & working(stand)


def count_posts(receiver):
    return sum(message.method == "POST" for message in receiver.messages)


@pytest.mark.parametrize("max_lookups", [1, 200])
def test_a_spent_advance_says_to_wait_and_causes_no_event_or_notification(
    stand, advance_clock, monkeypatch, max_lookups
):
    monkeypatch.setattr("rotator.services.status.customers.MAX_CUSTOMER_LOOKUPS", max_lookups)
    start(stand, "acme", "beta")
    with Receiver() as backend:
        hook = f'[[hook]]\non = "threshold"\nat = [80]\ncall = "{backend.url()}"\n'
        stand.environment["CHAT"] = backend.url().replace("http", "json")
        stand.path.write_text(
            f'{stand.path.read_text()}{hook}[notify]\nto = [{{ env = "CHAT" }}]\n'
        )
        report(stand)
        spend(stand, "acme", 2)
        run(stand, "run", "--once")
        for command in (["status"], ["status", "acme"], ["check", "acme"]):
            output = " ".join(stand.call(*command).output.split())
            assert "spent its advance: wait" in output
            assert "reached its spending limit" not in output
        advance_clock(timedelta(minutes=15))
        run(stand, "run", "--once")
        assert (count_posts(backend), key_of(stand, "acme")["limit"]) == (0, 20)
        spend(stand, "acme", 18)
        run(stand, "run", "--once")
        assert count_posts(backend) == 2, "the spent limit has an event and a notification"


@pytest.mark.organization
def test_an_upgrade_to_a_larger_guardrail_removes_the_remainder_of_a_budget(stand, monkeypatch):
    account = stand.sandbox.account
    plans = ""
    for name, amount in (("small", 10.0), ("large", 90.0)):
        guardrail = account.add_guardrail()
        account.add_policy("budget", synced_from=guardrail, limit_usd=amount)
        plans += f'[group.plan.{name}]\nguardrail = "{guardrail}"\n'
    stand.write([], more=GROUP.partition("key =")[0] + plans)
    run(stand, "customer", "add", "acme", "--plan", "small")
    spend(stand, "acme", 4)
    stand.call("run", "--once")
    with closing(TimedDaemon(stand, monkeypatch)) as daemon:
        daemon.restart()
        patch(stand, acme={"leaked": served(stand)})
        daemon.wait(20)
        assert key_of(stand, "acme")["limit"] == 1
        daemon.wait(360)
        assert key_of(stand, "acme")["limit"] == 6
        assert not daemon.daemon.state.list_account_stops(), "a customer's budget is routine"
        stand.sandbox.calls.reset()
        daemon.wait(180)
        assert not stand.sandbox.calls.count("openrouter", "GET", "*polic*")
        patch(stand, acme={"plan": "large"})
        daemon.wait(140)
        assert key_of(stand, "acme")["limit"] is None
        patch(stand, acme={"leaked": served(stand)})
        daemon.wait(20)
    assert key_of(stand, "acme")["limit"] == 8.6
    run(stand, "customer", "set", "acme", "--plan", "small")
    assert key_of(stand, "acme")["limit"] is None


def test_a_refill_after_a_rotation_gives_exactly_the_plan(stand):
    start(stand, "acme")
    spend(stand, "acme", 15)
    run(stand, "rotate", "acme")
    run(stand, "customer", "refill", "acme")
    assert key_of(stand, "acme")["limit_remaining"] == 20


@pytest.mark.parametrize(("hours", "limit"), [(1, 2), (24, 20)])
def test_a_manual_run_soon_after_a_rare_scheduled_run_gives_no_advance(
    stand, advance_clock, hours, limit
):
    start(stand, "acme")
    for _ in range(2):
        advance_clock(timedelta(hours=hours))
        run(stand, "run", "--once")
    advance_clock(timedelta(minutes=20))
    report(stand)
    assert key_of(stand, "acme")["limit"] == limit
