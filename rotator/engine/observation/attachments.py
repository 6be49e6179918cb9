"""What keys are attached to. One reading serves all targets, since OpenRouter lists all keys at once."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from itertools import chain
from math import inf

from rotator.core.keys.attachments import (
    LISTABLE_KINDS,
    MAX_ALLOWLIST_KEYS,
    Attachment,
    AttachmentKind,
    filter_compatible,
    filter_policies,
)
from rotator.core.ledger.model import Ledger, ServedKey, TrackedKey
from rotator.core.model.snapshot import Snapshot
from rotator.core.rules.conditions import ATTACHMENT_REPAIR_PERIOD
from rotator.engine.context import Context
from rotator.engine.fleet.attachment_cache import AttachmentListing, ListingScope
from rotator.engine.observation.policies import (
    get_cached_policies,
    needs_policy_lookup,
    read_key_policies,
    read_workspace_policies,
    update_cached_policies,
)
from rotator.errors import RejectedError, ServiceError, TransientError

_LISTING_TTL_SECONDS, _FORBIDDEN_TTL_SECONDS = 60.0, 3600.0
"""Seconds for which a reading is good, and for which OpenRouter is not asked again that refused one."""

_SHORT_TIMEOUT_SECONDS = 3.0

MAX_POLICY_COMPARISONS = 200
"""Recently replaced keys whose policies one resync looks up, newest first. Each takes calls."""

AttachmentListings = Mapping[AttachmentKind, AttachmentListing]


def read_attachment_listings(
    context: Context,
    workspace: str | None,
    seconds: float,
    *,
    since: float = -inf,
    force_refresh: bool = False,
) -> AttachmentListings:
    """Return what the keys of a workspace are attached to, read now or not long ago.

    Args:
        workspace: its id, or None for the default one.
        seconds: how long it may take.
        since: the monotonic time before which a reading does not count.
        force_refresh: whether only readings count that begin now.

    Raises:
        ServiceError: OpenRouter does not say, and some keys were attached to something before.
    """
    cache, clock = context.fleet.attachments, context.clock
    began, listings = clock.monotonic(), dict[AttachmentKind, AttachmentListing]()
    with cache.single_flight(seconds) as acquired:
        if not acquired:
            operation = "list what keys are attached to"
            raise TransientError("openrouter", operation, "another worker still does")
        for kind in LISTABLE_KINDS:
            scope, now = _listing_scope(kind, workspace), clock.monotonic()
            listing = cache.get_listing(scope) or AttachmentListing()
            if listing.read_at <= (began if force_refresh else since) or now >= listing.expires_at:
                listing = _fetch_listing(
                    context, scope, listing, began + seconds - now, force_refresh=force_refresh
                )
                cache.store_listing(scope, listing)
            listings[kind] = listing
    return listings


def _listing_scope(kind: AttachmentKind, workspace: str | None) -> ListingScope:
    """Return the scope of a listing: only allowlists are listed for each workspace."""
    return kind, workspace if kind.is_allowlist else None


def _fetch_listing(
    context: Context,
    scope: ListingScope,
    before: AttachmentListing,
    seconds: float,
    *,
    force_refresh: bool,
) -> AttachmentListing:
    """Read one listing. If it fails, an account that had nothing there still has nothing."""
    now = context.clock.monotonic()
    had_none = before.is_known and not before.by_key and not force_refresh
    try:
        found = context.issuer.attached(
            *scope, min(seconds, _SHORT_TIMEOUT_SECONDS) if had_none else seconds
        )
    except ServiceError as error:
        if isinstance(error, RejectedError) and error.status in (403, 404):
            # A 404 says that the workspace or the feature does not exist, which can change sooner.
            return AttachmentListing(
                now,
                now + (_FORBIDDEN_TTL_SECONDS if error.status == 403 else _LISTING_TTL_SECONDS),
                {},
                error,
            )
        if not had_none:
            raise
        return replace(before, expires_at=now + _LISTING_TTL_SECONDS)
    return AttachmentListing(now, context.clock.monotonic() + _LISTING_TTL_SECONDS, found)


def get_key_attachments(readings: AttachmentListings, key: str) -> frozenset[Attachment]:
    """Return what a key is attached to by some readings."""
    return frozenset(place for each in readings.values() for place in each.by_key.get(key, ()))


def get_ledger_attachments(
    readings: AttachmentListings, ledger: Ledger
) -> dict[str, frozenset[Attachment]]:
    """Return what each key of a target is attached to by some readings."""
    found = {
        each.hash: get_key_attachments(readings, each.hash) for each in ledger.list_tracked_keys()
    }
    return {key: places for key, places in found.items() if places}


def merge_policies(
    attached: Mapping[str, frozenset[Attachment]], own: Mapping[str, frozenset[Attachment]]
) -> dict[str, frozenset[Attachment]]:
    """Add keys' guardrail policies to what the listings show for them."""
    merged = {key: attached.get(key, frozenset()) | found for key, found in own.items() if found}
    return {**attached, **merged}


