"""One self-test: all checks in order, and the cleanup whatever happens to them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from http import HTTPStatus
from typing import Protocol

from rotator.core.keys.model import MANAGEMENT
from rotator.core.selftest import Check, LeftoverKey, Options, Report, Result
from rotator.engine.selftest import account_checks, key_checks, timing_checks
from rotator.engine.selftest.calls import Calls, InconclusiveError
from rotator.engine.selftest.probe import Fields, Probe
from rotator.engine.selftest.state import NotApplicableError, Run
from rotator.engine.selftest.throwaway import RejectedError, ThrowawayKeys
from rotator.errors import Refused, Stopping, Transient, Unauthorised

Step = Callable[[Run], Iterator[Result]]

_STEPS: dict[Step, tuple[Check, ...]] = {
    account_checks.management_key_lookup: (Check.MANAGEMENT_KEY_LOOKUP,),
    account_checks.error_format: (Check.ERROR_FORMAT,),
    key_checks.first_key: (
        Check.CREATE_KEY,
        Check.PERMISSION_PROBE,
        Check.KEY_HASH,
        Check.NEW_KEY_VISIBLE,
        Check.KEY_LOOKUP,
    ),
    key_checks.long_name: (Check.LONG_NAME,),
    key_checks.limit_rounding: (Check.LIMIT_ROUNDING,),
    key_checks.partial_update: (Check.PARTIAL_UPDATE,),
    key_checks.zero_limit: (Check.ZERO_LIMIT, Check.ZERO_LIMIT_BLOCKS),
    key_checks.key_creator: (Check.KEY_CREATOR,),
    account_checks.listing: (Check.LISTING_ORDER, Check.LISTING_PAGE_SIZE),
    timing_checks.propagation: (
        Check.DISABLE_PROPAGATION,
        Check.DELETE_PROPAGATION,
        Check.ENABLE_PROPAGATION,
    ),
    timing_checks.deleted_key_not_found: (Check.DELETED_KEY_NOT_FOUND,),
    account_checks.other_workspace_key: (Check.OTHER_WORKSPACE_KEY,),
    timing_checks.last_used_at: (Check.LAST_USED_AT,),
    account_checks.rate_limits: (Check.RATE_LIMITS,),
}
"""Each step with the checks that it decides. Those that it yields no result for are skipped."""

_MAX_ERRORS = 3
"""Steps that may end in an error before the run gives up, so as not to wait out an outage."""


class Observer(Protocol):
    """Shows the progress of a run."""

    def result(self, result: Result) -> None:
        """Receive a result as soon as it is known."""
        ...

    def leftover_key(self, key: LeftoverKey) -> None:
        """Receive a key that could not be deleted, even if the run ends in an exception."""
        ...


def run_selftest(
    probe: Probe, calls: Calls, run_id: str, options: Options, observer: Observer
) -> Report:
    """Run all checks, and delete the test keys.

    Args:
        run_id: random hex digits that identify this run's keys.

    Raises:
        ServiceError: the keys cannot be listed, so nothing was created.
    """
    started_at, started = calls.clock.now(), calls.clock.monotonic()
    keys = ThrowawayKeys(probe, calls, run_id)
    results: dict[Check, Result] = {}
    interrupted = False

    def record(result: Result) -> None:
        if result.check not in results:
            results[result.check] = result
            observer.result(result)

    try:
        _run_steps(Run(probe, calls, keys, options, _existing_keys(probe, calls)), record)
    except Stopping:
        interrupted = True
    finally:
        leftover_keys = keys.clean_up()
        for key in leftover_keys:
            observer.leftover_key(key)
    reason = "interrupted" if interrupted else "not attempted after repeated errors"
    for check in Check:
        record(check.skipped(reason, error=True))
    return Report(
        started_at=started_at,
        seconds=calls.clock.monotonic() - started,
        results=tuple(results[check] for check in Check),
        writes=calls.writes,
        keys_created=keys.created,
        leftover_keys=leftover_keys,
        interrupted=interrupted,
        rate_limit_headers=calls.rate_limit_headers,
    )


def _run_steps(run: Run, record: Callable[[Result], None]) -> None:
    errors = 0
    for step, checks in _STEPS.items():
        if errors >= _MAX_ERRORS and step is not account_checks.rate_limits:
            continue
        try:
            for result in step(run):
                record(result)
        except (NotApplicableError, InconclusiveError, RejectedError) as error:
            is_error = not isinstance(error, NotApplicableError)
            errors += is_error
            for check in checks:
                record(check.skipped(str(error), error=is_error))


def _existing_keys(probe: Probe, calls: Calls) -> tuple[Fields, ...]:
    """List the keys. Without a listing, a key whose creation response is lost could not be found."""
    operation = "list keys"
    try:
        response = calls.read(probe.list_keys)
    except InconclusiveError as error:
        raise Transient("openrouter", operation, str(error)) from None
    if response.rows is not None:
        return response.rows
    if response.status == HTTPStatus.UNAUTHORIZED:
        advice = f"use a valid management key: {MANAGEMENT}"
        raise Unauthorised("openrouter", operation, f"{response.summary}\n{advice}")
    advice = (
        "use a management key that may list keys, and name its workspace with --workspace if that "
        "is not the default one"
        if response.documented_error
        else "check the base URL"
    )
    raise Refused("openrouter", operation, f"{response.summary}\n{advice}")
