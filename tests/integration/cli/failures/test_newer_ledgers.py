"""A target whose ledger a newer release wrote: every command reports it, and emergencies work."""

from typing import Any

import pytest

from tests.integration.cli.confirmation import on_a_terminal
from tests.support.stand import Stand

pytestmark = pytest.mark.slow

LEDGER = "rotator/targets/billing-api"
UPGRADE_MESSAGE = (
    "A newer version of rotator wrote the target's ledger: upgrade rotator on this host."
)


def ledger(stand: Stand) -> dict[str, Any]:
    document: dict[str, Any] = stand.sandbox.vault.read(LEDGER)["data"]
    return document


@pytest.fixture
def upgraded(stand: Stand) -> Stand:
    """Two targets, one of which has a ledger that a newer release wrote."""
    stand.write(["billing-api", "search"])
    stand.call("run", "--once")
    written = ledger(stand)
    written["served"]["region"] = "eu"
    stand.sandbox.vault.write(LEDGER, {**written, "told": ["leak"]})
    return stand


@pytest.mark.parametrize("command", [("status",), ("status", "billing-api"), ("plan",)])
def test_status_and_plan_say_what_to_do(upgraded: Stand, command: tuple[str, ...]) -> None:
    result = upgraded.call(*command)
    assert result.exit_code == 3
    assert UPGRADE_MESSAGE in result.stdout


def test_an_ordinary_rotation_does_not_touch_the_target(upgraded: Stand) -> None:
    before = upgraded.state()
    result = upgraded.call("rotate", "billing-api", "--yes")
    assert result.exit_code == 3
    assert UPGRADE_MESSAGE in result.stderr
    assert upgraded.state() == before


def test_without_a_terminal_an_emergency_asks_for_the_yes_flag(upgraded: Stand) -> None:
    before = upgraded.state()
    result = upgraded.call("rotate", "billing-api", "--compromised")
    assert result.exit_code == 3
    assert UPGRADE_MESSAGE in result.stderr
    assert "`rotator rotate billing-api --compromised --yes`" in result.stderr
    assert upgraded.state() == before


def test_an_emergency_works_and_preserves_the_newer_releases_fields(upgraded: Stand) -> None:
    leaked = upgraded.served()
    result = upgraded.call("rotate", "billing-api", "--compromised", "--yes")
    assert result.exit_code == 0, result.output
    assert upgraded.issued()[leaked]["disabled"]
    assert not upgraded.issued()[upgraded.served()]["disabled"]
    assert ledger(upgraded)["told"] == ["leak"]
    assert upgraded.call("status").exit_code == 3, "it is the newer one's as before"


def test_on_a_terminal_the_confirmation_comes_after_all_other_targets(upgraded: Stand) -> None:
    leaked = [upgraded.served("billing-api"), upgraded.served("search")]
    words = ("rotate", "billing-api", "search", "--compromised")
    code, out, err = on_a_terminal(upgraded, "y\n", *words)
    assert code == 0, err
    assert [line.split(":")[0] for line in out.splitlines()] == ["search", "billing-api"]
    assert UPGRADE_MESSAGE in err
    assert "billing-api anyway" in err
    assert all(upgraded.issued()[key]["disabled"] for key in leaked)


def test_declining_the_confirmation_leaves_the_key_enabled_and_exits_with_code_3(
    upgraded: Stand,
) -> None:
    leaked = upgraded.served()
    code, _, err = on_a_terminal(upgraded, "n\n", "rotate", "billing-api", "--compromised")
    assert code == 3, err
    assert not upgraded.issued()[leaked]["disabled"]


def test_another_targets_problem_is_still_reported_after_the_confirmation(upgraded: Stand) -> None:
    upgraded.put("somebody else's value", "search")
    words = ("rotate", "billing-api", "search", "--compromised", "--json")
    code, out, err = on_a_terminal(upgraded, "y\n", *words)
    assert code == 3, err
    assert '"name":"billing-api","result":"rotated"' in out
    assert '"name":"search","result":"attention"' in out


def test_end_of_input_at_the_confirmation_still_reports_completed_targets(upgraded: Stand) -> None:
    words = ("rotate", "billing-api", "search", "--compromised", "--json")
    code, out, _ = on_a_terminal(upgraded, "\x04", *words)
    assert code == 3
    assert '"name":"billing-api","result":"attention"' in out
    assert '"name":"search","result":"rotated"' in out


def test_a_leaked_key_shared_with_a_newer_ledger_is_replaced_once_in_each_target(
    upgraded: Stand,
) -> None:
    upgraded.put(upgraded.value("billing-api"), "search")
    leaked = upgraded.served()
    code, out, err = on_a_terminal(upgraded, "y\n", "rotate", "search", "--compromised")
    assert code == 0, err
    assert "Replace the keys of billing-api anyway" in err
    works = {key for key, shown in upgraded.issued().items() if not shown["disabled"]}
    assert works == {upgraded.served("billing-api"), upgraded.served("search")}
    assert out.count("search: ") == 2, "one new key, and then that the old ones are off"
    assert len(upgraded.issued()) == 4, leaked
