"""Guardrail policies and their assignments to keys.

A key has at most one policy of each type. Without one, it inherits its workspace's default policy
unless it was opted out. The listings of guardrails do not show policies.
"""

import uuid
from collections.abc import Mapping, Sequence
from typing import Any

from rotator.sandbox.openrouter.errors import ApiError
from rotator.sandbox.openrouter.records import Key, Policy, PolicyType
from rotator.sandbox.openrouter.requests import Listing, PolicyChange, PolicyQuery, parse
from rotator.sandbox.openrouter.state import AccountState

POLICIES = "/guardrails/policies"
POLICY_PATHS: dict[PolicyType, str] = {
    "budget": f"{POLICIES}/budget",
    "model_availability": f"{POLICIES}/model-availability",
    "moderation": f"{POLICIES}/moderation",
    "rate_limit": f"{POLICIES}/capacity",
}
POLICY_ASSIGNMENTS = f"{POLICIES}/assignments/api-keys"

_DEFAULT_CONFIG: dict[PolicyType, dict[str, Any]] = {
    "budget": {"limit_usd": 5.0, "reset_interval": "monthly", "include_byok_in_budgets": False},
    "model_availability": {},
    "moderation": {},
    "rate_limit": {"bucket_by": ["api_key", "model"], "limits": []},
}


