"""Static checks of the unit files, which need no booted machine."""

import re
import subprocess
from pathlib import Path

import pytest

from rotator.config.schema import DaemonConfig
from rotator.core.scheduling.durations import parse_duration
from tests.deployment.systemd.unit_files import SERVICES, UNITS, shared_settings
from tests.support.programs import find_program

MAX_EXPOSURE = 1.2


def file_name(path: Path) -> str:
    return path.name


@pytest.mark.parametrize("unit", SERVICES, ids=file_name)
def test_each_service_has_a_low_exposure_score(unit: Path) -> None:
    result = subprocess.run(
        [find_program("systemd-analyze"), "security", "--offline=true", "--no-pager", unit],
        check=False,
        capture_output=True,
        text=True,
    )
    match = re.search(r"Overall exposure level for .*: ([0-9.]+) ", result.stdout)
    assert match, result.stdout + result.stderr
    assert float(match.group(1)) <= MAX_EXPOSURE, result.stdout


def test_systemd_analyze_finds_no_error_in_the_units(tmp_path: Path) -> None:
    for unit in sorted(UNITS.glob("*.service")) + sorted(UNITS.glob("*.timer")):
        text = unit.read_text(encoding="utf-8").replace("/opt/rotator/bin/rotator", "/bin/true")
        (tmp_path / unit.name.replace("@.", "@billing-api.")).write_text(text)
    result = subprocess.run(
        [find_program("systemd-analyze"), "verify", "--man=no", *sorted(tmp_path.iterdir())],
        check=False,
        capture_output=True,
        text=True,
    )
    unit_warnings = [line for line in result.stderr.splitlines() if "rotator" in line]
    assert unit_warnings == []


def test_every_service_is_hardened_in_the_same_way() -> None:
    assert len(SERVICES) == 3
    first = shared_settings(SERVICES[0])
    assert "SystemCallFilter=@system-service" in first
    for unit in SERVICES[1:]:
        assert shared_settings(unit) == first


def test_manual_commands_get_the_service_s_user_directory_and_core_dump_settings() -> None:
    """systemd resets directory modes at each start, and a command holds the service's secrets."""
    lines = shared_settings(SERVICES[0]).splitlines()
    given = re.findall(r" --property=(\S+)", (UNITS / "rotator-admin").read_text(encoding="utf-8"))
    assert set(given) <= set(lines)
    wanted = ("DynamicUser=", "LoadCredentialEncrypted=", "LogsDirectory", "UMask=", "LimitCORE=")
    for line in lines:
        assert line in given or not line.startswith(wanted), line


@pytest.mark.parametrize("unit", SERVICES, ids=file_name)
def test_the_stop_timeout_is_longer_than_the_daemon_s_shutdown_grace(unit: Path) -> None:
    match = re.search(r"^TimeoutStopSec=(\S+)$", unit.read_text(encoding="utf-8"), re.MULTILINE)
    assert match
    assert parse_duration(match.group(1)) > DaemonConfig().shutdown_grace
