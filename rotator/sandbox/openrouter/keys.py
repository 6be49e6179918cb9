"""Key management: the endpoints under `/keys`, and the same changes in the console."""

import re
from collections.abc import Mapping
from datetime import datetime, timedelta
from decimal import ROUND_CEILING, Decimal
from typing import Any

from rotator.sandbox.openrouter.errors import ApiError
from rotator.sandbox.openrouter.records import Key, Resource
from rotator.sandbox.openrouter.requests import KeyChange, KeyListing, NewKey, parse
from rotator.sandbox.openrouter.state import AccountState
from rotator.sandbox.openrouter.windows import render_time

PAGE_SIZE = 100
"""The number of keys on one page of the key listing."""


class KeyEndpoints(AccountState):
    def add_management_key(
        self, plaintext: str | None = None, *, expires_at: datetime | None = None
    ) -> str:
        """Create a management key and return its plaintext.

        A random key is generated unless `plaintext` is given.
        """
        with self._lock:
            # The prefix is that of an ordinary key: kljensen/openrouter-keymaster, from a live run.
            plaintext = plaintext or f"sk-or-v1-{self._random_bytes(32).hex()}"
            key = self._add_key(plaintext, "management", self.default_workspace or "")
            key.management, key.expires_at = True, expires_at
            return plaintext

    def set_disabled(self, hash_: str, *, disabled: bool) -> None:
        """Disable or enable a key in the console."""
        with self._lock:
            self._set_disabled(self._keys[hash_], disabled=disabled)
            self._keys[hash_].updated_at = self.now()

    def set_deleted(self, hash_: str) -> None:
        """Delete a key in the console."""
        with self._lock:
            self._delete(self._keys[hash_])

    def set_unknown_setting(self, hash_: str, name: str, value: Any) -> None:
        """Give one key a setting that the API shows, but does not accept in POST or PATCH."""
        with self._lock:
            self._keys[hash_].unknown_settings[name] = value

    def works(self, hash_: str) -> bool:
        """Return whether a key passes authentication. Its spending limit is not considered."""
        with self._lock:
            key = self._keys.get(hash_)
            return key is not None and key.works(self.now()) and not self._exceeds_max_lifetime(key)

    def all_keys(self) -> list[dict[str, Any]]:
        """Return all keys ever created, oldest first, including deleted and management keys."""
        with self._lock:
            now = self.now()
            return [
                {
                    **key.to_management_json(now),
                    "deleted": key.deleted,
                    "management": key.management,
                }
                for key in self._keys.values()
            ]

    def list_keys(self, authorization: str | None, query: Mapping[str, Any]) -> dict[str, Any]:
        """GET /keys: return one page of a workspace's keys, newest first."""
        with self._lock:
            self._require_management(authorization)
            request, now = parse(KeyListing, query), self.now()
            workspace = self._resolve_workspace(request.workspace_id, missing=404)
            matching = [
                key
                for key in reversed(self._keys.values())
                if key.workspace_id == workspace
                and key.visible(now)
                and (request.include_disabled or not key.disabled)
                and (request.include_expired or not key.expired(now))
                and (request.tag is None or key.has_tag(request.tag))
                and request.creator_user_id in {None, key.creator_user_id}
            ]
            self._key_listings += 1
            if self.deviations.unstable_listing_order and self._key_listings % 2:
                matching.reverse()
            page = matching[request.offset :][: self.deviations.short_page_size or PAGE_SIZE]
            return {"data": [self._render_key(key) for key in page]}

    def create_key(self, authorization: str | None, body: Mapping[str, Any]) -> dict[str, Any]:
        """POST /keys: create a key, and return its plaintext as ``key`` and its record as ``data``.

        No other response contains the plaintext.
        """
        with self._lock:
            self._require_management(authorization)
            request, now = parse(NewKey, body), self.now()
            expires_at = request.expires_at and datetime.fromisoformat(request.expires_at)
            if expires_at and expires_at <= now:
                raise ApiError(400, "Invalid request parameters: expires_at is in the past")
            # Seen live with another account's ID: CodexOperator/AGI, lm-local-town-box-facts.md.
            workspace = self._resolve_workspace(request.workspace_id, missing=403)
            deviations, limit = self.deviations, self._stored_limit(request.limit)
            if request.creator_user_id is not None:
                self._require_creator_support()
            if self.required_tag_keys - {tag.key.lower() for tag in request.tags if tag.value}:
                raise ApiError(400, "Missing required tags")  # The response is undocumented.
            plaintext = f"sk-or-v1-{self._random_bytes(32).hex()}"
            key = self._add_key(plaintext, self._stored_name(request.name), workspace)
            key.limit, key.limit_reset = limit, request.limit_reset
            key.include_byok_in_limit = request.include_byok_in_limit
            key.expires_at = expires_at or None
            if request.creator_user_id is not None and not deviations.creator_ignored:
                key.creator_user_id = request.creator_user_id
            key.external_user = None if request.external is None else request.external.user
            key.tags = [tag.model_dump() for tag in request.tags]
            key.hidden_until = self._delay_end(deviations.new_key_read_lag_seconds)
            key.rejected_until = self._delay_end(deviations.new_key_auth_lag_seconds)
            return {"key": plaintext, "data": self._render_key(key)}

    def get_key(self, authorization: str | None, hash_: str) -> dict[str, Any]:
        """GET /keys/{hash}: return a key of any workspace, even if it is disabled or expired."""
        with self._lock:
            self._require_management(authorization)
            return {"data": self._render_key(self._key(hash_))}

    def update_key(
        self, authorization: str | None, hash_: str, body: Mapping[str, Any]
    ) -> dict[str, Any]:
        """PATCH /keys/{hash}: change the fields in the body. Unknown fields are ignored.

        Only the request that disables an enabled key returns `propagation_seconds`.

        A key that moves to another workspace loses its guardrail and its policies.
        """
        with self._lock:
            self._require_management(authorization)
            key = self._key(hash_)
            changes, was_disabled = self._patch_values(parse(KeyChange, body)), key.disabled
            if changes.get("workspace_id", key.workspace_id) != key.workspace_id:
                self._leave_workspace(key)
            self._set_disabled(key, disabled=changes.pop("disabled", was_disabled))
            if changes.get("limit", key.limit) != key.limit:
                key.previous_limit = key.enforced_limit(self.now())
                key.previous_limit_until = self._delay_end(self.deviations.raised_limit_lag_seconds)
            for name, value in changes.items():
                setattr(key, name, value)
            key.updated_at = self.now()
            response: dict[str, Any] = {"data": self._render_key(key)}
            if key.disabled and not was_disabled:
                response |= self._announce_propagation()
            return response

    def delete_key(self, authorization: str | None, hash_: str) -> dict[str, Any]:
        """DELETE /keys/{hash}: delete a key permanently. Repeating the request returns 404."""
        with self._lock:
            self._require_management(authorization)
            self._delete(self._key(hash_))
            return {"deleted": True, **self._announce_propagation()}

    def _announce_propagation(self) -> dict[str, float]:
        """Return the fields that say for how long a revoked key is still accepted."""
        if self.deviations.propagation_seconds_missing:
            return {}
        return {"propagation_seconds": self.propagation_seconds}

    def _require_creator_support(self) -> None:
        """Raise a 400 unless a new key may name its creator."""
        if self.organization_id is None:
            # Seen live on 2026-09-11: maimond123/Opyt, gateway/trial.py at f15d4f73.
            raise ApiError(400, "creator_user_id is only valid for organization-owned keys")
        if self.deviations.creator_refused:
            raise ApiError(400, "creator_user_id is not a member of this workspace")

    def _patch_values(self, request: KeyChange) -> dict[str, Any]:
        """Return the values that a PATCH stores, by attribute of the key.

        Raises a 400 if the request has no fields, or names an unknown workspace.
        """
        names = set(request.model_fields_set)
        if not names:
            raise ApiError(400, "No update fields provided")
        if self.deviations.patch_clears_omitted_fields:
            names |= {"disabled", "limit", "limit_reset", "include_byok_in_limit", "tags"}
        changes = request.model_dump(include=names)
        if self.deviations.patch_ignores_null:
            changes = {name: value for name, value in changes.items() if value is not None}
        if "workspace_id" in changes:
            changes["workspace_id"] = self._resolve_workspace(request.workspace_id, missing=400)
        if "limit" in changes:
            changes["limit"] = self._stored_limit(request.limit)
        if "name" in changes:
            changes["name"] = self._stored_name(request.name)
        return changes

    def _stored_limit(self, limit: float | None) -> float | None:
        """Return the limit to store for a requested limit, after applying the deviations.

        None means no limit. With `zero_limit_refused`, a limit of 0 raises a 400.
        """
        if limit == 0 and self.deviations.zero_limit_refused:
            raise ApiError(400, "Invalid request parameters: limit: must be greater than 0")
        if limit is None or (limit == 0 and self.deviations.zero_limit_stored_as_null):
            return None
        decimals = self.deviations.limit_rounded_up_to_decimals
        if decimals is None:
            return limit
        return float(Decimal(repr(limit)).quantize(Decimal(10) ** -decimals, ROUND_CEILING))

    def _stored_name(self, name: str) -> str:
        """Return the name to store for a requested name, after applying the deviations."""
        if self.deviations.name_punctuation_replaced:
            name = re.sub("[/@+]", "_", name)
        return name[: self.deviations.name_truncated_to]

    def _leave_workspace(self, key: Key) -> None:
        """Remove a moving key's guardrail and policies, which belong to its old workspace."""
        self._assignments.pop(key.hash, None)
        for policy in self._policies.values():
            policy.assigned.discard(key.hash)
            policy.opted_out.discard(key.hash)

    def _set_disabled(self, key: Key, *, disabled: bool) -> None:
        """Disable or enable a key, and start the delay until authentication reflects the change."""
        if disabled:
            self._begin_revocation(key)
        elif key.disabled:
            key.rejected_until = self._delay_end(self.deviations.enable_lag_seconds)
        key.disabled = disabled

    def _delete(self, key: Key) -> None:
        """Mark a key as deleted and start its propagation delay. The record is kept."""
        self._begin_revocation(key)
        key.deleted = True

    def _begin_revocation(self, key: Key) -> None:
        """Start the propagation delay during which a disabled or deleted key is still accepted."""
        # A second revocation neither extends the first nor makes a rejected key work again.
        if not (key.disabled or key.deleted):
            unreported = self.deviations.unreported_propagation_seconds
            key.accepted_until = self._delay_end(self.propagation_seconds + unreported)
            lookup_lag = self.deviations.revoked_key_lookup_lag_seconds
            key.lookup_accepted_until = self._delay_end(lookup_lag)

    def _render_key(self, key: Key) -> dict[str, Any]:
        """Return a key as the management API shows it, after applying the deviations."""
        now, deviations = self.now(), self.deviations
        fields = key.to_management_json(now - timedelta(seconds=deviations.usage_reset_lag_seconds))
        if key.unreported_uses:
            latest = now - timedelta(seconds=deviations.last_used_at_lag_seconds)
            reported = [use for use in key.unreported_uses if use <= latest]
            fields["last_used_at"] = render_time(max(reported, default=key.last_used_at))
        if deviations.last_used_at_missing:
            del fields["last_used_at"]
        sees_creators = self.organization_id is None or self._is_granted(Resource.MEMBERS)
        if deviations.creator_hidden or not sees_creators:
            fields["creator_user_id"] = None
        return fields | self.unknown_key_fields | key.unknown_settings
