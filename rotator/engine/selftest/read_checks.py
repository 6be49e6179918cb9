"""The checks of the reads that rotator makes besides those of keys.

Each read runs the code that a rotation runs, so a response passes only if a rotation accepts it. A
missing permission or feature skips a check, because rotator supports such an account.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from http import HTTPStatus
from typing import TypeVar

from rotator.core.keys.attachments import AttachmentKind
from rotator.core.keys.guardrail_policies import find_policy_types_in_use
from rotator.core.selftest import AssumptionResult, SelftestCheck
from rotator.engine.selftest.probe import AccountReader, ProbeResponse
from rotator.engine.selftest.state import NotApplicableError, SelftestRun

T = TypeVar("T")

_TIMEOUT_SECONDS = 60.0
_UNAVAILABLE_STATUSES = (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND)


class ReadRejectedError(Exception):
    """OpenRouter's response to a read would also fail in a rotation or in another command."""


def check_guardrail_listing(run: SelftestRun) -> Iterator[AssumptionResult]:
    """Yield a passed result if the guardrails of all keys can be listed."""
    kind = AttachmentKind.GUARDRAIL
    _read(run, lambda reader: reader.attached(kind, run.workspace, _TIMEOUT_SECONDS))
    yield SelftestCheck.GUARDRAIL_LISTING.passed("the keys' guardrails can be listed")


def check_byok_allowlists(run: SelftestRun) -> Iterator[AssumptionResult]:
    """Yield a passed result if the allowlists of BYOK credentials can be read."""
    yield _check_allowlists(run, SelftestCheck.BYOK_ALLOWLISTS, AttachmentKind.PROVIDER_KEY)


def check_log_allowlists(run: SelftestRun) -> Iterator[AssumptionResult]:
    """Yield a passed result if the allowlists of log destinations can be read."""
    yield _check_allowlists(run, SelftestCheck.LOG_ALLOWLISTS, AttachmentKind.LOG_DESTINATION)


def _check_allowlists(
    run: SelftestRun, check: SelftestCheck, kind: AttachmentKind
) -> AssumptionResult:
    """List the allowlists of one kind, and read one of them, as a rotation does before a write."""
    by_key = _read(run, lambda reader: reader.attached(kind, run.workspace, _TIMEOUT_SECONDS))
    allowlists = frozenset().union(*by_key.values())
    if not allowlists:
        return check.passed("the listing works, and has no allowlist to read")
    # A rotation that has found a key on an allowlist cannot proceed without this read.
    allowlist = min(allowlists)
    _read(run, lambda reader: reader.read_allowlist(allowlist, _TIMEOUT_SECONDS), optional=False)
    return check.passed("the allowlists can be listed and read")


def check_policies(run: SelftestRun) -> Iterator[AssumptionResult]:
    """Yield a result for the listing of guardrail policies, and one for a test key's policies."""
    key = run.require_primary()  # the listing needs its workspace
    summaries = _read(run, lambda reader: reader.list_policies(run.workspace, _TIMEOUT_SECONDS))
    yield SelftestCheck.POLICY_LISTING.passed(
        "guardrail policies can be listed" if summaries else "the workspace has no policies"
    )
    check = SelftestCheck.POLICY_ASSIGNMENT
    # A rotation tolerates a rejected read of a type that is only assumed to be in use.
    kinds = find_policy_types_in_use(summary for summary in summaries if not summary.is_assumed)

    def read_assignment(kind: AttachmentKind, reader: AccountReader) -> None:
        reader.policy_assignment(key.hash, kind, run.workspace, _TIMEOUT_SECONDS)

    try:
        for kind in sorted(kinds or {AttachmentKind.BUDGET_POLICY}):
            _read(run, partial(read_assignment, kind))
    except ReadRejectedError as error:
        if kinds:
            raise
        yield check.skipped(f"no rotation needs this read until a key has a policy: {error}")
    else:
        yield check.passed("a key's policies can be read")


def check_workspace_listing(run: SelftestRun) -> Iterator[AssumptionResult]:
    """Yield a passed result if the account's workspaces can be listed."""
    _read(run, lambda reader: reader.list_workspaces())
    yield SelftestCheck.WORKSPACE_LISTING.passed("the workspaces can be listed")


def check_credits(run: SelftestRun) -> Iterator[AssumptionResult]:
    """Yield a passed result if the account's credits can be read."""
    _read(run, lambda reader: reader.credit())
    yield SelftestCheck.CREDITS.passed("the account's credits can be read")


def _read(run: SelftestRun, read: Callable[[AccountReader], T], *, optional: bool = True) -> T:
    """Run a read with the run's retries, and return its result.

    Raises:
        NotApplicableError: an `optional` read needs a permission or feature that is missing.
        ReadRejectedError: the request was rejected otherwise, or the response is malformed.
        InconclusiveError: no attempt had a conclusive response.
    """
    results: list[T] = []

    def attempt() -> ProbeResponse:
        return run.probe.read_account(lambda reader: results.append(read(reader)))

    response = run.calls.read(attempt)
    if response.ok:
        return results[-1]
    if optional and response.documented_error and response.status in _UNAVAILABLE_STATUSES:
        raise NotApplicableError(f"not available to this management key: {response.summary}")
    raise ReadRejectedError(response.summary)
