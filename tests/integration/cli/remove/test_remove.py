"""`rotator remove`, and `uninstall` after a target has gone."""

import errno
import os
import shutil
import sys
from datetime import timedelta

import pytest

from rotator.adapters.clock import SystemClock
from rotator.sandbox.faults import Fault, FaultKind
from rotator.services.add import workflow
from tests.support.clock import shift_system_clock
from tests.support.scenarios.customers import GROUP
from tests.support.stand import FIELD

RESTART = "test ! -e broken"


def working(user):
    """Return the hashes of the account's enabled keys."""
    keys = user.stand.issued().values()
    return {key["hash"] for key in keys if not (key["disabled"] or key["deleted"])}


def add_shop(user, key=None):
    key = key or user.create_key()
    user.add(user.write("shop/.env", f"{FIELD}={key}\n"), "--restart", RESTART)
    return user.hash(key)


def rotate(user, name, code=0):
    user.run("rotate", name, code=code)
    return user.hash(user.served(name))


def pass_weeks(user):
    """Move the system clock too: a run that sends no request cannot learn the sandbox's time."""
    for days in (5, 1, 1):
        user.stand.times.shift += timedelta(days=days)
        with pytest.MonkeyPatch.context() as patch:
            shift_system_clock(user.stand.times.shift, patch.setattr)
            user.wait(code=None)


def test_removing_a_target_restores_the_configuration_and_keeps_the_served_key(user):
    user.add(user.env, "--restart", "true")
    before = f"{user.config.read_text()}# my note\n"
    user.config.write_text(before)
    key = add_shop(user)

    output = user.run("remove", "shop", "--yes")

    assert user.config.read_text() == before
    assert f"Keeps {key[:12]}" in output
    assert f"its hook: {RESTART}" in output
    assert "daemon" not in output
    assert key in working(user)
    user.wait(days=1)


@pytest.mark.slow
def test_the_old_keys_of_a_deleted_application_retire_only_after_remove(user):
    user.add(user.env)
    without_shop = user.config.read_text()
    first = add_shop(user)
    shutil.rmtree(user.home / "shop")
    second = rotate(user, "shop", code=3)
    served = rotate(user, "shop", code=3)
    user.config.write_text(without_shop)
    pass_weeks(user)
    assert {first, second, served} <= working(user)

    output = user.run("remove", "shop", "--yes")
    pass_weeks(user)

    assert f"Retires {first[:12]}" in output
    assert working(user) == {user.hash(user.key), served}


@pytest.mark.slow
def test_the_last_delivered_key_is_kept_while_its_application_awaits_a_restart(user):
    delivered = add_shop(user)
    user.write("shop/broken", "")
    rotate(user, "shop", code=3)
    served = rotate(user, "shop", code=3)

    output = user.run("remove", "shop", "--yes")
    pass_weeks(user)

    assert "because it is the last key that was delivered" in output
    assert working(user) == {user.hash(user.key), delivered, served}


@pytest.mark.slow
def test_an_old_key_in_a_file_is_kept_until_the_file_is_gone_and_remove_is_repeated(user):
    user.add(user.env)
    served = rotate(user, "billing")
    user.env.write_text(f"{FIELD}={user.key}\n")

    assert f"because it is in {user.env}" in user.run("remove", "billing", "--yes")
    user.env.unlink()
    pass_weeks(user)
    assert working(user) == {user.hash(user.key), served}

    user.run("remove", "billing", "--yes")
    pass_weeks(user)
    assert working(user) == {served}


@pytest.mark.slow
def test_revoke_disables_every_key_that_no_other_target_uses(user):
    user.add(user.env)
    first = add_shop(user)
    shared = rotate(user, "shop")
    (user.store / "secret/billing.env").write_text(f"{FIELD}={user.served('shop')}\n")
    served = rotate(user, "shop")

    output = user.run("remove", "shop", "--revoke", "--yes")

    assert "also used by billing" in output
    assert all(f"{key[:12]} is disabled" in output for key in (first, served))
    assert working(user) == {user.hash(user.key), shared}


