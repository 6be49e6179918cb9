"""Waits, once for all leaked keys, until OpenRouter's servers have stopped accepting them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from rotator.cli.commands.leaked.lookup import Reach
from rotator.cli.commands.leaked.report import KeyResult, Result
from rotator.cli.commands.leaked.stop import Operator, is_rejected, remaining_propagation
from rotator.core.keys.leak_response import BY_HAND
from rotator.errors import ServiceError

MAX_WAIT = 120
"""Seconds. A longer propagation is reported instead of waited for."""

_NAP = 0.5


def await_propagation(reach: Reach, results: Sequence[Result], user: Operator) -> list[Result]:
    """Return the results as they are after the wait. A key counts as rejected only after its deadline."""
    pending = {
        index: result
        for index, result in enumerate(results)
        if isinstance(result, KeyResult) and result.ending.propagation_seconds
    }
    waits = (remaining_propagation(reach, result.key) for result in pending.values())
    wait = max((seconds for seconds in waits if seconds <= MAX_WAIT), default=0.0)
    clock = reach.context.clock
    if wait:
        user.progress(f"waiting {math.ceil(wait)} s until OpenRouter has propagated the change")
    deadline = clock.monotonic() + wait
    with reach.stopping.listening():
        while (left := deadline - clock.monotonic()) > 0 and not reach.stopping():
            clock.sleep(min(left, _NAP))
    return [
        _verified(reach, pending[index]) if index in pending else result
        for index, result in enumerate(results)
    ]


def _verified(reach: Reach, result: KeyResult) -> KeyResult:
    if remaining := remaining_propagation(reach, result.key):
        return replace(result, ending=replace(result.ending, propagation_seconds=remaining))
    try:
        problem = "" if is_rejected(reach, result.key) else "OpenRouter still accepts the key"
    except ServiceError as error:
        problem = f"The key was stopped, but that could not be verified: {error}"
    ending = replace(result.ending, stopped=not problem, propagation_seconds=0.0)
    if problem:
        ending = replace(ending, detail=f"{problem}. {BY_HAND}")
    return replace(result, ending=ending)
