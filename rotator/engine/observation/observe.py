"""The only reader: ports in, one snapshot out.

The order is fixed: ledger, then (if one is needed) a listing, then the secret. An ambiguity is an
error, an absence is a value. Plaintext that was read stays in the `Observation` and never enters
the snapshot.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime

from rotator.core.keys.interning import NONE, once
from rotator.core.ledger.codec import Undecodable, decode_ledger
from rotator.core.ledger.model import KnownKey, Ledger, RetiringKey, Spending
from rotator.core.model.actions import Need, NeedListing, NeedLook, NeedValue, NeedVersions
from rotator.core.model.request import Demand
from rotator.core.model.snapshot import (
    Draft,
    LedgerSeen,
    Look,
    Outside,
    SecretSeen,
    Snapshot,
    ValueSeen,
)
from rotator.core.planner.drift import has_moved
from rotator.core.reasons import NO_NEW_KEY, Reason
from rotator.core.rules.desired_state import is_leaked
from rotator.core.target import Access, Policy, SecretRef, Target
from rotator.engine.context import Context, ledger_name
from rotator.engine.observation.attachments import known_of
from rotator.engine.observation.key_listing import Account, list_account, own_keys
from rotator.engine.storage.usage_reports import open_books
from rotator.errors import Refused, ServiceError, Transient
from rotator.ports import LedgerRecord, SecretVersion
from rotator.secret import Secret, SecretFields


@dataclass(slots=True)
class Observation:
    """A snapshot, with what must not be in it: plaintext, monotonic times, and other targets' keys.

    Attributes:
        snapshot: the value that decisions are made from.
        begun: the monotonic time at which Vault's clock was read for it.
        value: the target's secret as last read, or None.
        looked_at: by hash, the monotonic time of the last GET.
        account: the listing that was made, or None.
    """

    snapshot: Snapshot
    begun: float
    value: Secret | None = None
    looked_at: dict[str, float] = field(default_factory=dict)
    account: Account | None = None

    def take_listing(self, account: Account, *, fresh: bool) -> None:
        """Put this target's part of a listing into the snapshot.

        Args:
            account: the listing.
            fresh: whether it was begun after the snapshot's ledger was read.
        """
        self.account = account
        self.snapshot = replace(self.snapshot, listing=account.part_of(self.snapshot, fresh=fresh))


def observe(
    context: Context, target: Target, *, demand: Demand | None = None, may_read_values: bool = True
) -> Observation:
    """Read a target's ledger and its secret's metadata: two calls to Vault.

    Raises:
        ServiceError: a read failed.
    """
    begun = context.clock.monotonic()
    record = context.ledgers.read(ledger_name(target.name))
    stored = ledger_seen(record, lenient=context.reads_newer)
    try:
        found = context.secrets.metadata(target.secret.path)
        has_keys = stored.ledger is not None and stored.ledger.known_keys()
        if found.mistake and target.configured and not has_keys:
            raise Refused("vault", f"find {target.secret.path}", found.mistake)
    except ServiceError as error:
        if stored.ledger is not None:
            context.fleet.index.record_ledger_entries(target, stored.ledger)
        _serves_as_last_known(context, target, stored.ledger, record.vault_time, error)
        raise
    if demand is not None and stored.trouble is None:
        demand = demand.anchored(stored.ledger, found.version, found.created_time)
    going: tuple[KnownKey, ...] = ()
    if stored.ledger is not None and not (demand is not None and demand.compromised):
        going = _going(target, stored.ledger)
    outside = {each.hash: held_outside(context, target, each) for each in going}
    vault_now, ends = max(record.vault_time, found.vault_time), found.deletion_time
    snapshot = replace(
        without_secret(context, target, stored, vault_now),
        secret=SecretSeen(found.version, found.created_time, found.live, deletion_time=ends),
        demand=demand,
        hooks=once(context.hooks.events(target.name)),
        may_read_values=may_read_values,
        outside={key: fields for key, fields in outside.items() if fields} or NONE,
        beside=_beside(context, target),
    )
    return Observation(with_others(context, snapshot), begun)


def _going(target: Target, ledger: Ledger) -> tuple[KnownKey, ...]:
    """Return the keys that are to go, unless others hold them. A suspension waits for nobody outside."""
    why = ledger.paused.why if ledger.paused is not None else None
    if why is Reason.SUSPENDED or target.access is Access.SUSPENDED:
        return tuple(each for each in ledger.retiring if each.disabled_at is not None)
    return ledger.retiring if why is None else ledger.known_keys()


def _beside(context: Context, target: Target) -> tuple[Ledger, ...]:
    """Read the ledgers that a customer has in other groups."""
    seen = (ledger_seen(context.ledgers.read(ledger_name(each))) for each in target.beside)
    return tuple(each.ledger for each in seen if each.ledger is not None)


def held_outside(
    context: Context, target: Target, key: KnownKey, *, at_last: bool = False
) -> tuple[Outside, ...]:
    """Read which fields that the configuration does not name hold a key of a target.

    Nobody watches them, so they are read each time: one call each, and only if a ledger says that the
    key was there. None counts for a key that leaked.

    Args:
        target: whose key it is.
        at_last: whether the key goes now, so that the fields of configured targets are read again, too.
    """
    if key.compromised:
        return ()
    found: list[Outside] = []
    index = context.fleet.index
    words = index.peer_entries(target.name, [key.hash]).get(key.hash, ())
    counted = {each.target.secret for each in words}  # their ledgers say how long it stays
    left = {each.target.secret for each in words if index.find_target(each.target.name) is None}
    fields = {**dict.fromkeys(left - {target.secret}), **index.other_references(target, key)}
    for secret, name in fields.items():
        if name is not None and not at_last:
            continue
        user = (index.find_target(name) if name else None) or target
        try:
            now = read = context.secrets.read(secret.path)
            while not holds(read.fields, secret, key.hash, key.value_sha256):
                if secret in counted or not _may_use_older(read, secret, key, user.policy):
                    break
                read = context.secrets.read(secret.path, read.version - 1)
            else:
                if name is None or read is not now:
                    found.append(Outside(secret))
                else:
                    index.record_served_key(name, key.hash, observed_at=None)
        except ServiceError as error:
            if name is None:
                found.append(Outside(secret, error.detail))
    return tuple(found)


def _may_use_older(read: SecretVersion, secret: SecretRef, key: KnownKey, policy: Policy) -> bool:
    """Tell whether a field's application may still use a key that the version before has there."""
    if read.version <= 1 or read.created_time is None or read.fields is None:
        return False
    used_at, drain = key.last_used_at if isinstance(key, RetiringKey) else None, policy.drain
    is_used = used_at is not None and read.vault_time - used_at < drain.quiet_for
    wait = policy.grace + (drain.deadline if is_used else drain.quiet_for)
    return secret.field in read.fields.names() and read.vault_time < read.created_time + wait