def look_up_policies(
    context: Context,
    readings: AttachmentListings,
    keys: Iterable[TrackedKey | None],
    seconds: float,
) -> dict[str, frozenset[Attachment]]:
    """Return by hash the current guardrail policies of some keys.

    Raises:
        ServiceError: a lookup failed.
    """
    return {
        key.hash: read_key_policies(
            context, key, get_key_attachments(readings, key.hash), seconds
        ).own_policies
        for key in keys
        if key is not None
    }


def update_cached_attachments(
    context: Context, key: ServedKey, places: Collection[Attachment]
) -> None:
    """Remember what a key is attached to since that was read."""
    by_kind = {
        kind: frozenset(each for each in places if each.kind is kind) for kind in LISTABLE_KINDS
    }
    update_cached_policies(context, key, places)
    for kind, has in by_kind.items():
        context.fleet.attachments.update_key(_listing_scope(kind, key.workspace), key.hash, has)


def with_current_attachments(
    context: Context, snapshot: Snapshot, *, include_policies: bool
) -> Snapshot:
    """Add what the target's keys are attached to now, for a person who wants to know.

    Args:
        include_policies: whether to look up guardrail policies, which takes calls for each key.
            Otherwise the served key is assumed to have those in its ledger.

    Raises:
        ServiceError: OpenRouter does not say.
    """
    if (served := snapshot.served) is None:
        return snapshot
    readings = read_attachment_listings(context, served.workspace, _LISTING_TTL_SECONDS)
    found = get_ledger_attachments(readings, snapshot.ledger)
    unknown = {kind for kind, reading in readings.items() if reading.rejection is not None}
    if include_policies:
        keys = (served, snapshot.ledger.find_last_retired_key())
        found = merge_policies(
            found, look_up_policies(context, readings, keys, _LISTING_TTL_SECONDS)
        )
    else:
        read_workspace_policies(context, served.workspace, _LISTING_TTL_SECONDS)
    lookup = context.fleet.policies.get_lookup(served.hash)
    if not include_policies or (lookup is not None and lookup.permission_error is not None):
        unknown |= {policy.kind for policy in filter_policies(served.attached)}
    unseen = {place for place in served.attached if place.kind in unknown}
    found[served.hash] = found.get(served.hash, frozenset()) | unseen  # no key is made without it
    return replace(snapshot, attachments=found)


def describe_missing_permissions(context: Context) -> str | None:
    """Say what to do, after a colon, if the management key may not ask what keys are attached to."""
    known = context.fleet.attachments.all_listings()
    refused = [each.rejection for each in known.values() if each.rejection is not None]
    refused += context.fleet.policies.permission_errors()
    for kind in {*LISTABLE_KINDS} - {kind for kind, _ in known}:
        try:
            context.issuer.attached(kind, None, _SHORT_TIMEOUT_SECONDS, glance=True)
        except RejectedError as error:
            refused.append(error)
        except ServiceError:
            return None  # then nothing is lost: no key is replaced meanwhile
    if not any(each.status == 403 for each in refused):
        return None
    return (
        "The management key lacks a right, so a new key may lack what the old one has: at OpenRouter, let it "
        "read and write guardrails (including policies), provider keys and log destinations"
    )


