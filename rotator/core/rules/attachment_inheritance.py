"""Inheritance of attachments (guardrail, policies and allowlist entries) from key to key."""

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
    """Return the key whose attachments the next key inherits: the one that was served last.

    Returns None if there is no such key, or if the configuration names both a guardrail and a
    different workspace, because attachments apply only within their own workspace.
    """
    predecessor = snapshot.ledger.served or snapshot.ledger.find_last_retired_key()
    settings = snapshot.target.key
    if predecessor is None or (
        settings.guardrail and settings.workspace_id not in (None, predecessor.workspace)
    ):
        return None
    return predecessor


def compute_next_key_attachments(snapshot: Snapshot) -> tuple[Attachment, ...]:
    """Return the next key's attachments: the inherited ones, or just the configured guardrail."""
    source = find_attachment_source(snapshot)
    attachments = (
        _compute_inherited_attachments(snapshot, source)
        if source is not None
        else _to_guardrail_set(resolve_configured_guardrail(snapshot))
    )
    return tuple(sorted(attachments))


def resolve_configured_guardrail(snapshot: Snapshot) -> str | None:
    """Return the id of the configured guardrail, or None if there is none.

    If the setting is absent, the guardrail that was configured for the previous key still applies.
    """
    configured = snapshot.target.key.guardrail
    source = find_attachment_source(snapshot)
    return source.guardrail if configured is None and source is not None else configured or None


def has_guardrail_changed(snapshot: Snapshot) -> bool:
    """Return whether the configured guardrail differs from the one last applied to the served key.

    A change of the workspace at the same time does not count, because it applies to the next key.
    The result is False if no key is served.
    """
    served = snapshot.ledger.served
    workspace = snapshot.target.key.workspace_id
    if served is None or workspace not in (None, served.workspace):
        return False
    return _to_guardrail_set(resolve_configured_guardrail(snapshot)) != _to_guardrail_set(
        served.guardrail
    )


def find_missing_attachments(snapshot: Snapshot) -> frozenset[Attachment]:
    """Return the attachments that the served key should have inherited but does not have.

    A guardrail or policy that an operator changed or removed is not considered missing.
    """
    served = snapshot.ledger.served
    if served is None:
        return frozenset()
    actual = snapshot.attachments.get(served.hash, frozenset())
    recorded = frozenset(served.attached)
    predecessor = snapshot.ledger.find_last_retired_key()
    decided = actual | recorded
    expected = (
        _compute_inherited_attachments(snapshot, predecessor)
        if predecessor is not None
        else frozenset()
    )
    if served.unguarded:  # the recorded attachments may never have been applied
        expected = merge_attachments(expected, recorded)
        decided = actual - recorded
    return filter_compatible(expected, decided) - actual


def _compute_inherited_attachments(snapshot: Snapshot, source: TrackedKey) -> frozenset[Attachment]:
    """Return the source key's attachments, plus the allowlist entries of all retiring keys.

    A newly configured guardrail replaces the previously configured one, but not a guardrail that an
    operator assigned manually.
    """
    observed = snapshot.attachments
    previous_guardrail = _to_guardrail_set(source.guardrail)
    configured = resolve_configured_guardrail(snapshot)
    inherited = observed.get(source.hash, frozenset())
    if (
        _to_guardrail_set(configured) != previous_guardrail
        and filter_guardrails(inherited) <= previous_guardrail
    ):
        inherited = (inherited - previous_guardrail) | _to_guardrail_set(configured)
    # Allowlists have no check-and-set, so a concurrent write may have dropped the source key. An
    # older key that is still on a list shows that the target belongs there.
    of_retiring_keys = (
        attachment for key in snapshot.ledger.retiring for attachment in observed.get(key.hash, ())
    )
    allowlists = (attachment for attachment in of_retiring_keys if attachment.kind.is_allowlist)
    return merge_attachments(inherited, allowlists)


def _to_guardrail_set(guardrail_id: str | None) -> frozenset[Attachment]:
    """Return a set with the guardrail's attachment, or an empty set for None or ""."""
    return frozenset({Attachment(AttachmentKind.GUARDRAIL, guardrail_id)} if guardrail_id else ())
