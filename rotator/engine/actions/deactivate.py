"""Disables the keys of a deactivated target, and removes the field of a target that has ended."""

from copy import replace

from rotator.core.keys.marker import parse_marker
from rotator.core.ledger import edits
from rotator.core.ledger.model import ClaimKind
from rotator.core.model.actions import DeactivateKey, WithdrawField
from rotator.core.model.borrowing import is_borrowed
from rotator.core.model.snapshot import ObservedValue
from rotator.core.reasons import Reason
from rotator.core.target import Target
from rotator.engine.actions.attempt import ActionAttempt
from rotator.engine.actions.direct import change_key_without_claim
from rotator.engine.actions.errors import ActionFailedError
from rotator.engine.actions.permits import acquire_write_permit
from rotator.engine.actions.retire import abort_on_conflicting_claim
from rotator.engine.context import Context
from rotator.engine.installation import PLACEHOLDER_INSTALLATION
from rotator.engine.observation.key_listing import list_account_keys
from rotator.engine.observation.peer_ledgers import observe_stale_peers
from rotator.engine.observation.secret_fields import find_unmanaged_refs
from rotator.engine.rate_limiter import WritePriority
from rotator.engine.storage.propagation import record_propagation
from rotator.errors import CheckAndSetConflictError
from rotator.events import KeyDisable, Phase, SecretWithdraw
from rotator.wait_budget import EMERGENCY_WAIT_SECONDS


def deactivate_key(attempt: ActionAttempt, action: DeactivateKey) -> None:
    """Disable a served or retiring key of a deactivated target, unless the key is used elsewhere.

    A key that another target serves always stays enabled. A key in an unconfigured field stays
    enabled too, except for a suspension. As in an emergency, targets that cannot be read within a
    few seconds do not delay the action.

    Raises:
        ActionFailedError: the key is used elsewhere, another target is rolling back to it, or the
            request failed. The claim is released, unless the outcome of the request is unknown.
    """
    snapshot = attempt.snapshot
    key_hash = action.claim.key
    name = snapshot.target.name
    # The planner always names the key in the claim.
    assert key_hash is not None
    # A command that has just started does not know yet which keys other targets serve.
    observe_stale_peers(attempt.context, name, [key_hash], EMERGENCY_WAIT_SECONDS)
    entry = next(
        tracked for tracked in snapshot.ledger.list_tracked_keys() if tracked.hash == key_hash
    )
    unmanaged_refs = find_unmanaged_refs(attempt.context, snapshot.target, entry, final_check=True)
    is_needed_elsewhere = unmanaged_refs and action.claim.reason is not Reason.SUSPENDED
    if is_needed_elsewhere or attempt.context.fleet.index.other_targets_serving(key_hash, name):
        raise ActionFailedError(Reason.STILL_SERVED, is_expected=True)
    acquire_write_permit(attempt)
    attempt.acquire_claim(action.claim)
    abort_on_conflicting_claim(attempt, ClaimKind.ROLLBACK)
    intent = attempt.build_intent(KeyDisable, "disable", key_hash=key_hash)
    result = attempt.change_key(
        intent, lambda: attempt.context.issuer.set_disabled(key_hash, disabled=True)
    )
    record_propagation(attempt.context, intent, result.propagation_seconds)
    attempt.edit_ledger(edits.RecordKeyDisabled(key_hash, attempt.latest_now()))


def disable_keys_by_name(context: Context, target: Target, disabled_keys: set[str]) -> bool:
    """Disable all keys that were created for a target, as identified by the markers in their names.

    This suspends a customer without Vault, so it uses no ledger and takes no claim. A key that
    another target is known to serve stays enabled.

    A marker must have this instance's name, and also this installation's id if that is known.

    Args:
        target: the target. Keys that were created for the same customer in other groups count too.
        disabled_keys: receives the hash of each enabled key just before its request is sent, so
            that the caller has them even if this function raises.

    Returns:
        Whether the target has any keys, including those that were already disabled.

    Raises:
        ServiceError: a request to OpenRouter failed.
        AuditUnavailableError: the audit trail could not be written.
    """
    workspace = target.key.workspace_id
    identity = context.identity
    account = list_account_keys(context, frozenset({workspace} if workspace else ()))
    knows_id = identity.installation != PLACEHOLDER_INSTALLATION.id
    has_keys = False
    target_names = (target.name, *target.sibling_targets)
    for key in account.keys.values():
        marker = parse_marker(key.name)
        if (
            marker is None
            or marker.target not in target_names
            or not marker.matches_instance(identity.instance)
            or (knows_id and is_borrowed(identity, None, key))
        ):
            continue
        has_keys = True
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
            change_key_without_claim(context, key, event)
    return has_keys


def withdraw_field(attempt: ActionAttempt, action: WithdrawField) -> None:
    """Remove the field of a target that has ended from its secret, preserving all other fields.

    The next plan sees that the field is empty, and retires the key.

    Raises:
        ActionFailedError: the ledger or the secret has changed since the plan was made.
        ServiceError: a request to Vault failed. The claim stays, and its recovery fences the
            secret, so that a delayed write cannot remove the key of a target that is active again.
    """
    secret = attempt.snapshot.target.secret
    attempt.acquire_claim(action.claim)
    current = attempt.context.secrets.read(secret.path)
    release = edits.ReleaseClaim()
    if current.fields is None or not action.claim.is_based_on(
        current.version, current.created_time
    ):
        raise ActionFailedError(Reason.READ_STALE, closing_edit=release, is_expected=True)
    fields = current.fields.without_field(secret.field)
    try:
        written = attempt.write_secret(SecretWithdraw, "withdraw", fields, current.version)
    except CheckAndSetConflictError:
        raise ActionFailedError(Reason.READ_STALE, closing_edit=release, is_expected=True) from None
    attempt.written_secret = replace(written, value=ObservedValue(None))
    attempt.edit_ledger(release)
