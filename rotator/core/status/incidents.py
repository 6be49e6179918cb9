"""Recognizes the plans that are reported as incidents, because they can affect an application."""

import shlex

from rotator.core.formatting import format_configured_limit, short_hash
from rotator.core.ledger import edits
from rotator.core.ledger.model import Ledger, RetiringKey, ServedKey
from rotator.core.model.actions import (
    Finding,
    Plan,
    RollBackKey,
    RotateKey,
    SetKeyLimit,
    UpdateLedger,
)
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.rules.other_fields import had_only_keys
from rotator.core.spending.exemptions import EndExemptions
from rotator.core.spending.restored_limit import check_restored_limit
from rotator.core.target import AccessState, HookEvent, Target

_RECURRING_REMOVALS = 3
"""Not two, because an operator who restores the lost fields often removes the key a second time."""


def find_incident(snapshot: Snapshot, plan: Plan) -> Finding | None:
    """Return the incident to report once a plan's action has succeeded, or None.

    The finding's detail is the whole message. A key that rotator has stopped on purpose, as for a
    suspension, is no incident.
    """
    served = snapshot.served
    if snapshot.access is not AccessState.ACTIVE or not snapshot.target.is_configured:
        return None
    match plan.action:
        case SetKeyLimit():
            return check_restored_limit(snapshot, plan.action)
        case UpdateLedger(edits.RecordSecretDrift(served=ServedKey() as key)) if (
            plan.reason is Reason.PUT_BACK
        ):
            return _check_put_back(snapshot, key)
        case RotateKey() | RollBackKey() if served and _has_failed_unexpectedly(
            snapshot, plan.reason
        ):
            detail = (
                f"{plan.reason.meaning} rotator has replaced that key, {short_hash(served.hash)}. "
                f"{_advise_restart(snapshot)}"
            )
            return Finding(plan.reason, detail, served.hash)
        case RotateKey() if served is None:
            return _check_missing_key(snapshot)
        case UpdateLedger(EndExemptions(keys)) if any(map(snapshot.is_key_valid, keys)):
            return Finding(plan.reason, _describe_exemption_end(snapshot))
    return None


def _describe_exemption_end(snapshot: Snapshot) -> str:
    limit = format_configured_limit(snapshot.target.key)
    if snapshot.target.is_customer:
        return (
            f"The adopted key is no longer exempt from the customer's limit of {limit}. If the "
            "customer needs more, change the plan or the limit with `rotator customer set`."
        )
    return (
        f"The adopted key is no longer exempt from the limit of {limit}. If the application "
        "needs more, raise the limit with `rotator add --limit`."
    )


def _advise_restart(snapshot: Snapshot) -> str:
    """Return which applications an operator must restart after an invalid key was served."""
    if any(not hook.is_push for hook in snapshot.select_hooks(HookEvent.PUBLISHED)):
        return "An application that the target's hooks do not restart may still use that key."
    return f"Restart any application that still uses that key.{snapshot.settings.store_kind.restart_note}"


def _check_put_back(snapshot: Snapshot, key: ServedKey) -> Finding | None:
    """Return the incident for an old key that was written back, unless it only refilled the field."""
    target = snapshot.target
    if key.delete_claimed or (key.compromised and key.disable_claimed):
        detail = (
            f"The old key {short_hash(key.hash)}, which rotator had disabled or deleted, was written "
            f"back into {target.secret}. Correct the deployment that wrote it. {_advise_restart(snapshot)}"
        )
    elif snapshot.served is not None:
        # If the key does not work, the next plan finds that out, and reports it with its own advice.
        detail = (
            f"The old key {short_hash(key.hash)} was written back into {target.secret}, which undid "
            f"the rotation to {short_hash(snapshot.served.hash)}. If that was not intended, correct "
            f"the deployment that wrote it, and then run `rotator rotate {target.name}`."
        )
        if (entry := snapshot.ledger.find_retiring_key(key.hash)) and entry.disabled_at:
            detail += " The key was disabled, so requests may have been rejected for a moment."
    else:
        return None
    return Finding(Reason.PUT_BACK, detail, key.hash)


