"""An option that takes one value is given twice."""

import certifi
import pytest

from tests.support.scenarios.customers import GROUP

PROBLEM = "takes one value"


@pytest.mark.parametrize(
    ("line", "option"),
    [
        ("plan --horizon 1d --horizon=2d", "--horizon"),
        ("hold billing-api --why a --reason b", "--why/--reason"),
        ("keys --idle 1d --idle 2d --idle 1d", "--idle"),
        ("rotate billing-api --timeout 1m --timeout 2m", "--timeout"),
        ("rotate billing-api --timeout 1m --timeout --compromised", "--timeout"),
        ("customer suspend acme --group chat --group customers", "--group"),
        ("customers add acme --limit 5/day --limit 9/month", "--limit"),
    ],
)
def test_different_values_are_a_usage_error_before_any_request(stand, line, option):
    stand.write(more=GROUP)
    result = stand.call(*line.split())
    assert result.exit_code == 2, result.output
    assert f" {option} {PROBLEM}, but got different values: give it only once" in result.stderr
    assert f" {line.split()[0].replace('customers', 'customer')} " in result.stderr.splitlines()[-1]
    assert stand.sandbox.calls.last() == []


@pytest.mark.parametrize(
    ("line", "option"),
    [
        ("rotate billing-api --timeout 1m --timeout 2m --compromised", "--timeout"),
        ("leaked --ca-cert missing.pem --ca-cert CERTIFICATE", "--ca-cert"),
    ],
)
def test_a_leak_response_warns_and_uses_the_last_value(stand, monkeypatch, line, option):
    stand.call("run", "--once")
    leaked = stand.served()
    monkeypatch.setattr(
        "rotator.cli.commands.leaked.command.read_input", stand.value("billing-api").encode
    )
    result = stand.call(*line.replace("CERTIFICATE", certifi.where()).split(), "--yes")
    assert result.exit_code == 0, result.output
    assert result.stderr.count(f" {option} {PROBLEM}, so only the last one is used") == 1
    assert not stand.sandbox.account.works(leaked)
    assert stand.sandbox.account.works(stand.served())


@pytest.mark.parametrize(
    "line",
    [
        "plan --horizon 1d --horizon=1d",
        "hold billing-api --why audit --reason audit",
        "hold billing-api --until friday --why --until=soon",
        "hold billing-api --why --why",
        "plan --json --json",
        "plan --log-level info --log-level error --config CONFIG",
        "vault-policy --mount secret --mount secret/",
    ],
)
def test_equal_values_flags_global_options_and_repeatable_options_are_accepted(stand, line):
    stand.call("run", "--once")
    result = stand.call(*line.replace("CONFIG", str(stand.path)).split())
    assert result.exit_code == 0, result.output
    assert PROBLEM not in result.output