def rename_billing(user):
    user.config.write_text(user.config.read_text().replace('name = "billing"', 'name = "invoices"'))


def test_revoking_the_old_name_of_a_renamed_target_spares_the_served_key_and_the_hold(user):
    user.add(user.env, "--restart", "true")
    served = rotate(user, "billing")
    user.run("hold", "billing", "--reason", "maintenance")
    rename_billing(user)

    output = user.run("remove", "billing", "--revoke", "--yes")

    assert "put invoices into their `targets`" in output
    assert working(user) == {served}
    assert "invoices: held" in user.run("status", "invoices")


@pytest.mark.usefixtures("one_clock")
def test_revoking_the_old_name_spares_the_keys_that_the_new_name_has_served(user):
    user.add(user.env)
    inherited = rotate(user, "billing")
    rename_billing(user)
    user.stand.times.shift += timedelta(hours=1)
    user.run("rotate", "invoices")

    user.run("remove", "billing", "--revoke", "--yes")

    assert working(user) == {inherited, user.hash(user.served())}
    assert f"{user.hash(user.key)}, quarantine" in user.run("status", "invoices")


@pytest.mark.usefixtures("one_clock")
def test_a_target_that_is_removed_directly_after_its_rename_keeps_its_keys(user):
    user.add(user.env)
    served = rotate(user, "billing")
    user.stand.times.shift += timedelta(days=6)
    user.account.spend(user.hash(user.key), 1.0)
    rename_billing(user)

    assert "still in use" in user.run("remove", "invoices", "--yes")

    assert_quiet_for_weeks(user)
    assert working(user) == {user.hash(user.key), served}


def test_the_policy_that_add_wrote_goes_with_its_last_target(user):
    user.add(user.env)
    before = user.config.read_text()
    add_shop(user)
    user.add("--name", "shop", "--every", "7d")
    assert "its policy shop" in user.run("remove", "shop", "--yes")
    assert user.config.read_text() == before


@pytest.mark.table
@pytest.mark.parametrize(
    "other_user",
    [GROUP, '[[target]]\nname = "b"\nsecret = "secret/b"\nfield = "KEY"\npolicy = "billing"\n'],
    ids=["customers", "target"],
)
def test_a_policy_that_others_may_use_stays(user, other_user):
    user.add(user.env, "--every", "7d")
    user.config.write_text(user.config.read_text() + other_user)
    user.run("remove", "billing", "--yes")
    assert "[policy.billing]" in user.config.read_text()


def test_a_hook_that_names_other_targets_too_only_loses_the_name(user):
    user.add(user.env)
    add_shop(user)
    hook = '\n[[hook]]\non = "published"\ntargets = ["shop", "billing"]\ncall = ["true"]\n'
    user.config.write_text(user.config.read_text() + hook)

    user.run("remove", "shop", "--yes")

    assert user.config.read_text().endswith(hook.replace('"shop", ', ""))
    assert user.commands() == ["true"]


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (["biling", "--yes"], "billing"),
        (["customers/ann", "--yes"], "rotator customer end customers/ann"),
        ([".env", "--revoke", "--yes"], "run `rotator remove billing --revoke`"),
        ([".env"], "add --yes"),
        (["../billing/", "--yes"], "is a directory: run `rotator remove /"),
        (["../shop/.env", "--yes"], "neither a target's name nor in a target's `files`"),
        (["billing", "--revoke"], "add --yes"),
    ],
)
def test_a_refused_removal_changes_nothing(user, arguments, advice):
    user.add(user.env)
    user.config.write_text(user.config.read_text() + GROUP)
    before = user.config.read_text()

    assert advice in user.run("remove", *arguments, code=2)
    assert user.config.read_text() == before
    assert working(user) == {user.hash(user.key)}


