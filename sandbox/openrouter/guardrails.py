"""Guardrails, the predecessor of guardrail policies, and their assignments to keys."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sandbox.openrouter.errors import ApiError
from sandbox.openrouter.requests import Assignment, Listing, parse
from sandbox.openrouter.state import AccountState
from sandbox.openrouter.windows import render_time


class GuardrailEndpoints(AccountState):
    def add_guardrail(self, *hashes: str, workspace: str | None = None) -> str:
        """Make a guardrail in the console, give it to some keys, and return its id."""
        with self._lock:
            identity = self._new_id()
            self._guardrails[identity] = {
                "id": identity,
                "name": "made by hand",
                "workspace_id": workspace or self.default_workspace,
                "created_at": render_time(self.now()),
                "include_byok_in_budgets": False,
            }
            for each in hashes:
                self._assign(identity, each)
            return identity

    def guardrail_of(self, hash_: str) -> str | None:
        """Return the id of the guardrail that a key has, or None."""
        with self._lock:
            row = self._assignments.get(hash_)
            return None if row is None else row["guardrail_id"]

    def take_out(self, hash_: str) -> None:
        """Take a key out of its guardrail in the console."""
        with self._lock:
            self._unassign(hash_)

    def list_guardrails(
        self, authorization: str | None, query: Mapping[str, Any]
    ) -> dict[str, Any]:
        """GET /guardrails: a page of one workspace's."""
        with self._lock:
            self._require_right(authorization, "/guardrails")
            asked = parse(Listing, query)
            workspace = self._workspace(asked.workspace_id, missing=404)
            rows = [each for each in self._guardrails.values() if each["workspace_id"] == workspace]
            return {"data": rows[asked.offset :][: asked.limit], "total_count": len(rows)}

    def list_assignments(self, authorization: str | None, *asked: Any) -> dict[str, Any]:
        """GET /guardrails/assignments/keys, or of one guardrail.

        Rows of deleted keys are counted, but not shown: a page may be short before the end.
        """
        with self._lock:
            self._require_right(authorization, "/guardrails")
            *wanted, query = asked
            page = parse(Listing, query)
            if wanted:
                self._require_guardrail(*wanted)
            elif page.workspace_id is None and self.only_workspace is None:
                wanted = list(self._guardrails)
            else:
                workspace = self._workspace(page.workspace_id, missing=404)
                guardrails = self._guardrails.values()
                wanted = [row["id"] for row in guardrails if row["workspace_id"] == workspace]
            listed = set(wanted)
            rows = [row for row in self._assignments.values() if row["guardrail_id"] in listed]
            shown = rows[page.offset :][: page.limit]
            data = [each for each in shown if not self._keys[each["key_hash"]].deleted]
            return {"data": data, "total_count": len(rows)}

    def assign(
        self, authorization: str | None, identity: str, body: Mapping[str, Any]
    ) -> dict[str, Any]:
        """POST /guardrails/{id}/assignments/keys: moves keys, and passes over unknown ones."""
        with self._lock:
            known = self._assignable(authorization, identity, body)
            workspace = self._guardrails[identity]["workspace_id"]
            if any(self._keys[each].workspace_id != workspace for each in known):
                raise ApiError(400, "The key is in another workspace than the guardrail")
            for each in known:
                self._assign(identity, each)
            return {"assigned_count": len(known)}

    def unassign(
        self, authorization: str | None, identity: str, body: Mapping[str, Any]
    ) -> dict[str, Any]:
        """POST /guardrails/{id}/assignments/keys/remove: of this guardrail only."""
        with self._lock:
            known = self._assignable(authorization, identity, body)
            found = [each for each in known if self.guardrail_of(each) == identity]
            for each in found:
                self._unassign(each)
            return {"unassigned_count": len(found)}

    def _require_guardrail(self, identity: str) -> None:
        guardrail = self._guardrails.get(identity)
        if guardrail is None or not self._sees(guardrail["workspace_id"]):
            raise ApiError(404, "Resource not found")

    def _assignable(
        self, authorization: str | None, identity: str, body: Mapping[str, Any]
    ) -> list[str]:
        """Return the known keys of a request. A workspace-scoped key may name no unknown key."""
        self._require_right(authorization, "/guardrails")
        self._require_guardrail(identity)
        hashes = parse(Assignment, body).key_hashes
        known = self._live(hashes)
        if self.only_workspace is not None and set(known) != set(hashes):
            raise ApiError(400, "One or more API keys were not found in this workspace")
        return known

    def _unassign(self, hash_: str) -> None:
        self._sync_policies(hash_, None)
        self._assignments.pop(hash_, None)

    def _sync_policies(self, hash_: str, guardrail: str | None) -> None:
        """Replace the policies migrated from a key's current guardrail with those of another."""
        current = self.guardrail_of(hash_)
        for policy in self._policies.values():
            if guardrail is not None and policy.synced_from == guardrail:
                self._assign_policy(policy, hash_)
            elif current is not None and policy.synced_from == current:
                policy.assigned.discard(hash_)

    def _assign(self, identity: str, hash_: str) -> None:
        key = self._keys[hash_]
        self._sync_policies(hash_, identity)
        self._assignments[hash_] = {
            "id": self._new_id(),
            "guardrail_id": identity,
            "key_hash": hash_,
            "key_name": key.name,
            "key_label": key.label,
            "assigned_by": None,
            "created_at": render_time(self.now()),
        }