class PolicyEndpoints(AccountState):
    def add_policy(
        self,
        policy_type: PolicyType,
        *hashes: str,
        workspace: str | None = None,
        default: bool = False,
        synced_from: str | None = None,
        **config: Any,
    ) -> str:
        """Create a policy in the console, assign it to some keys, and return its ID.

        Args:
            default: makes it the workspace's default policy of its type.
            synced_from: the ID of a guardrail. Keys get and lose the policy with that guardrail.
            config: the API's settings. `limit_usd` and `allowed_models` are enforced. A budget is
                $5 a month unless given.
        """
        with self._lock:
            workspace = workspace or self.default_workspace or ""
            config = _DEFAULT_CONFIG[policy_type] | config
            policy = Policy(self._new_id(), policy_type, workspace, config, default, synced_from)
            if default:
                for previous in self._workspace_policies(workspace, policy_type):
                    previous.is_default = False
                    previous.opted_out.clear()
            self._policies[policy.id] = policy
            rows = self._assignments.values()
            migrated = [row["key_hash"] for row in rows if row["guardrail_id"] == synced_from]
            for hash_ in (*hashes, *migrated):
                self._assign_policy(policy, hash_)
            return policy.id

    def add_account_policy(
        self, *workspaces: str, default: bool = False, opted_out: Sequence[str] = (), **config: Any
    ) -> dict[str, Any]:
        """Create a workspace-wide budget policy in the console, and return it, to be edited."""
        with self._lock:
            policy = Policy(self._new_id(), "budget", "", _DEFAULT_CONFIG["budget"] | config)
            row = _render_policy(policy) | {
                "created_at": self.now().isoformat(),
                "is_default": default,
                "is_synced": False,
                "is_workspace_default_synced": False,
                "workspace_ids": list(workspaces),
                "workspace_count": len(workspaces),
                "opted_out_workspace_ids": list(opted_out),
            }
            del row["is_workspace_default"]
            self._account_policies.append(row)
            return row

    def list_account_policies(self, authorization: str | None) -> dict[str, Any]:
        """GET /guardrails/policies/account: return all workspace-wide policies."""
        with self._lock:
            self._require_policy_access(authorization)
            return {
                "data": list(self._account_policies),
                "total_count": len(self._account_policies),
            }

    def assign_policy(self, policy_id: str, hash_: str) -> None:
        """Assign a policy in the console. It replaces the key's policy of the same type."""
        with self._lock:
            self._assign_policy(self._policies[policy_id], hash_)

    def unassign_policy(self, policy_id: str, hash_: str) -> None:
        """Remove a policy from a key in the console."""
        with self._lock:
            self._policies[policy_id].assigned.discard(hash_)

    def delete_policy(self, policy_id: str) -> None:
        """Delete a policy, with its assignments, in the console."""
        with self._lock:
            del self._policies[policy_id]

    def opt_out(self, policy_id: str, hash_: str) -> None:
        """Exempt a key from a default policy in the console, leaving it no policy of that type."""
        with self._lock:
            default = self._policies[policy_id]
            for policy in self._workspace_policies(default.workspace_id, default.type):
                policy.assigned.discard(hash_)
            default.opted_out.add(hash_)

    def policies_of(self, hash_: str) -> dict[PolicyType, str]:
        """Return the IDs of the policies that are assigned directly to a key, by type."""
        with self._lock:
            policies = self._policies.values()
            return {policy.type: policy.id for policy in policies if hash_ in policy.assigned}

    def list_policies(
        self, policy_type: PolicyType, authorization: str | None, query: Mapping[str, Any]
    ) -> dict[str, Any]:
        """GET a path in `POLICY_PATHS`: return a workspace's policies, paginated on request."""
        with self._lock:
            self._require_policy_access(authorization)
            page = parse(Listing, query)
            workspace = self._policy_workspace(page.workspace_id, policy_type)
            policies = self._workspace_policies(workspace, policy_type)
            paged = "offset" in query or "limit" in query
            listed = policies[page.offset :][: page.limit] if paged else policies
            return {"data": list(map(self._render_summary, listed)), "total_count": len(policies)}

    def get_policy(
        self,
        policy_type: PolicyType,
        authorization: str | None,
        policy_id: str,
        query: Mapping[str, Any],
    ) -> dict[str, Any]:
        """Return one policy, with the hashes of its assigned, opted-out and overridden keys."""
        with self._lock:
            self._require_policy_access(authorization)
            workspace = self._policy_workspace(parse(Listing, query).workspace_id, policy_type)
            policy = self._policy(policy_id, workspace, policy_type)
            overridden = [
                hash_
                for other in self._workspace_policies(workspace, policy_type)
                if other is not policy
                for hash_ in other.assigned
            ]
            keys = {
                "api_key_hashes": self._existing_hashes(sorted(policy.assigned)),
                "opted_out_api_key_hashes": self._existing_hashes(sorted(policy.opted_out)),
                "overridden_api_key_hashes": self._existing_hashes(sorted(overridden)),
            }
            return {"data": _render_policy(policy) | keys | {"member_ids": []}}

    def get_policy_assignment(
        self, authorization: str | None, hash_: str, query: Mapping[str, Any]
    ) -> dict[str, Any]:
        """GET /guardrails/policies/assignments/api-keys/{hash}.

        Returns the ids of the key's assigned and inherited policies, and whether it opted out.
        """
        with self._lock:
            self._require_policy_access(authorization)
            request = parse(PolicyQuery, query)
            key = self._assignment_key(hash_, request)
            return {"data": self._policy_state(key, request.policy_type)}

    def change_policy_assignment(
        self, authorization: str | None, hash_: str, body: Mapping[str, Any]
    ) -> dict[str, Any]:
        """PUT /guardrails/policies/assignments/api-keys/{hash}: assign or unassign a policy.

        This is a compare-and-set: it returns 409 unless `expected_assignment` is the current state.
        """
        with self._lock:
            self._require_policy_access(authorization)
            request = parse(PolicyChange, body)
            key = self._assignment_key(hash_, request)
            policy = self._policy(request.policy_id, key.workspace_id, request.policy_type)
            before = self._policy_state(key, policy.type)
            if request.expected_assignment.model_dump() != before:
                raise ApiError(409, "The assignment has changed since it was read")
            if request.assigned:
                self._assign_policy(policy, hash_)
            else:
                policy.assigned.discard(hash_)
            return {"data": self._policy_state(key, policy.type) != before}

    def _require_policy_access(self, authorization: str | None) -> None:
        """Raise unless the caller has a management key, and the account has guardrail policies."""
        self._require_management(authorization)
        if self.deviations.policies_forbidden:
            raise ApiError(403, "Guardrail policies are not available to this account")
        if not self.policies_available:
            raise ApiError(404, "Resource not found")

    def _policy_workspace(self, workspace_id: uuid.UUID | None, policy_type: PolicyType) -> str:
        """Return the workspace ID of a policy request, after checking access to the policy type."""
        if policy_type == "rate_limit" and not self.rate_limit_policies_available:
            raise ApiError(403, "Rate limit policies are not available to this account")
        if workspace_id is None and self.only_workspace is None:
            raise ApiError(400, "workspace_id is required for an organization management key")
        return self._resolve_workspace(workspace_id, missing=404)

    def _assignment_key(self, hash_: str, request: PolicyQuery | PolicyChange) -> Key:
        """Return the key that an assignment request names, if it is in the request's workspace."""
        workspace = self._policy_workspace(request.workspace_id, request.policy_type)
        if not self._existing_hashes([hash_]) or self._keys[hash_].workspace_id != workspace:
            raise ApiError(400, "The API key was not found in this workspace")
        return self._keys[hash_]

    def _policy(self, policy_id: str, workspace: str, policy_type: PolicyType) -> Policy:
        """Return the policy with this ID, workspace and type, or raise a 404."""
        policy = self._policies.get(policy_id)
        if policy is None or (policy.workspace_id, policy.type) != (workspace, policy_type):
            raise ApiError(404, "Resource not found")
        return policy

    def _policy_state(self, key: Key, policy_type: PolicyType) -> dict[str, Any]:
        """Return a key's assignment state for one policy type, as the API shows it."""
        assigned, inherited = self._policies_for(key, policy_type)
        policies = self._workspace_policies(key.workspace_id, policy_type)
        return {
            "policy_ids": [policy.id for policy in assigned],
            "workspace_default_policy_ids": [policy.id for policy in inherited],
            "opted_out": any(key.hash in policy.opted_out for policy in policies),
        }

    def _render_summary(self, policy: Policy) -> dict[str, Any]:
        """Return a policy as the policy listing shows it."""
        counts = {
            "api_key_count": len(self._existing_hashes(list(policy.assigned))),
            "member_count": 0,
        }
        if policy.synced_from is None:
            return _render_policy(policy) | counts
        legacy = {"is_legacy_mapped": True, "legacy_guardrail_ids": [policy.synced_from]}
        return _render_policy(policy) | counts | legacy


def _render_policy(policy: Policy) -> dict[str, Any]:
    """Return the fields that a policy has in both the listing and the single-policy response."""
    return {
        "id": policy.id,
        "name": f"{policy.type} policy",
        "policy_type": policy.type,
        "config": dict(policy.config),
        "is_workspace_default": policy.is_default,
        "updated_at": None,
    }
