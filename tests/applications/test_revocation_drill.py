"""Whatever makes a key invalid, the application ends up working, within a bounded outage."""

import re
from contextlib import ExitStack
from datetime import timedelta

import pytest

from rotator.sandbox.openrouter import key_hash
from tests.applications.drill import CUSTOMER, DaemonWithVault, SingleRuns

pytestmark = pytest.mark.slow

TWENTY = [f"shop-{number:02}" for number in range(20)]
DAY = 86_400


@pytest.fixture
def daemon(tmp_path, receiver, real_vault):
    with ExitStack() as stack:
        yield DaemonWithVault(stack, tmp_path, receiver, real_vault)


@pytest.fixture
def runs(tmp_path, receiver):
    with ExitStack() as stack:
        yield SingleRuns(stack, tmp_path, receiver)


def delete(drill, *names):
    for name in names:
        drill.account.set_deleted(drill.loaded_hash(name))


def expiry_in(drill, seconds):
    return f"{drill.time.now() + timedelta(seconds=seconds):%Y-%m-%dT%H:%M:%SZ}"


def follow_next_notification(drill, cause):
    """Require that the notification names the cause, and that its command restores everything."""
    notification = drill.await_notification()
    assert drill.list_rejected() == drill.names, "the operator must decide"
    assert cause in notification
    drill.follow(notification)
    assert drill.list_rejected() == [], notification


def leaked(drill, names=("shop",)):
    drill.start(*names)
    keys = list(map(drill.loaded_key, names))
    drill.run("leaked", "--yes", given="\n".join(keys))
    assert not any(map(drill.machine.works, keys))


def twenty_leaked(drill):
    leaked(drill, TWENTY)


def compromised(drill, names=("shop",)):
    drill.start(*names)
    keys = list(map(drill.loaded_key, names))
    drill.run("rotate", *names, "--compromised", "--yes")
    assert not any(map(drill.machine.works, keys))


def twenty_compromised(drill):
    compromised(drill, TWENTY)


def deleted(drill):
    drill.start("shop")
    delete(drill, "shop")
    assert "has replaced" in drill.await_notification()


def deleted_just_before_a_poll(drill):
    drill.start("shop")
    drill.wait(drill.interval - 5)
    delete(drill, "shop")
    assert re.search("deleted|no longer exists", drill.await_notification())


def customers_key_deleted(drill):
    drill.start("shop", customer=True)
    delete(drill, CUSTOMER)


def disabled(drill):
    drill.start("shop")
    drill.wait(drill.interval - 30)
    drill.account.set_disabled(drill.loaded_hash("shop"), disabled=True)
    follow_next_notification(drill, "disabled")


def twenty_deleted(drill):
    drill.start(*TWENTY)
    drill.wait(30)
    delete(drill, *TWENTY)
    follow_next_notification(drill, "no longer exists")


def twenty_deleted_without_lag(drill):
    drill.account.deviations.revoked_key_lookup_lag_seconds = 0
    twenty_deleted(drill)


def deleted_and_own_key_pasted(drill):
    drill.start("shop")
    drill.wait(30)
    delete(drill, "shop")
    drill.wait(45)
    own_key = drill.create_key()
    drill.paste("shop", own_key)
    if isinstance(drill, SingleRuns):  # rotator adopts a key in a secret, but not in a file
        drill.follow(drill.await_notification(), after="If it works")
    drill.wait(2 * drill.interval)
    assert drill.loaded_key("shop") == own_key


def expires(drill):
    drill.start("shop", expires_at=expiry_in(drill, 10 * drill.interval))
    drill.wait(10 * drill.interval)


def expires_while_off(drill, names=("shop",)):
    drill.start(*names, expires_at=expiry_in(drill, 20 * DAY))
    drill.time.sleep(21 * DAY)
    assert drill.list_rejected() == drill.names
    drill.outage = 0  # The applications were off too.


def four_expire_while_off(drill):
    expires_while_off(drill, TWENTY[:4])
    follow_next_notification(drill, "expired")


def expires_during_a_hold(drill):
    drill.start("shop", expires_at=expiry_in(drill, 20 * DAY))
    drill.run("hold", "shop", "--why", "a freeze")
    drill.time.sleep(20 * DAY - 600)
    assert "expires" in drill.await_notification()
    follow_next_notification(drill, "expired")


def replace_management_key(drill):
    drill.save_credential("management-key", drill.account.add_management_key())
    drill.wait(120)


def management_key_replaced_then_deleted(drill):
    drill.start("shop")
    replace_management_key(drill)
    drill.account.set_deleted(key_hash(drill.sandbox.management_key))
    drill.wait(2 * drill.interval)
    assert drill.notifications == []
    require_repair(drill)


def management_key_deleted_first(drill):
    drill.start("shop")
    drill.account.set_deleted(key_hash(drill.sandbox.management_key))
    assert "management key" in drill.await_notification()
    replace_management_key(drill)
    require_repair(drill)


def require_repair(drill):
    """Show that rotator can change keys, with an outage that does not count."""
    outage = drill.outage
    delete(drill, "shop")
    drill.wait(3 * drill.interval)
    assert drill.list_rejected() == []
    drill.outage = outage


