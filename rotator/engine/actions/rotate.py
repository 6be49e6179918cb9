"""Bring another key to the consumers: a new one (`rotate`), or an old one again (`execute_rollback`).

Both functions read from top to bottom in the order in which things happen. If one stops half-way,
the claim in the ledger says what was begun, and the next pass settles it.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from rotator.core.keys.attachments import merge_attachments
from rotator.core.keys.model import (
    IssuedKey,
    NewKeySpec,
    describe_spec_mismatch,
    fill_missing_fields,
)
from rotator.core.ledger import edits
from rotator.core.ledger.model import ClaimKind, RetiringKey
from rotator.core.model.actions import RollBackKey, RotateKey
from rotator.core.model.snapshot import ObservedSecret, ObservedValue, Snapshot
from rotator.core.planner.key_records import (
    build_restored_key,
    build_retiring_key,
    build_served_key,
    extract_key_terms,
    keep_last_observed_version,
)
from rotator.core.reasons import CREATE_REJECTED_REASONS, Reason
from rotator.core.rules.attachment_inheritance import resolve_configured_guardrail
from rotator.core.rules.desired_state import is_compromised
from rotator.core.target import SecretRef
from rotator.engine.actions.attach import attach_best_effort, attach_key, read_inherited_attachments
from rotator.engine.actions.attempt import (
    ActionAttempt,
    ActionFailedError,
    acquire_write_permit,
    iter_retry_delays,
)
from rotator.engine.actions.create import CREATOR_ADVICE, create_key, report_lost_settings
from rotator.engine.actions.retire import abort_on_conflicting_claim
from rotator.engine.observation.observe import (
    build_observed_secret,
    extract_key,
    field_contains_key,
    read_secret_value,
)
from rotator.engine.observation.peer_ledgers import refresh_peer_ledgers
from rotator.engine.storage.audit import run_audited
from rotator.errors import (
    CheckAndSetConflictError,
    OutcomeUnknownError,
    RejectedError,
    ServiceError,
    TransientError,
)
from rotator.events import KeyCreate, KeyEnable, KeyVerify, SecretPublish
from rotator.ports import MintedKey, SecretVersion
from rotator.secret import Secret, SecretFields

_CREATE_REASON_OVERRIDES = {
    Reason.REFUSED: Reason.MINT_REFUSED,
    Reason.GONE: Reason.MINT_REFUSED,
    Reason.UNKNOWN_OUTCOME: Reason.MINT_UNKNOWN,
}
"""What an error is called if it happens while a key is created."""

_MAX_PUBLISH_CONFLICTS = 4
_RETRY_DELAYS_SECONDS = (1.0, 2.0, 4.0, 8.0)
# Seconds between the tries of a call while a key waits to be published; the last one repeats.


def execute_rotation(attempt: ActionAttempt, change: RotateKey) -> None:
    """Create a key, prove that it works, publish it, and record that it is served.

    Raises:
        ChangeFailed, ServiceError: it stopped; the message says where.
    """
    _require_still_compromised(attempt)
    acquire_write_permit(attempt)
    attempt.context.fleet.inheritance.pop_warnings(attempt.snapshot.target.name)
    is_refused = attempt.urgent and attempt.reason is not Reason.EXPIRING
    hurried = is_refused or change.mark_compromised is not None
    attempt.attachments, unguarded = () if hurried else read_inherited_attachments(attempt), False
    attempt.acquire_claim(change.claim, mark_compromised=change.mark_compromised)
    _create_new_key(attempt, change.new_key, emergency=hurried)
    if hurried:
        unguarded = attach_best_effort(attempt)
    else:
        _attach_new_key(attempt)
    _verify_key(attempt)
    seen, key = _publish_key(attempt), attempt.candidate_key
    claimed_at, digest = attempt.held_claim.started_at, key.secret.sha256()
    served = build_served_key(seen, key.key, value_sha256=digest, claimed_at=claimed_at)
    served = replace(served, attached=attempt.attachments, unguarded=unguarded)
    served = replace(served, guardrail=resolve_configured_guardrail(attempt.snapshot))
    _record_promotion(attempt, edits.PromoteKey(keep_last_observed_version(seen.ledger, served)))
    report_lost_settings(attempt, emergency=hurried)


def execute_rollback(attempt: ActionAttempt, change: RollBackKey) -> None:
    """Read an old key's value, enable it, prove it, publish it, and record that it is served.

    Its value is at hand before anything is changed.

    Raises:
        ChangeFailed, ServiceError: it stopped; the message says where.
    """
    attempt.candidate = _read_previous_value(attempt, change)
    if change.enable:
        acquire_write_permit(attempt)
    attempt.acquire_claim(change.claim)
    abort_on_conflicting_claim(attempt, ClaimKind.DISABLE, ClaimKind.DELETE)
    if change.enable:
        _enable_previous_key(attempt)
    unguarded = attach_best_effort(attempt)
    _verify_key(attempt)
    seen, key = _publish_key(attempt), attempt.candidate_key.key
    entry = seen.ledger.find_retiring_key(key.hash)
    assert entry is not None  # the plan names a retiring key
    served = replace(
        keep_last_observed_version(seen.ledger, build_restored_key(seen, entry)),
        workspace=key.workspace_id or entry.workspace,
        expires_at=key.expires_at or entry.expires_at,
        terms=extract_key_terms(key) or entry.terms,
        attached=tuple(sorted(merge_attachments(attempt.attachments, entry.attached))),
        unguarded=unguarded,
    )
    _record_promotion(
        attempt, edits.PromoteKey(served, Reason.PUT_ASIDE, clears_compromised=entry.compromised)
    )


def _require_still_compromised(attempt: ActionAttempt) -> None:
    """Ask again before another ledger's word becomes ours: a person may have wanted the key back there."""
    served = attempt.snapshot.ledger.served
    if attempt.reason is Reason.PUT_BACK_COMPROMISED and served and not served.compromised:
        with suppress(ServiceError):  # then it has leaked
            refresh_peer_ledgers(attempt.context, attempt.snapshot.target.name, served.hash)
        if not is_compromised(attempt.snapshot_with_current_peers(served.hash), served.hash):
            raise ActionFailedError(Reason.READ_STALE, is_expected=True)


