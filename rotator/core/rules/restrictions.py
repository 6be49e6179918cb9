"""The rule that a replacement has its predecessor's restrictions, for those that are not copied.

A routine rotation is held. Any other replacement proceeds, and the target then needs attention.
`rotator release` ends both conditions.
"""

from datetime import timedelta

from rotator.core.keys.restrictions import ATTRIBUTION_RESTRICTIONS, describe_restrictions
from rotator.core.ledger.model import Ledger
from rotator.core.ledger.restriction_notes import (
    get_blocking_restrictions,
    get_missing_restrictions,
)
from rotator.core.model.actions import Finding
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import SCHEDULED_REASONS, Reason
from rotator.core.rules.desired_state import is_compromised

_MIN_EXPIRY_MARGIN = timedelta(days=1)
"""The least time before its expiry at which a key is replaced even without a rejected field."""

_RECOVERY_PERIOD = timedelta(days=1)
"""For how long after `rotator adopt --all` a new ledger may stand for one that was lost."""


def may_have_lost_predecessor(snapshot: Snapshot) -> bool:
    """Return whether a key listing may reveal an earlier key to a command that sees none.

    Customers are left out, because an import would list the account's keys for each of them.
    """
    adopted_until = snapshot.identity.adopted_until
    request = snapshot.request
    if adopted_until is None or request is None or request.compromised or snapshot.target.group:
        return False
    return snapshot.ledger.first_seen - adopted_until < _RECOVERY_PERIOD


def is_routine_rotation(snapshot: Snapshot, reason: Reason) -> bool:
    """Return whether a rotation can wait, because it replaces a key that works and has not leaked."""
    served = snapshot.ledger.served
    if reason not in (Reason.REQUESTED, Reason.DEFERRED) or served is None:
        return reason in SCHEDULED_REASONS
    # A request has this reason even if the served key is rejected. A key that was not looked up yet
    # holds nothing, because the planner looks it up and asks again before it rotates.
    return snapshot.is_key_valid(served.hash) and not is_compromised(snapshot, served.hash)


def can_wait_for_optional_fields(snapshot: Snapshot, reason: Reason) -> bool:
    """Return whether a rotation should fail rather than create a key without a rejected field.

    It should while the application has a key that works, has not leaked, and will outlast a grace
    period. That is the served key, or the key that `rotator add --replaces` named.
    """
    if is_routine_rotation(snapshot, reason):
        return True
    ledger = snapshot.ledger
    named = (key for key in ledger.retiring if key.is_named_by_operator)
    key = ledger.served or next(named, None)
    if key is None or not snapshot.is_key_valid(key.hash) or is_compromised(snapshot, key.hash):
        return False
    margin = max(snapshot.target.policy.grace, _MIN_EXPIRY_MARGIN)
    return key.expires_at is None or key.expires_at - snapshot.now > margin


def check_blocking_restrictions(ledger: Ledger, name: str) -> Finding | None:
    """Return a finding if the served key has a restriction that a new key would lack."""
    if ledger.served is None or not (blocking := get_blocking_restrictions(ledger)):
        return None
    detail = (
        f"It has {describe_restrictions(blocking)}. In OpenRouter's console, assign the key a "
        f"policy of its own instead, then run `rotator release {name}`. Or create the next "
        "key there yourself, opt it out, and write it to the target's secret."
    )
    return Finding(Reason.NOT_COPYABLE, detail, ledger.served.hash)


def check_missing_restrictions(ledger: Ledger, name: str) -> Finding | None:
    """Return a finding if a replacement may lack restrictions, unless the target is inactive."""
    missing = get_missing_restrictions(ledger)
    if not missing or ledger.served is None or ledger.is_suspended_or_ended():
        return None
    correction = "Correct the key in OpenRouter's console"
    if missing & ATTRIBUTION_RESTRICTIONS:
        correction = (
            "A key's creator and external user cannot be changed, so if they matter, create the "
            "next key yourself and write it to the target's secret"
        )
    detail = (
        f"Check whether it needs: {describe_restrictions(missing)}. {correction}, then run "
        f"`rotator release {name}`."
    )
    return Finding(Reason.RESTRICTIONS_MISSING, detail, ledger.served.hash)
