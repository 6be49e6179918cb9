"""Decides whether an application is down. Every channel only presents the result.

An outage affects neither a target's state nor any plan. The account's credits and rotator's own
health are decided elsewhere, because they belong to no target.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import Enum

from rotator.core.formatting import format_exact_money, format_money
from rotator.core.ledger.model import LimitWarning
from rotator.core.model.actions import Finding
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason, TargetState
from rotator.core.rules.delivery_retries import describe_failure_after_revocation
from rotator.core.spending.thresholds import (
    NEARLY_SPENT_EFFECT,
    advise_higher_limit,
    check_nearly_spent,
    compute_budget_usage,
    describe_stop,
    format_stop_end,
    get_current_warning,
)

_EARLY_STOP_SHARE = 0.05
"""Less than this share of the limit must be left too, or a limit of $2 would page at its half."""


class OutageKind(Enum):
    """Why an application is down. The value names the outage in every channel."""

    NO_USABLE_KEY = "no usable key"
    LIMIT_SPENT = "the limit is spent"
    LIMIT_ALMOST_SPENT = "the limit is almost spent"
    DELIVERY_FAILED = "the delivery failed after a revocation"


@dataclass(frozen=True, slots=True)
class TargetOutage:
    """One reason to page for an application.

    Attributes:
        text: the cause and the remedy, or "" if the alert of a finding or a limit has them.
        key: the hash of the affected key, or None.
    """

    kind: OutageKind
    reason: Reason
    text: str = ""
    key: str | None = None


def list_outages(snapshot: Snapshot, findings: Iterable[Finding]) -> tuple[TargetOutage, ...]:
    """Return why an application's requests fail. A customer has no outages."""
    target = snapshot.target
    if target.is_customer or not target.is_configured:
        return ()
    outages = [
        TargetOutage(OutageKind.NO_USABLE_KEY, finding.reason, key=finding.key)
        for finding in findings
        if leaves_no_usable_key(finding)
    ]
    if snapshot.observed_ledger.ledger is None:
        return tuple(outages)
    outages += _check_spent_limit(snapshot)
    if text := describe_failure_after_revocation(snapshot):
        outages.append(TargetOutage(OutageKind.DELIVERY_FAILED, Reason.HOOK_FAILED, text))
    return (*outages, *_check_almost_spent_limit(snapshot))


def leaves_no_usable_key(finding: Finding) -> bool:
    return finding.state is TargetState.REFUSED or finding.reason is Reason.TOO_MANY_DEAD


def _find_urgent_warning(snapshot: Snapshot) -> LimitWarning | None:
    """Return the current warning about the limit, unless `notify_at` exempts the target."""
    return get_current_warning(snapshot) if 100 in snapshot.target.key.notify_at else None


def _check_spent_limit(snapshot: Snapshot) -> Iterator[TargetOutage]:
    warning = _find_urgent_warning(snapshot)
    if warning is None or warning.share < 100:
        return
    # Only a lifetime limit of $0 can be a remainder. Any other is meant to allow only free models.
    is_intended = warning.limit == 0 and warning.reset is not None
    if not is_intended and describe_stop(snapshot):
        yield TargetOutage(OutageKind.LIMIT_SPENT, Reason.LIMIT_SPENT)


def _check_almost_spent_limit(snapshot: Snapshot) -> Iterator[TargetOutage]:
    """Find an application that may never reach 100%, because its requests already fail."""
    warning = _find_urgent_warning(snapshot)
    if warning is None or not 90 <= warning.share < 100 or check_nearly_spent(snapshot) is None:
        return
    usage = compute_budget_usage(snapshot)
    limit = usage.limit or 0.0
    if usage.remaining < limit * _EARLY_STOP_SHARE:
        text = (
            f"has only {format_money(usage.remaining)} of {format_exact_money(limit)} left. "
            f"{NEARLY_SPENT_EFFECT}, so its requests can fail {format_stop_end(snapshot)}. "
            f"{advise_higher_limit(snapshot)}"
        )
        yield TargetOutage(OutageKind.LIMIT_ALMOST_SPENT, Reason.LIMIT_NEAR, text)
