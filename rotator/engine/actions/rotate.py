"""Bring another key to the consumers: a new one (`rotate`), or an old one again (`roll_back`).

Both functions read from top to bottom in the order in which things happen. If one stops half-way,
the claim in the ledger says what was begun, and the next pass settles it.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from rotator.core.keys.attachments import joined
from rotator.core.keys.model import IssuedKey, NewKey, completed, differences
from rotator.core.ledger import edits
from rotator.core.ledger.model import ClaimKind, RetiringKey
from rotator.core.model.actions import RollBack, Rotate
from rotator.core.model.snapshot import SecretSeen, Snapshot, ValueSeen
from rotator.core.planner.recovery import (
    following,
    retiring_from,
    served_again,
    served_from,
    terms_of,
)
from rotator.core.reasons import NO_NEW_KEY, Reason
from rotator.core.rules.desired_state import is_leaked
from rotator.core.rules.guardrails import configured
from rotator.core.target import SecretRef
from rotator.engine.actions.attach import attach, attach_at_once, inherited
from rotator.engine.actions.attempt import Attempt, ChangeFailed, obtain_place, repeating
from rotator.engine.actions.create import CREATOR_ADVICE, create_key, report_lost_settings
from rotator.engine.actions.retire import give_way
from rotator.engine.observation.observe import holds, read_value, secret_of, secret_seen
from rotator.engine.observation.peer_ledgers import hear_again
from rotator.engine.storage.audit import audited
from rotator.errors import (
    CheckAndSetConflict,
    OutcomeUnknown,
    Refused,
    ServiceError,
    Transient,
)
from rotator.events import KeyCreate, KeyEnable, KeyVerify, SecretPublish
from rotator.ports import MintedKey, SecretVersion
from rotator.secret import Secret, SecretFields

_OF_A_NEW_KEY = {
    Reason.REFUSED: Reason.MINT_REFUSED,
    Reason.GONE: Reason.MINT_REFUSED,
    Reason.UNKNOWN_OUTCOME: Reason.MINT_UNKNOWN,
}
"""What an error is called if it happens while a key is created."""

_PUBLISH_TRIES = 4
_PAUSES = (1.0, 2.0, 4.0, 8.0)
# Seconds between the tries of a call while a key waits to be published; the last one repeats.


def rotate(attempt: Attempt, change: Rotate) -> None:
    """Create a key, prove that it works, publish it, and record that it is served.

    Raises:
        ChangeFailed, ServiceError: it stopped; the message says where.
    """
    _assert_still_leaked(attempt)
    obtain_place(attempt)
    attempt.context.fleet.inheritance.pop_warnings(attempt.snapshot.target.name)
    is_refused = attempt.urgent and attempt.reason is not Reason.EXPIRING
    hurried = is_refused or change.leaked is not None
    attempt.attached, unguarded = () if hurried else inherited(attempt), False
    attempt.take_claim(change.claim, leaked=change.leaked)
    _create(attempt, change.new, hurried=hurried)
    if hurried:
        unguarded = attach_at_once(attempt)
    else:
        _attach(attempt)
    _prove(attempt)
    seen, key = _publish(attempt), attempt.key
    claimed_at, digest = attempt.our_claim.started_at, key.secret.sha256()
    served = served_from(seen, key.key, value_sha256=digest, claimed_at=claimed_at)
    served = replace(served, attached=attempt.attached, unguarded=unguarded)
    served = replace(served, guardrail=configured(attempt.snapshot))
    _record(attempt, edits.Promote(following(seen.ledger, served)))
    report_lost_settings(attempt, hurried=hurried)


def roll_back(attempt: Attempt, change: RollBack) -> None:
    """Read an old key's value, enable it, prove it, publish it, and record that it is served.

    Its value is at hand before anything is changed.

    Raises:
        ChangeFailed, ServiceError: it stopped; the message says where.
    """
    attempt.minted = _recall(attempt, change)
    if change.enable:
        obtain_place(attempt)
    attempt.take_claim(change.claim)
    give_way(attempt, ClaimKind.DISABLE, ClaimKind.DELETE)
    if change.enable:
        _enable(attempt)
    unguarded = attach_at_once(attempt)
    _prove(attempt)
    seen, key = _publish(attempt), attempt.key.key
    entry = seen.ledger.entry(key.hash)
    assert entry is not None  # the plan names a retiring key
    served = replace(
        following(seen.ledger, served_again(seen, entry)),
        workspace=key.workspace_id or entry.workspace,
        expires_at=key.expires_at or entry.expires_at,
        terms=terms_of(key) or entry.terms,
        attached=tuple(sorted(joined(attempt.attached, entry.attached))),
        unguarded=unguarded,
    )
    _record(attempt, edits.Promote(served, Reason.PUT_ASIDE, forgives=entry.compromised))


def _assert_still_leaked(attempt: Attempt) -> None:
    """Ask again before another ledger's word becomes ours: a person may have wanted the key back there."""
    served = attempt.snapshot.ledger.served
    if attempt.reason is Reason.PUT_BACK_COMPROMISED and served and not served.compromised:
        with suppress(ServiceError):  # then it has leaked
            hear_again(attempt.context, attempt.snapshot.target.name, served.hash)
        if not is_leaked(attempt.as_heard_by_now(served.hash), served.hash):
            raise ChangeFailed(Reason.READ_STALE, quiet=True)


