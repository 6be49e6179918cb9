"""What keys are attached to. One reading serves all targets, since OpenRouter lists all keys at once."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from itertools import chain
from math import inf

from rotator.core.keys.attachments import (
    LISTED,
    MOST,
    Attachable,
    Attachment,
    compatible,
    policies,
)
from rotator.core.ledger.model import KnownKey, Ledger, ServedKey
from rotator.core.model.snapshot import Snapshot
from rotator.core.rules.conditions import PUBLISHED_LATELY
from rotator.engine.context import Context
from rotator.engine.fleet.attachment_cache import AttachmentListing, ListingScope
from rotator.engine.observation.policies import (
    known_policies,
    needs_lookup,
    note_policies,
    read_key_policies,
    read_workspace_policies,
)
from rotator.errors import Refused, ServiceError, Transient

_GOOD_FOR, _REFUSED_FOR = 60.0, 3600.0
"""Seconds for which a reading is good, and for which OpenRouter is not asked again that refused one."""

_GLANCE = 3.0

MOST_COMPARED = 200
"""Recently replaced keys whose policies one resync looks up, newest first. Each takes calls."""

Readings = Mapping[Attachable, AttachmentListing]


def read_attached(
    context: Context,
    workspace: str | None,
    seconds: float,
    *,
    since: float = -inf,
    afresh: bool = False,
) -> Readings:
    """Return what the keys of a workspace are attached to, read now or not long ago.

    Args:
        workspace: its id, or None for the default one.
        seconds: how long it may take.
        since: the monotonic time before which a reading does not count.
        afresh: whether only readings count that begin now.

    Raises:
        ServiceError: OpenRouter does not say, and some keys were attached to something before.
    """
    cache, clock = context.fleet.attachments, context.clock
    began, listings = clock.monotonic(), dict[Attachable, AttachmentListing]()
    with cache.single_flight(seconds) as acquired:
        if not acquired:
            operation = "list what keys are attached to"
            raise Transient("openrouter", operation, "another worker still does")
        for kind in LISTED:
            scope, now = _listing_scope(kind, workspace), clock.monotonic()
            listing = cache.get_listing(scope) or AttachmentListing()
            if listing.read_at <= (began if afresh else since) or now >= listing.expires_at:
                listing = _read(context, scope, listing, began + seconds - now, afresh=afresh)
                cache.store_listing(scope, listing)
            listings[kind] = listing
    return listings


def _listing_scope(kind: Attachable, workspace: str | None) -> ListingScope:
    """Return the scope of a listing: only allowlists are listed for each workspace."""
    return kind, workspace if kind.is_list else None


def _read(
    context: Context,
    scope: ListingScope,
    before: AttachmentListing,
    seconds: float,
    *,
    afresh: bool,
) -> AttachmentListing:
    """Read one listing. If it fails, an account that had nothing there still has nothing."""
    now = context.clock.monotonic()
    had_none = before.is_known and not before.by_key and not afresh
    try:
        found = context.issuer.attached(*scope, min(seconds, _GLANCE) if had_none else seconds)
    except ServiceError as error:
        if isinstance(error, Refused) and error.status in (403, 404):
            # A 404 says that the workspace or the feature does not exist, which can change sooner.
            return AttachmentListing(
                now, now + (_REFUSED_FOR if error.status == 403 else _GOOD_FOR), {}, error
            )
        if not had_none:
            raise
        return replace(before, expires_at=now + _GOOD_FOR)
    return AttachmentListing(now, context.clock.monotonic() + _GOOD_FOR, found)


def of(readings: Readings, key: str) -> frozenset[Attachment]:
    """Return what a key is attached to by some readings."""
    return frozenset(place for each in readings.values() for place in each.by_key.get(key, ()))


def of_keys(readings: Readings, ledger: Ledger) -> dict[str, frozenset[Attachment]]:
    """Return what each key of a target is attached to by some readings."""
    found = {each.hash: of(readings, each.hash) for each in ledger.known_keys()}
    return {key: places for key, places in found.items() if places}


def with_policies(
    attached: Mapping[str, frozenset[Attachment]], own: Mapping[str, frozenset[Attachment]]
) -> dict[str, frozenset[Attachment]]:
    """Add keys' guardrail policies to what the listings show for them."""
    merged = {key: attached.get(key, frozenset()) | found for key, found in own.items() if found}
    return {**attached, **merged}


def look_up_policies(
    context: Context, readings: Readings, keys: Iterable[KnownKey | None], seconds: float
) -> dict[str, frozenset[Attachment]]:
    """Return by hash the current guardrail policies of some keys.

    Raises:
        ServiceError: a lookup failed.
    """
    return {
        key.hash: read_key_policies(context, key, of(readings, key.hash), seconds).own
        for key in keys
        if key is not None
    }


def note_attached(context: Context, key: ServedKey, places: Collection[Attachment]) -> None:
    """Remember what a key is attached to since that was read."""
    by_kind = {kind: frozenset(each for each in places if each.kind is kind) for kind in LISTED}
    note_policies(context, key, places)
    for kind, has in by_kind.items():
        context.fleet.attachments.update_key(_listing_scope(kind, key.workspace), key.hash, has)


