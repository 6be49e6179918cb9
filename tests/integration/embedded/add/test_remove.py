"""`rotator remove`, and `uninstall` after a target has gone."""

from __future__ import annotations

import errno
import os
import shutil
from datetime import timedelta

import pytest

from tests.support.clock import shift_system_clock
from tests.support.customers import GROUP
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


def test_the_old_keys_of_a_deleted_application_retire_only_after_remove(user):
    user.add(user.env)
    without_shop = user.config.read_text()
    first = add_shop(user)
    shutil.rmtree(user.home / "shop")
    second = rotate(user, "shop", code=3)
    served = rotate(user, "shop", code=3)
    user.run("hold", "shop", "--reason", "gone")
    user.config.write_text(without_shop)
    pass_weeks(user)
    assert {first, second, served} <= working(user)

    output = user.run("remove", "shop", "--yes")
    pass_weeks(user)

    assert f"Retires {first[:12]}" in output
    assert working(user) == {user.hash(user.key), served}


def test_the_last_delivered_key_is_kept_while_its_application_awaits_a_restart(user):
    delivered = add_shop(user)
    user.write("shop/broken", "")
    rotate(user, "shop", code=3)
    served = rotate(user, "shop", code=3)

    output = user.run("remove", "shop", "--yes")
    pass_weeks(user)

    assert "because it is the last key that was delivered" in output
    assert working(user) == {user.hash(user.key), delivered, served}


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


def test_revoking_the_old_name_of_a_renamed_target_spares_the_served_key(user):
    user.add(user.env, "--restart", "true")
    served = rotate(user, "billing")
    user.config.write_text(user.config.read_text().replace('name = "billing"', 'name = "invoices"'))

    output = user.run("remove", "billing", "--revoke", "--yes")

    assert "put invoices into their `targets`" in output
    assert working(user) == {served}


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

    assert f"shop {first} enabled" in output
    assert f"shop {served}" in output


def test_a_target_is_removed_although_a_directory_has_its_name(user):
    user.add(user.env, "--name", "example.com")
    (user.env.parent / "example.com").mkdir()
    user.run("remove", "example.com", "--yes")
    assert user.targets() == {}
