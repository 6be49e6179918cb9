"""What the simulated account stores: keys, budgets and guardrail policies."""

import hashlib
from collections.abc import Mapping
from datetime import date, datetime
from enum import StrEnum
from typing import Any, Literal

from msgspec import Struct, field

from rotator.sandbox.openrouter.windows import Reset, render_time, window_end, window_start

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

DEFAULT_MODEL = "sandbox/echo"

_MODEL_AUTHORS = ("anthropic", "google", "openai", "other", "xai")


class Resource(StrEnum):
    """What a Custom key has a grant for, by its name in the console."""

    KEYS = "API keys"
    BILLING = "Billing"
    BUDGETS = "Budgets"
    WORKSPACES = "Workspaces"
    GUARDRAILS = "Guardrails"
    BYOK = "BYOK provider keys"
    DESTINATIONS = "Broadcast destinations"
    ACTIVITY = "Activity"
    ANALYTICS = "Analytics"
    MEMBERS = "Organization members"


type Access = Literal["Read only", "Read/write"] | Mapping[Resource, Grant]
"""An access level. The level Custom is the mapping of its grants."""
type Grant = Literal["Read Only", "Read & Write"]


def key_hash(plaintext: str) -> str:
    """Return the hash by which the API identifies a key."""
    return hashlib.sha256(plaintext.encode()).hexdigest()


class Budget(Struct, frozen=True):
    """A spending cap for a key, for the keys of a member, or for a workspace."""

    scope: BudgetScope
    of: str
    """A key hash (`api_key`, `key_limit`), a user ID (`member`), or otherwise a workspace ID."""
    limit_usd: float
    reset_interval: Reset | None = None
    include_byok: bool = False
    id: str = "2c5b0b8e-7d3c-4f0e-9a51-6d1f5a0c7e42"
    """The ID of the guardrail policy, or of the workspace's budget."""

    def to_json(self, spend: float, now: datetime) -> dict[str, Any]:
        """Return the budget as `GET /key` shows it, given the spending in the current window."""
        resets_at = window_end(self.reset_interval, now)
        return {
            "scope": self.scope,
            "limit_usd": self.limit_usd,
            "spend_usd": spend,
            "remaining_usd": self.limit_usd - spend,
            "reset_interval": self.reset_interval,
            "resets_at": None if resets_at is None else f"{resets_at:%Y-%m-%dT%H:%M:%S}.000Z",
            "include_byok": self.include_byok,
            "guardrail_id": None if self.scope in {"workspace", "key_limit"} else self.id,
            "budget_id": self.id if self.scope == "workspace" else None,
        }


class Policy(Struct):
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


class RequestCounts(Struct, frozen=True):
    """A number of requests, and the tokens of all of them."""

    requests: int = 0
    prompt_tokens: int = 0
    completion_tokens: int = 0

    def __add__(self, other: RequestCounts) -> RequestCounts:
        return RequestCounts(
            self.requests + other.requests,
            self.prompt_tokens + other.prompt_tokens,
            self.completion_tokens + other.completion_tokens,
        )


ONE_REQUEST = RequestCounts(1, 1, 1)


class ModelUsage(Struct, frozen=True):
    """The requests to one model, and their cost in credits (`usd`) and through BYOK."""

    usd: float = 0.0
    byok: float = 0.0
    counts: RequestCounts = RequestCounts()

    def __add__(self, other: ModelUsage) -> ModelUsage:
        return ModelUsage(self.usd + other.usd, self.byok + other.byok, self.counts + other.counts)


class _LaggingCharge(Struct, frozen=True):
    """The cost of a request on the UTC day `day`, which the account shows from `shown_at` on."""

    day: datetime
    shown_at: datetime
    usd: float
    byok: float


