"""What a key is attached to at OpenRouter. A new key has none of it by itself."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated

from rotator.core.stored import Stored

MAX_ALLOWLIST_KEYS = 100
"""Keys that a list takes."""


class AttachmentKind(StrEnum):
    """What a key can be attached to."""

    GUARDRAIL = "guardrail"
    """Which models a key may call, and what it may spend. A key has one at most."""
    PROVIDER_KEY = "provider_key"
    """One of the account's own provider keys (BYOK), if a list says which keys may use it."""
    LOG_DESTINATION = "log_destination"
    """A place for logs, if a list says which keys send them there."""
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
        """Whether it has a list of keys, instead of the key having one of it."""
        return self in (AttachmentKind.PROVIDER_KEY, AttachmentKind.LOG_DESTINATION)

    @property
    def is_policy(self) -> bool:
        """Whether it is a type of guardrail policy."""
        return self is not AttachmentKind.GUARDRAIL and not self.is_allowlist


LISTABLE_KINDS = tuple(kind for kind in AttachmentKind if not kind.is_policy)
"""The kinds for which one listing shows all keys. Policies are looked up one key at a time."""


@dataclass(frozen=True, slots=True, order=True)
class Attachment:
    """One thing that a key is attached to."""

    kind: Annotated[AttachmentKind, Stored("kind")]
    id: Annotated[str, Stored("id")]

    def __str__(self) -> str:
        return f"{self.kind.replace('_', ' ')} {self.id}"


def merge_attachments(
    first: Iterable[Attachment], more: Iterable[Attachment]
) -> frozenset[Attachment]:
    """Return both. Of two guardrails, or two policies of one type, the first counts."""
    found = frozenset(first)
    return found | filter_compatible(more, found)


def filter_compatible(
    places: Iterable[Attachment], kept: Iterable[Attachment]
) -> frozenset[Attachment]:
    """Return the attachments that a key can get without losing any of `kept`."""
    taken = {place.kind for place in kept if not place.kind.is_allowlist}
    return frozenset(place for place in places if place.kind not in taken)


def filter_policies(attached: Iterable[Attachment]) -> frozenset[Attachment]:
    """Return the guardrail policies of some attachments."""
    return frozenset(place for place in attached if place.kind.is_policy)


def filter_guardrails(attached: Iterable[Attachment]) -> frozenset[Attachment]:
    """Return the guardrails of some attachments."""
    return frozenset(each for each in attached if each.kind is AttachmentKind.GUARDRAIL)
