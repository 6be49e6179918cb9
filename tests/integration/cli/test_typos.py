"""A name that does not exist is answered with the closest that does."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from rotator.cli.app import cli
from tests.support.stand import Stand


def test_a_command_that_is_nearly_one_is_answered_with_that_one(stand: Stand) -> None:
    result = stand.call("statsu")
    assert result.exit_code == 2
    assert """there is no command 'statsu'; did you mean "status"?""" in result.stderr
    assert stand.call("xyzzy").stderr.splitlines()[0] == "Error: there is no command 'xyzzy'"


def test_what_is_done_to_customers_is_answered_with_the_whole_command(stand: Stand) -> None:
    result = stand.call("suspend", "acme")
    assert result.exit_code == 2
    assert "did you mean `rotator member suspend`?" in result.stderr


def test_a_target_that_is_nearly_one_is_answered_with_that_one(stand: Stand) -> None:
    result = stand.call("rotate", "biling-api")
    assert result.exit_code == 2
    assert """has no target 'biling-api'; did you mean "billing-api"?""" in result.stderr


def test_a_file_that_is_not_there_is_told_with_how_to_name_one(tmp_path: Path) -> None:
    missing = tmp_path / "none.toml"
    result = CliRunner().invoke(cli, ["--config", str(missing), "status"])
    assert result.exit_code == 2
    assert f"{missing}: cannot be read" in result.stderr
    assert "--config FILE" in result.stderr


def test_a_file_that_has_a_mistake_is_told_without_how_to_name_another(stand: Stand) -> None:
    stand.path.write_text("instance = 5")
    result = stand.call("status")
    assert result.exit_code == 2
    assert "--config" not in result.stderr


def test_a_target_that_nothing_is_like_is_answered_with_those_that_there_are(stand: Stand) -> None:
    result = stand.call("rotate", "xyzzy")
    assert result.exit_code == 2
    assert "has no target 'xyzzy'; its targets are billing-api" in result.stderr


@pytest.mark.parametrize(
    ("words", "told"),
    [
        ([], "name a target, or use --all"),
        (["--all", "app"], "name targets or use --all, not both"),
    ],
)
def test_a_rotation_is_of_named_targets_or_of_all(
    stand: Stand, words: list[str], told: str
) -> None:
    result = stand.call("rotate", *words)
    assert result.exit_code == 2
    assert told in result.output


@pytest.mark.parametrize(
    "words",
    [
        ["status", "--config", "{path}", "-o", "json"],
        ["--log-level=debug", "status", "--output=json", "--config={path}"],
        ["status", "billing-api", "-ojson", "--log-level", "error", "--config", "{path}"],
    ],
)
def test_habits_from_other_programs_work(stand: Stand, words: list[str]) -> None:
    words = [word.format(path=stand.path) for word in words]
    result = CliRunner().invoke(cli, words, env=stand.environment, prog_name="rotator")
    assert result.exit_code == 0, result.output
    assert json.loads(result.stdout)["targets"][0]["name"] == "billing-api"


def test_what_follows_two_dashes_is_not_an_option(stand: Stand) -> None:
    result = stand.call("status", "--", "--config")
    assert "has no target '--config'" in result.stderr


def test_a_missing_file_name_is_noticed_also_after_the_command(stand: Stand) -> None:
    result = stand.call("status", "--config")
    assert result.exit_code == 2
    assert "'--config' requires an argument" in result.stderr


def test_a_hold_takes_a_reason_too(stand: Stand) -> None:
    assert stand.call("run", "--once").exit_code == 0
    assert "lunch" in stand.call("hold", "billing-api", "--reason", "lunch").stdout


def test_a_vault_that_is_not_there_is_told_with_where_it_was_looked_for(stand: Stand) -> None:
    stand.write(vault="http://127.0.0.1:1")
    result = stand.call("status")
    assert result.exit_code == 1
    assert "http://127.0.0.1:1: connection refused; check the address" in result.stderr


@pytest.mark.parametrize(
    "words",
    [("retire", "billing-api", ""), ("keys", "disable", ""), ("rotate", ""), ("status", "")],
)
def test_an_empty_word_of_a_script_is_refused(stand: Stand, words: tuple[str, ...]) -> None:
    result = stand.call(*words)
    assert result.exit_code == 2
    assert "is empty: check for an unset variable in your script" in result.stderr


def test_an_empty_name_of_the_configuration_is_not_the_usual_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("ROTATOR_CONFIG", "")
    result = CliRunner().invoke(cli, ["status"])
    assert result.exit_code == 2
    assert "ROTATOR_CONFIG is empty" in result.stderr


def test_what_somebody_typed_is_repeated_without_secrets_and_control_characters(
    stand: Stand,
) -> None:
    for words in (("status", "sk-or-v1-0123456789\x1b[2J"), ("--sk-or-v1-0123456789\x1b[2J",)):
        result = stand.call(*words)
        assert result.exit_code == 2
        assert "sk-or-***\\x1b[2J" in result.stderr
        assert "0123456789" not in result.stderr


def test_what_changes_much_says_first_where(stand: Stand) -> None:
    for words in (("--all",), ("billing-api", "--compromised")):
        first = stand.call("rotate", *words).stderr.splitlines()[0]
        assert first.startswith(
            "rotator: acting on instance test, with secret/rotator at http://127"
        )
    assert "acting on" not in stand.call("rotate", "billing-api").stderr
