"""Configuration warnings appear in `status`, `check` and the daemon's log, but not in cron mail."""

import re

from tests.support.paths import ROOT
from tests.support.scenarios.customers import GROUP, patch
from tests.support.stand import Stand

GUIDE = ROOT / "docs" / "schedule.md"


def test_the_documented_cron_command_prints_nothing_to_stderr_while_all_is_well(
    stand: Stand,
) -> None:
    stand.write(more=GROUP)  # has no max_limit
    patch(stand, acme={})
    (line,) = re.findall(r"config\.toml (.* run --once) > /dev/null", GUIDE.read_text("utf-8"))
    for _ in range(2):
        result = stand.run(*line.split())
        assert (result.returncode, result.stderr) == (0, "")


def test_status_check_and_the_daemon_report_a_configuration_warning(stand: Stand) -> None:
    stand.write(more=GROUP)
    assert "1 configuration warning" in stand.call("status").stdout
    checked = stand.call("check", "--offline")
    assert (checked.exit_code, "max_limit: is not set" in checked.stdout) == (0, True)
    daemon = stand.start("run")
    assert daemon.stderr is not None
    assert any("max_limit: is not set" in line for line in daemon.stderr)
    stand.write(more=f"{GROUP}max_limit = 50\n")
    assert "configuration warning" not in stand.call("status").stdout
