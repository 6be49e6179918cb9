"""Attachments: the guardrail, guardrail policies and allowlist entries of a key.

OpenRouter creates a key without any attachments, so a rotation has to copy them from the old key.
"""

from collections.abc import Iterable
from enum import StrEnum
from typing import Annotated

from rotator.core.stored import Stored
from rotator.structs import Frozen

MAX_ALLOWLIST_KEYS = 100
"""Maximum number of keys on an allowlist."""


class AttachmentKind(StrEnum):
    """The kinds of OpenRouter object to which a key can be attached."""

    GUARDRAIL = "guardrail"
    """Restricts a key's models and spending. A key has at most one guardrail."""
    PROVIDER_KEY = "provider_key"
    """One of the account's own provider keys (BYOK), with an allowlist of keys that may use it."""
    LOG_DESTINATION = "log_destination"
    """A log destination with an allowlist of the keys whose logs it receives."""
    BUDGET_POLICY = "budget_policy"
    """A guardrail policy that caps spending. A key has at most one policy of each type."""
    MODEL_AVAILABILITY_POLICY = "model_availability_policy"
    """A guardrail policy that restricts models, providers, data retention and regions."""
    MODERATION_POLICY = "moderation_policy"
    """A guardrail policy that filters content."""
    RATE_LIMIT_POLICY = "rate_limit_policy"
    """A guardrail policy that limits the request rate."""

    @property
    def is_allowlist(self) -> bool:
        """Whether this kind has an allowlist of keys. Of any other kind, a key has at most one."""
        return self in (AttachmentKind.PROVIDER_KEY, AttachmentKind.LOG_DESTINATION)

    @property
    def is_policy(self) -> bool:
        """Whether this kind is a type of guardrail policy."""
        return self is not AttachmentKind.GUARDRAIL and not self.is_allowlist


LISTABLE_KINDS = tuple(kind for kind in AttachmentKind if not kind.is_policy)
"""The kinds for which one listing shows all keys. Policies are looked up one key at a time."""


class Attachment(Frozen, order=True):
    """A reference to an OpenRouter object to which a key is attached."""

    kind: Annotated[AttachmentKind, Stored("kind")]
    id: Annotated[str, Stored("id")]

    def __str__(self) -> str:
        return f"{self.kind.replace('_', ' ')} {self.id}"


def merge_attachments(
    preferred: Iterable[Attachment], others: Iterable[Attachment]
) -> frozenset[Attachment]:
    """Return the union. Of two guardrails, or two policies of one type, the preferred one wins."""
    kept = frozenset(preferred)
    return kept | filter_compatible(others, kept)


def filter_compatible(
    candidates: Iterable[Attachment], kept: Iterable[Attachment]
) -> frozenset[Attachment]:
    """Return the attachments that a key can get without losing any of `kept`."""
    occupied_kinds = {attachment.kind for attachment in kept if not attachment.kind.is_allowlist}
    return frozenset(
        attachment for attachment in candidates if attachment.kind not in occupied_kinds
    )


def filter_policies(attached: Iterable[Attachment]) -> frozenset[Attachment]:
    """Return only the attachments that are guardrail policies."""
    return frozenset(attachment for attachment in attached if attachment.kind.is_policy)


def filter_guardrails(attached: Iterable[Attachment]) -> frozenset[Attachment]:
    """Return only the attachments that are guardrails."""
    return frozenset(
        attachment for attachment in attached if attachment.kind is AttachmentKind.GUARDRAIL
    )
