"""What the simulated account stores: keys, budgets and guardrail policies."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal

from sandbox.openrouter.windows import Reset, render_time, window_end, window_start

PolicyType = Literal["budget", "model_availability", "moderation", "rate_limit"]
BudgetScope = Literal[
    "workspace_default_member",
    "workspace_default_key",
    "member",
    "api_key",
    "workspace",
    "key_limit",
]
"""The budget layers, in the order in which they are enforced. `key_limit` is a key's own limit."""


def key_hash(plaintext: str) -> str:
    """Return the hash by which the API names a key."""
    return hashlib.sha256(plaintext.encode()).hexdigest()


@dataclass(frozen=True, slots=True)
class Budget:
    """A spending cap for a key, for the keys of a member, or for a workspace."""

    scope: BudgetScope
    of: str
    """A key hash (`api_key`, `key_limit`), a user ID (`member`), or otherwise a workspace ID."""
    limit_usd: float
    reset_interval: Reset | None = None
    include_byok: bool = False
    id: str = "2c5b0b8e-7d3c-4f0e-9a51-6d1f5a0c7e42"
    """The ID of the guardrail policy, or of the workspace's budget."""

    def as_shown(self, spend: float, now: datetime) -> dict[str, Any]:
        """Return what `GET /key` says of it."""
        ends = window_end(self.reset_interval, now)
        return {
            "scope": self.scope,
            "limit_usd": self.limit_usd,
            "spend_usd": spend,
            "remaining_usd": self.limit_usd - spend,
            "reset_interval": self.reset_interval,
            "resets_at": None if ends is None else f"{ends:%Y-%m-%dT%H:%M:%S}.000Z",
            "include_byok": self.include_byok,
            "guardrail_id": None if self.scope in {"workspace", "key_limit"} else self.id,
            "budget_id": self.id if self.scope == "workspace" else None,
        }


@dataclass(slots=True)
class Policy:
    """A guardrail policy of one workspace, with its assignments to keys."""

    id: str
    type: PolicyType
    workspace_id: str
    config: dict[str, Any]
    is_default: bool = False
    synced_from: str | None = None
    """The ID of the guardrail that this policy was migrated from and follows."""
    assigned: set[str] = field(default_factory=set)
    opted_out: set[str] = field(default_factory=set)


@dataclass(slots=True)
class Key:
    """A key as the account keeps it: by its hash, never with its plaintext."""

    hash: str
    label: str
    name: str
    workspace_id: str
    created_at: datetime
    limit: float | None = None
    limit_reset: Reset | None = None
    include_byok_in_limit: bool = False
    expires_at: datetime | None = None
    creator_user_id: str | None = None
    external_user: str | None = None
    disabled: bool = False
    management: bool = False
    deleted: bool = False
    updated_at: datetime | None = None
    last_used_at: datetime | None = None
    unreported_uses: list[datetime] = field(default_factory=list)
    """Uses that `last_used_at` does not show yet."""
    accepted_until: datetime | None = None
    """When the last disable or delete has propagated."""
    rejected_until: datetime | None = None
    """When the creation or the last enable has propagated."""
    hidden_until: datetime | None = None
    """When the management API begins to show the key."""
    tags: list[dict[str, Any]] = field(default_factory=list)
    unknown_settings: dict[str, Any] = field(default_factory=dict)
    spent: dict[datetime, tuple[float, float]] = field(default_factory=dict)
    """USD by UTC day: OpenRouter's credits, and through the caller's own provider keys (BYOK)."""

    def expired(self, now: datetime) -> bool:
        return self.expires_at is not None and self.expires_at <= now

    def works(self, now: datetime) -> bool:
        if self.expired(now) or _before(now, self.rejected_until):
            return False
        return not (self.deleted or self.disabled) or _before(now, self.accepted_until)

    def visible(self, now: datetime) -> bool:
        """Return whether the management API finds the key."""
        return not (self.management or self.deleted or _before(now, self.hidden_until))

    def has_tag(self, wanted: str) -> bool:
        """Return whether a tag matches `key` or `key:value`, ignoring case."""
        name, has_value, value = wanted.lower().partition(":")
        return any(
            tag["key"].lower() == name and (not has_value or (tag["value"] or "").lower() == value)
            for tag in self.tags
        )

    def spend(self, usd: float, byok: float, now: datetime) -> None:
        day = window_start("daily", now)
        before = self.spent.get(day, (0.0, 0.0))
        self.spent[day] = (before[0] + usd, before[1] + byok)

    def usage(self, reset: Reset | None, now: datetime) -> tuple[float, float]:
        """Return what was spent in the current window, without and with the caller's own keys."""
        start = window_start(reset, now)
        days = [spent for day, spent in self.spent.items() if day >= start]
        return sum(usd for usd, _ in days), sum(byok for _, byok in days)

    def remaining(self, now: datetime) -> float | None:
        """Return what is left of the limit. It may be negative, after the limit was lowered."""
        if self.limit is None:
            return None
        return self.limit - self.counted(self.limit_reset, now, byok=self.include_byok_in_limit)

    def counted(self, reset: Reset | None, now: datetime, *, byok: bool) -> float:
        """Return what counts for a limit or budget in its current window."""
        return sum(self.usage(reset, now)[: 2 if byok else 1])

    def _shared(self, now: datetime) -> dict[str, Any]:
        shown: dict[str, Any] = {
            "label": self.label,
            "limit": self.limit,
            "limit_remaining": self.remaining(now),
            "limit_reset": self.limit_reset,
            "include_byok_in_limit": self.include_byok_in_limit,
            "creator_user_id": self.creator_user_id,
            "expires_at": None
            if self.expires_at is None
            else self.expires_at.isoformat().replace("+00:00", "Z"),
        }
        windows: tuple[Reset | None, ...] = (None, "daily", "weekly", "monthly")
        for reset in windows:
            suffix = "" if reset is None else f"_{reset}"
            shown[f"usage{suffix}"], shown[f"byok_usage{suffix}"] = self.usage(reset, now)
        return shown

    def as_listed(self, now: datetime) -> dict[str, Any]:
        """Return what the calls under `/keys` answer with."""
        return {
            "hash": self.hash,
            "name": self.name,
            "disabled": self.disabled,
            "workspace_id": self.workspace_id,
            "created_at": render_time(self.created_at),
            "updated_at": render_time(self.updated_at),
            "last_used_at": render_time(self.last_used_at),
            "external_user": self.external_user,
            "tags": [dict(tag) for tag in self.tags],
            **self._shared(now),
        }

    def as_own(self, now: datetime, budgets: list[dict[str, Any]]) -> dict[str, Any]:
        """Return what `GET /key` answers its caller with: no hash, no name, no state."""
        return {
            **self._shared(now),
            "workspace_id": None if self.management else self.workspace_id,
            "organization_id": None,
            "budgets": budgets,
            "effective_budget": first_to_refuse(budgets),
            "allowed_data_regions": ["global"],
            "free_model_daily_requests": {"limit": 1000, "remaining": 1000, "used": 0},
            "is_free_tier": False,
            "is_management_key": self.management,
            "is_provisioning_key": self.management,
            "rate_limit": {"requests": -1, "interval": "10s", "note": "Deprecated."},
        }


def _before(now: datetime, moment: datetime | None) -> bool:
    return moment is not None and now < moment


def first_to_refuse(budgets: list[dict[str, Any]]) -> dict[str, Any] | None:
    """Return the spent budget that is checked first, otherwise the one with the least left."""
    return min(budgets, key=lambda budget: max(budget["remaining_usd"], 0), default=None)