def _create_new_key(attempt: ActionAttempt, new: NewKeySpec, *, emergency: bool) -> None:
    """Create the key, once.

    Raises:
        ChangeFailed: it was refused (the claim ends), is unknown (the claim must expire), or is
            not what was asked for (the key is given up).
    """
    context = attempt.context
    event = attempt.build_intent(
        KeyCreate,
        "mint",
        key_name=new.name,
        limit=new.limit,
        limit_reset=new.limit_reset,
        expires_at=new.expires_at,
        workspace_id=new.workspace_id,
    )

    def create() -> IssuedKey:
        minted = create_key(attempt, new, emergency=emergency)
        if minted.key.name != new.name:
            # The answer to somebody else's call: that key must not be taken for ours, and deleted.
            raise OutcomeUnknownError(
                "openrouter", "create a key", "the answer is about another key"
            )
        attempt.candidate = minted
        return minted.key

    try:
        attempt.change_key(
            event,
            create,
            retry_seconds=attempt.claim_seconds_left(),
            outcome_fields=lambda key: {"key_hash": key.hash},
            reason_overrides=_CREATE_REASON_OVERRIDES,
        )
    except ActionFailedError as failed:
        if failed.reason in CREATE_REJECTED_REASONS:
            context.rate_limiter.record_create_rejection(failed.cause.detail)
        raise
    minted, claim = attempt.candidate_key, attempt.held_claim
    if detail := describe_spec_mismatch(new, minted.key):
        if new.creator_user_id is not None and minted.key.creator_user_id not in (
            None,
            new.creator_user_id,
        ):
            detail = f"{detail}; {CREATOR_ADVICE}"
        raise ActionFailedError(
            Reason.NOT_AS_ORDERED, detail, closing_edit=_build_abandon_edit(attempt)
        )
    attempt.candidate = replace(minted, key=fill_missing_fields(new, minted.key))
    digest = minted.secret.sha256()
    if digest != minted.key.hash:
        base = (claim.base_version, claim.base_created_time)
        attempt.edit_ledger(edits.RenewClaim(*base, key=minted.key.hash, value_sha256=digest))


def _attach_new_key(attempt: ActionAttempt) -> None:
    """Attach the new key to what the old one is, before half of the claim is gone.

    Raises:
        ChangeFailed: that cannot be, and the key is given up.
    """
    key = attempt.candidate_key.key
    try:
        attach_key(
            attempt,
            key.hash,
            key.workspace_id,
            attempt.attachments,
            attempt.claim_seconds_left(0.5),
        )
    except ServiceError as error:
        if isinstance(error, RejectedError):
            attempt.context.rate_limiter.record_create_rejection(str(error))
        why, after = Reason.NOT_GUARDED, error.retry_after
        raise ActionFailedError(
            why, str(error), retry_after=after, closing_edit=_build_abandon_edit(attempt)
        ) from None


