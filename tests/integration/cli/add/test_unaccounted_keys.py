"""`status` and the commands that revoke name other working keys in a target's files."""

import json
import shutil
from unittest.mock import patch

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.stand import FIELD

pytestmark = pytest.mark.usefixtures("fixed_date", "instant_sleep")


def append(user, key, prefix=""):
    user.env.write_text(f"{user.env.read_text()}{prefix}{FIELD}={key}\n")
    return user.hash(key)


@pytest.mark.parametrize(
    "command",
    [
        "status",
        "status billing",
        "rotate billing",
        "leaked --yes",
        "rotate billing --compromised --yes",
        "remove billing --revoke --yes",
    ],
)
def test_an_appended_key_is_named_and_keeps_working(user, command):
    user.add(user.env)
    appended = append(user, user.create_key("pasted"))
    with patch("rotator.cli.commands.leaked.command.read_input", user.key.encode):
        output = user.run(*command.split())
    assert f"{appended[:12]}: enabled and in {user.env}" in output
    assert user.account.works(appended)


@pytest.mark.parametrize("names", [(), ("billing",)])
def test_only_working_keys_without_an_owner_are_named(user, names):
    user.add(user.env)
    owned = user.create_key("search")
    user.add(user.write("search/.env", f"{FIELD}={owned}\n"))
    append(user, owned, "SEARCH_")
    append(user, f"sk-or-v1-{'0' * 64}", "OTHER_ACCOUNT_")
    user.account.set_disabled(append(user, user.create_key(), "DISABLED_"), disabled=True)
    user.create_key("in no file")
    commented = append(user, user.create_key(), "# ")
    status = json.loads(user.run("status", *names, "--json"))
    assert [group["hashes"] for group in status["unaccounted_keys"]] == [[commented]]
    assert status["unaccounted_errors"] == []


def test_the_summary_of_many_keys_is_short(user):
    user.add(user.env)
    hashes = [append(user, user.create_key())[:12] for _ in range(8)]
    assert "and 3 more: enabled" in user.run("status")
    assert ", ".join(sorted(hashes)) in user.run("status", "--all")


def test_a_failed_search_is_reported_and_does_not_fail_the_emergency(user):
    user.add(user.env)
    outage = Fault(kind=FaultKind.ERROR, status=500, path="*/workspaces", count=None)
    user.stand.sandbox.faults.add(outage)
    output = user.run("rotate", "billing", "--compromised", "--yes")
    assert "The search for unaccounted keys is incomplete" in output
    assert not user.account.works(user.hash(user.key))


def test_a_key_that_is_newer_than_the_store_is_not_offered_for_removal(user):
    user.add(user.env)
    shutil.copytree(user.store, user.home / "copy")
    user.run("rotate", "billing")
    shutil.rmtree(user.store)
    (user.home / "copy").rename(user.store)
    summary = user.run("status", code=None).partition("Unaccounted keys")[2]
    assert user.hash(*user.keys_in(user.env))[:12] in summary
    assert "disable" not in summary
    assert "delete" not in summary


def test_a_key_is_found_although_the_workspaces_may_not_be_listed(user):
    user.add(user.env)
    workspace = user.account.add_workspace("Research", "research")
    appended = append(user, user.create_key(workspace_id=workspace))
    denial = Fault(kind=FaultKind.ERROR, status=403, path="*/workspaces", count=None)
    user.stand.sandbox.faults.add(denial)
    assert appended[:12] in user.run("rotate", "billing", "--compromised", "--yes")


@pytest.mark.table
@pytest.mark.parametrize(("status", "is_denied"), [(403, True), (404, False)])
def test_a_denied_listing_of_workspaces_is_reported_except_in_plain_status(user, status, is_denied):
    user.add(user.env)
    fault = Fault(kind=FaultKind.ERROR, status=status, path="*/workspaces", count=None)
    user.stand.sandbox.faults.add(fault)
    assert "is incomplete" not in user.run("status")
    for command in ("status --all", "rotate billing --compromised --yes"):
        assert ("is incomplete" in user.run(*command.split())) == is_denied


def test_a_leak_that_cannot_be_stopped_still_gets_the_summary(user):
    user.add(user.env)
    appended = append(user, user.create_key("pasted"))
    denial = Fault(kind=FaultKind.ERROR, status=403, method="PATCH", count=None)
    user.stand.sandbox.faults.add(denial)
    with patch("rotator.cli.commands.leaked.command.read_input", user.create_key().encode):
        assert appended[:12] in user.run("leaked", "--yes", code=1)


def test_a_leak_without_the_store_says_that_nothing_was_searched(user):
    user.add(user.env)
    (user.store / "rotator.db").write_text("damaged" * 1000)
    with patch("rotator.cli.commands.leaked.command.read_input", user.key.encode):
        output = user.run("leaked", "--yes", code=None)
    assert not user.account.works(user.hash(user.key))
    assert "The search for unaccounted keys is incomplete" in output
