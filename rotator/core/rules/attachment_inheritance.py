"""What a target's next key is attached to, and what the served one lacks of that."""

from __future__ import annotations

from rotator.core.keys.attachments import (
    Attachment,
    AttachmentKind,
    filter_compatible,
    filter_guardrails,
    merge_attachments,
)
from rotator.core.ledger.model import TrackedKey
from rotator.core.model.snapshot import Snapshot


def find_attachment_source(snapshot: Snapshot) -> TrackedKey | None:
    """Return the key whose attachments the next one gets, or None if only the configured guardrail counts.

    Everything else is only for keys of its own workspace.
    """
    old, settings = (
        snapshot.ledger.served or snapshot.ledger.find_last_retired_key(),
        snapshot.target.key,
    )
    if old is None or (settings.guardrail and settings.workspace_id not in (None, old.workspace)):
        return None
    return old


def compute_next_key_attachments(snapshot: Snapshot) -> tuple[Attachment, ...]:
    """Return what the next key gets: as the old one has it, but the guardrail that is configured now."""
    old = find_attachment_source(snapshot)
    found = (
        _compute_inherited_attachments(snapshot, old)
        if old is not None
        else _to_guardrail_set(resolve_configured_guardrail(snapshot))
    )
    return tuple(sorted(found))


def resolve_configured_guardrail(snapshot: Snapshot) -> str | None:
    """Return the configured guardrail. If the configuration says nothing, what it said last counts."""
    named, old = snapshot.target.key.guardrail, find_attachment_source(snapshot)
    return old.guardrail if named is None and old is not None else named or None


def has_guardrail_changed(snapshot: Snapshot) -> bool:
    """Tell whether the configuration names another guardrail than it did for the served key."""
    served, workspace = snapshot.ledger.served, snapshot.target.key.workspace_id
    if served is None or workspace not in (None, served.workspace):
        return False
    return _to_guardrail_set(resolve_configured_guardrail(snapshot)) != _to_guardrail_set(
        served.guardrail
    )


def find_missing_attachments(snapshot: Snapshot) -> frozenset[Attachment]:
    """Return what the served key lacks. A guardrail or policy that a person changed or removed stays so."""
    served = snapshot.ledger.served
    if served is None:
        return frozenset()
    has, given = snapshot.attachments.get(served.hash, frozenset()), frozenset(served.attached)
    old, kept = snapshot.ledger.find_last_retired_key(), has | given
    belongs = _compute_inherited_attachments(snapshot, old) if old is not None else frozenset()
    if served.unguarded:  # maybe it never got that
        belongs, kept = merge_attachments(belongs, given), has - given
    return filter_compatible(belongs, kept) - has


def _compute_inherited_attachments(snapshot: Snapshot, old: TrackedKey) -> frozenset[Attachment]:
    """Return what an old key has, and the lists that name one before it.

    A newly configured guardrail takes the place of the one before, but not of one that a person gave it.
    Lists have no versions, so somebody else's write may have removed the old one.
    """
    attached, before, now = (
        snapshot.attachments,
        _to_guardrail_set(old.guardrail),
        resolve_configured_guardrail(snapshot),
    )
    has = attached.get(old.hash, frozenset())
    if _to_guardrail_set(now) != before and filter_guardrails(has) <= before:
        has = (has - before) | _to_guardrail_set(now)
    others = (place for key in snapshot.ledger.retiring for place in attached.get(key.hash, ()))
    lists = (place for place in others if place.kind.is_allowlist)
    return merge_attachments(has, lists)


def _to_guardrail_set(identity: str | None) -> frozenset[Attachment]:
    return frozenset({Attachment(AttachmentKind.GUARDRAIL, identity)} if identity else ())
