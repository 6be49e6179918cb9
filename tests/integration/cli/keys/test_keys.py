"""``rotator keys``: listing, disabling and enabling keys. Listing needs only the management key."""

import csv
import io
import json
import os
import random
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from click.testing import Result

from rotator.adapters.openrouter.issuer import OpenRouterIssuer
from rotator.cli.common.standalone import MANAGEMENT_KEY_ENV_VAR
from rotator.core.keys.marker import KeyMarker
from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.server import Sandbox
from tests.support.clock import ShiftedClock
from tests.support.command_line import run_cli
from tests.support.stand import Stand


def call(sandbox: Sandbox, *words: str) -> Result:
    """Run the command with the management key in the environment, and no configuration."""
    return run_cli(
        "keys",
        "--base-url",
        sandbox.openrouter_url,
        *words,
        env={MANAGEMENT_KEY_ENV_VAR: sandbox.management_key, "ROTATOR_CONFIG": None},
    )


def make(sandbox: Sandbox, name: str, **other: Any) -> str:
    """Create a key as the console would, and return its hash."""
    bearer = f"Bearer {sandbox.management_key}"
    response = sandbox.account.create_key(bearer, {"name": name, **other})
    return str(response["data"]["hash"])


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_date")
def test_the_inventory_of_a_large_account_is_right_to_the_cent() -> None:
    draw = random.Random(1)
    with Sandbox(seed=1) as sandbox:
        account = sandbox.account
        second = account.add_workspace("Research", "research")
        for number in range(2500):
            where = {"workspace_id": second} if number % 5 == 0 else {}
            limit = {"limit": 20.0, "limit_reset": "monthly"} if number % 3 else {}
            key = make(sandbox, f"key {number}", **where, **limit)
            account.spend(key, draw.randrange(2500) / 100, byok=0.5)
        result = call(sandbox, "--json")
        calls = sandbox.calls.count("openrouter")
        provider_keys = {key["hash"]: key for key in account.all_keys() if not key["management"]}
    assert result.exit_code == 0, result.output
    keys = {key["hash"]: key for key in json.loads(result.stdout)["keys"]}
    assert keys.keys() == provider_keys.keys()
    assert calls <= 2500 / 100 + 5
    for key_hash, key in keys.items():
        provider_key = provider_keys[key_hash]
        assert key["spent_this_month"] == pytest.approx(provider_key["usage_monthly"], abs=0.001)
        left = provider_key["limit_remaining"]
        assert key["can_spend"] == (None if left is None else pytest.approx(max(0, left)))
        assert key["workspace"] == (
            "Research" if provider_key["workspace_id"] == second else "Default"
        )


@pytest.mark.usefixtures("fixed_date")
def test_the_table_starts_with_the_biggest_spender_and_ends_with_a_summary() -> None:
    times = ShiftedClock()
    times.shift = -timedelta(days=100)
    with Sandbox(now=times) as sandbox:
        make(sandbox, "forgotten")
        times.shift = timedelta()
        small, big = make(sandbox, "small", limit=5.0), make(sandbox, "big", limit=1000.0)
        sandbox.account.spend(small, 1.0)
        sandbox.account.spend(big, 234.5)
        sandbox.account.set_disabled(small, disabled=True)
        result = call(sandbox)
        idle = call(sandbox, "--idle", "90d")
        unlimited = call(sandbox, "--unlimited")
    lines = result.stdout.splitlines()
    assert [line.split()[1] for line in lines[:4]] == ["NAME", "big", "small", "forgotten"]
    assert "$234.50" in lines[1]
    assert "$765.50" in lines[1]
    assert lines[2].endswith("disabled")
    assert lines[-3:] == [
        "The account has 3 keys; 2 can be used.",
        "They spent $235.50 this month, and could still spend $765.50; 1 more has no limit.",
        "Unused for 90d: 1 of the working keys; see `rotator keys --idle 90d`.",
    ]
    assert idle.stdout.splitlines()[:2] == unlimited.stdout.splitlines()[:2]
    assert "forgotten" in idle.stdout
    assert "big" not in idle.stdout