def _check_missing_key(snapshot: Snapshot) -> Finding | None:
    """Return the incident for a rotation into an empty field, unless it only creates a first key."""
    secret = snapshot.target.secret
    version = snapshot.secret.version
    restart_advice = "Restart any application that started without a key."
    if snapshot.select_hooks(HookEvent.PUBLISHED):
        restart_advice = (
            "The target's hooks have already run, so run "
            f"`rotator deliver {snapshot.target.name}` afterwards. {restart_advice}"
        )
    advice = snapshot.settings.store_kind.undelete_advice
    removed = _find_removed_key(snapshot.observed_ledger.ledger)
    if removed is not None and _count_removed_keys(snapshot.ledger) >= _RECURRING_REMOVALS:
        # A version or a count would change `Incident.alert_name`, and notify at every removal.
        detail = (
            f"The key keeps being removed from {secret}. rotator creates a new key each time. If "
            "a deployment writes the whole secret, use a separate secret for the key. Restore any "
            f"other fields that are missing. {restart_advice}"
        )
    elif version and not snapshot.secret.live and advice:
        steps = advice.format(version=version, path=shlex.quote(secret.path))
        loss = "Any other fields are missing. Restore them before you restart an application:"
        if removed is not None and had_only_keys(snapshot):
            loss = "The deleted version had only keys. Only if one of them belongs to no target,"
        detail = (
            f"Version {version} of {secret.path} was deleted, so rotator has written a version with "
            f"only a new key. {loss} {steps}. {restart_advice}"
        )
    elif removed is not None:
        detail = (
            f"The key was removed from {secret}, so rotator has created a new key. Any other "
            f"fields may be missing too. To restore them, {_advise_restoration(snapshot)}. "
            f"{restart_advice}"
        )
    else:
        return None
    if removed is not None and _was_disabled_by_operator(snapshot, removed):
        detail += f" {_describe_ended_stop(snapshot.target)}"
    return Finding(Reason.WITHDRAWN, detail)


def _count_removed_keys(ledger: Ledger) -> int:
    """Return how many keys were removed from the secret, and await their disabling."""
    return sum(key.why is Reason.WITHDRAWN and key.is_awaiting_disable for key in ledger.retiring)


def _was_disabled_by_operator(snapshot: Snapshot, entry: RetiringKey) -> bool:
    key = snapshot.find_key(entry.hash)
    return key is not None and key.disabled and not entry.has_removal_claim


def _describe_ended_stop(target: Target) -> str:
    """Return that a disabled key's replacement can spend, and how to stop it despite removals."""
    step = f"run `rotator hold {target.name} --why REASON`, and then disable the new key in the console"
    if target.is_customer:
        step = f"run `rotator customer suspend {target.name}`"
    return (
        "The removed key had been disabled, which stopped the spending. The new key works, so "
        f"that stop has ended. To stop the spending again, {step}."
    )


def _advise_restoration(snapshot: Snapshot) -> str:
    """Return how to restore the fields that a write may have dropped together with the key."""
    advice = snapshot.settings.store_kind.overwrite_advice
    removed = snapshot.ledger.find_last_retired_key()
    version = (snapshot.ledger.empty_version or 1) - 1
    if advice and version and removed is not None and not removed.secret_recreated:
        path = shlex.quote(snapshot.target.secret.path)
        return advice.format(version=version, path=path)
    return "copy them from their source or a backup into the secret, and keep the new key"


def _has_failed_unexpectedly(snapshot: Snapshot, reason: Reason) -> bool:
    """Return whether the served key is replaced because it is invalid, and not by rotator's doing."""
    is_disabled_here = reason is Reason.DISABLED and not snapshot.sibling_ledgers
    is_invalid = is_disabled_here or reason in (Reason.GONE, Reason.EXPIRED)
    return is_invalid and not snapshot.serves_removed_key()


def _find_removed_key(ledger: Ledger | None) -> RetiringKey | None:
    """Return the served key that another writer removed, or None.

    Only such a removal sets `Ledger.empty_version`.
    """
    if ledger is None or ledger.empty_version is None:
        return None
    last_retired = ledger.find_last_retired_key()
    return last_retired if last_retired and last_retired.why is Reason.WITHDRAWN else None