def find_full_allowlists(context: Context) -> list[Attachment]:
    """Return the lists that take no more keys, as last read."""
    found = (each.by_key.values() for each in context.fleet.attachments.all_listings().values())
    keys = Counter(place for places in chain.from_iterable(found) for place in places)
    return sorted(
        place
        for place, count in keys.items()
        if place.kind.is_allowlist and count >= MAX_ALLOWLIST_KEYS
    )


def get_cached_attachments(
    context: Context, snapshot: Snapshot
) -> dict[str, frozenset[Attachment]]:
    """Return what a target's keys were attached to when that was last read, if that is recent enough."""
    ledger = snapshot.observed_ledger.ledger
    if ledger is None or ledger.served is None:
        return {}
    since, latest = (
        _oldest_usable_listing_time(context, snapshot),
        _get_cached_listings(context, ledger.served),
    )
    listed = get_ledger_attachments(
        {kind: each for kind, each in latest.items() if each.read_at > since}, ledger
    )
    own = get_cached_policies(
        context, ledger, published_at_monotonic(context, snapshot) - 2 * _LISTING_TTL_SECONDS
    )
    return merge_policies(listed, own)


def published_at_monotonic(context: Context, snapshot: Snapshot) -> float:
    """Return the monotonic time by which the served key was published. Vault tells whole seconds."""
    served = snapshot.ledger.served
    age = (snapshot.vault_now - served.published_at).total_seconds() if served is not None else inf
    return context.clock.monotonic() - age + 1.0


def _oldest_usable_listing_time(context: Context, snapshot: Snapshot) -> float:
    """Return the monotonic time after which a reading says enough of a served key and the one before.

    A list names the key only after its rotation. Otherwise the reading for the rotation is as good.
    """
    served = snapshot.ledger.served
    listed = served is not None and _is_on_allowlist(served)
    return published_at_monotonic(context, snapshot) - (0.0 if listed else _LISTING_TTL_SECONDS)


def _is_on_allowlist(served: ServedKey) -> bool:
    return any(each.kind.is_allowlist for each in served.attached)


def _get_cached_listings(context: Context, served: ServedKey) -> AttachmentListings:
    """Return what was last read of a key's workspace."""
    cache = context.fleet.attachments
    listings = {
        kind: cache.get_listing(_listing_scope(kind, served.workspace)) for kind in LISTABLE_KINDS
    }
    return {kind: listing for kind, listing in listings.items() if listing is not None}


def refresh_attachments_after_rotation(context: Context, snapshots: Iterable[Snapshot]) -> None:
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
        read_at = min(
            (each.read_at for each in _get_cached_listings(context, served).values()), default=-inf
        )
        is_new = snapshot.vault_now - served.published_at < ATTACHMENT_REPAIR_PERIOD
        if is_new and read_at <= _oldest_usable_listing_time(context, snapshot):
            read_attachment_listings(
                context,
                served.workspace,
                _LISTING_TTL_SECONDS,
                force_refresh=_is_on_allowlist(served),
            )
        if is_new:
            rotated.append((served, snapshot))
    _look_up_rotated_key_policies(context, rotated)


def _look_up_rotated_key_policies(
    context: Context, rotated: Iterable[tuple[ServedKey, Snapshot]]
) -> None:
    """Look up the policies of recently replaced keys, so that the planner sees what a new key lacks.

    The rotation may have used an outdated listing, or been made by a release that copies no policies.
    """
    lookups_left = MAX_POLICY_COMPARISONS
    for served, snapshot in sorted(rotated, key=lambda pair: pair[0].published_at, reverse=True):
        old, since = (
            snapshot.ledger.find_last_retired_key(),
            published_at_monotonic(context, snapshot),
        )
        if old is None or not needs_policy_lookup(context, old, since):
            continue
        readings = _get_cached_listings(context, served)
        own = look_up_policies(context, readings, [old], _LISTING_TTL_SECONDS)[old.hash]
        if filter_compatible(own, served.attached):
            look_up_policies(context, readings, [served], _LISTING_TTL_SECONDS)
        lookups_left -= 1
        if not lookups_left:
            return