def test_a_failed_write_leaves_the_configuration_and_says_that_keys_are_disabled(user, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    user.add(user.env)
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "copystat", fail)
        output = user.run("remove", "billing", "--revoke", "--yes", code=1)

    assert "The keys are disabled, but the configuration is unchanged" in output
    assert "billing" in user.targets()
    user.run("remove", "billing", "--revoke", "--yes")
    assert not user.targets()


def test_uninstall_finishes_after_a_failed_delivery_and_names_the_enabled_keys(user):
    user.add(user.env)
    without_shop = user.config.read_text()
    first = add_shop(user)
    shutil.rmtree(user.home / "shop")
    served = rotate(user, "shop", code=3)
    user.config.write_text(without_shop)
    user.wait(code=None)

    output = user.run("uninstall", "--yes")

    assert output.count(f"shop {first} enabled") == 1
    assert f"shop {served}" in output


def test_a_target_is_removed_although_a_directory_has_its_name(user):
    user.add(user.env, "--name", "example.com")
    (user.env.parent / "example.com").mkdir()
    user.run("remove", "example.com", "--yes")
    assert user.targets() == {}


@pytest.fixture
def one_clock(user, fixed_date, monkeypatch):
    monkeypatch.setattr(SystemClock, "now", lambda _: user.stand.times())


def assert_quiet_for_weeks(user):
    for days in (6, 1, 25):
        user.wait(days=days)
    user.run("status")


@pytest.mark.slow
@pytest.mark.usefixtures("one_clock")
@pytest.mark.parametrize("cause", ["on hold", "last key that was delivered", "still in use"])
def test_a_kept_key_is_neither_disabled_nor_reported_until_it_is_revoked(user, cause):
    user.add(user.env, "--restart", "false" if "delivered" in cause else "true")
    old = user.hash(user.key)
    served = rotate(user, "billing", code=None)
    if cause == "on hold":
        until = user.stand.times().date() + timedelta(days=2)
        user.run("hold", "billing", "--reason", "not restarted yet", "--until", until)
    if cause == "still in use":
        user.stand.times.shift += timedelta(days=6)
        user.account.spend(old, 1.0)

    assert cause in user.run("remove", "billing", "--yes")

    assert_quiet_for_weeks(user)
    assert working(user) == {old, served}
    user.run("remove", "billing", "--revoke", "--yes")
    assert not working(user)


@pytest.mark.slow
@pytest.mark.usefixtures("one_clock")
def test_adding_a_target_again_names_its_former_files_and_retires_its_kept_keys(user):
    weekly = user.write("weekly/.env", user.env.read_text())
    switched = user.write("switched/.env", user.env.read_text())
    user.add(user.env, weekly, switched, "--restart", "false")
    served = rotate(user, "billing", code=3)
    user.run("remove", "billing", "--yes")
    switched.write_text("")

    output = user.add(user.env, "--restart", "true")

    assert f"{weekly} still has a key of billing" in output
    assert output.count("still has a key") == 1
    user.wait(days=6)
    assert working(user) == {served}


@pytest.mark.usefixtures("one_clock")
def test_the_expiry_of_a_kept_key_is_stated(user):
    expiry = user.stand.times() + timedelta(days=90)
    add_shop(user, user.create_key(expires_at=f"{expiry:%Y-%m-%dT%H:%M:%SZ}"))
    assert f"expires on {expiry:%Y-%m-%d}" in user.run("remove", "shop", "--yes")


@pytest.mark.slow
@pytest.mark.usefixtures("one_clock")
@pytest.mark.parametrize("disables", [False, True])
def test_a_limit_that_rotator_lowered_is_restored_once_and_no_key_is_enabled(user, disables):
    user.add(user.env, "--limit", "50")
    served = rotate(user, "billing")
    user.account.spend(user.hash(user.key), 30.0)
    user.account.spend(served, 20.0)
    user.wait(code=None)
    if disables:
        text = user.config.read_text()
        user.config.write_text(text.replace("\nkey = {", '\nkey = { over_limit = "disable",'))
        user.wait(code=None)
    assert user.stand.issued()[served]["limit"] == 20

    output = user.run("remove", "billing", "--yes")

    assert "its limit returns to $50/month" in output
    assert user.stand.issued()[served]["limit"] == 50
    assert (served not in working(user), "keys enable" in output) == (disables, disables)
    user.run("keys", "enable", served)
    user.run("keys", "limit", served, "5", "--yes")
    user.run("remove", "billing", "--yes")
    user.wait(hours=1)
    assert served in working(user)
    assert user.stand.issued()[served]["limit"] == 5


