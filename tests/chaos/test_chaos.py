"""Short chaos runs: daemons are repeatedly killed, paused and partitioned from a real Vault.

The runs are in one file so that they run sequentially. If they ran concurrently on a slow machine,
no daemon would make progress.
"""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.chaos.run import IDLE_WITHIN, MAX_EXTENSION, ChaosOptions, run_chaos
from tests.compatibility.history import PREVIOUS
from tests.support.tiers import FULL

SECONDS = 40.0 if FULL else 20.0
SEED, RELEASES_SEED = 1, 23

pytestmark = [pytest.mark.slow, pytest.mark.timeout(SECONDS + MAX_EXTENSION + 7 * IDLE_WITHIN)]


def run_and_check(options: ChaosOptions, vault: Path | None, tmp_path: Path, mode: str) -> None:
    outcome = run_chaos(options, vault, tmp_path / "evidence", print)
    if outcome.problems:  # An `assert` would show only the first problem.
        command = f"make chaos MINUTES=1 MODE={mode} SEED={options.seed}"
        pytest.fail(f"{outcome.report()}\nto repeat these faults: {command}", pytrace=False)
    print(outcome.report())
    assert outcome.stats["failed calls"] == 0
    assert outcome.stats["keys left"] == 0


def test_no_call_fails_and_no_key_is_orphaned_when_daemons_are_killed_repeatedly(
    vault_binary: Path, tmp_path: Path
) -> None:
    run_and_check(ChaosOptions(SECONDS, SEED), vault_binary, tmp_path, "single")


@pytest.mark.full
def test_no_call_fails_and_no_key_is_orphaned_when_the_raft_leader_is_killed_repeatedly(
    vault_binary: Path, tmp_path: Path
) -> None:
    run_and_check(ChaosOptions(SECONDS, SEED, raft=True), vault_binary, tmp_path, "raft")


def test_no_call_fails_and_no_key_is_orphaned_when_two_daemons_share_the_embedded_store(
    tmp_path: Path,
) -> None:
    run_and_check(ChaosOptions(SECONDS, SEED, embedded=True), None, tmp_path, "embedded")


@pytest.mark.full
def test_no_call_fails_and_no_target_stalls_while_the_previous_release_runs_too(
    vault_binary: Path, tmp_path: Path, released: Callable[[str], Path]
) -> None:
    options = ChaosOptions(SECONDS, RELEASES_SEED, release=released(PREVIOUS))
    run_and_check(options, vault_binary, tmp_path, "releases")
