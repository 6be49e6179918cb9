"""The previous release reports and preserves the suspicion about an unused target."""

from datetime import timedelta

import pytest

from tests.compatibility.history import PREVIOUS
from tests.support.clock import skip_sleeps
from tests.support.releases.stages import Program
from tests.support.scenarios.existing_keys import run
from tests.support.scenarios.unused_target import NAME, spend_and_run, start_unused_target


@pytest.mark.parametrize("store", ["stand", "embedded"])
def test_the_previous_release_rotates_a_suspected_target(
    request, monkeypatch, receiver, released, store
):
    stand = request.getfixturevalue(store)
    skip_sleeps(stand.times, monkeypatch.setattr)
    key = start_unused_target(stand, to=receiver)
    assert spend_and_run(stand, key, days=9) == 3
    old = Program(stand, released(PREVIOUS))
    for command, code in (("run --once", 3), (f"rotate {NAME}", 0), ("audit verify", 0)):
        result = old.run_shifted(*command.split())
        assert result.returncode == code, result.stdout + result.stderr
    stand.times.advance(timedelta(minutes=1))
    assert "ever spent" in run(stand, "status", code=3)
