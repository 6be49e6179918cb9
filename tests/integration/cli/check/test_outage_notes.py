"""`check` names an application's outage without changing its exit code."""

import pytest


@pytest.mark.usefixtures("fixed_date")
def test_the_verdict_on_a_terminal_names_an_outage_although_strict_passes(stand, monkeypatch):
    monkeypatch.setattr("rotator.cli.commands.check.is_terminal", lambda: True)
    stand.path.write_text(
        f'{stand.path.read_text()}key = {{ limit = 20, limit_reset = "monthly" }}\n'
    )
    stand.call("run", "--once")
    healthy = stand.call("check", "--strict")
    assert "outage" not in healthy.stdout.splitlines()[0]
    assert "one target with a working key\n" in healthy.stdout

    stand.sandbox.account.spend(stand.served(), 19.5)
    stand.call("run", "--once")
    result = stand.call("check", "--strict")
    assert result.exit_code == healthy.exit_code == 0, result.output
    assert result.stdout.startswith("No check failed, but an application has an outage.")
    assert "billing-api: Outage: the limit is almost spent." in result.stdout
    assert "one target with a working key, but billing-api has an outage" in result.stdout
    named = stand.call("check", "billing-api").stdout
    assert "with $0.50 left to spend, but billing-api has an outage" in named
