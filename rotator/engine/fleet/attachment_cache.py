"""Cache of the guardrails and allowlists that keys are attached to."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from math import inf

from rotator.core.keys.attachments import Attachment, AttachmentKind
from rotator.engine.fleet.single_flight import SingleFlight
from rotator.errors import RejectedError

ListingScope = tuple[AttachmentKind, str | None]
"""What one listing covers: a kind of attachment and, for allowlists, a workspace."""


@dataclass(frozen=True, slots=True)
class AttachmentListing:
    """The attachments of all keys in one `ListingScope`.

    Attributes:
        read_at: the monotonic time at which the listing was read.
        expires_at: the monotonic time from which it must be read again.
        by_key: the attachments, by key hash.
        rejection: the error with which OpenRouter rejected the request, or None.
    """

    read_at: float = -inf
    expires_at: float = -inf
    by_key: Mapping[str, frozenset[Attachment]] = field(default_factory=dict)
    rejection: RejectedError | None = None

    @property
    def is_known(self) -> bool:
        """Whether the listing was read successfully."""
        return self.read_at > -inf and self.rejection is None


class AttachmentCache:
    """The last listing of each scope. `rotator.engine.observation.attachments` refreshes them."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._single_flight = SingleFlight()
        self._listings: dict[ListingScope, AttachmentListing] = {}

    def single_flight(self, timeout: float) -> AbstractContextManager[bool]:
        """Return a context manager that admits one worker at a time to list attachments.

        It yields False if the lock was not acquired within `timeout`; see `SingleFlight.acquire`.
        """
        return self._single_flight.acquire(timeout)

    def get_listing(self, scope: ListingScope) -> AttachmentListing | None:
        """Return the cached listing, even if it has expired, or None if there is none."""
        with self._lock:
            return self._listings.get(scope)

    def all_listings(self) -> Mapping[ListingScope, AttachmentListing]:
        """Return a copy of the cache, including expired listings."""
        with self._lock:
            return self._listings.copy()

    def store_listing(self, scope: ListingScope, listing: AttachmentListing) -> None:
        with self._lock:
            self._listings[scope] = listing

    def update_key(
        self, scope: ListingScope, key_hash: str, attachments: frozenset[Attachment]
    ) -> None:
        """Replace one key's attachments in a listing that is already cached.

        Raises `KeyError` if the scope has no cached listing.
        """
        with self._lock:
            listing = self._listings[scope]
            by_key = {**listing.by_key, key_hash: attachments}
            self._listings[scope] = replace(listing, by_key=by_key)
