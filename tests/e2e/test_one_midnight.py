"""Scheduled changes take effect at midnight with one write each, and need no release then."""

from pathlib import Path

import pytest

from tests.e2e.new_prices import RunOptions
from tests.e2e.one_midnight import run_midnight_scenario


@pytest.mark.full
def test_scheduled_changes_apply_at_midnight_and_any_release_is_requested_in_advance(
    vault_binary: Path, tmp_path: Path
) -> None:
    options = RunOptions(40, writes_per_minute=6000, heartbeat="1s", watch="2s", timeout=60)
    problems = run_midnight_scenario(options, 20, vault_binary, tmp_path, print)
    assert not problems, "\n".join(problems)
