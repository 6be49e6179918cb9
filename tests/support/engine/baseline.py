"""The fault-free baseline run, into whose calls the fault table injects faults."""

from collections.abc import Iterable
from datetime import timedelta
from functools import cache

from tests.support.engine.faults import converge_with_operator
from tests.support.engine.harness import EngineHarness

BASELINE_DURATION = timedelta(hours=19)
"""Long enough for a first key, one rotation, the old key's deletion and a fault's delay."""

SECOND_ROTATION = timedelta(hours=9)
"""The additional time for one more rotation and the deletion of its old key."""


@cache
def baseline_calls() -> tuple[str, ...]:
    """Return the names of all port calls of the fault-free run."""
    harness = EngineHarness()
    harness.run_for(BASELINE_DURATION)
    harness.check_steady_state()
    return tuple(harness.faults.calls)


def history(harness: EngineHarness) -> list[object]:
    """Return a run's calls and audit events, which show whether two runs differed."""
    return [*harness.faults.calls, *((at, event.name) for at, event in harness.trail.lines)]


@cache
def baseline_history(duration: timedelta) -> list[object]:
    """Return the history of a fault-free run of the given duration."""
    harness = EngineHarness()
    harness.run_for(BASELINE_DURATION)
    harness.run_for(duration - BASELINE_DURATION)
    harness.converge()
    return history(harness)


def run_and_check(harness: EngineHarness, durations: Iterable[timedelta]) -> str | None:
    """Run for each duration, then until steady state. Return the first failure, or None."""
    try:
        for duration in durations:
            harness.run_for(duration)
        converge_with_operator(harness)
    except Exception as error:  # noqa: BLE001 - any exception from the engine is a test failure
        return f"{type(error).__name__}: {error}"
    return None
