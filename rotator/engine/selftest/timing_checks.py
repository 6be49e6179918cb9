"""The checks of how soon a change takes effect: disable, delete, enable and `last_used_at`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from http import HTTPStatus

from rotator.core.keys.model import NewKey
from rotator.core.selftest import Check, Result
from rotator.engine.selftest.calls import InconclusiveError
from rotator.engine.selftest.key_checks import wait_until_accepted
from rotator.engine.selftest.probe import Response, number
from rotator.engine.selftest.state import NotApplicableError, Run
from rotator.engine.selftest.throwaway import (
    MAX_LIMIT,
    VISIBILITY_TIMEOUT,
    ThrowawayKey,
    is_deleted,
)

_USUAL_PROPAGATION = 10.0
"""Seconds that a change may take if OpenRouter announces no `propagation_seconds`."""

_TOLERANCE = 1.0
_LONGEST_POLL_GAP = 5.0
_LONGEST_PROPAGATION = 120.0
"""Seconds after which the test stops waiting, whatever OpenRouter has announced."""

_LAST_USED_TIMEOUT = 300.0
_MODEL_CALL_INTERVAL = 60.0


@dataclass(frozen=True, slots=True)
class _Change:
    """A change that ``GET /key`` should soon reflect.

    Attributes:
        at: when OpenRouter confirmed it, on the monotonic clock.
        announced: the `propagation_seconds` that apply, if any.
    """

    check: Check
    key: ThrowawayKey
    at: float
    announced: float | None

    def judge(self, response: Response, elapsed: float) -> Result | None:
        """Return the result after a lookup that began at `elapsed`, or None to keep polling."""
        enabling = self.check is Check.ENABLE_PROPAGATION
        allowed = _USUAL_PROPAGATION if self.announced is None else self.announced
        announced = "none" if self.announced is None else f"{self.announced:g}"
        timing = f"after {elapsed:.0f} s (propagation_seconds: {announced})"
        if enabling:
            allowed = max(allowed, _USUAL_PROPAGATION)
        if not response.ok and response.status != HTTPStatus.UNAUTHORIZED:
            return self.check.failed(f"GET /key returned {response.summary}, not 200 or 401")
        state = "accepted" if response.ok else "rejected"
        if response.ok == enabling:
            if elapsed > allowed + _LONGEST_POLL_GAP:  # after retries, or a very slow write pace
                return self.check.skipped(f"looked too late: the key was {state} {timing}")
            return self.check.passed(f"the key was {state} {timing}")
        if elapsed > allowed + _TOLERANCE:
            return self.check.failed(f"the key was still {state} {timing}")
        if elapsed > _LONGEST_PROPAGATION:
            return self.check.skipped(f"stopped waiting: the key was still {state} {timing}")
        return None


def propagation(run: Run) -> Iterator[Result]:
    """A disable, a delete and an enable take effect within the time that OpenRouter announces."""
    primary = run.require_primary()
    if not run.primary_accepted:
        raise NotApplicableError("needs GET /key, and key_lookup did not pass")
    spare = run.spare or run.keys.create(NewKey("delete", MAX_LIMIT))
    # Both keys have been used before the change, as a leaked key has: OpenRouter may cache them.
    for key in (spare, primary):
        response, _ = wait_until_accepted(run, key)
        if not response.ok:
            raise InconclusiveError(f"GET /key with a test key returned {response.summary}")
    # The two changes propagate concurrently, which halves the wait.
    deleted = _confirmed(run, Check.DELETE_PROPAGATION, spare, run.keys.delete(spare))
    run.deleted = spare
    results: dict[Check, Result] = {}
    _poll(run, [deleted], results)
    response = run.keys.update(primary, {"disabled": True})
    disabled = _confirmed(run, Check.DISABLE_PROPAGATION, primary, response)
    for _ in run.calls.polls(float("inf")):
        if _poll(run, [disabled, deleted], results):
            break
    yield from (results[disabled.check], results[deleted.check])
    if run.look_up(primary.secret).ok:
        raise NotApplicableError("needs a disabled key that is rejected")
    response = run.keys.update(primary, {"disabled": False, "limit": MAX_LIMIT})
    enabled = _confirmed(run, Check.ENABLE_PROPAGATION, primary, response, disabled.announced)
    for _ in run.calls.polls(float("inf")):
        if _poll(run, [enabled], results):
            break
    yield results[enabled.check]


def _confirmed(
    run: Run, check: Check, key: ThrowawayKey, response: Response, default: float | None = None
) -> _Change:
    if not response.ok:
        raise InconclusiveError(f"a test key could not be changed: {response.summary}")
    announced = number((response.body or {}).get("propagation_seconds"))
    now = run.calls.clock.monotonic()
    return _Change(check, key, now, default if announced is None else announced)


def _poll(run: Run, changes: list[_Change], results: dict[Check, Result]) -> bool:
    """Look up each key whose change has no result yet. Returns whether all have one now."""
    for change in changes:
        if change.check not in results:
            elapsed = run.calls.clock.monotonic() - change.at
            if result := change.judge(run.look_up(change.key.secret), elapsed):
                results[change.check] = result
    return all(change.check in results for change in changes)


def deleted_key_not_found(run: Run) -> Iterator[Result]:
    """Reading a deleted key gives 404."""
    check, key = Check.DELETED_KEY_NOT_FOUND, run.deleted
    if key is None:
        key = run.spare or run.require_primary()
        if not is_deleted(response := run.keys.delete(key)):
            raise InconclusiveError(f"a test key could not be deleted: {response.summary}")
    for _ in run.calls.polls(VISIBILITY_TIMEOUT, interval=2.0):
        response = run.get_key(key.hash)
        if response.status == HTTPStatus.NOT_FOUND:
            run.keys.forget(key)
            yield check.passed("reading a deleted key gives 404")
            return
    yield check.failed(
        f"{VISIBILITY_TIMEOUT:.0f} s after its deletion, reading a key gave {response.summary}"
    )


def last_used_at(run: Run) -> Iterator[Result]:
    """`last_used_at` follows requests that cost nothing: it is set, and later it moves on."""
    check, model = Check.LAST_USED_AT, run.options.free_model
    if model is None:
        raise NotApplicableError("needs model calls: add --free-model MODEL")
    run.require_primary()
    # A key of its own, because an earlier GET /key could move the field late.
    key = run.keys.create(NewKey("usage", MAX_LIMIT))
    previous, lags = key.stored.get("last_used_at"), []
    for verb in ("was not set", "did not move again"):
        moved = _use_until_recorded(run, key, model, previous)
        if moved is None:
            yield check.failed(f"last_used_at {verb} in {_LAST_USED_TIMEOUT:.0f} s of use")
            return
        previous, lag = moved
        lags.append(f"{lag:.0f} s")
        run.calls.sleep(2.0)  # the field may have whole seconds only
    yield check.passed(f"last_used_at followed free requests after {' and '.join(lags)}")


def _use_until_recorded(
    run: Run, key: ThrowawayKey, model: str, previous: object
) -> tuple[object, float] | None:
    """Use a key once a minute until `last_used_at` changes. Returns the new value and the delay."""
    next_call = 0.0
    for elapsed in run.calls.polls(_LAST_USED_TIMEOUT, interval=10.0):
        if next_call <= elapsed < _LAST_USED_TIMEOUT:
            next_call += _MODEL_CALL_INTERVAL
            # Past `calls`, because a busy model's 429 is not a rate limit of the account.
            response = run.probe.complete(key.secret, model)
            if not response.ok or "choices" not in (response.body or {}):
                raise InconclusiveError(f"the model call failed: {response.summary}")
        current = run.get_key(key.hash)
        if not current.ok:
            raise InconclusiveError(f"a test key could not be read: {current.summary}")
        if (value := current.data.get("last_used_at")) not in (None, previous):
            return value, elapsed
    return None
