"""The state of a simulated account, and the lookups and access checks that endpoints share."""

import random
import secrets
import threading
import uuid
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any

from rotator.sandbox.openrouter.deviations import Deviations
from rotator.sandbox.openrouter.errors import USER, ApiError
from rotator.sandbox.openrouter.records import (
    Access,
    Budget,
    Key,
    Policy,
    PolicyType,
    Resource,
    key_hash,
)


class AccountState:
    """Base class of the endpoint groups. Its private methods expect the lock to be held."""

    def __init__(self, *, now: Callable[[], datetime], rng: random.Random | None = None) -> None:
        self.now = now
        """The account's clock. Replace it to simulate clock skew."""
        self.organization_id: str | None = None
        """The organization's ID, or None for a personal account. Set it before keys are created."""
        self.changes_per_day: int | None = 10_000
        """The daily quota of requests that create, change or delete keys. It resets at 00:00 UTC.

        The number is documented. teststuffstash/openrouter-operator reports that it blocks deletes.
        """
        self.calls_per_minute: dict[str, int] = {}
        """The requests per minute that one IP address may send, by endpoint, such as `GET /keys`.

        `PATCH /keys/{hash}` also covers `DELETE`.
        """
        self.max_lifetime: timedelta | None = None
        """Requests are rejected if their key expires later than this from now, or never expires."""
        self.required_tag_keys: set[str] = set()
        """The lowercase keys of the tags that every new key must have, with a value."""
        self.budgets: list[Budget] = []
        self.access: Access = "Read/write"
        """What management keys may do over HTTP. A direct call of a method needs no grant."""
        self.only_workspace: str | None = None
        """The workspace to which management keys are scoped; None for the whole organization."""
        self.total_credits = 1000.0
        """The credits that the account has bought, in USD."""
        self.grant_credits = 0.0
        """A grant in USD, which pays for whatever exceeds `total_credits`."""
        self.completion_cost = 0.000_01
        """What a completion costs, in USD. `openrouter/free` and `:free` models cost nothing."""
        self.propagation_seconds: float = 0
        """How long a disabled or deleted key is still accepted, as the responses report."""
        self.policies_available = True
        """Whether the organization has guardrail policies. Without them, their paths return 404."""
        self.rate_limit_policies_available = False
        """Whether the organization has `rate_limit` policies. Without them, that type gets 403."""
        self.unknown_key_fields: dict[str, Any] = {}
        """Additional fields of every key in the management API, with their default values."""
        self.unknown_response_fields: dict[str, Any] = {}
        """Additional fields of every successful HTTP response, and of the objects in its `data`."""
        self.deviations = Deviations()
        self.default_workspace: str | None = None
        self._random_bytes: Callable[[int], bytes] = (
            secrets.token_bytes if rng is None else rng.randbytes
        )
        self._lock = threading.RLock()
        self._keys: dict[str, Key] = {}
        self._keys_by_digest: dict[str, Key] = {}
        self._key_listings = 0
        self._policies: dict[str, Policy] = {}
        self._account_policies: list[dict[str, Any]] = []
        self._guardrails: dict[str, dict[str, Any]] = {}
        self._assignments: dict[str, dict[str, Any]] = {}
        self._lists: dict[str, dict[str, dict[str, Any]]] = {}
        self._calls: Counter[tuple[datetime, str]] = Counter()
        self._workspaces: dict[str, dict[str, Any]] = {}

    def _new_id(self) -> str:
        """Return a random UUID as a string."""
        return str(uuid.UUID(bytes=self._random_bytes(16), version=4))

    def _delay_end(self, seconds: float) -> datetime | None:
        """Return when a delay ends, or None for no delay, which is immune to a clock set back."""
        return self.now() + timedelta(seconds=seconds) if seconds else None

    def _add_key(self, plaintext: str, name: str, workspace: str) -> Key:
        """Store a new key under its hash and return the record."""
        head, _, rest = plaintext.rpartition("-")
        label = f"{head}-{rest[:3]}...{rest[-3:]}"
        key = Key(key_hash(plaintext), label, name, workspace, self.now())
        if self.organization_id is None:
            # The SDK documents the field as the user's own ID, and a pasted live response of
            # `GET /key` shows it beside `organization_id: null`.
            key.creator_user_id = USER
        self._keys_by_digest[key.hash] = key
        if self.deviations.opaque_hashes:
            key.hash = self._random_bytes(32).hex()
        self._keys[key.hash] = key
        return key

    def _key(self, hash_: str) -> Key:
        """Return a key that the management key can access, or raise a 404 or 403."""
        key = self._keys.get(hash_)
        if key is None or not key.visible(self.now()):
            # Seen live: hoveychen/foxy-switcher, live_contract_test.go at cf63ea57.
            raise ApiError(404, "API key not found")
        if self.deviations.other_workspace_key_not_found and not self._is_in_scope(
            key.workspace_id
        ):
            raise ApiError(404, "API key not found")
        self._require_scope(key.workspace_id)
        return key

    def _existing_hashes(self, hashes: list[str]) -> list[str]:
        """Return the distinct hashes that name a key which the management key can access."""
        keys, now = (self._keys.get(hash_) for hash_ in dict.fromkeys(hashes)), self.now()
        return [
            key.hash
            for key in keys
            if key and key.visible(now) and self._is_in_scope(key.workspace_id)
        ]

    def _policies_for(self, key: Key, policy_type: PolicyType) -> tuple[list[Policy], list[Policy]]:
        """Return a key's assigned policies of one type, and the default policies it inherits."""
        policies = self._workspace_policies(key.workspace_id, policy_type)
        assigned = [policy for policy in policies if key.hash in policy.assigned]
        if assigned:
            return assigned, []
        return [], [
            policy for policy in policies if policy.is_default and key.hash not in policy.opted_out
        ]

    def _workspace_policies(self, workspace: str, policy_type: PolicyType) -> list[Policy]:
        """Return a workspace's policies of one type."""
        return [
            policy
            for policy in self._policies.values()
            if (policy.workspace_id, policy.type) == (workspace, policy_type)
        ]

    def _assign_policy(self, policy: Policy, hash_: str) -> None:
        """Replace a key's policy of this type, or its opt-out: a key has at most one of them."""
        for other in self._workspace_policies(policy.workspace_id, policy.type):
            other.assigned.discard(hash_)
            other.opted_out.discard(hash_)
        policy.assigned.add(hash_)

    def _authenticate(self, authorization: str | None, *, is_lookup: bool = False) -> Key:
        """Return the key in an Authorization header. Raise a 401 or 403 if it is not accepted."""
        scheme, _, plaintext = (authorization or "").partition(" ")
        if scheme.lower() != "bearer" or not plaintext:
            raise ApiError(401, "Missing Authentication header")
        key = self._keys_by_digest.get(key_hash(plaintext))
        if key is not None and key.expired(self.now()) and not key.deleted:
            # Seen live: mhmzdev/hisab-whatsapp, GH-27-failure-replies-error-codes.md.
            raise ApiError(401, "API key expired.")
        if key is None or not key.works(self.now(), is_lookup=is_lookup):
            raise ApiError(401, "User not found.")
        if self._exceeds_max_lifetime(key):
            raise ApiError(403, "This API key exceeds the maximum lifetime that the account allows")
        return key

    def _exceeds_max_lifetime(self, key: Key) -> bool:
        """Return whether a key violates the account's `max_lifetime`."""
        if self.max_lifetime is None or key.management:
            return False
        return key.expires_at is None or key.expires_at > self.now() + self.max_lifetime

    def _is_management_key(self, authorization: str | None) -> bool:
        """Return whether an Authorization header contains a valid management key."""
        with suppress(ApiError):
            return self._authenticate(authorization).management
        return False

    def _require_management(self, authorization: str | None) -> None:
        """Raise a 401 without a management key."""
        if not self._authenticate(authorization).management:
            # Seen live: dAAAb/canfly-ai, OPENROUTER-MANAGEMENT-API.md at ba030cfb.
            raise ApiError(401, "Invalid management key")

    def _is_granted(self, resource: Resource, *, writes: bool = False) -> bool:
        """Return whether the access level, or a Custom key's grant, covers a read or a write."""
        if isinstance(self.access, str):
            return self.access == "Read/write" or not writes
        # The console does not offer these grants in every scope.
        if resource in {Resource.BILLING, Resource.MEMBERS} and self.only_workspace is not None:
            return False
        if resource is Resource.MEMBERS and self.organization_id is None:
            return False
        return self.access.get(resource) == "Read & Write" if writes else resource in self.access

    def _is_in_scope(self, workspace: str | None) -> bool:
        """Return whether the management key's scope includes a workspace."""
        return self.only_workspace in {None, workspace}

    def _require_scope(self, workspace: str) -> None:
        """Raise a 403 if a workspace is out of scope."""
        if not self._is_in_scope(workspace):
            raise ApiError(403, "Management key is scoped to a different workspace")

    def _resolve_workspace(self, workspace_id: uuid.UUID | None, *, missing: int) -> str:
        """Return the ID of the request's workspace, or of the default if the request names none.

        An unknown ID raises an `ApiError` with status `missing`.
        """
        if workspace_id is None and self.only_workspace is not None:
            return self.only_workspace
        if workspace_id is None:
            if self.default_workspace is None:
                raise ApiError(400, "There is no default workspace: name one by workspace_id")
            return self.default_workspace
        if str(workspace_id) not in self._workspaces:
            raise ApiError(missing, "Workspace not found or not owned by this account")
        self._require_scope(str(workspace_id))
        return str(workspace_id)

    def _total_usage(self) -> float:
        """Return the lifetime usage of all keys in USD, including deleted keys, excluding BYOK."""
        return sum(key.usage(None, self.now())[0] for key in self._keys.values())