def test_csv_output_escapes_names_that_look_like_formulas() -> None:
    with Sandbox() as sandbox:
        make(sandbox, '=HYPERLINK("http://evil")')
        result = call(sandbox, "--csv")
    (row,) = csv.DictReader(io.StringIO(result.stdout))
    assert row["name"] == '\'=HYPERLINK("http://evil")'
    assert row["can_spend"] == ""


def test_csv_output_has_no_formulas_if_it_is_parsed_with_semicolons() -> None:
    names = ["a;=1+1;", "a,b;@SUM(1)", 'a;"-1', "a; +1", " =1", "a;;=1;=2", "a;\uff1d1", "a;b-c"]
    with Sandbox() as sandbox:
        for name in names:
            make(sandbox, name)
        table = call(sandbox, "--csv").stdout
    for delimiter in ",;":
        cells = [
            cell for row in csv.reader(io.StringIO(table), delimiter=delimiter) for cell in row
        ]
        assert not [cell for cell in cells if cell.lstrip(' "').startswith(tuple("=+-@\uff1d"))]
    assert ",a;b-c," in table


def test_the_management_key_may_be_in_a_file(tmp_path: Path) -> None:
    with Sandbox() as sandbox:
        file = tmp_path / "key"
        file.write_text(sandbox.management_key + "\n")
        words = ["keys", "--base-url", sandbox.openrouter_url, "--key-file", str(file)]
        result = run_cli(*words)
    assert result.exit_code == 0, result.output
    assert "The account has 0 keys" in result.stdout


@pytest.mark.parametrize(
    ("words", "expected_message"),
    [
        ((), f"set {MANAGEMENT_KEY_ENV_VAR}, or use --key-file FILE"),
        (("--base-url", "http://example.com"), "must start with https://"),
        (("--idle", "90"), "a duration is"),
    ],
)
def test_a_usage_error_says_how_to_fix_it(words: tuple[str, ...], expected_message: str) -> None:
    result = run_cli("keys", *words, env={"ROTATOR_CONFIG": None})
    assert result.exit_code == 2
    assert expected_message in " ".join(result.output.split())


def test_with_a_configuration_each_key_shows_its_target_and_role(stand: Stand) -> None:
    stand.call("run", "--once")
    old = stand.served()
    stand.call("rotate", "billing-api")
    unknown = make(stand.sandbox, "by hand")
    keys = {key["hash"]: key for key in stand.document("keys")["keys"]}
    assert (keys[stand.served()]["target"], keys[stand.served()]["role"]) == (
        "billing-api",
        "served",
    )
    assert (keys[old]["target"], keys[old]["role"]) == ("billing-api", "old")
    assert (keys[unknown]["target"], keys[unknown]["role"]) == (None, "unknown")
    stand.write(["other"])
    keys = {key["hash"]: key for key in stand.document("keys")["keys"]}
    assert (keys[old]["target"], keys[old]["role"]) == ("billing-api", "left_behind")


def test_an_unmanaged_key_can_be_disabled_and_enabled(stand: Stand) -> None:
    stand.call("run", "--once")
    unknown = make(stand.sandbox, "by hand")
    assert stand.call("keys", "disable", unknown[:12]).exit_code == 0
    assert not stand.sandbox.account.works(unknown)
    assert stand.call("keys", "enable", unknown[:12]).exit_code == 0
    assert stand.sandbox.account.works(unknown)
    events = [
        (event["event"], event["phase"]) for event in stand.events() if event["key_hash"] == unknown
    ]
    changes = [event for event in events if event[0].startswith("key.")]
    assert changes == [
        ("key.disable", "intent"),
        ("key.disable", "outcome"),
        ("key.enable", "intent"),
        ("key.enable", "outcome"),
    ]
    assert events.count(("operator.command", "outcome")) == 2


