"""The daemon is killed, paused and cut off, again and again, beside a real Vault.

The runs are in one file, so they come one after another: side by side on a slow machine, no daemon gets anything done.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.chaos.run import LONGER, REST_WITHIN, Wanted, chaos
from tests.compatibility.history import Release, side_by_side

SECONDS = 40.0
SEED, RELEASES_SEED = 1, 23

pytestmark = [pytest.mark.slow, pytest.mark.timeout(SECONDS * LONGER + 6 * REST_WITHIN)]


def test_nothing_is_lost_though_the_daemon_is_killed_again_and_again(
    vault_binary: Path, tmp_path: Path
) -> None:
    outcome = chaos(Wanted(SECONDS, SEED), vault_binary, tmp_path / "evidence", print)
    print(outcome.table())
    assert outcome.problems == [], f"make chaos MINUTES=1 SEED={SEED}"
    assert outcome.figures["failed calls"] == 0
    assert outcome.figures["keys left"] == 0


@pytest.mark.full
def test_nothing_is_lost_though_the_leader_of_a_raft_cluster_is_killed_again_and_again(
    vault_binary: Path, tmp_path: Path
) -> None:
    outcome = chaos(Wanted(SECONDS, SEED, raft=True), vault_binary, tmp_path / "evidence", print)
    print(outcome.table())
    assert outcome.problems == [], f"make chaos MINUTES=1 MODE=raft SEED={SEED}"
    assert outcome.figures["failed calls"] == 0
    assert outcome.figures["keys left"] == 0


@pytest.mark.parametrize("number", side_by_side())
def test_a_release_and_today_s_program_let_no_call_fail_and_no_target_stand_still(
    vault_binary: Path, tmp_path: Path, released: Callable[[int], Path], number: int
) -> None:
    wanted = Wanted(SECONDS, RELEASES_SEED, release=Release(number, released(number)))
    outcome = chaos(wanted, vault_binary, tmp_path / "evidence", print)
    print(outcome.table())
    assert outcome.problems == [], f"make chaos MINUTES=1 MODE=releases SEED={RELEASES_SEED}"
    assert outcome.figures["failed calls"] == 0
