"""Completions, and the budgets, policies and credits that restrict them."""

from collections.abc import Mapping
from typing import Any, get_args

from rotator.sandbox.openrouter.errors import ApiError
from rotator.sandbox.openrouter.records import (
    DEFAULT_MODEL,
    ONE_REQUEST,
    Budget,
    BudgetScope,
    Key,
    Policy,
    RequestCounts,
    find_effective_budget,
)
from rotator.sandbox.openrouter.state import AccountState

_BUDGET_ERRORS = {
    "workspace_default_member": ("openrouter_guardrail_budget", "Member budget limit exceeded"),
    "workspace_default_key": ("openrouter_guardrail_budget", "API key budget limit exceeded"),
    "member": ("openrouter_guardrail_budget", "Member budget limit exceeded"),
    "api_key": ("openrouter_guardrail_budget", "API key budget limit exceeded"),
    "workspace": ("openrouter_workspace_budget", "Workspace budget limit exceeded"),
    "key_limit": ("openrouter_key_limit", "Key limit exceeded"),
}
"""The `limit_source` and the message of a rejected request, by the exhausted budget's scope."""


class SpendingEndpoints(AccountState):
    def spend(
        self,
        hash_: str,
        usd: float,
        *,
        byok: float = 0.0,
        model: str = DEFAULT_MODEL,
        counts: RequestCounts = ONE_REQUEST,
    ) -> None:
        """Record spending and a use of a key, without a request.

        `usd` is charged to the account's credits, and `byok` is the BYOK spending in USD.
        """
        with self._lock:
            self._charge(self._keys[hash_], usd, byok, model, counts)
            self._record_use(self._keys[hash_])

    def add_delayed_spending(self, hash_: str, usd: float) -> None:
        """Record the late-billed cost of an earlier request. `last_used_at` does not change."""
        with self._lock:
            self._keys[hash_].spend(usd, 0.0, self.now())

    def current_key(self, authorization: str | None) -> dict[str, Any]:
        """GET /key: return the key with which the request is authenticated."""
        with self._lock:
            key = self._authenticate(authorization, is_lookup=True)
            if key.management and self.deviations.key_lookup_refuses_management_keys:
                raise ApiError(401, "User not found.")
            if not key.management and self.deviations.key_lookup_refuses_ordinary_keys:
                raise ApiError(403, "Requests from this IP address are not allowed")
            if self.deviations.key_lookup_counts_as_use:
                self._record_use(key)
            fields = key.to_current_key_json(self.now(), self._budgets(key))
            if not self.deviations.organization_id_missing:
                fields["organization_id"] = self.organization_id
            return {"data": fields}

    def credits(self, authorization: str | None) -> dict[str, Any]:
        """GET /credits: return the credits that the account has bought and used, in USD."""
        with self._lock:
            if not self._authenticate(authorization).management:
                raise ApiError(403, "Only management keys can fetch credits for an account")
            bought = 0.0 if self.deviations.billed_by_invoice else self.total_credits
            granted = min(self.grant_credits, max(0.0, self._total_usage() - bought))
            totals = {"total_credits": bought, "total_usage": self._total_usage() - granted}
            if granted < self.grant_credits:  # An exhausted grant is omitted.
                totals |= {"grant_credits": self.grant_credits, "grant_usage": granted}
            return {"data": totals}

    def complete(self, authorization: str | None, body: Mapping[str, Any]) -> dict[str, Any]:
        """POST /chat/completions: check policies, budgets and credits, and charge one completion.

        An exhausted limit returns 403, as users of the real API report, although one page of the
        documentation says 402.
        """
        with self._lock:
            key, now = self._authenticate(authorization), self.now()
            if key.management:
                raise ApiError(401, "User not found.")  # Seen live: Davidvandijcke/coarse#173.
            model = str(body.get("model", DEFAULT_MODEL))
            self._require_allowed_model(key, model)
            free = model.endswith(":free") or model == "openrouter/free"
            # A free model passes the key's own limit. Seen live: dAAAb/canfly-ai at ba030cfb.
            budgets = [row for row in self._budgets(key) if not free or row["scope"] != "key_limit"]
            budget = find_effective_budget(budgets)
            if budget is not None and budget["remaining_usd"] <= 0:
                source, reason = _BUDGET_ERRORS[budget["scope"]]
                budget_fields = ("scope", "limit_usd", "spend_usd", "resets_at")
                metadata = {
                    "limit_source": source,
                    **{name: budget[name] for name in budget_fields},
                }
                window = budget["reset_interval"] or "total"
                raise ApiError(403, f"{reason} ({window} limit)", metadata)
            available = self.total_credits + self.grant_credits
            if self._total_usage() >= available and not self.deviations.billed_by_invoice:
                raise ApiError(402, "Insufficient credits", {"limit_source": "openrouter_credits"})
            self._charge(key, 0.0 if free else self.completion_cost, 0.0, model)
            if not (free and self.deviations.last_used_at_ignores_free_calls):
                self._record_use(key)
            message = {"role": "assistant", "content": "This is the sandbox."}
            finish = {"finish_reason": "stop", "native_finish_reason": "stop"}
            return {
                "id": "gen-sandbox",
                "object": "chat.completion",
                "created": int(now.timestamp()),
                "system_fingerprint": None,
                "model": model,
                "provider": "Sandbox",
                "choices": [{"index": 0, "message": message, **finish}],
                "usage": {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2},
            }

    def _charge(
        self, key: Key, usd: float, byok: float, model: str, counts: RequestCounts = ONE_REQUEST
    ) -> None:
        """Record a request's cost, which a deviation may hide for a while."""
        shown_at = self._delay_end(self.deviations.spending_lag_seconds)
        key.spend(usd, byok, self.now(), model, shown_at=shown_at, counts=counts)

    def _record_use(self, key: Key) -> None:
        """Update a key's `last_used_at`, unless a deviation freezes or delays the update."""
        if self.deviations.last_used_at_frozen:
            return
        if self.deviations.last_used_at_lag_seconds:
            key.unreported_uses.append(self.now())
        else:
            key.last_used_at = self.now()
            key.unreported_uses.clear()

    def _require_allowed_model(self, key: Key, model: str) -> None:
        """Raise a 403 if the key's assigned or inherited policy does not allow the model."""
        assigned, inherited = self._policies_for(key, "model_availability")
        for policy in assigned + inherited:
            allowed = policy.config.get("allowed_models")
            if allowed is not None and model not in allowed:
                raise ApiError(403, "This model is not allowed by a guardrail policy")

    def _budgets(self, key: Key) -> list[dict[str, Any]]:
        """Return the budgets that apply to a key, in the order in which they are checked."""
        owners = {key.hash, key.workspace_id, key.creator_user_id}
        budgets = [budget for budget in self.budgets if budget.of in owners]
        budgets += self._policy_budgets(key)
        limit = key.enforced_limit(self.now())
        if limit is not None and not (limit == 0 and self.deviations.zero_limit_unlimited):
            key_limit = (limit, key.limit_reset, key.include_byok_in_limit)
            budgets.append(Budget("key_limit", key.hash, *key_limit))
        budgets.sort(key=lambda budget: get_args(BudgetScope).index(budget.scope))
        return [
            budget.to_json(self._budget_spending(budget, key), self.now()) for budget in budgets
        ]

    def _policy_budgets(self, key: Key) -> list[Budget]:
        """Return the budgets from a key's assigned, inherited and workspace-wide policies."""
        assigned, inherited = self._policies_for(key, "budget")
        rows = [
            row
            for row in self._account_policies
            if key.workspace_id not in row["opted_out_workspace_ids"]
        ]
        own = [row for row in rows if key.workspace_id in row["workspace_ids"]]
        workspace_wide = [
            Policy(row["id"], "budget", key.workspace_id, row["config"])
            for row in own or [row for row in rows if row["is_default"]]
        ]
        policies_by_scope: dict[BudgetScope, list[Policy]] = {
            "api_key": assigned,
            "workspace_default_key": inherited + workspace_wide,
            "workspace_default_member": workspace_wide if key.creator_user_id else [],
        }
        return [
            Budget(
                scope,
                key.hash if scope == "api_key" else key.workspace_id,
                policy.config["limit_usd"],
                policy.config["reset_interval"],
                policy.config["include_byok_in_budgets"],
                policy.id,
            )
            for scope, policies in policies_by_scope.items()
            for policy in policies
            if policy.config["limit_usd"] is not None
        ]

    def _budget_spending(self, budget: Budget, key: Key) -> float:
        """Return the spending that counts toward a budget, which may include that of other keys."""
        keys, creator, now = [key], key.creator_user_id, self.now()
        if budget.scope == "workspace":
            keys = [other for other in self._keys.values() if other.workspace_id == budget.of]
        elif budget.scope in {"member", "workspace_default_member"} and creator is not None:
            keys = [other for other in self._keys.values() if other.creator_user_id == creator]
            if budget.scope == "workspace_default_member":
                keys = [other for other in keys if other.workspace_id == key.workspace_id]
        return sum(
            other.counted_usage(budget.reset_interval, now, byok=budget.include_byok)
            for other in keys
        )
