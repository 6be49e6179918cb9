"""Another tool removes a key or rotator's state from a real Vault, while the daemon runs."""

import re
from contextlib import ExitStack

import pytest

from tests.applications.drill import CUSTOMER, DaemonWithVault
from tests.support.docs.markdown import part

pytestmark = pytest.mark.slow

STATE = ("installation", "targets/shop")


@pytest.fixture
def drill(tmp_path, receiver, real_vault):
    with ExitStack() as stack:
        yield DaemonWithVault(stack, tmp_path, receiver, real_vault)


def remove_key(drill, name="shop"):
    drill.names.clear()  # No outage is measured, because the application has no key meanwhile.
    drill.write_secret(name, {"DATABASE": "shop"})
    drill.wait(180)
    return drill.loaded_key(name)


def select_losses(texts):
    return [text for text in texts if "has lost its state" in text]


def test_a_recurring_removal_gets_fresh_keys_and_is_named_once_an_hour(drill):
    drill.wait(3600 - drill.time.now().timestamp() % 3600)
    drill.start("shop")
    keys = {drill.loaded_key("shop"), *(remove_key(drill) for _ in range(5))}
    assert len(keys) == 6
    assert all(map(drill.machine.works, keys))
    first, second, recurring = drill.notifications
    assert "-version=1 " in first
    assert "-version=3 " in second
    for phrase in ("keeps being removed", "a separate secret"):
        assert phrase in recurring
    assert "stop has ended" not in first + second + recurring


@pytest.mark.parametrize("name", ["shop", CUSTOMER])
@pytest.mark.parametrize("seconds_disabled", [0, 180])
def test_removing_a_disabled_key_ends_the_stop_and_the_advice_restores_it(
    drill, name, seconds_disabled
):
    drill.start("shop", customer=True)
    drill.account.set_disabled(drill.loaded_hash(name), disabled=True)
    drill.wait(seconds_disabled)
    key = remove_key(drill, name)
    assert drill.machine.works(key)
    drill.follow(drill.notifications[-1], after="that stop has ended")
    if name == "shop":
        drill.account.set_disabled(drill.loaded_hash(name), disabled=True)
    assert remove_key(drill, name) is None
    assert not drill.machine.works(key)


def test_the_manuals_emergency_stop_survives_a_removal(drill):
    drill.start("shop")
    steps = part("docs/leaked-key.md", "1. Suspend the customer").replace("NAME", "shop")
    hold, rotate, release = map(str.split, re.findall("`rotator (.+?)`", steps))
    drill.run(*hold)
    drill.account.set_disabled(drill.loaded_hash("shop"), disabled=True)
    assert remove_key(drill) is None
    assert "is on hold" in drill.notifications[-1].partition("`rotator rotate")[0]
    drill.run(*rotate)
    drill.run(*release)
    assert drill.machine.works(drill.loaded_key("shop"))
    drill.run("status")


@pytest.mark.parametrize("route", ["metadata", "data"])
def test_each_loss_of_the_state_is_reported_once_and_a_sign_up_does_not_wait(drill, route, caplog):
    drill.start("shop", customer=True)
    drill.delete_state(*STATE, route=route)
    drill.wait(300)
    (notification,) = select_losses(drill.notifications)
    assert "holds" in notification
    drill.write_secret("roster", {"acme": {"state": "suspended"}, "bob": {"state": "active"}})
    drill.wait(400)
    assert drill.list_rejected() == [CUSTOMER]
    assert drill.machine.works(drill.loaded_key("customers/bob"))
    assert len(select_losses(drill.notifications)) == len(select_losses(caplog.messages)) == 1
    if route == "metadata":
        assert (
            "except by a daemon that was already running" in drill.machine.rotator("status").output
        )

    drill.follow(notification, after="has lost its state")
    drill.run("hold", "shop", "--why", "freeze")
    drill.wait(300)
    drill.delete_state(*STATE, route=route)
    drill.wait(300)
    assert len(select_losses(drill.notifications)) == 2


@pytest.mark.parametrize("is_recreated", [False, True])
def test_a_loss_is_also_reported_before_rotator_has_created_a_key(drill, is_recreated):
    drill.start("shop")
    drill.delete_state(*STATE)
    if is_recreated:
        drill.run("run", "--once")
    drill.wait(300)
    assert len(select_losses(drill.notifications)) == 1


def test_one_lost_ledger_is_no_loss_of_the_state(drill):
    drill.start("shop", customer=True)
    drill.delete_state("targets/shop")
    drill.wait(300)
    assert not select_losses(drill.notifications)