def with_others(context: Context, snapshot: Snapshot) -> Snapshot:
    """Note what the target's ledger says and which key it serves, and add what others are known to."""
    name, fleet = snapshot.target.name, context.fleet
    if snapshot.stored.ledger is not None:
        fleet.index.record_ledger_entries(snapshot.target, snapshot.stored.ledger)
    hashes = {*own_keys(snapshot), *(snapshot.listing.keys if snapshot.listing else ())}
    snapshot = replace(snapshot, words=fleet.index.peer_entries(name, hashes) or NONE)
    _note_served(context, snapshot)
    failure = snapshot.stored.ledger.failure if snapshot.stored.ledger is not None else None
    refused_until = None
    if failure is not None and failure.reason in NO_NEW_KEY:
        refused_until = context.gate.refused_until(failure.detail, name, snapshot.now)
    known = snapshot.stored.ledger.known_keys() if snapshot.stored.ledger is not None else ()
    sharing = {
        each.hash: {
            field
            for field, user in fleet.index.other_references(snapshot.target, each).items()
            # Of fields that nobody configures any more, only an old key has to know.
            if user is not None or isinstance(each, RetiringKey)
        }
        for each in known
    }
    return replace(
        snapshot,
        shared=fleet.index.find_shared_keys(name, hashes) or NONE,
        last_spent=_last_spent(context, snapshot.stored.ledger),
        sharing={key: frozenset(fields) for key, fields in sharing.items() if fields} or NONE,
        witnesses=once(fleet.index.canary_keys(name)),
        dead=fleet.dead_keys.count_excluding(name),
        unlisted=fleet.dead_keys.missing_workspaces,
        refused_until=refused_until,
        attached=known_of(context, snapshot) or NONE,
    )


def _last_spent(context: Context, ledger: Ledger | None) -> Mapping[str, Spending]:
    """Return what keys had spent when the ledger or the books last saw them: the later one counts."""
    if ledger is None:
        return {}
    seen = [(each.hash, each.spending) for each in ledger.deleted]
    if (books := context.fleet.usage.latest) is not None:
        listed = ((each.hash, books.of_key(each.hash)) for each in ledger.known_keys())
        seen += [(key_hash, each.spent) for key_hash, each in listed if each is not None]
    known = [(key_hash, spent) for key_hash, spent in seen if spent is not None]
    return dict(sorted(known, key=lambda each: each[1].seen_at))


