"""A terminal labels an outage as the status page does. Scripts get the target's state."""

from __future__ import annotations

import re

import pytest

from rotator.cli.common import status_format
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
    ("amount", "state", "label"), [(19.5, "ok", "outage"), (20, "over_limit", "outage, over_limit")]
)
def test_only_a_terminal_labels_an_outage(stand: Stand, monkeypatch, amount, state, label) -> None:
    spend(stand, amount)
    piped = stand.call("status")
    assert re.search(rf"(?m)^{state} +shop ", piped.stdout)
    assert " ok; 1 has an outage\n" in piped.stdout
    assert f"shop: {state}" in stand.call("status", "shop").stdout.splitlines()
    assert re.search(rf"(?m)^{state} +shop ", stand.call("plan").stdout)
    assert stand.call("run", "--once").stdout == "3 targets; nothing to do for 3\n"

    pretend_terminal(monkeypatch)
    shown = stand.call("status")
    assert shown.exit_code == piped.exit_code == 0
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
