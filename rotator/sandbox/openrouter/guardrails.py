"""Guardrails, the predecessor of guardrail policies, and their assignments to keys."""

from collections.abc import Mapping
from typing import Any

from rotator.sandbox.openrouter.errors import ApiError
from rotator.sandbox.openrouter.requests import Assignment, Listing, parse
from rotator.sandbox.openrouter.state import AccountState
from rotator.sandbox.openrouter.windows import render_time


class GuardrailEndpoints(AccountState):
    def add_guardrail(self, *hashes: str, workspace: str | None = None) -> str:
        """Create a guardrail in the console, assign it to the given keys, and return its ID."""
        with self._lock:
            guardrail_id = self._new_id()
            self._guardrails[guardrail_id] = {
                "id": guardrail_id,
                "name": "made by hand",
                "workspace_id": workspace or self.default_workspace,
                "created_at": render_time(self.now()),
                "include_byok_in_budgets": False,
            }
            for hash_ in hashes:
                self._assign(guardrail_id, hash_)
            return guardrail_id

    def guardrail_of(self, hash_: str) -> str | None:
        """Return the ID of a key's guardrail, or None."""
        with self._lock:
            row = self._assignments.get(hash_)
            return None if row is None else row["guardrail_id"]

    def unassign_guardrail(self, hash_: str) -> None:
        """Remove a key's guardrail in the console."""
        with self._lock:
            self._unassign(hash_)

    def list_guardrails(
        self, authorization: str | None, query: Mapping[str, Any]
    ) -> dict[str, Any]:
        """GET /guardrails: return one page of a workspace's guardrails."""
        with self._lock:
            self._require_management(authorization)
            page = parse(Listing, query)
            workspace = self._resolve_workspace(page.workspace_id, missing=404)
            rows = [row for row in self._guardrails.values() if row["workspace_id"] == workspace]
            return {"data": rows[page.offset :][: page.limit], "total_count": len(rows)}

    def list_assignments(self, authorization: str | None, *arguments: Any) -> dict[str, Any]:
        """GET /guardrails/assignments/keys or /guardrails/{id}/assignments/keys: return one page.

        Assignments of deleted keys are counted but not returned, so a page other than the last can
        be short.

        Args:
            arguments: the guardrail's ID if the path has one, followed by the query parameters.
        """
        with self._lock:
            self._require_management(authorization)
            *guardrail_ids, query = arguments
            page = parse(Listing, query)
            if guardrail_ids:
                self._require_guardrail(*guardrail_ids)
            elif page.workspace_id is None and self.only_workspace is None:
                guardrail_ids = list(self._guardrails)
            else:
                workspace = self._resolve_workspace(page.workspace_id, missing=404)
                guardrails = self._guardrails.values()
                guardrail_ids = [
                    row["id"] for row in guardrails if row["workspace_id"] == workspace
                ]
            listed = set(guardrail_ids)
            rows = [row for row in self._assignments.values() if row["guardrail_id"] in listed]
            page_rows = rows[page.offset :][: page.limit]
            data = [row for row in page_rows if not self._keys[row["key_hash"]].deleted]
            return {"data": data, "total_count": len(rows)}

    def assign(
        self, authorization: str | None, guardrail_id: str, body: Mapping[str, Any]
    ) -> dict[str, Any]:
        """POST /guardrails/{id}/assignments/keys: move keys to the guardrail, if they exist.

        Returns the number of those keys as ``assigned_count``.
        """
        with self._lock:
            known = self._validate_assignment(authorization, guardrail_id, body)
            workspace = self._guardrails[guardrail_id]["workspace_id"]
            if any(self._keys[hash_].workspace_id != workspace for hash_ in known):
                raise ApiError(400, "The key is in another workspace than the guardrail")
            for hash_ in known:
                self._assign(guardrail_id, hash_)
            return {"assigned_count": len(known)}

    def unassign(
        self, authorization: str | None, guardrail_id: str, body: Mapping[str, Any]
    ) -> dict[str, Any]:
        """POST /guardrails/{id}/assignments/keys/remove: remove keys from this guardrail only.

        Returns the number of removed keys as ``unassigned_count``.
        """
        with self._lock:
            known = self._validate_assignment(authorization, guardrail_id, body)
            assigned = [hash_ for hash_ in known if self.guardrail_of(hash_) == guardrail_id]
            for hash_ in assigned:
                self._unassign(hash_)
            return {"unassigned_count": len(assigned)}

    def _require_guardrail(self, guardrail_id: str) -> None:
        """Raise a 404 unless the guardrail exists and is in the management key's scope."""
        guardrail = self._guardrails.get(guardrail_id)
        if guardrail is None or not self._is_in_scope(guardrail["workspace_id"]):
            raise ApiError(404, "Resource not found")

    def _validate_assignment(
        self, authorization: str | None, guardrail_id: str, body: Mapping[str, Any]
    ) -> list[str]:
        """Authorize an assignment request, and return the hashes in it that name existing keys.

        For a workspace-scoped management key, an unknown hash is an error instead of being skipped.
        """
        self._require_management(authorization)
        self._require_guardrail(guardrail_id)
        hashes = parse(Assignment, body).key_hashes
        known = self._existing_hashes(hashes)
        if self.only_workspace is not None and set(known) != set(hashes):
            raise ApiError(400, "One or more API keys were not found in this workspace")
        return known

    def _unassign(self, hash_: str) -> None:
        """Remove a key's guardrail, if any, and the policies that were migrated from it."""
        self._sync_policies(hash_, None)
        self._assignments.pop(hash_, None)

    def _sync_policies(self, hash_: str, guardrail: str | None) -> None:
        """Replace the policies migrated from a key's current guardrail with those of another.

        `guardrail` is the ID of the new guardrail, or None to only remove policies. Call this
        before the assignment changes.
        """
        current = self.guardrail_of(hash_)
        for policy in self._policies.values():
            if guardrail is not None and policy.synced_from == guardrail:
                self._assign_policy(policy, hash_)
            elif current is not None and policy.synced_from == current:
                policy.assigned.discard(hash_)

    def _assign(self, guardrail_id: str, hash_: str) -> None:
        """Replace a key's guardrail, and the policies that were migrated from it."""
        key = self._keys[hash_]
        self._sync_policies(hash_, guardrail_id)
        self._assignments[hash_] = {
            "id": self._new_id(),
            "guardrail_id": guardrail_id,
            "key_hash": hash_,
            "key_name": key.name,
            "key_label": key.label,
            "assigned_by": None,
            "created_at": render_time(self.now()),
        }
