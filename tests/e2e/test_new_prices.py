"""A plan's new limit reaches every key, and the previous release follows within one key listing."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.compatibility.history import PREVIOUS
from tests.e2e.new_prices import RunOptions, run_plan_limit_scenario


@pytest.mark.full
def test_a_new_plan_limit_reaches_every_key_and_the_previous_release_does_not_revert_it(
    vault_binary: Path, tmp_path: Path, released: Callable[[str], Path]
) -> None:
    options = RunOptions(40, writes_per_minute=6000, heartbeat="1s", watch="2s", timeout=60)
    problems = run_plan_limit_scenario(options, vault_binary, released(PREVIOUS), tmp_path, print)
    assert not problems, "\n".join(problems)