def test_a_key_of_another_installation_is_not_disabled(stand: Stand) -> None:
    stand.call("run", "--once")
    other = make(stand.sandbox, str(KeyMarker("prod", "f" * 16, "billing-api", "1" * 16)))
    refused = stand.call("keys", "disable", other[:12])
    assert refused.exit_code == 1
    assert "another installation of rotator created it for billing-api" in refused.stderr
    assert stand.sandbox.account.works(other)


def test_a_key_that_a_target_uses_is_not_disabled(stand: Stand) -> None:
    stand.call("run", "--once")
    old = stand.served()
    stand.call("rotate", "billing-api")
    for key, expected in ((stand.served(), "serves it"), (old, "is an old key of billing-api")):
        result = stand.call("keys", "disable", key)
        assert result.exit_code == 1
        assert expected in result.stderr
        assert stand.sandbox.account.works(key)


def test_no_key_is_disabled_while_a_target_cannot_be_read(stand: Stand) -> None:
    stand.call("run", "--once")
    unknown = make(stand.sandbox, "by hand")
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="vault", path="*/apps/billing-api", status=503, count=None)
    )
    result = stand.call("keys", "disable", unknown)
    assert result.exit_code == 1
    assert "billing-api could not be read, and may use the key" in result.stderr
    assert stand.sandbox.account.works(unknown)


def test_an_ordinary_key_as_the_management_key_is_rejected_with_advice(tmp_path: Path) -> None:
    with Sandbox() as sandbox:
        bearer = f"Bearer {sandbox.management_key}"
        file = tmp_path / "key"
        for key in (sandbox.account.create_key(bearer, {"name": "x"})["key"], "sk-or-unknown"):
            file.write_text(key)
            result = call(sandbox, "--key-file", str(file))
            assert result.exit_code == 3
            assert result.stderr.count("rotator: ") == 1
            assert "https://openrouter.ai/settings/management-keys" in result.stderr
            assert key not in result.output


def test_a_key_that_cannot_list_workspaces_lists_the_default_workspace() -> None:
    with Sandbox() as sandbox:
        make(sandbox, "notebook")
        fault = Fault(
            kind=FaultKind.ERROR, api="openrouter", path="*/workspaces", status=403, count=None
        )
        sandbox.faults.add(fault)
        result = call(sandbox)
    assert result.exit_code == 0
    assert "only one workspace is listed" in result.stderr
    assert "The account has 1 key" in result.stdout


def test_a_key_that_a_damaged_ledger_may_track_is_not_disabled(stand: Stand) -> None:
    stand.call("run", "--once")
    old = stand.served()
    stand.call("rotate", "billing-api")
    stand.sandbox.vault.write("rotator/targets/billing-api", {"schema": 99})
    result = stand.call("keys", "disable", old, "--yes")
    assert result.exit_code == 1
    assert "billing-api could not be read, and may use the key" in result.output


def test_the_summary_names_no_remaining_amount_if_no_working_key_has_a_limit() -> None:
    with Sandbox() as sandbox:
        make(sandbox, "unlimited")
        result = call(sandbox)
    assert "They spent $0 this month. No working key has a limit." in result.stdout.splitlines()


def test_older_than_lists_the_old_working_keys_and_exits_with_3() -> None:
    times = ShiftedClock()
    times.shift = -timedelta(days=96)
    with Sandbox(now=times) as sandbox:
        old = make(sandbox, "old")
        sandbox.account.set_disabled(make(sandbox, "revoked"), disabled=True)
        times.shift = timedelta()
        make(sandbox, "young")
        table = call(sandbox, "--older-than", "90d")
        document = call(sandbox, "--older-than", "90d", "--json")
        compliant = call(sandbox, "--older-than", "97d")
    assert (table.exit_code, document.exit_code, compliant.exit_code) == (3, 3, 0)
    header, row, end = table.stdout.splitlines()[:3]
    assert (header.split()[2], row.split()[1:3], end) == ("AGE", ["old", "96d"], "")
    assert [key["hash"] for key in json.loads(document.stdout)["keys"]] == [old]
    assert table.stdout.splitlines()[3:] == [
        "The account has 3 keys; 2 can be used.",
        "Older than 90d: 1 of the working keys.",
        "Not checked: management keys and OAuth keys, which OpenRouter does not list.",
    ]
    assert compliant.stdout.splitlines() == [
        "The account has 3 keys; 2 can be used.",
        "No working key is older than 97d.",
        "Not checked: management keys and OAuth keys, which OpenRouter does not list.",
    ]


