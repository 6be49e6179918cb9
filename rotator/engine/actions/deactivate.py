"""Switch off the keys of a paused target, and remove the field of one that has ended."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from rotator.core.keys.marker import parse_marker
from rotator.core.ledger import edits
from rotator.core.ledger.model import ClaimKind
from rotator.core.model.actions import SwitchOff, Withdraw
from rotator.core.model.snapshot import ValueSeen
from rotator.core.reasons import Reason
from rotator.core.target import Target
from rotator.engine.actions.attempt import Attempt, ChangeFailed, obtain_place
from rotator.engine.actions.retire import give_way
from rotator.engine.context import Context
from rotator.engine.observation.key_listing import list_account
from rotator.engine.observation.observe import held_outside
from rotator.engine.observation.peer_ledgers import look_at_others
from rotator.engine.rate_limiter import Rank
from rotator.engine.storage.audit import audited
from rotator.engine.storage.propagation import note_propagation
from rotator.errors import CheckAndSetConflict
from rotator.events import KeyDisable, Phase, SecretWithdraw
from rotator.wait_budget import EMERGENCY


def switch_off(attempt: Attempt, change: SwitchOff) -> None:
    """Disable a key of a paused target, served or not, unless another target serves it.

    As in an emergency, other targets that cannot be read in time stop nothing.

    Raises:
        ChangeFailed: another target serves the key, or goes back to it; or OpenRouter refused (the claim
            ends), or the answer was lost (it must expire).
    """
    key, name = change.claim.key, attempt.snapshot.target.name
    assert key is not None  # the plan names one
    look_at_others(attempt.context, name, EMERGENCY)
    known = next(each for each in attempt.snapshot.ledger.known_keys() if each.hash == key)
    outside = held_outside(attempt.context, attempt.snapshot.target, known, at_last=True)
    waits = outside and change.claim.reason is not Reason.SUSPENDED
    if waits or attempt.context.fleet.index.other_targets_serving(key, name):
        raise ChangeFailed(Reason.STILL_SERVED, quiet=True)
    obtain_place(attempt)
    attempt.take_claim(change.claim)
    give_way(attempt, ClaimKind.ROLLBACK)
    intent = attempt.intent(KeyDisable, "disable", key_hash=key)
    disabled = attempt.do(intent, lambda: attempt.context.issuer.set_disabled(key, disabled=True))
    note_propagation(attempt.context, intent, disabled.propagation_seconds)
    attempt.write(edits.KeyDisabled(key, attempt.late_now()))


def switch_off_by_name(context: Context, target: Target, off: set[str]) -> bool:
    """Disable every key that was made for a target, as the keys' names say. This needs no Vault.

    One stays on that is known to be served by another target.

    Args:
        target: whose keys they are, also those that it brought from another group.
        off: takes the hashes of those that worked until now.

    Returns:
        Whether there is any such key.

    Raises:
        ServiceError: OpenRouter did not do it.
        AuditUnavailable: it could not be recorded, so it was not done.
    """
    workspace, me = target.key.workspace_id, context.identity
    account = list_account(context, frozenset({workspace} if workspace else ()))
    found, names = False, (target.name, *target.beside)
    for key in account.keys.values():
        marker = parse_marker(key.name)
        if marker is None or marker.target not in names or not marker.is_of(me.instance):
            continue
        found = True
        if not key.disabled and not context.fleet.index.other_targets_serving(
            key.hash, target.name
        ):
            event = KeyDisable(
                phase=Phase.INTENT,
                op=f"{context.draw()}/disable",
                target=target.name,
                reason=str(Reason.SUSPENDED),
                key_hash=key.hash,
            )
            context.gate.obtain(Rank.URGENT)
            off.add(key.hash)
            disable = partial(context.issuer.set_disabled, key.hash, disabled=True)
            note_propagation(context, event, audited(context, event, disable).propagation_seconds)
    return found


def withdraw(attempt: Attempt, change: Withdraw) -> None:
    """Write the secret without the target's field. The next plan sees that nothing is served.

    Raises:
        ChangeFailed: the secret changed meanwhile.
        ServiceError: as the call raised it.
    """
    secret = attempt.snapshot.target.secret
    attempt.take_claim(change.claim)
    read = attempt.context.secrets.read(secret.path)
    dropped = edits.DropClaim()
    if read.fields is None or not change.claim.is_based_on(read.version, read.created_time):
        raise ChangeFailed(Reason.READ_STALE, ending=dropped, quiet=True)
    fields = read.fields.without(secret.field)
    try:
        written = attempt.write_secret(SecretWithdraw, "withdraw", fields, read.version)
    except CheckAndSetConflict:
        raise ChangeFailed(Reason.READ_STALE, ending=dropped, quiet=True) from None
    attempt.secret = replace(written, value=ValueSeen(None))
    attempt.write(dropped)