def _create(attempt: Attempt, new: NewKey, *, hurried: bool) -> None:
    """Create the key, once.

    Raises:
        ChangeFailed: it was refused (the claim ends), is unknown (the claim must expire), or is
            not what was asked for (the key is given up).
    """
    context = attempt.context
    event = attempt.intent(
        KeyCreate,
        "mint",
        key_name=new.name,
        limit=new.limit,
        limit_reset=new.limit_reset,
        expires_at=new.expires_at,
        workspace_id=new.workspace_id,
    )

    def create() -> IssuedKey:
        minted = create_key(attempt, new, hurried=hurried)
        if minted.key.name != new.name:
            # The answer to somebody else's call: that key must not be taken for ours, and deleted.
            raise OutcomeUnknown("openrouter", "create a key", "the answer is about another key")
        attempt.minted = minted
        return minted.key

    try:
        attempt.do(
            event,
            create,
            patience=attempt.time_left(),
            tell=lambda key: {"key_hash": key.hash},
            called=_OF_A_NEW_KEY,
        )
    except ChangeFailed as failed:
        if failed.reason in NO_NEW_KEY:
            context.gate.refuse_key(failed.cause.detail)
        raise
    minted, claim = attempt.key, attempt.our_claim
    if detail := differences(new, minted.key):
        if new.creator_user_id is not None and minted.key.creator_user_id not in (
            None,
            new.creator_user_id,
        ):
            detail = f"{detail}; {CREATOR_ADVICE}"
        raise ChangeFailed(Reason.NOT_AS_ORDERED, detail, ending=_give_up(attempt))
    attempt.minted = replace(minted, key=completed(new, minted.key))
    digest = minted.secret.sha256()
    if digest != minted.key.hash:
        base = (claim.base_version, claim.base_created_time)
        attempt.write(edits.RenewClaim(*base, key=minted.key.hash, value_sha256=digest))


def _attach(attempt: Attempt) -> None:
    """Attach the new key to what the old one is, before half of the claim is gone.

    Raises:
        ChangeFailed: that cannot be, and the key is given up.
    """
    key = attempt.key.key
    try:
        attach(attempt, key.hash, key.workspace_id, attempt.attached, attempt.time_left(0.5))
    except ServiceError as error:
        if isinstance(error, Refused):
            attempt.context.gate.refuse_key(str(error))
        why, after = Reason.NOT_GUARDED, error.retry_after
        raise ChangeFailed(why, str(error), retry_after=after, ending=_give_up(attempt)) from None


