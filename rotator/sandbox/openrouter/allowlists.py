"""BYOK credentials and log destinations, each with an allowlist of keys."""

from collections.abc import Mapping
from typing import Any

from rotator.sandbox.openrouter.errors import ApiError
from rotator.sandbox.openrouter.requests import AllowlistChange, Listing, parse
from rotator.sandbox.openrouter.state import AccountState
from rotator.sandbox.openrouter.windows import render_time

ALLOWLIST_FIELDS = {
    "/byok": "allowed_api_key_hashes",
    "/observability/destinations": "api_key_hashes",
}
"""The name of the allowlist field of BYOK credentials and of log destinations, by API path.

The field lists the keys that may use the resource. Null means all keys.
"""

_DEFAULT_FIELDS: dict[str, dict[str, Any]] = {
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
    """Endpoints for the two resources that have an allowlist. `path` selects the resource type."""

    def add_list(self, path: str, *hashes: str, workspace: str | None = None, **fields: Any) -> str:
        """Create a BYOK credential or a log destination in the console, and return its ID.

        Args:
            hashes: the keys on the allowlist. Without any, all keys are allowed.
            fields: override the resource's API fields. With `workspace_id=None`, a BYOK credential
                belongs to the whole account.
        """
        with self._lock:
            resource_id, now = self._new_id(), render_time(self.now())
            self._lists.setdefault(path, {})[resource_id] = {
                "id": resource_id,
                "name": "made by hand",
                "workspace_id": workspace or self.default_workspace,
                "created_at": now,
                "updated_at": now,
                **_DEFAULT_FIELDS[path],
                ALLOWLIST_FIELDS[path]: list(hashes) or None,
                **fields,
            }
            return resource_id

    def add_name_filtered_destination(
        self, operator: str, value: str, *, workspace: str | None = None
    ) -> str:
        """Create a log destination whose filter rule tests `api_key_name`, and return its ID."""
        rule = {"field": "api_key_name", "operator": operator, "value": value}
        rules = {"enabled": True, "groups": [{"logic": "and", "rules": [rule]}]}
        return self.add_list("/observability/destinations", workspace=workspace, filter_rules=rules)

    def listed_in(self, path: str, resource_id: str) -> list[str] | None:
        """Return the key hashes on a resource's allowlist, or None if all keys are allowed."""
        with self._lock:
            hashes: list[str] | None = self._lists[path][resource_id][ALLOWLIST_FIELDS[path]]
            return hashes

    def list_lists(
        self, path: str, authorization: str | None, query: Mapping[str, Any]
    ) -> dict[str, Any]:
        """GET /byok or /observability/destinations: return one page of a workspace's resources."""
        with self._lock:
            self._require_management(authorization)
            page = parse(Listing, query)
            workspace = self._resolve_workspace(page.workspace_id, missing=404)
            owners = (
                {workspace} if self.deviations.account_wide_byok_unlisted else {workspace, None}
            )
            resources = self._lists.get(path, {}).values()
            rows = [dict(row) for row in resources if row["workspace_id"] in owners]
            return {"data": rows[page.offset :][: page.limit], "total_count": len(rows)}

    def get_list(self, path: str, authorization: str | None, resource_id: str) -> dict[str, Any]:
        """GET /byok/{id} or /observability/destinations/{id}: return one resource."""
        with self._lock:
            self._require_management(authorization)
            row = self._lists.get(path, {}).get(resource_id)
            if row is None or not self._is_in_scope(row["workspace_id"] or self.only_workspace):
                raise ApiError(404, "Resource not found")
            return {"data": dict(row)}

    def change_list(
        self, path: str, authorization: str | None, resource_id: str, body: Mapping[str, Any]
    ) -> dict[str, Any]:
        """PATCH a resource: replace its whole allowlist, and return the updated resource.

        A deleted or unknown key causes a 400.
        """
        with self._lock:
            row = self.get_list(path, authorization, resource_id)["data"]
            changes = parse(AllowlistChange, body).model_dump(exclude_unset=True)
            hashes = changes.get(ALLOWLIST_FIELDS[path]) or []
            if sum(self._can_be_allowlisted(hash_, path, row) for hash_ in set(hashes)) < len(
                hashes
            ):
                raise ApiError(400, "Some API keys do not belong to this account")
            changes = {name: value for name, value in changes.items() if name in row}
            self._lists[path][resource_id] = row | changes | {"updated_at": render_time(self.now())}
            return self.get_list(path, authorization, resource_id)

    def _can_be_allowlisted(self, hash_: str, path: str, row: Mapping[str, Any]) -> bool:
        """Return whether a PATCH of the resource `row` may include this key in the allowlist."""
        key = self._keys.get(hash_)
        if key is None or not key.visible(self.now()):
            return False
        # A listed key may stay after it moves to another workspace, but a workspace's BYOK
        # credential does not accept a new key from another workspace.
        if hash_ in (row[ALLOWLIST_FIELDS[path]] or ()):
            return True
        pinned_elsewhere = path == "/byok" and row["workspace_id"] not in {None, key.workspace_id}
        return self._is_in_scope(key.workspace_id) and not pinned_elsewhere
