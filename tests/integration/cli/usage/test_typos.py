"""Usage errors: suggestions for misspelled names, option placement and empty arguments."""

import json
from pathlib import Path

import pytest

from tests.support.command_line import run_cli
from tests.support.scenarios.customers import GROUP
from tests.support.stand import Stand


def test_a_misspelled_command_suggests_the_closest_command(stand: Stand) -> None:
    result = stand.call("statsu")
    assert result.exit_code == 2
    assert """there is no command 'statsu'; did you mean "status"?""" in result.stderr
    assert stand.call("xyzzy").stderr.splitlines()[0] == "rotator: there is no command 'xyzzy'"


@pytest.mark.parametrize(
    ("guess", "command"),
    [
        ("list", "status"),
        ("backup", "store backup"),
        ("restore", "store restore"),
        ("rename", "docs changes"),
        ("set", "add --name NAME"),
        ("revoke", "leaked"),
        ("install", "service install"),
        ("daemon", "service install"),
        ("delete", "remove NAME"),
        ("usage", "spend"),
        ("logs", "history"),
        ("validate", "check"),
        ("limit", "add --name NAME --limit AMOUNT"),
        ("member", "customer"),
        ("member add acme --limit 5", "customer"),
        ("audit show", "history"),
        ("customer create", "customer add"),
        ("keys list", "keys"),
        ("customer get", "status NAME"),
        ("service uninstall", "service remove"),
    ],
)
def test_a_command_that_users_expect_suggests_the_real_command(
    stand: Stand, guess: str, command: str
) -> None:
    result = stand.call(*guess.split())
    assert result.exit_code == 2
    assert result.stderr.split("`")[1] == f"rotator {command}"


@pytest.mark.parametrize(
    ("typed", "suggested"),
    [
        ("remvoe", "remove"),
        ("rotat", "rotate"),
        ("Status", "status"),
        ("keys limits", "limit"),
        ("store backuo", "backup"),
        ("update", None),
        ("recover", None),
        ("notify send", None),
        ("store remove", None),
    ],
)
def test_only_a_misspelling_gets_a_suggestion(stand: Stand, typed, suggested) -> None:
    line = stand.call(*typed.split()).stderr.splitlines()[0]
    assert line.partition("; ")[2] == (f'did you mean "{suggested}"?' if suggested else "")


def test_the_command_alone_fits_a_small_terminal_and_names_the_main_job() -> None:
    bare, whole = (run_cli(*words, terminal_width=80) for words in ([], ["--help"]))
    assert (bare.exit_code, len(bare.output.splitlines()) < 24) == (2, True)
    for result in (bare, whole):
        common = result.output.partition("Common commands:")[2].partition("\n\n")[0]
        assert {"run", "rotate"} <= {line.split()[0] for line in common.strip().splitlines()}


def test_a_customer_subcommand_without_its_group_suggests_the_full_command(stand: Stand) -> None:
    result = stand.call("suspend", "acme")
    assert result.exit_code == 2
    assert "did you mean `rotator customer suspend`?" in result.stderr


def test_a_misspelled_target_suggests_the_closest_target(stand: Stand) -> None:
    result = stand.call("rotate", "biling-api")
    assert result.exit_code == 2
    assert """has no target 'biling-api'; did you mean "billing-api"?""" in result.stderr


def test_a_missing_configuration_file_suggests_the_config_option(tmp_path: Path) -> None:
    missing = tmp_path / "none.toml"
    result = run_cli("--config", missing, "status")
    assert result.exit_code == 2
    assert f"{missing}: cannot be read" in result.stderr
    assert "--config FILE" in result.stderr


def test_an_invalid_configuration_file_does_not_suggest_the_config_option(stand: Stand) -> None:
    stand.path.write_text("instance = 5")
    result = stand.call("status")
    assert result.exit_code == 2
    assert "--config" not in result.stderr


def test_an_unknown_target_without_a_close_match_lists_all_targets(stand: Stand) -> None:
    result = stand.call("rotate", "xyzzy")
    assert result.exit_code == 2
    assert "has no target 'xyzzy'; its targets are billing-api" in result.stderr


@pytest.mark.parametrize(
    ("words", "expected_message"),
    [
        ([], "name a target, or use --all"),
        (["--all", "app"], "name targets or use --all, not both"),
    ],
)
def test_rotate_requires_either_target_names_or_the_all_flag(
    stand: Stand, words: list[str], expected_message: str
) -> None:
    result = stand.call("rotate", *words)
    assert result.exit_code == 2
    assert expected_message in result.output