def test_older_than_fails_if_a_workspace_cannot_be_listed() -> None:
    with Sandbox() as sandbox:
        sandbox.faults.add(
            Fault(kind=FaultKind.ERROR, api="openrouter", path="*/keys", status=400, count=None)
        )
        assert call(sandbox).exit_code == 0
        result = call(sandbox, "--older-than", "90d")
    assert (result.exit_code, result.stdout) == (3, "")


@pytest.mark.parametrize("status", [400, 403, 404])
def test_older_than_fails_if_the_workspaces_cannot_be_listed(status: int) -> None:
    with Sandbox() as sandbox:
        sandbox.faults.add(
            Fault(
                kind=FaultKind.ERROR,
                api="openrouter",
                path="*/workspaces",
                status=status,
                count=None,
            )
        )
        result = call(sandbox, "--older-than", "90d")
    assert result.exit_code in (1, 3)
    assert result.stdout == ""
    assert "`rotator keys`" in result.stderr


def test_older_than_checks_the_default_workspace_if_no_workspace_is_listed(monkeypatch) -> None:
    monkeypatch.setattr(OpenRouterIssuer, "list_workspaces", lambda _: {})
    times = ShiftedClock()
    times.shift = -timedelta(days=96)
    with Sandbox(now=times) as sandbox:
        make(sandbox, "old")
        times.shift = timedelta()
        assert call(sandbox, "--older-than", "90d").exit_code == 3


@pytest.mark.usefixtures("fixed_date")
def test_an_unmanaged_key_is_capped_and_released(stand: Stand) -> None:
    key = make(stand.sandbox, "notebook", include_byok_in_limit=True)
    stand.sandbox.account.spend(key, 60)

    def set_limit(*words: str):
        result = stand.call("keys", "limit", key[:12], *words)
        assert result.exit_code == 0, result.output
        stored = stand.issued()[key]
        assert stored["include_byok_in_limit"]
        return stored["limit"], stored["limit_reset"], "already spent $60" in result.stderr

    assert set_limit("50", "--reset", "monthly") == (50, "monthly", True)
    assert set_limit("70.5") == (70.5, "monthly", False)
    assert set_limit("0", "--reset", "never") == (0, None, True)
    assert set_limit("none") == (None, None, False)
    events = [event for event in stand.events() if event["key_hash"] == key]
    assert [event["event"] for event in events[:3]] == ["operator.command", *["key.limit"] * 2]
    assert (events[0]["command"], events[2]["limit"]) == ("keys limit", 50)
    assert stand.call("audit", "verify").exit_code == 0


def test_a_limit_is_not_set_if_it_is_invalid_or_declined_or_for_a_managed_key(
    stand: Stand, monkeypatch
) -> None:
    stand.call("run", "--once")
    key = make(stand.sandbox, "notebook")
    before = stand.issued()
    for amount in ("-5", "nan", "inf", "1e6", "12 EUR"):
        result = stand.call("keys", "limit", key, amount)
        assert (result.exit_code, "US dollars" in result.stderr) == (2, True), amount
    assert stand.call("keys", "limit", key, "none", "--reset", "daily").exit_code == 2
    managed = stand.call("keys", "limit", stand.served(), "5")
    assert managed.exit_code == 1
    assert "billing-api serves it: use `rotator add --name billing-api --limit" in managed.stderr
    monkeypatch.setattr(os, "isatty", lambda _: True)
    arguments = ["--config", str(stand.path), "keys", "limit", key, "5/never"]
    declined = run_cli(*arguments, stdin="n\n")
    assert declined.exit_code == 1
    assert "(notebook) has spent $0 this month. Change its limit from none to $5" in declined.stderr
    assert stand.issued() == before