def rollback_to_a_quarantined_key(drill):
    drill.account.deviations.enable_lag_seconds = 60  # not measured, but assumed to lag too
    drill.start("shop")
    old = drill.loaded_key("shop")
    drill.run("rotate", "shop")
    drill.run("retire", "shop")
    assert not drill.machine.works(old)
    drill.run("rollback", "shop")
    assert drill.loaded_key("shop") == old


def customer_resumed(drill):
    drill.account.deviations.enable_lag_seconds = 60
    drill.start("shop", customer=True)
    drill.run("customer", "suspend", "acme")
    assert drill.list_rejected() == [CUSTOMER]
    drill.wait(30)
    drill.run("customer", "resume", "acme")
    drill.outage = 0  # The suspension was intended.


def customer_resumed_after_an_expiry(drill):
    drill.start("shop", customer=True)
    drill.run("customer", "suspend", "acme")
    drill.account._keys[drill.loaded_hash(CUSTOMER)].expires_at = drill.time.now()
    drill.wait(drill.interval)
    drill.run("customer", "resume", "acme")
    drill.outage = 0  # The suspension was intended.


# By cause, the longest outage in seconds. The operator follows a notification immediately.
CAUSES = {
    leaked: {"daemon": 0, "runs": 10},
    compromised: {"daemon": 0, "runs": 10},
    twenty_leaked: {"runs": 10},
    twenty_compromised: {"runs": 10},
    deleted: {"daemon": 180, "runs": 910},
    deleted_just_before_a_poll: {"daemon": 180, "runs": 915},
    customers_key_deleted: {"daemon": 180, "runs": 910},
    disabled: {"daemon": 100, "runs": 40},
    twenty_deleted: {"daemon": 100, "runs": 880},
    twenty_deleted_without_lag: {"daemon": 40},
    deleted_and_own_key_pasted: {"daemon": 45, "runs": 45},
    expires: {"daemon": 0, "runs": 0},
    expires_while_off: {"runs": 10},
    four_expire_while_off: {"runs": 10},
    expires_during_a_hold: {"runs": 310},
    management_key_replaced_then_deleted: {"daemon": 0, "runs": 0},
    management_key_deleted_first: {"daemon": 0},
    rollback_to_a_quarantined_key: {"daemon": 0, "runs": 0},
    customer_resumed: {"daemon": 75},
    customer_resumed_after_an_expiry: {"runs": 0},
}


@pytest.mark.parametrize(
    ("cause", "installation"), [(cause, name) for cause, row in CAUSES.items() for name in row]
)
def test_the_application_works_again(request, cause, installation):
    drill = request.getfixturevalue(installation)
    cause(drill)
    drill.wait(drill.interval + 120)
    drill.send_requests()
    assert round(drill.outage) <= CAUSES[cause][installation]
    for notification in drill.notifications:
        assert "key works" not in notification
        # Only a single run within the delay of `GET /key` cannot rule out another account.
        if (cause, installation) != (deleted_just_before_a_poll, "runs"):
            assert not re.search("another (OpenRouter )?account", notification)


# So many keys are listed at every second poll. The deletion just misses a listing, or `GET /key`
# accepts the key for one more second at the listing, or at the poll after it.
@pytest.mark.parametrize("seconds_before_listing", [119, 65, 5])
def test_the_daemon_replaces_a_deleted_key_within_three_minutes_among_2000_keys(
    daemon, seconds_before_listing
):
    for _ in range(1999):
        daemon.create_key()
    daemon.start("shop")
    daemon.sandbox.calls.reset()
    daemon.wait(120 - seconds_before_listing)
    delete(daemon, "shop")
    daemon.wait(seconds_before_listing - 1)
    assert not daemon.sandbox.calls.count("openrouter", "GET", "*/keys"), "the phases have moved"
    daemon.wait(181 - seconds_before_listing)
    daemon.send_requests()


@pytest.mark.parametrize("installation", ["daemon", "runs"])
def test_a_management_key_of_another_account_creates_no_key_and_is_reported(request, installation):
    drill = request.getfixturevalue(installation)
    drill.start("shop")
    # To another account's management key, a key is missing although it keeps working.
    served = drill.account._keys[drill.loaded_hash("shop")]
    served.hidden_until = drill.time.now() + timedelta(days=1)
    drill.sandbox.calls.reset()
    notification = drill.await_notification()
    assert re.search("deleted.*another (OpenRouter )?account", notification)
    assert "key works" not in notification
    for options in ((), ("--compromised", "--yes")):
        result = drill.machine.rotator("rotate", "shop", *options, "--json")
        assert result.exit_code != 0
        assert "wrong_account" in result.stdout
    drill.wait(3600)  # until after a resync
    assert drill.sandbox.calls.count("openrouter", "POST") == 0
    assert drill.outage == 0


def test_an_alert_that_is_too_late_for_a_stopping_daemon_logs_no_traceback(daemon, caplog):
    daemon.start("shop")
    *_, send = daemon.time._timers.pop("notifications")
    daemon.account.set_disabled(daemon.loaded_hash("shop"), disabled=True)
    daemon.wait(daemon.interval)
    assert daemon._daemon.state.context.fleet.shutdown.try_close()
    send.__self__._send_or_log()
    assert "was disabled at OpenRouter" in caplog.text
    assert "Traceback" not in caplog.text
