"""Verifies that OpenRouter rejects a stopped key. A disable takes time to reach all its servers."""

import math
from collections.abc import Sequence
from copy import replace

from rotator.core.keys.leak_response import MANUAL_DELETE_ADVICE
from rotator.core.keys.model import ASSUMED_PROPAGATION_SECONDS, find_invalid_reason
from rotator.engine.context import Context
from rotator.errors import ServiceError
from rotator.services.leak_response.candidates import KeyCandidate
from rotator.services.leak_response.identify import authenticate
from rotator.services.leak_response.interaction import LeakCallbacks
from rotator.services.leak_response.results import CandidateResult, KeyResult, LeakReport
from rotator.services.leak_response.scope import LeakScope

MAX_WAIT_SECONDS = 120
"""A longer propagation is reported instead of waited for."""

_INTERRUPT_POLL_SECONDS = 0.5

_CHECK_DELAYS_SECONDS = (0.0, 0.5, 1.0, 2.0)
"""The delay before each check of whether OpenRouter rejects a key."""


def remaining_propagation(context: Context, key: KeyCandidate) -> float:
    """Return for how many seconds OpenRouter may still accept a key that this process stopped."""
    return context.propagation.remaining_seconds(context.clock.monotonic(), [key.hash])


def is_stopped(context: Context, key: KeyCandidate, *, retry: bool = True) -> bool:
    """Return whether the key is rejected, or will be once the disable has propagated.

    The wait for the propagation comes after all keys are stopped, so that it delays none of them.

    If another process has disabled the key, record a propagation deadline for it. `retry` is as for
    `_is_rejected`.
    """
    if not context.propagation.has_deadline(key.hash):
        if key.secret is not None and _is_rejected(context, key, retry=False):
            return True
        # A daemon may have disabled the key first.
        if find_invalid_reason(context.issuer.get(key.hash), context.clock.now()) is not None:
            context.propagation.record(
                key.hash, ASSUMED_PROPAGATION_SECONDS, context.clock.monotonic()
            )
    return remaining_propagation(context, key) > 0 or _is_rejected(context, key, retry=retry)


def _is_rejected(context: Context, key: KeyCandidate, *, retry: bool = True) -> bool:
    """Return whether OpenRouter rejects the key. If only the hash is known, look up its state.

    Args:
        retry: whether to check for a few seconds, because a disabled key may briefly still work.
    """
    for delay in _CHECK_DELAYS_SECONDS if retry else _CHECK_DELAYS_SECONDS[:1]:
        context.clock.sleep(delay)
        if key.secret is not None:
            works = authenticate(context.issuer, key.secret) is not None
        else:
            works = find_invalid_reason(context.issuer.get(key.hash), context.clock.now()) is None
        if not works:
            return True
    return False


def await_propagation(
    scope: LeakScope, results: Sequence[CandidateResult], callbacks: LeakCallbacks
) -> LeakReport:
    """Wait once for all propagating keys, then check them again and return the final results.

    Keys that need more than `MAX_WAIT_SECONDS` are not waited for, and an interrupt ends the wait.
    Such keys are reported as still propagating. `results` that were not propagating are returned
    unchanged.
    """
    context, clock = scope.context, scope.context.clock
    pending = {
        index: result
        for index, result in enumerate(results)
        if isinstance(result, KeyResult) and result.stop.propagation_seconds
    }
    waits = (remaining_propagation(context, result.key) for result in pending.values())
    wait = max((seconds for seconds in waits if seconds <= MAX_WAIT_SECONDS), default=0.0)
    if wait:
        scope.caller.warn(f"waiting {math.ceil(wait)} s until OpenRouter has propagated the change")
    deadline = clock.monotonic() + wait
    with (
        callbacks.defer_interrupts(),
        context.show_wait("waiting for the revocation to take effect"),
    ):
        while (remaining := deadline - clock.monotonic()) > 0 and not scope.caller.should_stop():
            clock.sleep(min(remaining, _INTERRUPT_POLL_SECONDS))
        rechecked = {index: _recheck(context, result) for index, result in pending.items()}
    return LeakReport(
        results=tuple(rechecked.get(index, result) for index, result in enumerate(results)),
        rechecked=tuple(rechecked.values()),
    )


def _recheck(context: Context, result: KeyResult) -> KeyResult:
    """Return an updated copy of `result`. A key counts as rejected only after its deadline.

    Before the deadline, only the remaining time is updated. After it, the key is tested, and counts
    as not stopped if OpenRouter still accepts it or the test fails.
    """
    if remaining := remaining_propagation(context, result.key):
        return replace(result, stop=replace(result.stop, propagation_seconds=remaining))
    try:
        problem = "" if _is_rejected(context, result.key) else "OpenRouter still accepts the key"
    except ServiceError as error:
        problem = f"The key was revoked, but that could not be verified: {error}"
    stop = replace(result.stop, stopped=not problem, propagation_seconds=0.0)
    if problem:
        stop = replace(stop, detail=f"{problem}. {MANUAL_DELETE_ADVICE}")
    return replace(result, stop=stop)
