"""An option that takes one value is given twice."""

from __future__ import annotations

import pytest

from tests.support.scenarios.customers import GROUP

WARNING = "takes one value, so only the last one is used"


@pytest.mark.parametrize(
    ("line", "option"),
    [
        ("plan --horizon 1d --horizon=2d", "--horizon"),
        ("hold billing-api --why a --reason b", "--why/--reason"),
        ("keys --idle 1d --idle 2d", "--idle"),
        ("customer add acme --limit 5/day --limit 9/month", "--limit"),
        ("customers add acme --limit 5/day --limit 9/month", "--limit"),
    ],
)
def test_a_dropped_value_gets_one_warning_and_the_command_succeeds(stand, line, option):
    stand.write(more=GROUP)
    stand.call("run", "--once")
    result = stand.call(*line.split())
    assert result.exit_code == 0, result.output
    assert result.stderr.count(WARNING) == 1
    assert f" {option} {WARNING}" in result.stderr


def test_the_last_value_is_used(stand):
    stand.call("run", "--once")
    stand.call("hold", "billing-api", "--why", "audit", "--why", "freeze")
    status = stand.call("status", "billing-api").stdout
    assert ("audit" in status, "freeze" in status) == (False, True)


@pytest.mark.parametrize(
    "line",
    [
        "hold billing-api --until friday --why --until=soon",
        "hold billing-api --why --why",
        "plan --json --json",
        "plan --log-level error --log-level error --config CONFIG",
        "vault-policy --mount secret --mount secret",
    ],
)
def test_values_flags_global_options_and_repeatable_options_get_no_warning(stand, line):
    stand.call("run", "--once")
    result = stand.call(*line.replace("CONFIG", str(stand.path)).split())
    assert result.exit_code == 0, result.output
    assert WARNING not in result.output
