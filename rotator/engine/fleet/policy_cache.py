"""Cache of the guardrail policies of workspaces and keys."""

from __future__ import annotations

import threading
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace

from rotator.core.keys.attachments import Attachment, AttachmentKind
from rotator.core.keys.guardrail_policies import PolicySummary, find_policy_types_in_use
from rotator.engine.fleet.single_flight import SingleFlight
from rotator.errors import RejectedError


@dataclass(frozen=True, slots=True)
class WorkspacePolicies:
    """The last listing of a workspace's guardrail policies.

    Attributes:
        read_at: the monotonic time at which the listing was read.
        expires_at: the monotonic time from which it must be read again.
        summaries: the policies.
        permission_error: the missing permission, or None.
    """

    read_at: float
    expires_at: float
    summaries: tuple[PolicySummary, ...] = ()
    permission_error: RejectedError | None = None


@dataclass(frozen=True, slots=True)
class KeyPolicies:
    """The last lookup of a key's guardrail policies.

    Attributes:
        listed_at: the monotonic time of the listing that decided which types to look up.
        types: the policy types that were looked up.
        own_policies: the key's policies, without those that mirror its guardrail.
        opted_out: the types whose default policy the key is exempt from.
        permission_error: the missing permission, or None.
    """

    listed_at: float
    types: frozenset[AttachmentKind] = frozenset()
    own_policies: frozenset[Attachment] = frozenset()
    opted_out: frozenset[AttachmentKind] = frozenset()
    permission_error: RejectedError | None = None


class PolicyCache:
    """The last listing of each workspace, and recent lookups of keys in workspaces with policies.

    `rotator.engine.observation.policies` refreshes both.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._single_flight = SingleFlight()
        self._listings: dict[str | None, WorkspacePolicies] = {}
        self._lookups: dict[str, KeyPolicies] = {}

    def single_flight(self, timeout: float) -> AbstractContextManager[bool]:
        """Return a context manager that admits one worker at a time to list policies.

        It yields False if the lock was not acquired within `timeout`; see `SingleFlight.acquire`.
        """
        return self._single_flight.acquire(timeout)

    def get_listing(self, workspace: str | None) -> WorkspacePolicies | None:
        """Return the cached listing, even if it has expired, or None if there is none."""
        with self._lock:
            return self._listings.get(workspace)

    def store_listing(self, workspace: str | None, listing: WorkspacePolicies) -> None:
        with self._lock:
            self._listings[workspace] = listing

    def has_policies_in_use(self) -> bool:
        """Return whether any listed workspace uses guardrail policies."""
        with self._lock:
            return any(
                find_policy_types_in_use(listing.summaries) for listing in self._listings.values()
            )

    def get_lookup(self, key_hash: str) -> KeyPolicies | None:
        """Return the cached lookup of a key's policies, or None."""
        with self._lock:
            return self._lookups.get(key_hash)

    def store_lookup(self, key_hash: str, lookup: KeyPolicies) -> None:
        with self._lock:
            self._lookups[key_hash] = lookup

    def update_lookup(self, key_hash: str, own_policies: frozenset[Attachment]) -> None:
        """Replace a key's own policies in its cached lookup, if it has one."""
        with self._lock:
            if (lookup := self._lookups.get(key_hash)) is not None:
                self._lookups[key_hash] = replace(lookup, own_policies=own_policies)

    def evict_lookup(self, key_hash: str) -> None:
        with self._lock:
            self._lookups.pop(key_hash, None)

    def evict_lookups_before(self, oldest: float) -> None:
        """Drop the lookups that are based on a listing from before a monotonic time."""
        with self._lock:
            self._lookups = {
                key_hash: lookup
                for key_hash, lookup in self._lookups.items()
                if lookup.listed_at >= oldest
            }

    def permission_errors(self) -> list[RejectedError]:
        """Return the errors of the cached listings and lookups that lacked a permission."""
        with self._lock:
            errors = [listing.permission_error for listing in self._listings.values()]
            errors += [lookup.permission_error for lookup in self._lookups.values()]
        return [error for error in errors if error is not None]