def _note_served(context: Context, snapshot: Snapshot) -> None:
    """Keep what this process knows of served keys up to date.

    The value says it, if it was read; else the ledger, if it is seen to have followed the secret.
    """
    if not snapshot.target.configured:
        return
    ledger, value = snapshot.stored.ledger, snapshot.secret.value
    served, sure = None, True
    if value is not None:
        known = (*ledger.retiring, ledger.served) if ledger is not None else ()
        served = next(
            (each.hash for each in known if each and each.value_sha256 == value.sha256),
            value.sha256,
        )
    elif snapshot.secret.live:
        if ledger is None:
            return
        served = ledger.served.hash if ledger.served is not None else None
        sure = ledger.secret == snapshot.target.secret and not has_moved(snapshot)
    if ledger is not None and ledger.may_not_work() and served and is_leaked(snapshot, served):
        served = None  # once it may work again, it gets another key
    looked_at = context.clock.monotonic() if sure else None
    context.fleet.index.record_served_key(snapshot.target.name, served, observed_at=looked_at)
    if ledger is not None and ledger.served is not None and ledger.served.hash != served:
        # Maybe until just now.
        context.fleet.index.record_reference(
            ledger.served.hash, ledger.secret, snapshot.target.name
        )


def _serves_as_last_known(
    context: Context,
    target: Target,
    ledger: Ledger | None,
    vault_now: datetime,
    error: ServiceError,
) -> None:
    """Note what a ledger says is served if the secret itself could not be read.

    A definite refusal may last for ever, and so may a damaged path. They must not keep the old keys
    of all other targets. Anything else passes, and is waited for.
    """
    if not target.configured:
        return
    served = ledger.served.hash if ledger is not None and ledger.served is not None else None
    since = ledger.unread_since if ledger is not None else None
    lasts = since is not None and vault_now - since >= context.settings.resync
    looked_at = context.clock.monotonic() if lasts or isinstance(error, Refused) else None
    context.fleet.index.record_served_key(target.name, served, observed_at=looked_at)


def observe_unread(context: Context, target: Target) -> Observation | None:
    """Return what is known of a target whose secret does not answer while its ledger does.

    Returns None if the secret answers after all.

    Raises:
        ServiceError: Vault itself is away, or refuses.
    """
    begun = context.clock.monotonic()
    record = context.ledgers.read(ledger_name(target.name))
    try:
        look_at(context, target)
    except Transient:
        snapshot = without_secret(context, target, ledger_seen(record), record.vault_time)
        return Observation(snapshot, begun)
    return None


def without_secret(
    context: Context, target: Target, stored: LedgerSeen, vault_now: datetime
) -> Snapshot:
    """Return what a target's ledger alone says."""
    return Snapshot(
        target=target,
        identity=context.identity,
        settings=context.settings,
        draft=Draft(context.draw(), context.draw()),
        now=context.clock.now(),
        vault_now=vault_now,
        stored=stored,
        secret=SecretSeen(0, None, live=False),
        last_spent=_last_spent(context, stored.ledger),
    )


def look_at(context: Context, target: Target, *, demand: Demand | None = None) -> Observation:
    """Observe a target, and read its value if ledger and metadata do not say what is served.

    Raises:
        ServiceError: a read failed.
    """
    observation = observe(context, target, demand=demand)
    snapshot = observation.snapshot
    ledger = snapshot.stored.ledger
    followed = ledger is not None and ledger.secret == target.secret and not has_moved(snapshot)
    if snapshot.secret.live and not followed:
        read_value(context, observation)
    return observation


def ledger_seen(record: LedgerRecord, *, lenient: bool = False) -> LedgerSeen:
    """Decode a ledger, or say why it cannot be used.

    Args:
        record: as it was read.
        lenient: whether to use what is understood of a ledger that a newer version wrote. While another
            process makes a change that this version does not know, that is waited for.
    """
    ends, document = record.deletion_time, record.document
    seen = LedgerSeen(record.version, record.created_time, None, deletion_time=ends)
    if document is None:
        return seen
    try:
        return replace(seen, ledger=decode_ledger(document))
    except Undecodable as error:
        trouble = Reason.LEDGER_NEWER if error.newer else Reason.LEDGER_UNREADABLE
        seen = replace(seen, trouble=trouble, detail=str(error))
    if trouble is Reason.LEDGER_UNREADABLE or not lenient:
        return seen
    try:
        ledger = decode_ledger(document, lenient=True)
    except Undecodable as error:
        trouble = Reason.CLAIMED if error.newer else Reason.LEDGER_NEWER
        return replace(seen, trouble=trouble, detail=str(error))
    return replace(seen, ledger=ledger, trouble=None, detail="", document=document)


