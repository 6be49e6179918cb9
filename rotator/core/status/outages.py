"""Decides whether an application is down. Every channel only presents the result.

An outage affects neither a target's state nor any plan. The account's credits and rotator's own
health are decided elsewhere, because they belong to no target.
"""

from collections.abc import Collection, Iterable, Iterator
from datetime import timedelta
from enum import Enum

from rotator.core.formatting import format_exact_money, format_money
from rotator.core.keys.model import IssuedKey
from rotator.core.ledger.model import LimitWarning
from rotator.core.model.actions import Finding
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason, TargetState
from rotator.core.rules.delivery_retries import describe_failure_after_revocation
from rotator.core.rules.spending_readings import MAX_BILLING_DELAY
from rotator.core.rules.switching.losses import Need, list_lost_keys
from rotator.core.spending.budget_usage import check_nearly_spent, compute_budget_usage
from rotator.core.spending.limit_warnings import get_current_warning
from rotator.core.spending.reached_limits import advise_higher_limit, describe_stop, format_stop_end
from rotator.core.spending.thresholds import NEARLY_SPENT_EFFECT, NEARLY_SPENT_USD
from rotator.core.target import AccessState
from rotator.structs import Frozen

_EARLY_STOP_SHARE = 0.05
"""Less than this share of the limit must be left too, or a limit of $2 would page at its half."""

_OVERWRITE_REPORTED_FOR = timedelta(days=1)
"""The value may be another account's working key, so afterwards only its finding remains."""


class OutageKind(Enum):
    """Why an application is down. The value names the outage in every channel."""

    NO_USABLE_KEY = "no usable key"
    LIMIT_SPENT = "the limit is spent"
    BUDGET_SPENT = "a budget is spent"
    LIMIT_ALMOST_SPENT = "the limit is almost spent"
    DELIVERY_FAILED = "the delivery failed after a revocation"
    KEY_OVERWRITTEN = "the key was overwritten"
    OLD_KEY_INVALID = "the old key in use no longer works"


class TargetOutage(Frozen):
    """One reason to page for an application.

    Attributes:
        text: the cause and the remedy, or "" if the alert of a finding or a limit has them.
        key: the hash of the affected key, or None.
    """

    kind: OutageKind
    reason: Reason
    text: str = ""
    key: str | None = None

    @property
    def sentence(self) -> str:
        """The sentence that names the outage in every view."""
        return f"Outage: {self.kind.value}."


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
    # These are inferred, so they would only page again for an outage that is known.
    if not outages and _is_in_service(snapshot):
        outages += (*_check_overwritten_key(snapshot), *_check_needed_old_keys(snapshot))
    return (*outages, *_check_almost_spent_limit(snapshot))


def describe_paused_lost_keys(
    snapshot: Snapshot, outages: Collection[TargetOutage]
) -> dict[str, str]:
    """Return a warning by hash for each lost key whose last use is too long ago for an outage."""
    if outages or snapshot.observed_ledger.ledger is None or not _is_in_service(snapshot):
        return {}
    return {
        entry.hash: f"{loss}. It was still used on {entry.last_used_at:%Y-%m-%d at %H:%M} UTC. "
        "Check that the application has loaded its new key, because its requests fail otherwise."
        for entry, loss in list_lost_keys(snapshot, Need.PAUSED)
    }


def _is_in_service(snapshot: Snapshot) -> bool:
    """Return whether this configuration expects the target's keys to work."""
    is_active = snapshot.access is AccessState.ACTIVE and snapshot.ledger.deactivation is None
    return is_active and snapshot.target.is_configured


def leaves_no_usable_key(finding: Finding) -> bool:
    return finding.state is TargetState.REFUSED or finding.reason is Reason.TOO_MANY_DEAD


def _find_urgent_warning(snapshot: Snapshot) -> LimitWarning | None:
    """Return the current warning about the limit, unless `notify_at` exempts the target."""
    return get_current_warning(snapshot) if snapshot.target.key.is_spent_limit_outage else None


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
    # OpenRouter checks a request against the key's own remainder, which is larger after a rotation.
    remainders = (key.limit_remaining for key in _list_keys_in_use(snapshot))
    if not any(left is not None and left < NEARLY_SPENT_USD for left in remainders):
        return
    usage = compute_budget_usage(snapshot)
    limit = usage.limit or 0.0
    if usage.remaining < limit * _EARLY_STOP_SHARE:
        text = (
            f"The target has only {format_money(usage.remaining)} of {format_exact_money(limit)} left, "
            f"so its requests can fail {format_stop_end(snapshot)}. "
            f"{advise_higher_limit(snapshot)} {NEARLY_SPENT_EFFECT}."
        )
        yield TargetOutage(OutageKind.LIMIT_ALMOST_SPENT, Reason.LIMIT_NEAR, text)


def _list_keys_in_use(snapshot: Snapshot) -> Iterator[IssuedKey]:
    """Yield the observed served key, and the old keys that were used after their replacement."""
    served = snapshot.find_served_key()
    assert served is not None
    yield served
    for entry in snapshot.ledger.retiring:
        key = snapshot.find_key(entry.hash) if snapshot.is_key_valid(entry.hash) else None
        if key and key.last_used_at and key.last_used_at > entry.since + MAX_BILLING_DELAY:
            yield key


def _check_overwritten_key(snapshot: Snapshot) -> Iterator[TargetOutage]:
    """Find a foreign value, such as a placeholder, in a field that had a key."""
    ledger = snapshot.ledger
    foreign = ledger.foreign
    # A list of keys may work, and rotator delivers no foreign value to files or push hooks.
    if foreign is None or foreign.several or snapshot.delivers_key:
        return
    previous = ledger.find_last_retired_key()
    had_key = previous is not None and previous.secret == ledger.secret
    if had_key and snapshot.now - foreign.since < _OVERWRITE_REPORTED_FOR:
        text = (
            f"The key in {ledger.secret} was overwritten with a value that is no API key of this "
            "account, so the application's requests are probably rejected. Unless that value is "
            f"intended, run `rotator rotate {snapshot.target.name} --overwrite-foreign`, and make "
            "the application load its new key, for example with a restart. If the application has "
            f"moved to another provider, run `rotator remove {snapshot.target.name}` instead."
        )
        yield TargetOutage(OutageKind.KEY_OVERWRITTEN, Reason.FOREIGN_VALUE, text)


def _check_needed_old_keys(snapshot: Snapshot) -> Iterator[TargetOutage]:
    """Find the old keys that stopped working before the application had switched."""
    for entry, loss in list_lost_keys(snapshot, Need.ACTIVE, Need.LATE):
        text = (
            f"{loss} while it was in use, and no newer key has spent anything, so the "
            "application's requests are probably rejected. Make the application load its new key, "
            "for example with a restart. Only the new key's spending proves the fix, so try a "
            "request if the application is idle."
        )
        yield TargetOutage(OutageKind.OLD_KEY_INVALID, Reason.NOT_SWITCHED, text, entry.hash)