@pytest.mark.parametrize(
    "words",
    [
        ["status", "--config", "{path}", "-o", "json"],
        ["--log-level=debug", "status", "--output=json", "--config={path}"],
        ["status", "billing-api", "-ojson", "--log-level", "error", "--config", "{path}"],
    ],
)
def test_global_options_work_in_any_position_and_output_json_is_accepted(
    stand: Stand, words: list[str]
) -> None:
    words = [word.format(path=stand.path) for word in words]
    result = run_cli(*words, env=stand.environment)
    assert result.exit_code == 0, result.output
    assert json.loads(result.stdout)["targets"][0]["name"] == "billing-api"


def test_arguments_after_two_dashes_are_not_options(stand: Stand) -> None:
    result = stand.call("status", "--", "--config")
    assert "has no target '--config'" in result.stderr


def test_a_missing_file_name_is_noticed_also_after_the_command(stand: Stand) -> None:
    result = stand.call("status", "--config")
    assert result.exit_code == 2
    assert "'--config' requires an argument" in result.stderr


def test_hold_accepts_reason_as_an_alias_of_why(stand: Stand) -> None:
    assert stand.call("run", "--once").exit_code == 0
    assert "lunch" in stand.call("hold", "billing-api", "--reason", "lunch").stdout


def test_an_unreachable_vault_is_reported_with_its_address(stand: Stand) -> None:
    stand.write(vault="http://127.0.0.1:1")
    result = stand.call("status")
    assert result.exit_code == 1
    assert "http://127.0.0.1:1: connection refused; check the address" in result.stderr


@pytest.mark.parametrize(
    "words",
    [("retire", "billing-api", ""), ("keys", "disable", ""), ("rotate", ""), ("status", "")],
)
def test_an_empty_argument_is_rejected(stand: Stand, words: tuple[str, ...]) -> None:
    result = stand.call(*words)
    assert result.exit_code == 2
    assert "is empty: check for an unset variable in your script" in result.stderr


def test_an_empty_rotator_config_variable_does_not_fall_back_to_the_default_path(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("ROTATOR_CONFIG", "")
    result = run_cli("status")
    assert result.exit_code == 2
    assert "ROTATOR_CONFIG is empty" in result.stderr


def test_echoed_arguments_are_redacted_and_escaped(
    stand: Stand,
) -> None:
    for words in (("status", "sk-or-v1-0123456789\x1b[2J"), ("--sk-or-v1-0123456789\x1b[2J",)):
        result = stand.call(*words)
        assert result.exit_code == 2
        assert "sk-or-***\\x1b[2J" in result.stderr
        assert "0123456789" not in result.stderr


def test_high_impact_commands_first_print_the_instance_that_they_act_on(stand: Stand) -> None:
    for words in (("--all",), ("billing-api", "--compromised")):
        first = stand.call("rotate", *words).stderr.splitlines()[0]
        assert first.startswith("rotator: acting on secret/rotator at http://127")
    assert "acting on" not in stand.call("rotate", "billing-api").stderr


def test_a_misspelled_group_or_customer_gets_advice_that_fits_the_command(embedded) -> None:
    embedded.write(more=GROUP)

    result = embedded.call("rotate", "customer/acme")
    assert result.exit_code == 2
    assert "there is no group 'customer'; configured groups: customers" in result.stderr
    for command in ("end", "--yes"), ("suspend",):
        result = embedded.call("customer", *command, "c04l")
        assert result.exit_code == 2
        assert "`rotator customer list" in result.stderr
        assert "customer add" not in result.stderr


def test_a_missing_store_that_contains_the_audit_trail_is_named_and_not_created(embedded) -> None:
    embedded.write([], more=GROUP, audit=str(embedded.store / "audit.jsonl"))

    result = embedded.call("customer", "add", "acme")
    assert result.exit_code == 1
    assert "`rotator store restore" in result.stderr
    assert f"`mkdir -p -m 700 {embedded.store}`" in result.stderr
    assert not embedded.store.exists()
    embedded.store.mkdir(0o700)
    assert embedded.call("customer", "add", "acme").exit_code == 0


def test_a_target_s_name_after_leaked_leads_to_the_command_for_a_target(stand: Stand) -> None:
    result = stand.call("leaked", "billing-api")
    assert result.exit_code == 2
    assert "`rotator rotate billing-api --compromised`" in result.stderr


def test_an_unquoted_restart_command_is_explained(stand: Stand) -> None:
    assert "in quotes" in stand.call("add", ".env", "--restart", "docker", "up", "-d").stderr
    assert "in quotes" not in stand.call("add", ".env", "--restart", "docker up", "-d").stderr


def test_once_without_a_command_suggests_run() -> None:
    result = run_cli("--once")
    assert result.exit_code == 2
    assert "`rotator run --once`" in result.stderr
    assert "No such option" in run_cli("--xyzzy").stderr
