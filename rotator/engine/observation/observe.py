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

from rotator.core.keys.interning import EMPTY_MAPPING, intern_value
from rotator.core.ledger.codec import LedgerDecodeError, decode_ledger
from rotator.core.ledger.model import Ledger, RetiringKey, SpendingReading, TrackedKey
from rotator.core.model.actions import (
    NeedKeyListing,
    NeedKeyLookup,
    NeedSecretValue,
    NeedSecretVersions,
    ObservationNeed,
)
from rotator.core.model.request import OperatorRequest
from rotator.core.model.snapshot import (
    ClaimIds,
    KeyLookupResult,
    ObservedLedger,
    ObservedSecret,
    ObservedValue,
    Snapshot,
    UnmanagedRef,
)
from rotator.core.planner.drift import has_secret_drifted
from rotator.core.reasons import CREATE_REJECTED_REASONS, Reason
from rotator.core.rules.desired_state import is_compromised
from rotator.core.target import AccessState, RotationPolicy, SecretRef, Target
from rotator.engine.context import Context, ledger_document_name
from rotator.engine.observation.attachments import get_cached_attachments
from rotator.engine.observation.key_listing import (
    AccountListing,
    iter_target_key_hashes,
    list_account_keys,
)
from rotator.engine.storage.usage_reports import load_usage
from rotator.errors import RejectedError, ServiceError, TransientError
from rotator.ports import LedgerRecord, SecretVersion
from rotator.secret import Secret, SecretFields


@dataclass(slots=True)
class Observation:
    """A snapshot, with what must not be in it: plaintext, monotonic times, and other targets' keys.

    Attributes:
        snapshot: the value that decisions are made from.
        started_at: the monotonic time at which Vault's clock was read for it.
        secret_value: the target's secret as last read, or None.
        lookup_times: by hash, the monotonic time of the last GET.
        account_listing: the listing that was made, or None.
    """

    snapshot: Snapshot
    started_at: float
    secret_value: Secret | None = None
    lookup_times: dict[str, float] = field(default_factory=dict)
    account_listing: AccountListing | None = None

    def apply_listing(self, account: AccountListing, *, fresh: bool) -> None:
        """Put this target's part of a listing into the snapshot.

        Args:
            account: the listing.
            fresh: whether it was begun after the snapshot's ledger was read.
        """
        self.account_listing = account
        self.snapshot = replace(
            self.snapshot, listing=account.for_target(self.snapshot, fresh=fresh)
        )


def observe(
    context: Context,
    target: Target,
    *,
    request: OperatorRequest | None = None,
    may_read_values: bool = True,
) -> Observation:
    """Read a target's ledger and its secret's metadata: two calls to Vault.

    Raises:
        ServiceError: a read failed.
    """
    begun = context.clock.monotonic()
    record = context.ledgers.read(ledger_document_name(target.name))
    stored = parse_ledger_record(record, lenient=context.allow_newer_ledgers)
    try:
        found = context.secrets.metadata(target.secret.path)
        has_keys = stored.ledger is not None and stored.ledger.list_tracked_keys()
        if found.path_problem and target.is_configured and not has_keys:
            raise RejectedError("vault", f"find {target.secret.path}", found.path_problem)
    except ServiceError as error:
        if stored.ledger is not None:
            context.fleet.index.record_ledger_entries(target, stored.ledger)
        _index_served_key_from_ledger(context, target, stored.ledger, record.vault_time, error)
        raise
    if request is not None and stored.error is None:
        request = request.with_baseline(stored.ledger, found.version, found.created_time)
    going: tuple[TrackedKey, ...] = ()
    if stored.ledger is not None and not (request is not None and request.compromised):
        going = _select_outgoing_keys(target, stored.ledger)
    outside = {each.hash: find_unmanaged_refs(context, target, each) for each in going}
    vault_now, ends = max(record.vault_time, found.vault_time), found.deletion_time
    snapshot = replace(
        build_ledger_only_snapshot(context, target, stored, vault_now),
        secret=ObservedSecret(found.version, found.created_time, found.live, deletion_time=ends),
        request=request,
        hook_events=intern_value(context.hooks.events(target.name)),
        may_read_values=may_read_values,
        unmanaged_refs={key: fields for key, fields in outside.items() if fields} or EMPTY_MAPPING,
        sibling_ledgers=_read_sibling_ledgers(context, target),
    )
    return Observation(sync_with_fleet(context, snapshot), begun)