class Key(Struct):
    """A stored key. The account keeps only the hash, never the plaintext."""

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
    """The time until which the key is still accepted after a disable or delete."""
    rejected_until: datetime | None = None
    """The time until which the key is still rejected after its creation or an enable."""
    hidden_until: datetime | None = None
    """The time until which the management API does not show the new key."""
    tags: list[dict[str, Any]] = field(default_factory=list)
    unknown_settings: dict[str, Any] = field(default_factory=dict)
    spent: dict[datetime, tuple[float, float]] = field(default_factory=dict)
    """The USD spent on each UTC day, as a pair: OpenRouter credits, and BYOK spending."""
    model_usage: dict[tuple[date, str], ModelUsage] = field(default_factory=dict)
    """The same spending, by UTC day and model."""
    lagging_charges: list[_LaggingCharge] = field(default_factory=list)
    """Spending that counts only after a delay, and is therefore not in `spent`."""
    previous_limit: float | None = None
    previous_limit_until: datetime | None = None
    """The time until which `previous_limit` is still enforced, if it is the lower limit."""
    lookup_accepted_until: datetime | None = None
    """The time until which `GET /key` alone still accepts the key after a disable or delete."""

    def expired(self, now: datetime) -> bool:
        """Return whether the key has expired by `now`. A key without an expiry never does."""
        return self.expires_at is not None and self.expires_at <= now

    def works(self, now: datetime, *, is_lookup: bool = False) -> bool:
        """Return whether the key is accepted at this time, considering propagation delays."""
        if self.expired(now) or _is_before(now, self.rejected_until):
            return False
        if is_lookup and _is_before(now, self.lookup_accepted_until):
            return True
        return not (self.deleted or self.disabled) or _is_before(now, self.accepted_until)

    def visible(self, now: datetime) -> bool:
        """Return whether the management API finds the key."""
        return not (self.management or self.deleted or _is_before(now, self.hidden_until))

    def has_tag(self, wanted: str) -> bool:
        """Return whether a tag matches `key` or `key:value`, ignoring case."""
        name, has_value, value = wanted.lower().partition(":")
        return any(
            tag["key"].lower() == name and (not has_value or (tag["value"] or "").lower() == value)
            for tag in self.tags
        )

    def enforced_limit(self, now: datetime) -> float | None:
        """Return the limit that requests are checked against, which can lag behind a raise."""
        previous = self.previous_limit if _is_before(now, self.previous_limit_until) else None
        return min((limit for limit in (previous, self.limit) if limit is not None), default=None)

    def spend(
        self,
        usd: float,
        byok: float,
        now: datetime,
        model: str = DEFAULT_MODEL,
        *,
        shown_at: datetime | None = None,
        counts: RequestCounts = ONE_REQUEST,
    ) -> None:
        """Add credit spending (`usd`) and BYOK spending, both in USD, to the UTC day of `now`."""
        day = window_start("daily", now)
        if shown_at is None:
            before = self.spent.get(day, (0.0, 0.0))
            self.spent[day] = (before[0] + usd, before[1] + byok)
        else:
            self.lagging_charges.append(_LaggingCharge(day, shown_at, usd, byok))
        usage = self.model_usage.get((day.date(), model), ModelUsage())
        self.model_usage[day.date(), model] = usage + ModelUsage(usd, byok, counts)

    def usage(self, reset: Reset | None, now: datetime) -> tuple[float, float]:
        """Return the credit spending and the BYOK spending in the current window.

        With `reset` None, the window is the key's lifetime.
        """
        start = window_start(reset, now)
        days = [spent for day, spent in self.spent.items() if day >= start]
        days += [
            (charge.usd, charge.byok)
            for charge in self.lagging_charges
            if charge.day >= start and charge.shown_at <= now
        ]
        return sum(usd for usd, _ in days), sum(byok for _, byok in days)

    def remaining(self, now: datetime) -> float | None:
        """Return the unspent part of the limit, or None if the key has no limit."""
        if self.limit is None:
            return None
        spent = self.counted_usage(self.limit_reset, now, byok=self.include_byok_in_limit)
        # An exceeded limit shows 0. Seen live: jeong-sik/masc, test_provider_usage_windows.ml.
        return max(0.0, self.limit - spent)

    def counted_usage(self, reset: Reset | None, now: datetime, *, byok: bool) -> float:
        """Return the spending that counts toward a limit or budget in its current window.

        `byok` is whether BYOK spending counts in addition to credits.
        """
        return sum(self.usage(reset, now)[: 2 if byok else 1])

    def _common_fields(self, now: datetime) -> dict[str, Any]:
        """Return the fields that `GET /key` and the management API have in common."""
        fields: dict[str, Any] = {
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
            fields[f"usage{suffix}"], fields[f"byok_usage{suffix}"] = self.usage(reset, now)
        return fields

    def to_management_json(self, now: datetime) -> dict[str, Any]:
        """Return the key as the endpoints under `/keys` show it."""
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
            **self._common_fields(now),
        }

    def to_current_key_json(self, now: datetime, budgets: list[dict[str, Any]]) -> dict[str, Any]:
        """Return the key as `GET /key` shows it, which omits the hash, the name and `disabled`."""
        return {
            **self._common_fields(now),
            "workspace_id": None if self.management else self.workspace_id,
            "budgets": budgets,
            "effective_budget": find_effective_budget(budgets),
            "allowed_data_regions": ["global"],
            # The simulated guardrails have no rules for training or data retention.
            "data_policy": {
                "free_model_training_disabled": False,
                "paid_model_training_disabled": False,
                "zdr_required": dict.fromkeys(_MODEL_AUTHORS, False),
            },
            "free_model_daily_requests": {"limit": 1000, "remaining": 1000, "used": 0},
            "is_free_tier": False,
            "is_management_key": self.management,
            "is_provisioning_key": self.management,
            "rate_limit": {"requests": -1, "interval": "10s", "note": "Deprecated."},
        }


def _is_before(now: datetime, deadline: datetime | None) -> bool:
    """Return whether `deadline` is still ahead. None counts as passed."""
    return deadline is not None and now < deadline


def find_effective_budget(budgets: list[dict[str, Any]]) -> dict[str, Any] | None:
    """Return the first exhausted budget in enforcement order, or else the one with least left."""
    return min(budgets, key=lambda budget: max(budget["remaining_usd"], 0), default=None)