def _recall(attempt: Attempt, change: RollBack) -> MintedKey:
    """Read an old key's value from the version that was seen to hold it.

    Raises:
        ChangeFailed: it is not there any more.
    """
    secret, key_hash = attempt.snapshot.target.secret, change.claim.key
    assert key_hash is not None  # a rollback names its key
    read = attempt.context.secrets.read(secret.path, change.version)
    value = secret_of(read.fields, secret)
    entry, seen = attempt.snapshot.ledger.entry(key_hash), attempt.snapshot.looks[key_hash].key
    assert entry is not None  # the plan names a retiring key that a look found
    assert seen is not None
    if value is None or value.sha256() != entry.value_sha256:
        raise ChangeFailed(Reason.VALUE_GONE, quiet=True)
    return MintedKey(seen, value)


def _enable(attempt: Attempt) -> None:
    """Enable the old key, under the claim that goes back to it.

    Raises:
        ChangeFailed: it was not enabled.
    """
    key = attempt.key.key.hash
    attempt.do(
        attempt.intent(KeyEnable, "enable", key_hash=key),
        lambda: attempt.context.issuer.set_disabled(key, disabled=False),
        called={Reason.GONE: Reason.OLD_KEY_GONE},
    )


def _rolls_back(attempt: Attempt) -> bool:
    return attempt.our_claim.kind is ClaimKind.ROLLBACK


def _give_up(attempt: Attempt) -> edits.Edit:
    """Return the edit that gives the key up. It gets a full grace if Vault may have served it."""
    if _rolls_back(attempt):
        return edits.GraceAfresh(attempt.key.key.hash, attempt.late_now())
    if attempt.may_be_served:
        return edits.RetireKeys((_entry(attempt, Reason.MAYBE_SERVED),))
    nonce = attempt.our_claim.nonce
    assert nonce is not None  # a claimed rotation has one
    return edits.Abandon(nonce, _entry(attempt, Reason.NEVER_SERVED))


def _entry(attempt: Attempt, why: Reason) -> RetiringKey:
    """Return the retiring entry of the new key."""
    entry = retiring_from(
        attempt.key.key,
        attempt.snapshot.target.secret,
        since=attempt.late_now(),
        why=why,
        value_sha256=attempt.key.secret.sha256(),
    )
    return replace(entry, attached=attempt.attached)


def _prove(attempt: Attempt) -> None:
    """Prove that the key works; it is asked again until half of the claim is gone.

    Raises:
        ChangeFailed: it is refused. If the served key is refused as well, that is an outage and
            says nothing about the key.
    """
    minted, context = attempt.key, attempt.context
    event = attempt.intent(KeyVerify, "verify", key_hash=minted.key.hash)

    def prove() -> None:
        pauses = repeating(_PAUSES)
        while (trouble := _trouble_with(attempt, minted.secret)) is not None:
            pause = next(pauses)
            if attempt.time_left(0.5) < pause or context.stopping():
                raise trouble
            context.clock.sleep(pause)

    try:
        audited(context, event, prove, patience=attempt.patience())
    except ServiceError as error:
        refused = Reason.OLD_KEY_REFUSED if _rolls_back(attempt) else Reason.NEW_KEY_REFUSED
        reason = refused if _served_works(attempt) else Reason.OUTAGE
        raise ChangeFailed(reason, str(error), ending=_give_up(attempt)) from None


def _trouble_with(attempt: Attempt, secret: Secret) -> ServiceError | None:
    """Ask a key about itself; return what is wrong, or None if it works."""
    try:
        caller = attempt.context.issuer.whoami(secret)
    except ServiceError as error:
        return error
    if caller is None:
        return Refused("openrouter", "verify the key", "it is not accepted")
    return None


def _served_works(attempt: Attempt) -> bool:
    """Tell whether the key that is served now is accepted; a first key has nothing to compare."""
    if attempt.snapshot.ledger.served is None:
        return True
    try:
        read_value(attempt.context, attempt.observation)
        value = attempt.observation.value
        return value is not None and attempt.context.issuer.whoami(value) is not None
    except ServiceError:
        return False