def with_attached(context: Context, snapshot: Snapshot, *, ask_for_policies: bool) -> Snapshot:
    """Add what the target's keys are attached to now, for a person who wants to know.

    Args:
        ask_for_policies: whether to look up guardrail policies, which takes calls for each key.
            Otherwise the served key is assumed to have those in its ledger.

    Raises:
        ServiceError: OpenRouter does not say.
    """
    if (served := snapshot.served) is None:
        return snapshot
    readings = read_attached(context, served.workspace, _GOOD_FOR)
    found = of_keys(readings, snapshot.ledger)
    unknown = {kind for kind, reading in readings.items() if reading.refused is not None}
    if ask_for_policies:
        keys = (served, snapshot.ledger.last_retired())
        found = with_policies(found, look_up_policies(context, readings, keys, _GOOD_FOR))
    else:
        read_workspace_policies(context, served.workspace, _GOOD_FOR)
    lookup = context.fleet.policies.get_lookup(served.hash)
    if not ask_for_policies or (lookup is not None and lookup.refused is not None):
        unknown |= {policy.kind for policy in policies(served.attached)}
    unseen = {place for place in served.attached if place.kind in unknown}
    found[served.hash] = found.get(served.hash, frozenset()) | unseen  # no key is made without it
    return replace(snapshot, attached=found)


def missing_rights(context: Context) -> str | None:
    """Say what to do, after a colon, if the management key may not ask what keys are attached to."""
    known = context.fleet.attachments.all_listings()
    refused = [each.refused for each in known.values() if each.refused is not None]
    refused += context.fleet.policies.permission_errors()
    for kind in {*LISTED} - {kind for kind, _ in known}:
        try:
            context.issuer.attached(kind, None, _GLANCE, glance=True)
        except Refused as error:
            refused.append(error)
        except ServiceError:
            return None  # then nothing is lost: no key is replaced meanwhile
    if not any(each.status == 403 for each in refused):
        return None
    return (
        "The management key lacks a right, so a new key may lack what the old one has: at OpenRouter, let it "
        "read and write guardrails (including policies), provider keys and log destinations"
    )


def full_lists(context: Context) -> list[Attachment]:
    """Return the lists that take no more keys, as last read."""
    found = (each.by_key.values() for each in context.fleet.attachments.all_listings().values())
    keys = Counter(place for places in chain.from_iterable(found) for place in places)
    return sorted(place for place, count in keys.items() if place.kind.is_list and count >= MOST)


def known_of(context: Context, snapshot: Snapshot) -> dict[str, frozenset[Attachment]]:
    """Return what a target's keys were attached to when that was last read, if that is recent enough."""
    ledger = snapshot.stored.ledger
    if ledger is None or ledger.served is None:
        return {}
    since, latest = _since(context, snapshot), _latest(context, ledger.served)
    listed = of_keys({kind: each for kind, each in latest.items() if each.read_at > since}, ledger)
    own = known_policies(context, ledger, published(context, snapshot) - 2 * _GOOD_FOR)
    return with_policies(listed, own)


def published(context: Context, snapshot: Snapshot) -> float:
    """Return the monotonic time by which the served key was published. Vault tells whole seconds."""
    served = snapshot.ledger.served
    age = (snapshot.vault_now - served.published_at).total_seconds() if served is not None else inf
    return context.clock.monotonic() - age + 1.0


def _since(context: Context, snapshot: Snapshot) -> float:
    """Return the monotonic time after which a reading says enough of a served key and the one before.

    A list names the key only after its rotation. Otherwise the reading for the rotation is as good.
    """
    served = snapshot.ledger.served
    listed = served is not None and _is_listed(served)
    return published(context, snapshot) - (0.0 if listed else _GOOD_FOR)


def _is_listed(served: ServedKey) -> bool:
    return any(each.kind.is_list for each in served.attached)


def _latest(context: Context, served: ServedKey) -> Readings:
    """Return what was last read of a key's workspace."""
    cache = context.fleet.attachments
    listings = {kind: cache.get_listing(_listing_scope(kind, served.workspace)) for kind in LISTED}
    return {kind: listing for kind, listing in listings.items() if listing is not None}


def read_if_outdated(context: Context, snapshots: Iterable[Snapshot]) -> None:
    """Read again what keys are attached to if one was replaced long after that, or by somebody else.

    Its predecessor may have got something in between, and another writer may have undone a list.

    Raises:
        ServiceError: OpenRouter does not say.
    """
    rotated = []
    for snapshot in snapshots:
        served = snapshot.served
        if served is None or served.claimed_at is None:
            continue
        read_at = min((each.read_at for each in _latest(context, served).values()), default=-inf)
        is_new = snapshot.vault_now - served.published_at < PUBLISHED_LATELY
        if is_new and read_at <= _since(context, snapshot):
            read_attached(context, served.workspace, _GOOD_FOR, afresh=_is_listed(served))
        if is_new:
            rotated.append((served, snapshot))
    _compare_policies(context, rotated)


def _compare_policies(context: Context, rotated: Iterable[tuple[ServedKey, Snapshot]]) -> None:
    """Look up the policies of recently replaced keys, so that the planner sees what a new key lacks.

    The rotation may have used an outdated listing, or been made by a release that copies no policies.
    """
    lookups_left = MOST_COMPARED
    for served, snapshot in sorted(rotated, key=lambda pair: pair[0].published_at, reverse=True):
        old, since = snapshot.ledger.last_retired(), published(context, snapshot)
        if old is None or not needs_lookup(context, old, since):
            continue
        readings = _latest(context, served)
        own = look_up_policies(context, readings, [old], _GOOD_FOR)[old.hash]
        if compatible(own, served.attached):
            look_up_policies(context, readings, [served], _GOOD_FOR)
        lookups_left -= 1
        if not lookups_left:
            return