def _select_outgoing_keys(target: Target, ledger: Ledger) -> tuple[TrackedKey, ...]:
    """Return the keys that are to go, unless others hold them. A suspension waits for nobody outside."""
    why = ledger.paused.why if ledger.paused is not None else None
    if why is Reason.SUSPENDED or target.access is AccessState.SUSPENDED:
        return tuple(each for each in ledger.retiring if each.disabled_at is not None)
    return ledger.retiring if why is None else ledger.list_tracked_keys()


def _read_sibling_ledgers(context: Context, target: Target) -> tuple[Ledger, ...]:
    """Read the ledgers that a customer has in other groups."""
    seen = (
        parse_ledger_record(context.ledgers.read(ledger_document_name(each)))
        for each in target.sibling_targets
    )
    return tuple(each.ledger for each in seen if each.ledger is not None)


def find_unmanaged_refs(
    context: Context, target: Target, key: TrackedKey, *, final_check: bool = False
) -> tuple[UnmanagedRef, ...]:
    """Read which fields that the configuration does not name hold a key of a target.

    Nobody watches them, so they are read each time: one call each, and only if a ledger says that the
    key was there. None counts for a key that leaked.

    Args:
        target: whose key it is.
        final_check: whether the key goes now, so that the fields of configured targets are read again, too.
    """
    if key.compromised:
        return ()
    found: list[UnmanagedRef] = []
    index = context.fleet.index
    words = index.peer_entries(target.name, [key.hash]).get(key.hash, ())
    counted = {each.target.secret for each in words}  # their ledgers say how long it stays
    left = {each.target.secret for each in words if index.find_target(each.target.name) is None}
    fields = {**dict.fromkeys(left - {target.secret}), **index.other_references(target, key)}
    for secret, name in fields.items():
        if name is not None and not final_check:
            continue
        user = (index.find_target(name) if name else None) or target
        try:
            now = read = context.secrets.read(secret.path)
            while not field_contains_key(read.fields, secret, key.hash, key.value_sha256):
                if secret in counted or not _may_use_previous_version(
                    read, secret, key, user.policy
                ):
                    break
                read = context.secrets.read(secret.path, read.version - 1)
            else:
                if name is None or read is not now:
                    found.append(UnmanagedRef(secret))
                else:
                    index.record_served_key(name, key.hash, observed_at=None)
        except ServiceError as error:
            if name is None:
                found.append(UnmanagedRef(secret, error.detail))
    return tuple(found)


def _may_use_previous_version(
    read: SecretVersion, secret: SecretRef, key: TrackedKey, policy: RotationPolicy
) -> bool:
    """Tell whether a field's application may still use a key that the version before has there."""
    if read.version <= 1 or read.created_time is None or read.fields is None:
        return False
    used_at, drain = key.last_used_at if isinstance(key, RetiringKey) else None, policy.drain
    is_used = used_at is not None and read.vault_time - used_at < drain.quiet_for
    wait = policy.grace + (drain.deadline if is_used else drain.quiet_for)
    return secret.field in read.fields.names() and read.vault_time < read.created_time + wait


