"""A forked command has the clock of the test that starts it."""

from datetime import datetime

from tests.support.clock import ShiftedClock
from tests.support.forkserver import ForkedCommand

PRINT_TIME = "from rotator.adapters.clock import SystemClock; print(SystemClock().now())"


def test_the_fixed_date_reaches_a_forked_command(fixed_date, tmp_path):
    clock = ShiftedClock()
    started = clock.now()

    stdout, _ = ForkedCommand(["version"], {}, tmp_path, prelude=PRINT_TIME).communicate(
        timeout=240
    )

    assert started <= datetime.fromisoformat(stdout.splitlines()[0]) <= clock.now()
