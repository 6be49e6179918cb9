"""The checks of how soon a change takes effect: disable, delete, enable and `last_used_at`."""

from collections.abc import Iterator
from http import HTTPStatus
from math import inf

from rotator.core.keys.model import ASSUMED_PROPAGATION_SECONDS, NewKeySpec
from rotator.core.selftest import FREE_ROUTER, AssumptionResult, SelftestCheck, SelftestVerdict
from rotator.engine.selftest.calls import InconclusiveError
from rotator.engine.selftest.key_checks import wait_until_accepted
from rotator.engine.selftest.probe import ProbeResponse, parse_non_negative_number
from rotator.engine.selftest.state import NotApplicableError, SelftestRun
from rotator.engine.selftest.throwaway import (
    MAX_LIMIT_DOLLARS,
    VISIBILITY_TIMEOUT_SECONDS,
    KeyCreationRejectedError,
    ThrowawayKey,
    is_delete_confirmed,
)
from rotator.structs import Frozen

_ENABLE_SECONDS = 10.0
"""Seconds that an enable may take, unless OpenRouter needs more for a disable."""

_REVOCATION_POLL_SECONDS = 3.0
"""Two keys are polled for about a minute, and OpenRouter limits ``GET /key`` for each minute."""

_TOLERANCE_SECONDS = 1.0
_MAX_POLL_GAP_SECONDS = 5.0
_MAX_PROPAGATION_SECONDS = 120.0
"""Seconds after which the test stops waiting, whatever OpenRouter has announced."""

_LAST_USED_TIMEOUT_SECONDS = 300.0
_BRIEF_LAST_USED_TIMEOUT_SECONDS = 60.0
"""Longer than the 30 to 40 seconds after which OpenRouter has been seen to show spending."""

_MODEL_CALL_INTERVAL_SECONDS = 60.0
_MODEL_RETRY_SECONDS = 5.0
_FREE_REQUEST_TOKENS = 16
"""According to OpenRouter's SDK, some providers reject a lower `max_tokens`."""


class _PropagatingChange(Frozen):
    """A change that ``GET /key`` should soon reflect.

    Attributes:
        at: when OpenRouter confirmed it, on the monotonic clock.
        announced_seconds: the `propagation_seconds` that apply, if any.
    """

    check: SelftestCheck
    key: ThrowawayKey
    at: float
    announced_seconds: float | None

    def evaluate(self, response: ProbeResponse, elapsed: float) -> AssumptionResult | None:
        """Return the result after a lookup that began at `elapsed`, or None to keep polling."""
        enabling = self.check is SelftestCheck.ENABLE_PROPAGATION
        allowed = self.announced_seconds
        if allowed is None:
            allowed = ASSUMED_PROPAGATION_SECONDS
        announced = "none" if self.announced_seconds is None else f"{self.announced_seconds:g}"
        timing = f"after {elapsed:.0f} s (propagation_seconds: {announced})"
        if enabling:
            allowed = max(allowed, _ENABLE_SECONDS)
        if not response.ok and response.status != HTTPStatus.UNAUTHORIZED:
            return self.check.failed(f"GET /key returned {response.summary}, not 200 or 401")
        state = "accepted" if response.ok else "rejected"
        if response.ok == enabling:
            # Retries or a very slow write rate can delay the lookup so much that it proves nothing.
            if elapsed > allowed + _MAX_POLL_GAP_SECONDS:
                return self.check.skipped(f"polled too late: the key was {state} {timing}")
            return self.check.passed(f"the key was {state} {timing}")
        if elapsed > allowed + _TOLERANCE_SECONDS:
            return self.check.failed(f"the key was still {state} {timing}")
        if elapsed > _MAX_PROPAGATION_SECONDS:
            return self.check.skipped(f"stopped waiting: the key was still {state} {timing}")
        return None


