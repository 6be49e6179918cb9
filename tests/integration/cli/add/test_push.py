"""``rotator add --push``: keys that cannot be read back, and the key that the first one replaces."""

import sys

import pytest

from rotator.config import load
from rotator.sandbox.faults import Fault, FaultKind
from rotator.services.add import workflow

PUSH = ("--name", "ci", "--push", "cat >> pushed")


def created_keys(user):
    return [key for key in user.stand.issued().values() if key["name"].startswith("rotator/")]


def test_the_first_key_is_pushed_once_in_the_current_directory(user, monkeypatch):
    pushed = user.env.with_name("pushed")
    output = user.add(*PUSH, GH_TOKEN="hunter2")
    assert "without a spending limit" in output
    assert "GH_TOKEN" in output.partition("will lack")[2]
    assert "Nothing was changed" in user.add(*PUSH)
    assert pushed.read_text() == (first := user.served("ci"))
    monkeypatch.chdir("/")
    user.run("rotate", "ci")
    assert pushed.read_text() == first + user.served("ci")


def test_a_push_hook_for_an_existing_target_gets_the_served_key(user):
    user.add(".env", "--restart", "true")
    assert "pushes the key" in user.add("--name", "billing", "--push", "cat > pushed")
    assert user.env.with_name("pushed").read_text() == user.key
    assert (user.commands(), created_keys(user)) == (["true", "cat > pushed"], [])


def test_the_first_key_inherits_from_the_replaced_key_which_is_then_retired(user, instant_sleep):
    account, old = user.account, user.hash(user.key)
    account.spend(old, 1.0)
    guardrail, allowlist = account.add_guardrail(old), account.add_list("/byok", old)
    account.add_policy("moderation", old)
    command = (*PUSH, "--replaces", old[:12].upper())
    output = user.add(*command)
    assert f'{old[:12]} "console", $50/month last used' in output
    assert "No rollback" in output
    (new,) = created_keys(user)
    assert (new["limit"], new["limit_reset"]) == (50, "monthly")
    assert account.guardrail_of(new["hash"]) == guardrail
    assert account.policies_of(new["hash"]) == account.policies_of(old) != {}
    assert new["hash"] in account.listed_in("/byok", allowlist)
    user.wait(days=5)
    assert account.works(old)
    account.spend(new["hash"], 0.01)
    user.wait(days=5)
    assert not account.works(old)
    user.wait(days=15)
    assert user.stand.issued()[old]["deleted"]
    assert "Nothing was changed" in user.add(*command)
    assert len(created_keys(user)) == 1


def test_a_replaced_key_whose_successor_never_spends_is_reported(user, instant_sleep):
    old = user.hash(user.key)
    user.add(*PUSH, "--replaces", old)
    user.wait(days=1)
    assert f"rotator retire ci {old[:12]}" in user.wait(code=3, days=25)
    assert user.account.works(old)


def test_a_replaced_lifetime_limit_is_not_refilled(user):
    old = user.hash(user.create_key(limit=10))
    user.account.spend(old, 4.0)
    user.add(*PUSH, "--replaces", old)
    assert [key["limit"] for key in created_keys(user)] == [6]


@pytest.mark.table
@pytest.mark.parametrize("spent", [4.0, 10.0])
def test_rotate_says_if_the_lifetime_limit_leaves_the_new_key_nothing(user, spent):
    user.add(*PUSH, "--replaces", user.hash(user.create_key(limit=10)))
    user.account.spend(user.hash(user.served("ci")), spent)
    assert ("limit" in user.run("rotate", "ci")) is (spent == 10)


def test_add_fails_if_the_push_does_not_read_the_key(user):
    assert "did not read the key" in user.add("--name", "ci", "--push", "echo > pushed", code=3)
    assert "did not read the key" not in user.add(*PUSH)


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("cat > a && cat > b", "its own --push"),
        ('echo "$OPENROUTER_API_KEY" > a', '"$(cat)"'),
        ("aws secretsmanager put-secret-value", "export AWS_PROFILE=prod; aws"),
    ],
)
def test_a_harmful_push_is_refused_before_anything_is_changed(user, command, cause):
    assert cause in user.refuse(*PUSH, "--push", command, AWS_PROFILE="prod")


