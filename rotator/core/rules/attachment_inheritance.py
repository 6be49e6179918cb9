"""Inheritance of attachments (guardrail, policies and allowlist entries) from key to key."""

from collections.abc import Mapping

from rotator.core.keys.attachments import (
    Attachment,
    AttachmentKind,
    filter_compatible,
    filter_guardrails,
    merge_attachments,
)
from rotator.core.ledger.model import Ledger, TrackedKey
from rotator.core.target import KeySettings


def find_attachment_source(ledger: Ledger, settings: KeySettings) -> TrackedKey | None:
    """Return the key whose attachments the next key inherits: the one that was served last.

    Returns None if there is no such key, or if the configuration names both a guardrail and a
    different workspace, because attachments apply only within their own workspace.
    """
    predecessor = ledger.served or ledger.find_last_retired_key()
    if predecessor is None or (
        settings.guardrail and settings.workspace_id not in (None, predecessor.workspace)
    ):
        return None
    return predecessor


def compute_next_key_attachments(
    ledger: Ledger, settings: KeySettings, observed: Mapping[str, frozenset[Attachment]]
) -> tuple[Attachment, ...]:
    """Return the next key's attachments: the inherited ones, or just the configured guardrail.

    `observed` has the attachments of the target's keys, by hash.
    """
    source = find_attachment_source(ledger, settings)
    if source is None:
        attachments = _to_guardrail_set(resolve_configured_guardrail(ledger, settings))
    else:
        attachments = _compute_inherited_attachments(ledger, settings, observed, source)
    return tuple(sorted(attachments))


def resolve_configured_guardrail(ledger: Ledger, settings: KeySettings) -> str | None:
    """Return the id of the configured guardrail, or None if there is none.

    If the setting is absent, the guardrail that was configured for the previous key still applies.
    """
    configured = settings.guardrail
    source = find_attachment_source(ledger, settings)
    return source.guardrail if configured is None and source is not None else configured or None


def has_guardrail_changed(ledger: Ledger, settings: KeySettings) -> bool:
    """Return whether the configured guardrail differs from the one last applied to the served key.

    A change of the workspace at the same time does not count, because it applies to the next key.
    The result is False if no key is served.
    """
    served = ledger.served
    workspace = settings.workspace_id
    if served is None or workspace not in (None, served.workspace):
        return False
    configured = resolve_configured_guardrail(ledger, settings)
    return _to_guardrail_set(configured) != _to_guardrail_set(served.guardrail)


def find_missing_attachments(
    ledger: Ledger, settings: KeySettings, observed: Mapping[str, frozenset[Attachment]]
) -> frozenset[Attachment]:
    """Return the attachments that the served key should have inherited but does not have.

    A guardrail or policy that an operator changed or removed is not considered missing.
    """
    served = ledger.served
    if served is None:
        return frozenset()
    actual = observed.get(served.hash, frozenset())
    recorded = frozenset(served.attached)
    predecessor = ledger.find_last_retired_key()
    decided = actual | recorded
    expected: frozenset[Attachment] = frozenset()
    if predecessor is not None:
        expected = _compute_inherited_attachments(ledger, settings, observed, predecessor)
    if served.unguarded:  # the recorded attachments may never have been applied
        expected = merge_attachments(expected, recorded)
        decided = actual - recorded
    return filter_compatible(expected, decided) - actual


def _compute_inherited_attachments(
    ledger: Ledger,
    settings: KeySettings,
    observed: Mapping[str, frozenset[Attachment]],
    source: TrackedKey,
) -> frozenset[Attachment]:
    """Return the source key's attachments, plus the allowlist entries of all retiring keys.

    A newly configured guardrail replaces the previously configured one, but not a guardrail that an
    operator assigned manually.
    """
    previous_guardrail = _to_guardrail_set(source.guardrail)
    configured = resolve_configured_guardrail(ledger, settings)
    inherited = observed.get(source.hash, frozenset())
    if (
        _to_guardrail_set(configured) != previous_guardrail
        and filter_guardrails(inherited) <= previous_guardrail
    ):
        inherited = (inherited - previous_guardrail) | _to_guardrail_set(configured)
    # Allowlists have no check-and-set, so a concurrent write may have dropped the source key. An
    # older key that is still on a list shows that the target belongs there.
    of_retiring_keys = (
        attachment for key in ledger.retiring for attachment in observed.get(key.hash, ())
    )
    allowlists = (attachment for attachment in of_retiring_keys if attachment.kind.is_allowlist)
    return merge_attachments(inherited, allowlists)


def _to_guardrail_set(guardrail_id: str | None) -> frozenset[Attachment]:
    """Return a set with the guardrail's attachment, or an empty set for None or ""."""
    return frozenset({Attachment(AttachmentKind.GUARDRAIL, guardrail_id)} if guardrail_id else ())