def check_propagation(run: SelftestRun) -> Iterator[AssumptionResult]:
    """A disable, a delete and an enable take effect within the time that OpenRouter announces.

    This deletes a spare key (`run.deleted`), and disables and re-enables the primary key.

    Yields one result for each. All are skipped if ``GET /key`` did not accept the primary key. If
    the disabled key is still accepted, the enable is skipped and the primary key stays disabled.
    """
    primary = run.require_primary()
    if not run.primary_accepted:
        raise NotApplicableError("needs GET /key, and key_lookup did not pass")
    spare = run.spare or run.keys.create(NewKeySpec("delete", MAX_LIMIT_DOLLARS))
    # Both keys have been used before the change, as a leaked key has: OpenRouter may cache them.
    for key in (spare, primary):
        response, _ = wait_until_accepted(run, key)
        if not response.ok:
            raise InconclusiveError(f"GET /key with a test key returned {response.summary}")
    # The two changes propagate concurrently, which halves the wait.
    deleted = _start_propagation_timer(
        run, SelftestCheck.DELETE_PROPAGATION, spare, run.keys.delete(spare)
    )
    run.deleted = spare
    results: dict[SelftestCheck, AssumptionResult] = {}
    _poll_changes(run, [deleted], results)
    response = run.keys.update(primary, {"disabled": True})
    disabled = _start_propagation_timer(run, SelftestCheck.DISABLE_PROPAGATION, primary, response)
    for _ in run.calls.polls(float("inf"), interval=_REVOCATION_POLL_SECONDS):
        if _poll_changes(run, [disabled, deleted], results):
            break
    yield from (results[disabled.check], results[deleted.check])
    if run.look_up_by_secret(primary.secret).ok:
        raise NotApplicableError("needs a disabled key that is rejected")
    response = run.keys.update(primary, {"disabled": False, "limit": MAX_LIMIT_DOLLARS})
    enabled = _start_propagation_timer(
        run, SelftestCheck.ENABLE_PROPAGATION, primary, response, disabled.announced_seconds
    )
    for _ in run.calls.polls(float("inf")):
        if _poll_changes(run, [enabled], results):
            break
    yield results[enabled.check]


def _start_propagation_timer(
    run: SelftestRun,
    check: SelftestCheck,
    key: ThrowawayKey,
    response: ProbeResponse,
    default_seconds: float | None = None,
) -> _PropagatingChange:
    """Return a record of the change that `response` confirms, timed from now.

    Args:
        default_seconds: the propagation time to assume if the response announces none.

    Raises:
        InconclusiveError: the change failed.
    """
    if not response.ok:
        raise InconclusiveError(f"a test key could not be changed: {response.summary}")
    announced = parse_non_negative_number((response.body or {}).get("propagation_seconds"))
    now = run.calls.clock.monotonic()
    return _PropagatingChange(check, key, now, default_seconds if announced is None else announced)


def _poll_changes(
    run: SelftestRun,
    changes: list[_PropagatingChange],
    results: dict[SelftestCheck, AssumptionResult],
) -> bool:
    """Look up each key whose change has no result yet. Returns whether all have one now.

    Each new result is added to `results`.
    """
    for change in changes:
        if change.check not in results:
            elapsed = run.calls.clock.monotonic() - change.at
            if result := change.evaluate(run.look_up_by_secret(change.key.secret), elapsed):
                results[change.check] = result
    return all(change.check in results for change in changes)


def check_deleted_key_not_found(run: SelftestRun) -> Iterator[AssumptionResult]:
    """Yield a passed result if reading a deleted key gives 404, else a failed one.

    If no earlier check has deleted a test key, this one does.

    This polls for up to `VISIBILITY_TIMEOUT_SECONDS`. A 404 also removes the key from the cleanup.
    """
    check, key = SelftestCheck.DELETED_KEY_NOT_FOUND, run.deleted
    if key is None:
        key = run.spare or run.require_primary()
        if not is_delete_confirmed(response := run.keys.delete(key)):
            raise InconclusiveError(f"a test key could not be deleted: {response.summary}")
    for _ in run.calls.polls(VISIBILITY_TIMEOUT_SECONDS, interval=2.0):
        response = run.get_key(key.hash)
        if response.status == HTTPStatus.NOT_FOUND:
            run.keys.forget(key)
            yield check.passed("reading a deleted key gives 404")
            return
    yield check.failed(
        f"{VISIBILITY_TIMEOUT_SECONDS:.0f} s after its deletion, reading a key gave {response.summary}"
    )


