"""Builders of the ledger's records of served and retiring keys."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey
from rotator.core.ledger.model import (
    KeyTerms,
    Ledger,
    RemovalMode,
    RetiringKey,
    ServedKey,
)
from rotator.core.model.expiry import should_inherit_lifetime
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.target import SecretRef


def extract_key_terms(key: IssuedKey) -> KeyTerms | None:
    """Return what a key was made with, as far as OpenRouter says."""
    if not key.limits_known:
        return None
    byok = key.include_byok_in_limit
    return KeyTerms(key.limit, key.limit_reset, byok, key.creator_user_id, key.tags)


def build_served_key(
    snapshot: Snapshot,
    key: IssuedKey,
    *,
    value_sha256: str | None = None,
    claimed_at: datetime | None = None,
) -> ServedKey:
    """Return the record of a key that the secret's current version serves.

    Ours by its marker, whatever target or path that names: a renamed target changes
    nothing for a key that it serves.

    The age of a key that was claimed here counts from its publication, by Vault's clock. OpenRouter's
    may be hours behind, and then each new key would be due at once.
    """
    now = snapshot.now
    minted_at = min(key.created_at or now, now)  # made in the future, it would never be due
    published_at, marker = snapshot.secret.created_time or now, parse_marker(key.name)
    return ServedKey(
        hash=key.hash,
        value_sha256=value_sha256 or key.hash,
        minted_by_us=(marker is not None and marker.installation == snapshot.identity.installation),
        workspace=key.workspace_id,
        minted_at=minted_at,
        expires_at=key.expires_at,
        terms=extract_key_terms(key),
        lifetime_kept=should_inherit_lifetime(snapshot.target, key),
        claimed_at=claimed_at,
        published_at=published_at,
        due_from=minted_at if claimed_at is None else min(published_at, now),
        secret_version=snapshot.secret.version,
        secret_created_time=snapshot.secret.created_time,
        borrowed=marker is not None and marker.installation != snapshot.identity.installation,
    )


def keep_last_observed_version(ledger: Ledger, served: ServedKey) -> ServedKey:
    """Return the record with the version that the ledger last saw, if others came in between.

    The next plan then reads those, in which an old key may have been served. Do not use the
    claim's version. It follows other writers, and nobody has read the versions it skipped.
    """
    seen = ledger.served or ledger.foreign
    version = ledger.get_last_observed_version() or 0
    if served.secret_version == version + 1 or not ledger.retiring:
        return served
    created = seen.secret_created_time if seen is not None else None
    return replace(served, secret_version=version, secret_created_time=created)


def build_retiring_key(
    key: IssuedKey,
    secret: SecretRef,
    *,
    since: datetime,
    why: Reason,
    value_sha256: str | None = None,
) -> RetiringKey:
    """Return the retiring entry of a key that no ledger entry knew."""
    never_served = why is Reason.NEVER_SERVED
    return RetiringKey(
        hash=key.hash,
        value_sha256=value_sha256 or key.hash,
        minted_by_us=True,
        workspace=key.workspace_id,
        minted_at=key.created_at,
        expires_at=key.expires_at,
        terms=extract_key_terms(key),
        secret=secret,
        since=since,
        why=why,
        removal=RemovalMode.AT_ONCE if never_served else RemovalMode.AFTER_GRACE,
        never_served=never_served,
        disabled_at=since if key.disabled else None,
    )


def build_restored_key(snapshot: Snapshot, entry: RetiringKey) -> ServedKey:
    """Return the record of a retiring key that the current version serves once more.

    Its schedule starts afresh, else the next heartbeat would rotate it away.
    """
    left_lists = entry.has_removal_claim and any(
        place.kind.is_allowlist for place in entry.attached
    )
    left_guardrail = entry.delete_claimed and bool(entry.attached)
    return ServedKey(
        **{**entry.get_common_fields(), "minted_at": entry.minted_at or entry.since},
        unguarded=left_lists or left_guardrail,
        claimed_at=None,
        published_at=snapshot.secret.created_time or snapshot.now,
        due_from=snapshot.now,
        secret_version=snapshot.secret.version,
        secret_created_time=snapshot.secret.created_time,
    )