def _read_previous_value(attempt: ActionAttempt, change: RollBackKey) -> MintedKey:
    """Read an old key's value from the version that was seen to hold it.

    Raises:
        ChangeFailed: it is not there any more.
    """
    secret, key_hash = attempt.snapshot.target.secret, change.claim.key
    assert key_hash is not None  # a rollback names its key
    read = attempt.context.secrets.read(secret.path, change.version)
    value = extract_key(read.fields, secret)
    entry, seen = (
        attempt.snapshot.ledger.find_retiring_key(key_hash),
        attempt.snapshot.lookups[key_hash].key,
    )
    assert entry is not None  # the plan names a retiring key that a look found
    assert seen is not None
    if value is None or value.sha256() != entry.value_sha256:
        raise ActionFailedError(Reason.VALUE_GONE, is_expected=True)
    return MintedKey(seen, value)


def _enable_previous_key(attempt: ActionAttempt) -> None:
    """Enable the old key, under the claim that goes back to it.

    Raises:
        ChangeFailed: it was not enabled.
    """
    key = attempt.candidate_key.key.hash
    attempt.change_key(
        attempt.build_intent(KeyEnable, "enable", key_hash=key),
        lambda: attempt.context.issuer.set_disabled(key, disabled=False),
        reason_overrides={Reason.GONE: Reason.OLD_KEY_GONE},
    )


def _is_rollback(attempt: ActionAttempt) -> bool:
    return attempt.held_claim.kind is ClaimKind.ROLLBACK


def _build_abandon_edit(attempt: ActionAttempt) -> edits.LedgerEdit:
    """Return the edit that gives the key up. It gets a full grace if Vault may have served it."""
    if _is_rollback(attempt):
        return edits.RestartGrace(attempt.candidate_key.key.hash, attempt.latest_now())
    if attempt.may_be_served:
        return edits.AddRetiringKeys((_build_retiring_entry(attempt, Reason.MAYBE_SERVED),))
    nonce = attempt.held_claim.nonce
    assert nonce is not None  # a claimed rotation has one
    return edits.AbandonAttempt(nonce, _build_retiring_entry(attempt, Reason.NEVER_SERVED))


def _build_retiring_entry(attempt: ActionAttempt, why: Reason) -> RetiringKey:
    """Return the retiring entry of the new key."""
    entry = build_retiring_key(
        attempt.candidate_key.key,
        attempt.snapshot.target.secret,
        since=attempt.latest_now(),
        why=why,
        value_sha256=attempt.candidate_key.secret.sha256(),
    )
    return replace(entry, attached=attempt.attachments)


def _verify_key(attempt: ActionAttempt) -> None:
    """Prove that the key works; it is asked again until half of the claim is gone.

    Raises:
        ChangeFailed: it is refused. If the served key is refused as well, that is an outage and
            says nothing about the key.
    """
    minted, context = attempt.candidate_key, attempt.context
    event = attempt.build_intent(KeyVerify, "verify", key_hash=minted.key.hash)

    def prove() -> None:
        pauses = iter_retry_delays(_RETRY_DELAYS_SECONDS)
        while (trouble := _probe_key(attempt, minted.secret)) is not None:
            pause = next(pauses)
            if attempt.claim_seconds_left(0.5) < pause or context.is_stopping():
                raise trouble
            context.clock.sleep(pause)

    try:
        run_audited(context, event, prove, retry_seconds=attempt.audit_retry_seconds())
    except ServiceError as error:
        refused = Reason.OLD_KEY_REFUSED if _is_rollback(attempt) else Reason.NEW_KEY_REFUSED
        reason = refused if _is_served_key_accepted(attempt) else Reason.OUTAGE
        raise ActionFailedError(
            reason, str(error), closing_edit=_build_abandon_edit(attempt)
        ) from None


def _probe_key(attempt: ActionAttempt, secret: Secret) -> ServiceError | None:
    """Ask a key about itself; return what is wrong, or None if it works."""
    try:
        caller = attempt.context.issuer.whoami(secret)
    except ServiceError as error:
        return error
    if caller is None:
        return RejectedError("openrouter", "verify the key", "it is not accepted")
    return None


def _is_served_key_accepted(attempt: ActionAttempt) -> bool:
    """Tell whether the key that is served now is accepted; a first key has nothing to compare."""
    if attempt.snapshot.ledger.served is None:
        return True
    try:
        read_secret_value(attempt.context, attempt.observation)
        value = attempt.observation.secret_value
        return value is not None and attempt.context.issuer.whoami(value) is not None
    except ServiceError:
        return False