def check_last_used_at(run: SelftestRun) -> Iterator[AssumptionResult]:
    """Yield a passed result if free requests set `last_used_at` and later advance it.

    With `--free-model`, this takes up to ten minutes. Otherwise it takes up to three, which is too
    short to refute the assumption, so every failure only skips the check.
    """
    if run.options.free_model is not None:
        yield _test_last_used_at(run, run.options.free_model, _LAST_USED_TIMEOUT_SECONDS)
        return
    timeout = run.probe.timeout
    # A request that starts just before the deadline must also end within the three minutes.
    run.probe.timeout = min(timeout, 25.0)
    run.calls.deadline = run.calls.clock.monotonic() + 150.0
    try:
        result = _test_last_used_at(run, FREE_ROUTER, _BRIEF_LAST_USED_TIMEOUT_SECONDS)
    except (InconclusiveError, KeyCreationRejectedError) as error:
        result = SelftestCheck.LAST_USED_AT.skipped(str(error))
    finally:
        run.probe.timeout = timeout
        run.calls.deadline = inf
    yield result if result.verdict is SelftestVerdict.PASS else result.check.skipped(result.detail)


def _test_last_used_at(run: SelftestRun, model: str, seconds: float) -> AssumptionResult:
    """Create a test key, and wait up to `seconds` for each of two changes of its `last_used_at`."""
    check = SelftestCheck.LAST_USED_AT
    run.require_primary()
    # A key of its own, because an earlier GET /key could move the field late.
    key = run.keys.create(NewKeySpec("usage", MAX_LIMIT_DOLLARS))
    previous, lags = key.stored.get("last_used_at"), list[str]()
    for verb in ("was not set", "did not move again"):
        run.calls.sleep(2.0 if lags else 0.0)  # the field may have whole seconds only
        moved = _use_until_recorded(run, key, model, previous, seconds)
        if moved is None:
            return check.failed(f"last_used_at {verb} in {seconds:.0f} s of use")
        previous, lag = moved
        lags.append(f"{lag:.0f} s")
    return check.passed(f"last_used_at followed free requests after {' and '.join(lags)}")


def _use_until_recorded(
    run: SelftestRun, key: ThrowawayKey, model: str, previous: object, seconds: float
) -> tuple[object, float] | None:
    """Use a key once a minute until `last_used_at` changes. Returns the new value and the delay.

    Returns None if the field is still `previous` after `seconds`.

    A failed model call or key read raises `InconclusiveError`.
    """
    # The wait begins after the first response, so that a slow model does not shorten it.
    _call_free_model(run, key, model)
    next_call = _MODEL_CALL_INTERVAL_SECONDS
    for elapsed in run.calls.polls(seconds, interval=10.0):
        if next_call <= elapsed < seconds:
            next_call += _MODEL_CALL_INTERVAL_SECONDS
            _call_free_model(run, key, model)
        current = run.get_key(key.hash)
        if not current.ok:
            raise InconclusiveError(f"a test key could not be read: {current.summary}")
        if (value := current.data.get("last_used_at")) not in (None, previous):
            return value, elapsed
    return None


def _call_free_model(run: SelftestRun, key: ThrowawayKey, model: str) -> None:
    """Request a completion, with one retry after a 429. A failure raises `InconclusiveError`."""
    # Bypass `calls`, because a busy model's 429 is not a rate limit of the account.
    response = run.probe.complete(key.secret, model, _FREE_REQUEST_TOKENS)
    delay = response.retry_after or _MODEL_RETRY_SECONDS
    if response.status == HTTPStatus.TOO_MANY_REQUESTS and delay <= _MODEL_CALL_INTERVAL_SECONDS:
        run.calls.sleep(delay)
        response = run.probe.complete(key.secret, model, _FREE_REQUEST_TOKENS)
    if not response.ok or "choices" not in (response.body or {}):
        raise InconclusiveError(f"the model call failed: {response.summary}")
