"""Switch off the keys of a paused target, and remove the field of one that has ended."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from rotator.core.keys.marker import parse_marker
from rotator.core.ledger import edits
from rotator.core.ledger.model import ClaimKind
from rotator.core.model.actions import DeactivateKey, WithdrawField
from rotator.core.model.snapshot import ObservedValue
from rotator.core.reasons import Reason
from rotator.core.target import Target
from rotator.engine.actions.attempt import ActionAttempt, ActionFailedError, acquire_write_permit
from rotator.engine.actions.retire import abort_on_conflicting_claim
from rotator.engine.context import Context
from rotator.engine.observation.key_listing import list_account_keys
from rotator.engine.observation.observe import find_unmanaged_refs
from rotator.engine.observation.peer_ledgers import observe_stale_peers
from rotator.engine.rate_limiter import WritePriority
from rotator.engine.storage.audit import run_audited
from rotator.engine.storage.propagation import record_propagation
from rotator.errors import CheckAndSetConflictError
from rotator.events import KeyDisable, Phase, SecretWithdraw
from rotator.wait_budget import EMERGENCY_WAIT_SECONDS


def deactivate_key(attempt: ActionAttempt, change: DeactivateKey) -> None:
    """Disable a key of a paused target, served or not, unless another target serves it.

    As in an emergency, other targets that cannot be read in time stop nothing.

    Raises:
        ChangeFailed: another target serves the key, or goes back to it; or OpenRouter refused (the claim
            ends), or the answer was lost (it must expire).
    """
    key, name = change.claim.key, attempt.snapshot.target.name
    assert key is not None  # the plan names one
    observe_stale_peers(attempt.context, name, EMERGENCY_WAIT_SECONDS)
    known = next(each for each in attempt.snapshot.ledger.list_tracked_keys() if each.hash == key)
    outside = find_unmanaged_refs(attempt.context, attempt.snapshot.target, known, final_check=True)
    waits = outside and change.claim.reason is not Reason.SUSPENDED
    if waits or attempt.context.fleet.index.other_targets_serving(key, name):
        raise ActionFailedError(Reason.STILL_SERVED, is_expected=True)
    acquire_write_permit(attempt)
    attempt.acquire_claim(change.claim)
    abort_on_conflicting_claim(attempt, ClaimKind.ROLLBACK)
    intent = attempt.build_intent(KeyDisable, "disable", key_hash=key)
    disabled = attempt.change_key(
        intent, lambda: attempt.context.issuer.set_disabled(key, disabled=True)
    )
    record_propagation(attempt.context, intent, disabled.propagation_seconds)
    attempt.edit_ledger(edits.RecordKeyDisabled(key, attempt.latest_now()))


def disable_keys_by_name(context: Context, target: Target, disabled_keys: set[str]) -> bool:
    """Disable every key that was made for a target, as the keys' names say. This needs no Vault.

    One stays on that is known to be served by another target.

    Args:
        target: whose keys they are, also those that it brought from another group.
        disabled_keys: takes the hashes of those that worked until now.

    Returns:
        Whether there is any such key.

    Raises:
        ServiceError: OpenRouter did not do it.
        AuditUnavailable: it could not be recorded, so it was not done.
    """
    workspace, me = target.key.workspace_id, context.identity
    account = list_account_keys(context, frozenset({workspace} if workspace else ()))
    found, names = False, (target.name, *target.sibling_targets)
    for key in account.keys.values():
        marker = parse_marker(key.name)
        if marker is None or marker.target not in names or not marker.matches_instance(me.instance):
            continue
        found = True
        if not key.disabled and not context.fleet.index.other_targets_serving(
            key.hash, target.name
        ):
            event = KeyDisable(
                phase=Phase.INTENT,
                op=f"{context.new_id()}/disable",
                target=target.name,
                reason=str(Reason.SUSPENDED),
                key_hash=key.hash,
            )
            context.rate_limiter.acquire(WritePriority.URGENT)
            disabled_keys.add(key.hash)
            disable = partial(context.issuer.set_disabled, key.hash, disabled=True)
            record_propagation(
                context, event, run_audited(context, event, disable).propagation_seconds
            )
    return found


def withdraw_field(attempt: ActionAttempt, change: WithdrawField) -> None:
    """Write the secret without the target's field. The next plan sees that nothing is served.

    Raises:
        ChangeFailed: the secret changed meanwhile.
        ServiceError: as the call raised it.
    """
    secret = attempt.snapshot.target.secret
    attempt.acquire_claim(change.claim)
    read = attempt.context.secrets.read(secret.path)
    dropped = edits.ReleaseClaim()
    if read.fields is None or not change.claim.is_based_on(read.version, read.created_time):
        raise ActionFailedError(Reason.READ_STALE, closing_edit=dropped, is_expected=True)
    fields = read.fields.without_field(secret.field)
    try:
        written = attempt.write_secret(SecretWithdraw, "withdraw", fields, read.version)
    except CheckAndSetConflictError:
        raise ActionFailedError(Reason.READ_STALE, closing_edit=dropped, is_expected=True) from None
    attempt.written_secret = replace(written, value=ObservedValue(None))
    attempt.edit_ledger(dropped)