def sync_with_fleet(context: Context, snapshot: Snapshot) -> Snapshot:
    """Note what the target's ledger says and which key it serves, and add what others are known to."""
    name, fleet = snapshot.target.name, context.fleet
    if snapshot.observed_ledger.ledger is not None:
        fleet.index.record_ledger_entries(snapshot.target, snapshot.observed_ledger.ledger)
    hashes = {
        *iter_target_key_hashes(snapshot),
        *(snapshot.listing.keys if snapshot.listing else ()),
    }
    snapshot = replace(
        snapshot, peer_entries=fleet.index.peer_entries(name, hashes) or EMPTY_MAPPING
    )
    _index_served_key(context, snapshot)
    failure = (
        snapshot.observed_ledger.ledger.failure
        if snapshot.observed_ledger.ledger is not None
        else None
    )
    refused_until = None
    if failure is not None and failure.reason in CREATE_REJECTED_REASONS:
        refused_until = context.rate_limiter.create_backoff_until(
            failure.detail, name, snapshot.now
        )
    known = (
        snapshot.observed_ledger.ledger.list_tracked_keys()
        if snapshot.observed_ledger.ledger is not None
        else ()
    )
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
        served_by_peers=fleet.index.find_shared_keys(name, hashes) or EMPTY_MAPPING,
        last_spending=_get_last_spending(context, snapshot.observed_ledger.ledger),
        known_refs={key: frozenset(fields) for key, fields in sharing.items() if fields}
        or EMPTY_MAPPING,
        canary_keys=intern_value(fleet.index.canary_keys(name)),
        invalid_peer_key_count=fleet.dead_keys.count_excluding(name),
        unknown_workspaces=fleet.dead_keys.unknown_workspaces,
        shared_backoff_until=refused_until,
        attachments=get_cached_attachments(context, snapshot) or EMPTY_MAPPING,
    )


def _get_last_spending(context: Context, ledger: Ledger | None) -> Mapping[str, SpendingReading]:
    """Return what keys had spent when the ledger or the books last saw them: the later one counts."""
    if ledger is None:
        return {}
    seen = [(each.hash, each.spending) for each in ledger.deleted]
    if (books := context.fleet.usage.latest) is not None:
        listed = (
            (each.hash, books.get_key_usage(each.hash)) for each in ledger.list_tracked_keys()
        )
        seen += [(key_hash, each.spent) for key_hash, each in listed if each is not None]
    known = [(key_hash, spent) for key_hash, spent in seen if spent is not None]
    return dict(sorted(known, key=lambda each: each[1].seen_at))


def _index_served_key(context: Context, snapshot: Snapshot) -> None:
    """Keep what this process knows of served keys up to date.

    The value says it, if it was read; else the ledger, if it is seen to have followed the secret.
    """
    if not snapshot.target.is_configured:
        return
    ledger, value = snapshot.observed_ledger.ledger, snapshot.secret.value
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
        sure = ledger.secret == snapshot.target.secret and not has_secret_drifted(snapshot)
    if (
        ledger is not None
        and ledger.is_suspended_or_ended()
        and served
        and is_compromised(snapshot, served)
    ):
        served = None  # once it may work again, it gets another key
    looked_at = context.clock.monotonic() if sure else None
    context.fleet.index.record_served_key(snapshot.target.name, served, observed_at=looked_at)
    if ledger is not None and ledger.served is not None and ledger.served.hash != served:
        # Maybe until just now.
        context.fleet.index.record_reference(
            ledger.served.hash, ledger.secret, snapshot.target.name
        )