def satisfy(context: Context, observation: Observation, needs: tuple[Need, ...]) -> None:
    """Observe what a plan needs, and put it into the observation's snapshot.

    Raises:
        ServiceError: a read failed.
    """
    for need in sorted(needs, key=lambda each: not isinstance(each, NeedListing)):
        match need:
            case NeedListing():
                _list(context, observation)
            case NeedValue():
                read_value(context, observation)
            case NeedVersions(versions):
                _read_versions(context, observation, versions)
            case NeedLook(key):
                look(context, observation, key)
            case _:
                _probe(context, observation)
    observation.snapshot = replace(observation.snapshot, now=context.clock.now())


def _list(context: Context, observation: Observation) -> None:
    """Make a complete listing, begun now and so after the ledger was read."""
    account = list_account(context, observation.snapshot.workspaces())
    for error in account.left_out.values():
        raise error
    observation.take_listing(account, fresh=True)
    observation.snapshot = with_others(context, observation.snapshot)


def read_value(context: Context, observation: Observation) -> None:
    """Read the target's secret with its value.

    Raises:
        ServiceError: the read failed.
    """
    snapshot = observation.snapshot
    try:
        read = context.secrets.read(snapshot.target.secret.path)
    except ServiceError as error:
        ledger = snapshot.stored.ledger
        _serves_as_last_known(context, snapshot.target, ledger, snapshot.vault_now, error)
        raise
    observation.value = secret_of(read.fields, snapshot.target.secret)
    observation.snapshot = replace(
        snapshot,
        vault_now=max(snapshot.vault_now, read.vault_time),
        secret=secret_seen(read, snapshot.target.secret),
    )
    if observation.account is not None and snapshot.listing is not None:
        observation.take_listing(observation.account, fresh=snapshot.listing.fresh)
    observation.snapshot = with_others(context, observation.snapshot)


def secret_of(fields: SecretFields | None, secret: SecretRef) -> Secret | None:
    """Return the key in the target's field, all of the field if it has no single key, or None."""
    text = fields.text(secret.field) if fields is not None else None
    return text.key() if text is not None else None


def holds(fields: SecretFields | None, secret: SecretRef, *digests: str) -> bool:
    """Tell whether the target's field has one of these keys, alone or among others."""
    text = fields.text(secret.field) if fields is not None else None
    return text is not None and any(each.sha256() in digests for each in (text, *text.keys()))


def secret_seen(read: SecretVersion, secret: SecretRef) -> SecretSeen:
    """Return what the snapshot may know of a read secret."""
    if read.fields is None:
        return SecretSeen(read.version, read.created_time, live=False)
    text, value = read.fields.text(secret.field), ValueSeen(None)
    if text is not None:
        key = text.key()
        digest = key.sha256()
        value = ValueSeen(digest, len(key.keys()) > 1, in_text=digest != text.sha256())
    return SecretSeen(
        read.version, read.created_time, live=True, value=value, deletion_time=read.deletion_time
    )


def _read_versions(context: Context, observation: Observation, versions: tuple[int, ...]) -> None:
    """Read older versions; what cannot be read is noted as None, and a missing field as ""."""
    snapshot = observation.snapshot
    found: dict[int, str | None] = dict(snapshot.versions)
    for version in versions:
        try:
            read = context.secrets.read(snapshot.target.secret.path, version)
        except Refused:
            found[version] = None
            continue
        text = secret_of(read.fields, snapshot.target.secret)
        empty = None if read.fields is None else ""
        found[version] = text.sha256() if text is not None else empty
    observation.snapshot = replace(snapshot, versions=found)


def look(context: Context, observation: Observation, key: str) -> None:
    """Ask OpenRouter for one key. It knows no management key by its hash, so that is asked itself."""
    found, value = context.issuer.get(key), observation.value
    manages = False
    if found is None and value is not None and value.sha256() == key and len(value.keys()) == 1:
        with suppress(Refused):  # one that may not call from here
            caller = context.issuer.whoami(value)
            manages = caller is not None and caller.is_management_key
    if found is None:
        open_books(context)
        observation.snapshot = with_others(context, observation.snapshot)
    observation.looked_at[key] = context.clock.monotonic()
    looks = {**observation.snapshot.looks, key: Look(found, manages)}
    observation.snapshot = replace(observation.snapshot, looks=looks)


def _probe(context: Context, observation: Observation) -> None:
    """Ask, with the served value, whether OpenRouter accepts it."""
    if observation.value is None:
        read_value(context, observation)
    works = observation.value is not None and context.issuer.whoami(observation.value) is not None
    observation.snapshot = replace(observation.snapshot, served_works=works)
