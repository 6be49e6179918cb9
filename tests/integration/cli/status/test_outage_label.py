"""A terminal labels an outage as the status page does. Scripts get a state and an exit code."""

import re

import pytest

from rotator.cli.common import status_format
from tests.support.scenarios.customers import GROUP, patch
from tests.support.scenarios.customers import spend as spend_as_customer
from tests.support.stand import Stand

pytestmark = pytest.mark.usefixtures("fixed_date")


def spend(stand: Stand, amount: float) -> None:
    """Let `shop`, the last of three targets, spend an amount of its $20."""
    text = stand.write(["billing", "search", "shop"]).read_text()
    stand.path.write_text(f'{text}key = {{ limit = 20, limit_reset = "monthly" }}\n')
    stand.call("run", "--once")
    stand.sandbox.account.spend(stand.served("shop"), amount)
    stand.call("run", "--once")


def pretend_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda _: True, raising=False)
    monkeypatch.setenv("NO_COLOR", "1")


@pytest.mark.parametrize(
    ("amount", "state", "piped_state", "label"),
    [(19.5, "ok", "attention", "outage"), (20, "over_limit", "over_limit", "outage, over_limit")],
)
def test_only_a_terminal_labels_an_outage(stand, monkeypatch, amount, state, piped_state, label):
    spend(stand, amount)
    piped = stand.call("status")
    assert re.search(rf"STATE .*\n{piped_state} +shop ", piped.stdout)
    assert " ok; 1 has an outage\n" in piped.stdout
    assert f"shop: {piped_state}" in stand.call("status", "shop").stdout.splitlines()
    assert re.search(rf"(?m)^{state} +shop ", stand.call("plan").stdout)
    assert stand.call("run", "--once").stdout == "3 targets; nothing to do for 3\n"

    pretend_terminal(monkeypatch)
    shown = stand.call("status")
    assert shown.exit_code == piped.exit_code == 3
    assert re.search(rf"STATE .*\n{label} +shop .*\nok +billing ", shown.stdout)
    assert "\n3 targets: 1 outage, 2 ok\n" in shown.stdout
    assert f"shop: {label}" in stand.call("status", "shop").stdout.splitlines()
    assert re.search(rf"(?m)^{label} +shop ", stand.call("plan").stdout)
    run = stand.call("run", "--once")
    assert run.exit_code == 0
    assert run.stdout.startswith(f"shop: {label}, nothing done\n3 targets; nothing to do for 2\n")


def test_a_shortened_table_keeps_the_row_of_an_outage(stand: Stand, monkeypatch) -> None:
    spend(stand, 19.5)
    pretend_terminal(monkeypatch)
    monkeypatch.setattr(status_format, "_MAX_OK_ROWS", 1)
    output = stand.call("status").stdout
    assert re.findall(r"(?m)^(?:ok|outage) +(\w+)", output) == ["shop", "billing"]
    assert "3 targets: 1 outage, 2 ok (1 not shown, see --all)" in output


def test_an_outage_changes_the_exit_code_and_the_json_state_only_in_status(stand: Stand) -> None:
    spend(stand, 19.5)

    def read_state(*arguments: str, code: int) -> str:
        targets = stand.document(*arguments, code=code)["targets"]
        return next(target["state"] for target in targets if target["name"] == "shop")

    assert read_state("status", code=3) == read_state("status", "shop", code=3) == "attention"
    assert read_state("plan", code=0) == read_state("run", "--once", code=0) == "ok"
    assert [stand.call(*words).exit_code for words in (["check"], ["status", "billing"])] == [0, 0]


@pytest.mark.parametrize(
    ("settings", "amount", "code"),
    [
        ('limit = 20, limit_reset = "monthly"', 20, 3),
        ('limit = 20, limit_reset = "monthly", over_limit = "disable"', 20, 3),
        ('limit = 20, limit_reset = "monthly", notify_at = [90]', 20, 0),
        ('limit = 0, limit_reset = "monthly"', 0, 0),
        ('limit = 0, limit_reset = "never"', 0, 3),
    ],
)
def test_a_spent_limit_has_one_exit_code_before_and_after_a_run(stand, settings, amount, code):
    stand.path.write_text(f"{stand.path.read_text()}key = {{ {settings} }}\n")
    stand.call("run", "--once")
    stand.sandbox.account.spend(stand.served(), amount)
    for _ in range(2):
        assert stand.document("status", code=code)["targets"][0]["state"] == "over_limit"
        stand.call("run", "--once")


def test_a_customer_at_the_limit_is_no_outage(stand: Stand) -> None:
    stand.write([], more=GROUP)
    patch(stand, acme=None)
    stand.call("run", "--once")
    spend_as_customer(stand, "acme", 20)
    assert stand.document("status")["targets"][0]["state"] == "over_limit"
