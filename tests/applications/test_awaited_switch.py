"""Without `--revoke`, neither `remove` nor `uninstall` retires a key that awaits a switch."""

import random
from contextlib import ExitStack

import pytest

from rotator.sandbox.openrouter import key_hash
from tests.applications.drill import SingleRuns

HOUR = 3600
DAY = 24 * HOUR


def run_after(drill, seconds):
    drill.time.sleep(seconds)
    drill.machine.rotator("run", "--once")


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", [("remove", "shop"), ("uninstall",)], ids=lambda words: words[0]
)
@pytest.mark.parametrize("seed", range(12))
def test_an_application_that_missed_a_switch_keeps_its_key(tmp_path, receiver, command, seed):
    """The seed chooses the rotations, the late uses, the pause, and which uses a run records."""
    rng = random.Random(seed)
    with ExitStack() as stack:
        drill = SingleRuns(stack, tmp_path, receiver)
        drill.start("shop")
        for _ in range(rng.randrange(3)):
            drill.run("rotate", "shop")
            drill.send_requests()
            run_after(drill, rng.uniform(HOUR, 6 * DAY))
        cached = drill.loaded_key("shop")
        for _ in range(rng.randint(1, 2)):
            drill.run("rotate", "shop")
        for _ in range(rng.randint(1, 3)):
            run_after(drill, rng.uniform(2 * HOUR, 1.5 * DAY))
            drill.account.complete(f"Bearer {cached}", {})
        for _ in range(rng.randrange(4)):
            run_after(drill, rng.uniform(DAY, 6 * DAY))
        drill.time.sleep(2 * HOUR)
        assert drill.machine.works(cached), "the planner waits for the switch"

        result = drill.machine.rotator(*command, "--yes")
        assert result.exit_code == 0, result.output
        for _ in range(3 if command[0] == "remove" else 0):
            run_after(drill, 5 * DAY)
        assert drill.machine.works(cached), result.output
        assert key_hash(cached)[:12] in result.output