def test_a_limit_that_the_operator_lowered_stays(user):
    user.add(user.env, "--limit", "50")
    key = user.hash(user.key)
    user.account.update_key(f"Bearer {user.stand.sandbox.management_key}", key, {"limit": 0})
    user.run("remove", "billing", "--yes")
    assert user.stand.issued()[key]["limit"] == 0


@pytest.mark.slow
@pytest.mark.usefixtures("one_clock")
@pytest.mark.parametrize("is_killed", [False, True])
def test_an_add_that_published_no_key_leaves_the_replaced_key_alone(user, monkeypatch, is_killed):
    add_shop(user)
    with monkeypatch.context() as patch:
        if is_killed:
            patch.setattr(workflow, "create_first_key", lambda _: sys.exit(1))
        else:
            fault = Fault(kind=FaultKind.ERROR, status=400, method="POST", path="*/keys")
            user.stand.sandbox.faults.add(fault)
        user.add("--name", "ci", "--push", "cat", "--replaces", user.hash(user.key), code=1)

    assert_quiet_for_weeks(user)

    if is_killed:
        user.run("remove", "ci", "--yes")
    assert "left behind" not in user.run("keys")
    user.add(user.env, "--name", "ci")
    assert user.served("ci") == user.key
    user.run("status")


@pytest.mark.slow
@pytest.mark.usefixtures("one_clock")
def test_a_replaced_key_is_kept_if_the_push_of_its_successor_failed(user):
    user.add("--name", "ci", "--push", "false", "--replaces", user.hash(user.key), code=3)
    user.run("remove", "ci", "--yes")
    assert_quiet_for_weeks(user)
    assert user.hash(user.key) in working(user)


@pytest.mark.usefixtures("one_clock")
def test_a_replaced_key_retires_although_the_first_run_also_replaces_its_successor(user):
    user.add("--name", "ci", "--push", "cat", "--replaces", user.hash(user.key))
    user.stand.times.shift += timedelta(days=31)
    user.account.spend(user.hash(user.served("ci")), 1.0)
    assert "rotated" in user.wait()
    assert user.hash(user.key) not in working(user)


@pytest.mark.slow
def test_a_restore_recreates_the_file_of_a_kept_key_but_not_of_a_revoked_key(user):
    user.add(user.env)
    add_shop(user)
    user.run("remove", "billing", "--yes")
    user.run("remove", "shop", "--revoke", "--yes")
    user.run("store", "backup", "backup.db")
    shutil.rmtree(user.store)

    assert "billing.env" in user.run("store", "restore", "backup.db", "--yes")

    assert user.served() == user.key
    assert not (user.store / "secret/shop.env").exists()


@pytest.mark.slow
@pytest.mark.usefixtures("one_clock", "instant_sleep")
@pytest.mark.parametrize("is_removed", [False, True])
def test_an_add_whose_new_key_was_lost_raises_no_alarm_and_can_be_repeated(user, is_removed):
    add_shop(user)
    before = working(user)
    command = ("--name", "ci", "--push", "cat", "--replaces", user.hash(user.key))
    user.stand.sandbox.faults.add(
        Fault(kind=FaultKind.TRUNCATE, method="POST", path="*/keys", count=None)
    )
    assert "`rotator remove ci`" in user.add(*command, code=1)
    user.stand.sandbox.faults.clear()
    if is_removed:
        user.stand.times.shift += timedelta(hours=1)  # the claim expires
        assert working(user) > before
        user.run("remove", "ci", "--yes")
        assert working(user) == before
    assert_quiet_for_weeks(user)
    user.add(*command)
    assert user.stand.issued()[user.hash(user.served("ci"))]["limit"] == 50


