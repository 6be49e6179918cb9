"""A broken restart command is found on the day on which it is added."""

import os

import pytest

RECORD = 'echo "$ROTATOR_TARGET $ROTATOR_EVENT ${SHELL_ONLY-unset}" >> restarts'
QUESTION = "run the restart command now"


@pytest.fixture
def add(user, monkeypatch):
    """Run `add` on a terminal, confirm its plan, and give a response to the next question."""
    monkeypatch.setattr(os, "isatty", lambda _: True)

    def add(command, response, *arguments, **options):
        url = user.stand.sandbox.openrouter_url
        arguments = ("add", *(arguments or [".env"]), "--restart", command, "--base-url", url)
        return user.run(*arguments, given=f"y\n{response}", **options)

    return add


def test_an_accepted_test_runs_the_command_once_in_a_hooks_environment(user, add):
    user.env.write_text(f"A={user.key}\nB={user.create_key()}\n")
    output = add(RECORD, "y\n", SHELL_ONLY="set")
    assert "its restart command succeeded" in output
    assert "deliver billing" not in output
    assert QUESTION not in add(RECORD, "y\n")
    user.wait(hours=1)
    assert user.env.with_name("restarts").read_text() == "billing published unset\n"


@pytest.mark.table
@pytest.mark.parametrize(("response", "options"), [("\n", ()), ("", ()), ("y\n", ("--yes",))])
def test_nothing_is_restarted_without_consent(user, add, response, options):
    output = add(RECORD, response, ".env", *options)
    assert (QUESTION in output) is not bool(options)
    assert "rotator deliver billing" in output
    user.wait(hours=1)
    assert not user.env.with_name("restarts").exists()


def test_a_failed_test_shows_the_cause_and_add_corrects_the_command(user, add):
    output = add("echo no such $((40 + 2)); exit 7", "y\n", code=3)
    assert "no such 42" in output
    assert "another --restart" in output
    assert "its restart command succeeded" in add(RECORD, "y\n")
    assert user.commands() == [RECORD]
    user.run("status")


def test_several_commands_are_tested_together_and_leaving_one_out_needs_no_test(user, add):
    output = add("exit 7", "y\n", ".env", "--restart", RECORD, code=3)
    assert "run the restart commands now" in output
    assert "Repeat the other --restart options too" in output
    assert "its hooks succeeded" in add("true", "y\n", ".env", "--restart", RECORD)
    assert QUESTION not in add(RECORD, "y\n")
    assert user.commands() == [RECORD]


def test_the_question_names_the_other_hooks_that_the_test_runs(user, add):
    add("true billing", "n\n")
    shop = user.write("shop/.env", f"KEY={user.key}\n")
    assert f"{QUESTION}, and also true billing?" in add("true shop", "n\n", shop)


def test_check_warns_if_the_commands_program_is_gone(user):
    program = user.write("bin/pm3", "#!/bin/sh\n")
    program.chmod(0o755)
    user.add(".env", "--restart", "pm3 restart billing", PATH=f"{program.parent}:{os.defpath}")
    assert "pm3" not in user.run("check")
    program.unlink()
    assert "pm3: not in the hook's `path`" in user.run("check")


@pytest.mark.parametrize("value", ['"encrypted:QUJD"', "ENC[AES256_GCM,data:QUJD,type:str]"])
def test_no_plaintext_key_is_suggested_for_an_encrypted_file(user, value):
    output = user.refuse(user.write("shop/.env", f"OPENROUTER_API_KEY={value}\n"))
    assert "keep it encrypted" in output
    assert "put a key there" not in output


@pytest.mark.parametrize("kibibytes", [1021, 5000])
def test_a_store_file_that_is_too_large_is_named_with_the_documented_limit(user, kibibytes):
    user.add(".env")
    file = user.store / "secret/billing.env"
    file.write_text(f"{file.read_text()}BIG={'x' * kibibytes * 1024}\n")
    assert "billing.env exceeds the limit of 1,020 KiB" in user.run("rotate", "billing", code=1)


def test_a_failed_restart_after_a_revocation_says_that_requests_fail(user, monkeypatch):
    monkeypatch.setattr("rotator.cli.commands.leaked.command.read_input", user.key.encode)
    user.add(user.env, "--restart", "false")
    assert "requests" in user.run("leaked", "--yes", code=3).partition("Revoked")[2]
    assert "requests" in user.run("rotate", "billing", "--compromised", code=3)
    assert "requests" not in user.run("rotate", "billing", code=3)


@pytest.mark.parametrize("pages", [1, 300])
def test_push_is_suggested_for_a_database_of_any_size(user, pages):
    assert "--push" in user.refuse(
        user.write("shop/keys.db", "SQLite format 3" + "\0" * 4096 * pages)
    )


def test_push_is_suggested_for_a_pipe(user, tmp_path):
    os.mkfifo(tmp_path / "pipe")
    assert "--push" in user.refuse(tmp_path / "pipe")