def test_a_push_may_read_the_stores_file_instead_of_its_input(user):
    user.add("--name", "ci", "--push", 'cp "$ROTATOR_FILE" pushed')
    assert user.keys_in(user.env.with_name("pushed")) == [user.served("ci")]


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (("--name", "ci", "--push", 'cp "$ROTATOR_FILE" a'), "hooks do not get ROTATOR_FILE"),
        ((".envrc",), "direnv would block"),
    ],
)
def test_with_vault_no_steps_are_shown_for_a_harmful_delivery(stand, monkeypatch, arguments, cause):
    stand.write()
    monkeypatch.chdir(stand.folder)
    (stand.folder / ".envrc").touch()
    result = stand.call("add", *arguments)
    assert result.exit_code == 2
    assert cause in result.output
    assert "[[" not in result.output


def test_with_vault_the_steps_come_with_the_warnings_about_the_command(stand):
    stand.write()
    result = stand.call("add", "--name", "ci", "--push", "./missing")
    assert "[[hook]]" in result.output
    assert "will fail" in " ".join(result.output.split())


def test_a_failed_push_is_repeated_without_a_second_key(user):
    replaces = ("--replaces", user.hash(user.key))
    failing = ("--name", "ci", "--push", "cat; echo not logged in; false")
    for _ in range(2):
        output = user.add(*failing, *replaces, code=3)
        assert "not logged in" in output.partition("exit code 1")[2]
        assert "rotator deliver ci" in output
    user.add(*PUSH, *replaces)
    assert user.env.with_name("pushed").read_text() == user.served("ci")
    assert (len(created_keys(user)), user.commands()) == (1, ["cat >> pushed"])


@pytest.mark.parametrize(
    "step",
    [
        "create_first_key",
        *(pytest.param(step, marks=pytest.mark.full) for step in ("write_config", "_deliver")),
    ],
)
def test_a_run_beside_an_interrupted_add_creates_no_unlimited_key(user, monkeypatch, step):
    user.add(user.write("other.env", user.create_key()))
    command = (*PUSH, "--replaces", user.hash(user.key))
    with monkeypatch.context() as patch:
        patch.setattr(workflow, step, lambda *_: sys.exit(9))
        user.add(*command, code=9)
    user.wait()
    user.add(*command)
    assert [key["limit"] for key in created_keys(user)] == [50]
    assert user.env.with_name("pushed").read_text() == user.served("ci")


def test_a_key_that_cannot_be_created_leaves_the_configuration_as_it_was(user):
    command = (*PUSH, "--replaces", user.hash(user.key))
    user.stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, status=400, method="POST", path="*/keys")
    )
    assert "cannot create the first key of ci" in user.add(*command, code=1)
    assert not user.config.exists()
    user.add(*command)
    assert [key["limit"] for key in created_keys(user)] == [50]


def test_only_an_unmanaged_key_can_be_replaced_and_only_by_a_first_key(user):
    user.add(".env")
    foreign = user.create_key(f"rotator/other/{'1' * 16}/app/{'2' * 16}")
    causes = {
        user.key: "billing manages it",
        foreign: "another rotator installation",
        user.stand.sandbox.management_key: "no key of the account",
    }
    for key, cause in causes.items():
        assert cause in user.refuse(*PUSH, "--replaces", user.hash(key))
    first, second = (user.hash(user.create_key()) for _ in range(2))
    user.add(*PUSH, "--replaces", first)
    assert "has a key already" in user.refuse(*PUSH, "--replaces", second)
    assert "ci manages it" in user.refuse("--name", "b", "--push", "cat", "--replaces", first)


def test_the_same_command_in_another_directory_is_another_destination(user, monkeypatch):
    other = user.home / "other"
    other.mkdir()
    user.add("--name", "ci", "--push", "cat > pushed")
    monkeypatch.chdir(other)
    user.add("--name", "ci", "--push", "cat > pushed")
    assert len({hook.directory for hook in load(user.config).hooks}) == 2