def _index_served_key_from_ledger(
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
    if not target.is_configured:
        return
    served = ledger.served.hash if ledger is not None and ledger.served is not None else None
    since = ledger.unread_since if ledger is not None else None
    lasts = since is not None and vault_now - since >= context.settings.resync
    looked_at = context.clock.monotonic() if lasts or isinstance(error, RejectedError) else None
    context.fleet.index.record_served_key(target.name, served, observed_at=looked_at)


def observe_unreadable_target(context: Context, target: Target) -> Observation | None:
    """Return what is known of a target whose secret does not answer while its ledger does.

    Returns None if the secret answers after all.

    Raises:
        ServiceError: Vault itself is away, or refuses.
    """
    begun = context.clock.monotonic()
    record = context.ledgers.read(ledger_document_name(target.name))
    try:
        observe_with_value(context, target)
    except TransientError:
        snapshot = build_ledger_only_snapshot(
            context, target, parse_ledger_record(record), record.vault_time
        )
        return Observation(snapshot, begun)
    return None


def build_ledger_only_snapshot(
    context: Context, target: Target, stored: ObservedLedger, vault_now: datetime
) -> Snapshot:
    """Return what a target's ledger alone says."""
    return Snapshot(
        target=target,
        identity=context.identity,
        settings=context.settings,
        claim_ids=ClaimIds(context.new_id(), context.new_id()),
        now=context.clock.now(),
        vault_now=vault_now,
        observed_ledger=stored,
        secret=ObservedSecret(0, None, live=False),
        last_spending=_get_last_spending(context, stored.ledger),
    )


def observe_with_value(
    context: Context, target: Target, *, request: OperatorRequest | None = None
) -> Observation:
    """Observe a target, and read its value if ledger and metadata do not say what is served.

    Raises:
        ServiceError: a read failed.
    """
    observation = observe(context, target, request=request)
    snapshot = observation.snapshot
    ledger = snapshot.observed_ledger.ledger
    followed = (
        ledger is not None and ledger.secret == target.secret and not has_secret_drifted(snapshot)
    )
    if snapshot.secret.live and not followed:
        read_secret_value(context, observation)
    return observation


def parse_ledger_record(record: LedgerRecord, *, lenient: bool = False) -> ObservedLedger:
    """Decode a ledger, or say why it cannot be used.

    Args:
        record: as it was read.
        lenient: whether to use what is understood of a ledger that a newer version wrote. While another
            process makes a change that this version does not know, that is waited for.
    """
    ends, document = record.deletion_time, record.document
    seen = ObservedLedger(record.version, record.created_time, None, deletion_time=ends)
    if document is None:
        return seen
    try:
        return replace(seen, ledger=decode_ledger(document))
    except LedgerDecodeError as error:
        trouble = Reason.LEDGER_NEWER if error.is_newer_format else Reason.LEDGER_UNREADABLE
        seen = replace(seen, error=trouble, error_detail=str(error))
    if trouble is Reason.LEDGER_UNREADABLE or not lenient:
        return seen
    try:
        ledger = decode_ledger(document, lenient=True)
    except LedgerDecodeError as error:
        trouble = Reason.CLAIMED if error.is_newer_format else Reason.LEDGER_NEWER
        return replace(seen, error=trouble, error_detail=str(error))
    return replace(seen, ledger=ledger, error=None, error_detail="", raw_document=document)


def satisfy_needs(
    context: Context, observation: Observation, needs: tuple[ObservationNeed, ...]
) -> None:
    """Observe what a plan needs, and put it into the observation's snapshot.

    Raises:
        ServiceError: a read failed.
    """
    for need in sorted(needs, key=lambda each: not isinstance(each, NeedKeyListing)):
        match need:
            case NeedKeyListing():
                _fetch_fresh_listing(context, observation)
            case NeedSecretValue():
                read_secret_value(context, observation)
            case NeedSecretVersions(versions):
                _read_version_digests(context, observation, versions)
            case NeedKeyLookup(key):
                look_up_key(context, observation, key)
            case _:
                _probe_served_key(context, observation)
    observation.snapshot = replace(observation.snapshot, now=context.clock.now())


def _fetch_fresh_listing(context: Context, observation: Observation) -> None:
    """Make a complete listing, begun now and so after the ledger was read."""
    account = list_account_keys(context, observation.snapshot.list_workspaces())
    for error in account.workspace_errors.values():
        raise error
    observation.apply_listing(account, fresh=True)
    observation.snapshot = sync_with_fleet(context, observation.snapshot)


def read_secret_value(context: Context, observation: Observation) -> None:
    """Read the target's secret with its value.

    Raises:
        ServiceError: the read failed.
    """
    snapshot = observation.snapshot
    try:
        read = context.secrets.read(snapshot.target.secret.path)
    except ServiceError as error:
        ledger = snapshot.observed_ledger.ledger
        _index_served_key_from_ledger(context, snapshot.target, ledger, snapshot.vault_now, error)
        raise
    observation.secret_value = extract_key(read.fields, snapshot.target.secret)
    observation.snapshot = replace(
        snapshot,
        vault_now=max(snapshot.vault_now, read.vault_time),
        secret=build_observed_secret(read, snapshot.target.secret),
    )
    if observation.account_listing is not None and snapshot.listing is not None:
        observation.apply_listing(observation.account_listing, fresh=snapshot.listing.is_fresh)
    observation.snapshot = sync_with_fleet(context, observation.snapshot)


def extract_key(fields: SecretFields | None, secret: SecretRef) -> Secret | None:
    """Return the key in the target's field, all of the field if it has no single key, or None."""
    text = fields.get_secret(secret.field) if fields is not None else None
    return text.extract_key() if text is not None else None


def field_contains_key(fields: SecretFields | None, secret: SecretRef, *digests: str) -> bool:
    """Tell whether the target's field has one of these keys, alone or among others."""
    text = fields.get_secret(secret.field) if fields is not None else None
    return text is not None and any(
        each.sha256() in digests for each in (text, *text.extract_keys())
    )


def build_observed_secret(read: SecretVersion, secret: SecretRef) -> ObservedSecret:
    """Return what the snapshot may know of a read secret."""
    if read.fields is None:
        return ObservedSecret(read.version, read.created_time, live=False)
    text, value = read.fields.get_secret(secret.field), ObservedValue(None)
    if text is not None:
        key = text.extract_key()
        digest = key.sha256()
        value = ObservedValue(
            digest, len(key.extract_keys()) > 1, has_surrounding_text=digest != text.sha256()
        )
    return ObservedSecret(
        read.version, read.created_time, live=True, value=value, deletion_time=read.deletion_time
    )


def _read_version_digests(
    context: Context, observation: Observation, versions: tuple[int, ...]
) -> None:
    """Read older versions; what cannot be read is noted as None, and a missing field as ""."""
    snapshot = observation.snapshot
    found: dict[int, str | None] = dict(snapshot.version_digests)
    for version in versions:
        try:
            read = context.secrets.read(snapshot.target.secret.path, version)
        except RejectedError:
            found[version] = None
            continue
        text = extract_key(read.fields, snapshot.target.secret)
        empty = None if read.fields is None else ""
        found[version] = text.sha256() if text is not None else empty
    observation.snapshot = replace(snapshot, version_digests=found)


def look_up_key(context: Context, observation: Observation, key: str) -> None:
    """Ask OpenRouter for one key. It knows no management key by its hash, so that is asked itself."""
    found, value = context.issuer.get(key), observation.secret_value
    manages = False
    if (
        found is None
        and value is not None
        and value.sha256() == key
        and len(value.extract_keys()) == 1
    ):
        with suppress(RejectedError):  # one that may not call from here
            caller = context.issuer.whoami(value)
            manages = caller is not None and caller.is_management_key
    if found is None:
        load_usage(context)
        observation.snapshot = sync_with_fleet(context, observation.snapshot)
    observation.lookup_times[key] = context.clock.monotonic()
    looks = {**observation.snapshot.lookups, key: KeyLookupResult(found, manages)}
    observation.snapshot = replace(observation.snapshot, lookups=looks)


def _probe_served_key(context: Context, observation: Observation) -> None:
    """Ask, with the served value, whether OpenRouter accepts it."""
    if observation.secret_value is None:
        read_secret_value(context, observation)
    works = (
        observation.secret_value is not None
        and context.issuer.whoami(observation.secret_value) is not None
    )
    observation.snapshot = replace(observation.snapshot, served_key_accepted=works)