@pytest.mark.usefixtures("one_clock")
def test_uninstall_spares_a_kept_old_key(user):
    user.add(user.env, "--restart", "false")
    served = rotate(user, "billing", code=3)
    user.run("remove", "billing", "--yes")
    user.wait(days=30)
    user.run("uninstall", "--yes")
    assert working(user) == {user.hash(user.key), served}


@pytest.mark.usefixtures("one_clock")
def test_status_first_advises_the_adoption_after_a_store_is_copied_back(user):
    user.add(user.env)
    shutil.copytree(user.store, user.home / "copy")
    user.wait(days=31)
    shutil.rmtree(user.store)
    (user.home / "copy").rename(user.store)
    user.wait(hours=1, code=None)

    output = user.run("status", "billing", code=None)

    assert f"untracked {user.hash(*user.keys_in(user.env))[:12]}" in output
    assert "rotator adopt --all" in output.partition("keys disable")[0]


def test_adding_a_held_target_again_says_that_the_hold_remains(user):
    user.add(user.env)
    user.run("hold", "billing", "--reason", "not restarted yet")
    user.run("remove", "billing", "--yes")
    assert "rotator release billing" in user.add(user.env)


def test_a_restore_names_a_kept_keys_file_that_stays_deleted(user):
    user.add(user.env)
    add_shop(user)
    user.run("remove", "shop", "--yes")
    user.run("store", "backup", "backup.db")
    (user.store / "secret/shop.env").unlink()
    output = user.run("store", "restore", "backup.db", "--yes")
    assert "shop.env" in output.partition("Not recreated")[2]


def test_a_mistaken_directory_name_gets_the_command_for_its_file(user):
    worker = user.write("billing/worker/.env", user.env.read_text())
    user.add(user.env, worker)
    assert f"run `rotator remove {worker}`" in user.run("remove", "worker", "--yes", code=2)


def test_after_an_uninstall_an_old_key_is_not_disabled_while_a_file_has_it(user):
    user.add(user.env)
    outdated = user.env.read_text()
    rotate(user, "billing")
    user.run("uninstall", "--yes")
    current = user.env.read_text()
    disable = ("keys", "disable", user.hash(user.key), "--yes")
    user.env.write_text(outdated)
    assert str(user.env) in user.run(*disable, code=3)
    user.env.write_text(current)
    user.run(*disable)
    assert user.hash(user.key) not in working(user)
    assert "leaked" in user.run("keys", "enable", user.hash(user.key))


def test_a_customer_s_key_is_not_taken_for_a_leftover_if_the_database_is_lost(user):
    user.add(user.env)
    rotate(user, "billing")
    user.config.write_text(user.config.read_text() + GROUP)
    before = working(user)
    user.run("customer", "add", "acme")
    (key,) = working(user) - before
    for file in user.store.glob("rotator.db*"):
        file.unlink()
    user.run("keys", "disable", key, "--yes", code=3)
    assert key in working(user)


@pytest.mark.parametrize("days", [1, 8])
def test_a_file_with_the_revoked_key_gets_a_new_key(user, one_clock, days):
    user.add(".env")
    user.run("remove", "billing", "--revoke", "--yes")
    user.wait(days=days)
    assert user.stand.issued()[user.hash(user.key)]["deleted"] is (days > 3)
    assert "a new key with the revoked key's settings" in user.add(".env")
    assert user.key not in user.env.read_text()
    user.run("status")


def test_remove_with_yes_reads_each_other_target_once(stand):
    stand.write(["shop", "other"])
    stand.call("run", "--once")
    stand.sandbox.calls.reset()

    assert stand.call("remove", "shop", "--yes").exit_code == 0

    assert sum(call.path.endswith("/targets/other") for call in stand.sandbox.calls.last()) == 1
