"""After an upgrade, an expiring key that an earlier release adopted is replaced in time."""

from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest

from tests.compatibility.history import upgrades_from
from tests.support.releases.stages import Program
from tests.support.scenarios.expiring_keys import (
    DAY,
    AdvanceClock,
    serve_expiring_key,
    served_keys_report,
    works,
)
from tests.support.stand import Stand

STEP = 3 * DAY


@pytest.mark.parametrize("lifetime", [20 * DAY, 40 * DAY], ids=["short", "long"])
@pytest.mark.parametrize("release", upgrades_from())
@pytest.mark.slow
def test_after_an_upgrade_an_application_with_an_expiring_key_always_has_a_working_key(
    stand: Stand,
    released: Callable[[str], Path],
    advance_clock: AdvanceClock,
    release: str,
    lifetime: timedelta,
) -> None:
    serve_expiring_key(stand, lifetime)
    result = Program(stand, released(release)).run("run", "--once")
    assert result.returncode == 0, result.stderr
    served_keys_report(stand, code=0, state="ok")
    for _ in range(2 * lifetime // STEP):
        stand.call("run", "--once")
        assert works(stand)
        advance_clock(STEP)