def _publish_key(attempt: ActionAttempt) -> Snapshot:
    """Write the key's value to the target's field, read it back, and return the target as it is then.

    Raises:
        ChangeFailed: somebody changed the field meanwhile or Vault refused (the key is given up),
            the answer was lost (recovery decides), or Vault stayed away.
    """
    secret, pauses = attempt.snapshot.target.secret, iter_retry_delays(_RETRY_DELAYS_SECONDS)
    conflicts = 0
    written: ObservedSecret | None = None
    while written is None:
        attempt.require_claim_time()
        try:
            written = _write_key_to_secret(attempt, secret)
        except CheckAndSetConflictError as error:
            conflicts += 1
            if conflicts >= _MAX_PUBLISH_CONFLICTS:
                raise ActionFailedError(
                    Reason.CONFLICT, str(error), closing_edit=_build_abandon_edit(attempt)
                ) from None
        except RejectedError as error:
            raise ActionFailedError(
                Reason.REFUSED, str(error), closing_edit=_build_abandon_edit(attempt)
            ) from None
        except (OutcomeUnknownError, TransientError) as error:
            # The next try reads the secret first. Of two writes on one version, only one can land.
            attempt.may_be_served |= isinstance(error, OutcomeUnknownError)
            _wait_for_vault(attempt, next(pauses), error)
    attempt.written_secret = written
    _confirm_publish(attempt, secret, written)
    return replace(attempt.snapshot, now=attempt.context.clock.now(), secret=written)


def _write_key_to_secret(attempt: ActionAttempt, secret: SecretRef) -> ObservedSecret:
    """Read the secret, make sure that our field is as it was, and write it on that version."""
    read = attempt.context.secrets.read(secret.path)
    if _contains_candidate_key(attempt, secret, read):
        # A proxy that repeats requests turns our own success into a conflict.
        return build_observed_secret(read, secret)
    _rebase_claim_or_abandon(attempt, secret, read)
    fields = (read.fields or SecretFields({})).with_key(secret.field, attempt.candidate_key.secret)
    about = {"key_hash": attempt.candidate_key.key.hash, "field": secret.field}
    return attempt.write_secret(SecretPublish, "publish", fields, read.version, **about)


def _rebase_claim_or_abandon(
    attempt: ActionAttempt, secret: SecretRef, read: SecretVersion
) -> None:
    """If the secret moved, renew the claim if only other fields changed, else give up."""
    if attempt.held_claim.is_based_on(read.version, read.created_time):
        return
    text = extract_key(read.fields, secret)
    digest = text.sha256() if text is not None else None
    served = attempt.snapshot.ledger.served
    foreign = attempt.snapshot.ledger.foreign is not None
    if foreign or digest != (served.value_sha256 if served is not None else None):
        detail = f"{secret} was changed while its key was being replaced"
        raise ActionFailedError(
            Reason.FIELD_CHANGED, detail, closing_edit=_build_abandon_edit(attempt)
        )
    attempt.edit_ledger(edits.RenewClaim(read.version, read.created_time))


def _contains_candidate_key(attempt: ActionAttempt, secret: SecretRef, read: SecretVersion) -> bool:
    return field_contains_key(read.fields, secret, attempt.candidate_key.secret.sha256())


def _confirm_publish(attempt: ActionAttempt, secret: SecretRef, written: ObservedSecret) -> None:
    """Read the secret back: for a command, this is the proof that the key is served."""
    try:
        read = attempt.context.secrets.read(secret.path)
    except ServiceError:
        return  # The write was acknowledged; the next pass reads again.
    if read.version != written.version:
        return  # An older version is a stale read; a newer one is for the next pass.
    if not _contains_candidate_key(attempt, secret, read):
        detail = f"{secret} version {read.version} does not read back as it was written"
        raise ActionFailedError(Reason.PUBLISH_UNKNOWN, detail)
    attempt.written_secret = replace(
        written, value=ObservedValue(attempt.candidate_key.secret.sha256())
    )


def _record_promotion(attempt: ActionAttempt, edit: edits.PromoteKey) -> None:
    """Write who is served now; tried again while the claim lasts.

    Raises:
        ChangeFailed: Vault stayed away; the claim's recovery records the key.
    """
    pauses = iter_retry_delays(_RETRY_DELAYS_SECONDS)
    while True:
        try:
            attempt.edit_ledger(edit)
            return
        except TransientError as error:
            _wait_for_vault(attempt, next(pauses), error)


def _wait_for_vault(attempt: ActionAttempt, pause: float, error: ServiceError) -> None:
    """Wait before the next try, or give up if the claim or an emergency's patience would run out."""
    patience = attempt.context.wait_budget
    if min(attempt.claim_seconds_left(), patience.remaining_seconds) < pause:
        reason = Reason.PUBLISH_UNKNOWN if attempt.may_be_served else Reason.UNAVAILABLE
        raise ActionFailedError(reason, str(error)) from None
    with patience.charge_wait():
        attempt.context.clock.sleep(pause)