def _publish(attempt: Attempt) -> Snapshot:
    """Write the key's value to the target's field, read it back, and return the target as it is then.

    Raises:
        ChangeFailed: somebody changed the field meanwhile or Vault refused (the key is given up),
            the answer was lost (recovery decides), or Vault stayed away.
    """
    secret, pauses = attempt.snapshot.target.secret, repeating(_PAUSES)
    conflicts = 0
    written: SecretSeen | None = None
    while written is None:
        attempt.assert_time_left()
        try:
            written = _write_value(attempt, secret)
        except CheckAndSetConflict as error:
            conflicts += 1
            if conflicts >= _PUBLISH_TRIES:
                raise ChangeFailed(Reason.CONFLICT, str(error), ending=_give_up(attempt)) from None
        except Refused as error:
            raise ChangeFailed(Reason.REFUSED, str(error), ending=_give_up(attempt)) from None
        except (OutcomeUnknown, Transient) as error:
            # The next try reads the secret first. Of two writes on one version, only one can land.
            attempt.may_be_served |= isinstance(error, OutcomeUnknown)
            _wait_for_vault(attempt, next(pauses), error)
    attempt.secret = written
    _read_back(attempt, secret, written)
    return replace(attempt.snapshot, now=attempt.context.clock.now(), secret=written)


def _write_value(attempt: Attempt, secret: SecretRef) -> SecretSeen:
    """Read the secret, make sure that our field is as it was, and write it on that version."""
    read = attempt.context.secrets.read(secret.path)
    if _holds_ours(attempt, secret, read):
        # A proxy that repeats requests turns our own success into a conflict.
        return secret_seen(read, secret)
    _check_base(attempt, secret, read)
    fields = (read.fields or SecretFields({})).with_key(secret.field, attempt.key.secret)
    about = {"key_hash": attempt.key.key.hash, "field": secret.field}
    return attempt.write_secret(SecretPublish, "publish", fields, read.version, **about)


def _check_base(attempt: Attempt, secret: SecretRef, read: SecretVersion) -> None:
    """If the secret moved, renew the claim if only other fields changed, else give up."""
    if attempt.our_claim.is_based_on(read.version, read.created_time):
        return
    text = secret_of(read.fields, secret)
    digest = text.sha256() if text is not None else None
    served = attempt.snapshot.ledger.served
    foreign = attempt.snapshot.ledger.foreign is not None
    if foreign or digest != (served.value_sha256 if served is not None else None):
        detail = f"{secret} was changed while its key was being replaced"
        raise ChangeFailed(Reason.FIELD_CHANGED, detail, ending=_give_up(attempt))
    attempt.write(edits.RenewClaim(read.version, read.created_time))


def _holds_ours(attempt: Attempt, secret: SecretRef, read: SecretVersion) -> bool:
    return holds(read.fields, secret, attempt.key.secret.sha256())


def _read_back(attempt: Attempt, secret: SecretRef, written: SecretSeen) -> None:
    """Read the secret back: for a command, this is the proof that the key is served."""
    try:
        read = attempt.context.secrets.read(secret.path)
    except ServiceError:
        return  # The write was acknowledged; the next pass reads again.
    if read.version != written.version:
        return  # An older version is a stale read; a newer one is for the next pass.
    if not _holds_ours(attempt, secret, read):
        detail = f"{secret} version {read.version} does not read back as it was written"
        raise ChangeFailed(Reason.PUBLISH_UNKNOWN, detail)
    attempt.secret = replace(written, value=ValueSeen(attempt.key.secret.sha256()))


def _record(attempt: Attempt, edit: edits.Promote) -> None:
    """Write who is served now; tried again while the claim lasts.

    Raises:
        ChangeFailed: Vault stayed away; the claim's recovery records the key.
    """
    pauses = repeating(_PAUSES)
    while True:
        try:
            attempt.write(edit)
            return
        except Transient as error:
            _wait_for_vault(attempt, next(pauses), error)


def _wait_for_vault(attempt: Attempt, pause: float, error: ServiceError) -> None:
    """Wait before the next try, or give up if the claim or an emergency's patience would run out."""
    patience = attempt.context.patience
    if min(attempt.time_left(), patience.left) < pause:
        reason = Reason.PUBLISH_UNKNOWN if attempt.may_be_served else Reason.UNAVAILABLE
        raise ChangeFailed(reason, str(error)) from None
    with patience.waiting():
        attempt.context.clock.sleep(pause)
