"""``rotator add --limit none`` removes a limit from the configuration and from the keys."""

import tomllib

import pytest

from rotator.config import editor, load
from rotator.sandbox.faults import Fault, FaultKind
from tests.support.stand import Stand

REMOVE = ("--name", "billing", "--limit", "none")


def limits(stand):
    return {key["limit"] for key in stand.issued().values()}


def test_no_rollback_or_rotation_brings_a_removed_limit_back(user, instant_sleep):
    user.add(".env")
    before = user.config.read_text()
    assert "$20/week" in user.add("--name", "billing", "--limit", "20/week")
    user.run("rotate", "billing")

    assert "removed the limit" in user.add(*REMOVE)

    assert (user.config.read_text(), limits(user.stand)) == (before, {None})
    user.run("rollback", "billing")
    user.run("rotate", "billing")
    assert "has no limit" not in user.wait(minutes=15)
    assert limits(user.stand) == {None}
    assert "Nothing was changed" in user.add(*REMOVE)


def test_a_limit_from_the_console_is_removed_from_a_new_target(user):
    user.add(".env", "--limit", "unlimited")
    assert limits(user.stand) == {None}


def test_a_leaked_key_keeps_its_limit(user, instant_sleep):
    user.add(".env")
    user.run("rotate", "billing", "--compromised")
    user.add(*REMOVE)
    assert user.stand.issued()[user.hash(user.key)]["limit"] == 50
    assert limits(user.stand) == {50, None}


def test_the_replacement_of_a_deleted_key_has_no_limit(user, instant_sleep):
    user.add(".env", "--limit", "50")
    user.account.delete_key(f"Bearer {user.stand.sandbox.management_key}", user.hash(user.key))
    user.add(*REMOVE, code=3)
    user.run("rotate", "billing")
    assert user.stand.issued()[user.hash(user.served())]["limit"] is None


@pytest.mark.usefixtures("fixed_date")
def test_the_advised_run_enables_a_key_that_its_limit_disabled(user, instant_sleep):
    user.add(".env", "--limit", "5")
    user.config.write_text(
        user.config.read_text().replace("{ limit", '{ over_limit = "disable", limit')
    )
    user.wait(minutes=15)
    user.account.spend(user.hash(user.key), 6)
    assert "over_limit" in user.wait(minutes=15)
    assert "rotator run --once" in user.add(*REMOVE)
    assert "enabled the served key" in user.wait(minutes=15)


def test_a_failed_removal_leaves_the_configuration_as_it_was(user, instant_sleep):
    user.add(".env", "--limit", "50")
    before = user.config.read_text()
    path = f"/api/v1/keys/{next(iter(user.stand.issued()))}"
    user.stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, status=400, method="PATCH", path=path)
    )
    assert "cannot remove the limit of billing" in user.add(*REMOVE, code=1)
    assert (user.config.read_text(), limits(user.stand)) == (before, {50})


def test_with_vault_a_key_that_another_target_serves_keeps_its_limit(user, instant_sleep):
    stand = Stand(user.home, user.stand.sandbox, user.stand.times)
    stand.write(["billing", "other"])
    for name in ("billing", "other"):
        stand.put(user.key, name)
    refused = stand.call("add", *REMOVE, "--yes")
    assert (refused.exit_code, limits(stand)) == (1, {50})
    assert "also used by other. `rotator rotate billing`" in refused.stderr

    stand.call("add", "--name", "billing", "--limit", "9", "--yes")
    stand.call("rotate", "billing")
    assert stand.call("add", *REMOVE, "--yes").exit_code == 0
    assert (load(stand.path).targets[0].key.limit, limits(stand)) == (None, {50, None})


@pytest.mark.parametrize(
    ("written", "left"),
    [
        ('key.limit = 5\nkey.limit_reset = "daily"', {}),
        ("[target.key]\nlimit = 5", {}),
        ('key = { limit = 5, expires_in = "90d" }', {"key": {"expires_in": "90d"}}),
    ],
)
def test_the_other_key_settings_stay(written, left):
    edited = editor.remove_limit(f"[[target]]\n{written}\n", 0)
    assert tomllib.loads(edited) == {"target": [left]}


def test_a_limit_that_add_has_yet_to_write_does_not_count_as_removed(user, instant_sleep):
    user.add(".env")
    target = '[[target]]\nname = "ci"\nsecret = "secret/ci"\nfield = "OPENROUTER_API_KEY"\n'
    user.config.write_text(user.config.read_text() + target)
    user.add("--name", "ci", "--push", "cat", "--limit", "5")
    assert limits(user.stand) == {50, 5}


@pytest.mark.usefixtures("fixed_date", "instant_sleep")
def test_an_interrupted_removal_is_not_reported_as_a_change_in_the_console(user):
    user.add(".env", "--limit", "50/month")
    user.run("rotate", "billing")
    served = user.hash(user.served())
    user.account.spend(served, 50)
    user.wait(code=None, hours=1)
    fault = Fault(kind=FaultKind.ERROR, status=400, method="PATCH", path=f"*{served}")
    user.stand.sandbox.faults.add(fault)

    user.add(*REMOVE, code=1)

    assert limits(user.stand) == {50, None}
    output = user.wait(code=None, hours=1) + user.run("status", code=None)
    assert None not in limits(user.stand)
    assert "console does not last" not in output
