"""BYOK credentials and log destinations, each with an allowlist of keys."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sandbox.openrouter.errors import ApiError
from sandbox.openrouter.requests import ListChange, Listing, parse
from sandbox.openrouter.state import AccountState
from sandbox.openrouter.windows import render_time

LISTS = {"/byok": "allowed_api_key_hashes", "/observability/destinations": "api_key_hashes"}
"""The field that says which keys may use a provider key, or send logs to a destination; null is all."""

_AS_MADE: dict[str, dict[str, Any]] = {
    "/byok": {
        "allowed_models": None,
        "allowed_user_ids": None,
        "declared_region": None,
        "declared_zdr": None,
        "disabled": False,
        "is_byok_only": False,
        "is_exclusive": False,
        "is_fallback": False,
        "is_required": False,
        "label": "sk-...abc",
        "provider": "openai",
        "sort_order": 0,
    },
    "/observability/destinations": {
        "broadcast_generation_cost": True,
        "broadcast_generation_cost_allocation": False,
        "broadcast_generation_identity": True,
        "broadcast_generation_request_context": True,
        "config": {"url": "https://logs.example.com"},
        "enabled": True,
        "filter_rules": None,
        "privacy_mode": False,
        "regions": ["global"],
        "sampling_rate": 1,
        "type": "webhook",
    },
}


class AllowlistEndpoints(AccountState):
    def add_list(self, path: str, *hashes: str, workspace: str | None = None, **fields: Any) -> str:
        """Make a provider key or a destination in the console, for some keys or for all; return its id.

        Args:
            fields: override those of the API. With `workspace_id=None`, a BYOK credential belongs
                to the whole account.
        """
        with self._lock:
            identity, now = self._new_id(), render_time(self.now())
            self._lists.setdefault(path, {})[identity] = {
                "id": identity,
                "name": "made by hand",
                "workspace_id": workspace or self.default_workspace,
                "created_at": now,
                "updated_at": now,
                **_AS_MADE[path],
                LISTS[path]: list(hashes) or None,
                **fields,
            }
            return identity

    def add_name_filtered_destination(
        self, operator: str, value: str, *, workspace: str | None = None
    ) -> str:
        """Create a log destination whose filter rule tests `api_key_name`, and return its ID."""
        rule = {"field": "api_key_name", "operator": operator, "value": value}
        rules = {"enabled": True, "groups": [{"logic": "and", "rules": [rule]}]}
        return self.add_list("/observability/destinations", workspace=workspace, filter_rules=rules)

    def listed_in(self, path: str, identity: str) -> list[str] | None:
        """Return which keys something is for, or None for all."""
        with self._lock:
            hashes: list[str] | None = self._lists[path][identity][LISTS[path]]
            return hashes

    def list_lists(
        self, path: str, authorization: str | None, query: Mapping[str, Any]
    ) -> dict[str, Any]:
        """GET /byok or /observability/destinations: a page of one workspace's."""
        with self._lock:
            self._require_right(authorization, path)
            asked = parse(Listing, query)
            workspace = self._workspace(asked.workspace_id, missing=404)
            owners = (
                {workspace} if self.deviations.account_wide_byok_unlisted else {workspace, None}
            )
            every = self._lists.get(path, {}).values()
            rows = [dict(row) for row in every if row["workspace_id"] in owners]
            return {"data": rows[asked.offset :][: asked.limit], "total_count": len(rows)}

    def get_list(self, path: str, authorization: str | None, identity: str) -> dict[str, Any]:
        """GET of one of them."""
        with self._lock:
            self._require_right(authorization, path)
            row = self._lists.get(path, {}).get(identity)
            if row is None or not self._sees(row["workspace_id"] or self.only_workspace):
                raise ApiError(404, "Resource not found")
            return {"data": dict(row)}

    def change_list(
        self, path: str, authorization: str | None, identity: str, body: Mapping[str, Any]
    ) -> dict[str, Any]:
        """PATCH of one: it replaces the whole list, and refuses one with a key that is gone."""
        with self._lock:
            row = self.get_list(path, authorization, identity)["data"]
            changes = parse(ListChange, body).model_dump(exclude_unset=True)
            hashes = changes.get(LISTS[path]) or []
            if sum(self._listable(hash_, path, row) for hash_ in set(hashes)) < len(hashes):
                raise ApiError(400, "Some API keys do not belong to this account")
            changes = {name: each for name, each in changes.items() if name in row}
            self._lists[path][identity] = row | changes | {"updated_at": render_time(self.now())}
            return self.get_list(path, authorization, identity)

    def _listable(self, hash_: str, path: str, row: Mapping[str, Any]) -> bool:
        key = self._keys.get(hash_)
        if key is None or not key.visible(self.now()):
            return False
        # A listed key may stay after a move, but a BYOK credential takes no new key from elsewhere.
        if hash_ in (row[LISTS[path]] or ()):
            return True
        pinned_elsewhere = path == "/byok" and row["workspace_id"] not in {None, key.workspace_id}
        return self._sees(key.workspace_id) and not pinned_elsewhere
