"""What OpenRouter says of a key, and what a new key is asked for.

Source of the fields: OpenRouter's API reference, ``/api/v1/keys`` and ``/api/v1/key``.
Money is in US dollars, instants are aware and in UTC.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Annotated

from rotator.core.reasons import Reason
from rotator.core.stored import Stored
from rotator.core.target import LimitReset

MANAGEMENT_KEYS_URL = "https://openrouter.ai/settings/management-keys"
"""Where people delete a management key, and create one."""

RESET_LAG = timedelta(minutes=15)
"""For how long after midnight OpenRouter may still show what was spent before it."""

ASSUMED_PROPAGATION_SECONDS = 60.0
"""Seconds for which a disabled key may still work if rotator did not get OpenRouter's figure.

OpenRouter publishes no usual value.
"""

MAX_LIMIT_USD = 999_999.99
"""US dollars. OpenRouter takes only limits below a million."""

_CENT = 0.01


def get_limit_period_start(reset: LimitReset | None, now: datetime) -> datetime:
    """Return when a limit last started afresh: at midnight UTC, or with time itself (None)."""
    if reset is None:
        return datetime.min.replace(tzinfo=UTC)
    day = now.astimezone(UTC).replace(hour=0, minute=0, second=0, microsecond=0)
    if reset == "monthly":
        return day.replace(day=1)
    return day - timedelta(days=day.weekday()) if reset == "weekly" else day


def get_limit_period_end(reset: LimitReset | None, now: datetime) -> datetime | None:
    """Return when a limit starts afresh next, or None for never."""
    if reset is None:
        return None
    longest = {"daily": 1, "weekly": 7, "monthly": 31}[reset]
    return get_limit_period_start(
        reset, get_limit_period_start(reset, now) + timedelta(days=longest, hours=1)
    )


@dataclass(frozen=True, slots=True)
class SpendCounters:
    """What a key spent, in US dollars. None is unknown, which is not zero.

    Just after midnight UTC a window may still show the figure of the one before.

    Attributes:
        total: ever.
        daily: today (UTC).
        weekly: since Monday.
        monthly: since the first of the month.
    """

    total: Annotated[float | None, Stored("total")] = None
    daily: Annotated[float | None, Stored("daily")] = None
    weekly: Annotated[float | None, Stored("weekly")] = None
    monthly: Annotated[float | None, Stored("monthly")] = None

    def get_period_amount(self, reset: LimitReset | None) -> float | None:
        """Return what counts against a limit that starts afresh so often, None for never."""
        windows = {None: self.total, "daily": self.daily, "weekly": self.weekly}
        return windows.get(reset, self.monthly)

    def without_past_periods(self, seen_at: datetime, now: datetime) -> SpendCounters:
        """Return what of it counts now.

        Nothing of a day, week or month that began after OpenRouter showed it, or just before.
        """

        def counted(reset: LimitReset) -> float | None:
            began = get_limit_period_start(reset, now)
            return self.get_period_amount(reset) if seen_at >= began + RESET_LAG else 0.0

        return SpendCounters(self.total, counted("daily"), counted("weekly"), counted("monthly"))

    def __add__(self, other: SpendCounters) -> SpendCounters:
        """Return both together, as far as they are known."""
        return self._combine(other, lambda one, two: one if two is None else two + (one or 0.0))

    def __sub__(self, other: SpendCounters) -> SpendCounters:
        """Return how much more it is, as far as it is known."""
        return self._combine(other, lambda one, two: one if one is None else one - (two or 0.0))

    def fieldwise_max(self, other: SpendCounters) -> SpendCounters:
        """Return the higher of each figure, as far as they are known."""
        return self._combine(
            other, lambda *both: max((x for x in both if x is not None), default=None)
        )

    def _combine(
        self, other: SpendCounters, joined: Callable[[float | None, float | None], float | None]
    ) -> SpendCounters:
        return SpendCounters(
            joined(self.total, other.total),
            joined(self.daily, other.daily),
            joined(self.weekly, other.weekly),
            joined(self.monthly, other.monthly),
        )


@dataclass(frozen=True, slots=True)
class KeyTag:
    """A user-defined label of a key, by which OpenRouter filters listings and reports."""

    key: Annotated[str, Stored("key")]
    value: Annotated[str | None, Stored("value")] = None


@dataclass(frozen=True, slots=True)
class UnknownSetting:
    """A field of a key that has a value, and that this version does not know.

    Attributes:
        name: the field's name.
        flag: its value if that is a boolean. Other values are not kept.
    """

    name: str
    flag: bool | None = None


@dataclass(frozen=True, slots=True)
class IssuedKey:
    """One key as the management API shows it. It never holds the plaintext.

    Attributes:
        hash: 64 lower-case hex digits, the SHA-256 of the plaintext: the key's identity.
        name: the free text given at creation (ours carry a marker) or in the console.
        disabled: whether calls with it are refused.
        created_at: when it was made, or None where the answer did not say.
        expires_at: when it stops working by itself, or None for never.
        last_used_at: last recorded use; None means unknown, not unused.
        never_used: whether OpenRouter says that it was never used, and nothing was spent.
        usage: total spending including spending on own provider keys, or None where unknown.
        credits: what was spent of OpenRouter's credits.
        byok: what was spent on own provider keys ("bring your own key").
        limit: spending cap; None is unlimited (only meaningful if `limits_known`).
        limit_remaining: what is left of the cap in its current window.
        limit_reset: when the cap starts afresh; None is never.
        include_byok_in_limit: whether spending on own provider keys counts.
        limits_known: whether the answer held all of the limit fields, well-formed.
        workspace_id: the workspace it belongs to, or None where unknown.
        creator_user_id: the member it belongs to, or None.
        external_user: the partner's customer it is for, or None.
        label: its beginning and end, with a mask between them, or "".
        updated_at: when a disabled key was last changed, or None.
        propagation_seconds: in the response to a disable, for how long the key may still be accepted.
        tags: its tags.
        unknown_settings: its fields that may be settings of a newer OpenRouter feature.
    """

    hash: str
    name: str
    disabled: bool
    created_at: datetime | None = None
    expires_at: datetime | None = None
    last_used_at: datetime | None = None
    never_used: bool = False
    usage: float | None = None
    credits: SpendCounters = SpendCounters()
    byok: SpendCounters = SpendCounters()
    limit: float | None = None
    limit_remaining: float | None = None
    limit_reset: LimitReset | None = None
    include_byok_in_limit: bool = False
    limits_known: bool = True
    workspace_id: str | None = None
    creator_user_id: str | None = None
    external_user: str | None = None
    label: str = ""
    updated_at: datetime | None = field(default=None, compare=False)
    propagation_seconds: float | None = field(default=None, compare=False)
    tags: tuple[KeyTag, ...] = ()
    unknown_settings: frozenset[UnknownSetting] = frozenset()

    @property
    def is_limit_exhausted(self) -> bool:
        """Whether OpenRouter rejects the key's requests because its limit is reached."""
        return (
            self.limit is not None
            and self.limit_remaining is not None
            and self.limit_remaining <= 0
        )


@dataclass(frozen=True, slots=True)
class KeyLimit:
    """What a key may spend.

    Attributes:
        amount: in US dollars; None is unlimited, 0.0 is nothing.
        reset: when it starts afresh; None is never.
        include_byok: whether spending on own provider keys counts.
    """

    amount: float | None
    reset: LimitReset | None
    include_byok: bool

    def matches_key(self, key: IssuedKey) -> bool:
        """Tell whether a key has this limit. OpenRouter may round it down by up to a cent."""
        same = (self.reset, self.include_byok) == (key.limit_reset, key.include_byok_in_limit)
        return same and (self.amount == key.limit or _is_rounded_down(self.amount, key.limit))


def clamp_limit(limit: float | None) -> float | None:
    """Return a limit, or the highest that OpenRouter takes; None is unlimited."""
    return None if limit is None else min(limit, MAX_LIMIT_USD)


@dataclass(frozen=True, slots=True)
class NewKeySpec:
    """What the one POST that creates a key asks for; every field is sent as it stands.

    Attributes:
        name: carries the marker with the nonce by which a lost key is found again.
        limit: spending cap in US dollars; None is unlimited, 0.0 is "nothing left".
        limit_reset: when the cap starts afresh; None is never.
        include_byok_in_limit: whether spending on own provider keys counts.
        expires_at: when it stops working by itself (aware, UTC), or None for never.
        workspace_id: the workspace; None is the account's default workspace.
        creator_user_id: the member it shall belong to, or None.
        external_user: the partner's customer it is for, or None.
        tags: its tags.
    """

    name: str
    limit: float | None = None
    limit_reset: LimitReset | None = None
    include_byok_in_limit: bool = False
    expires_at: datetime | None = None
    workspace_id: str | None = None
    creator_user_id: str | None = None
    external_user: str | None = None
    tags: tuple[KeyTag, ...] = ()


def find_lost_settings(old: IssuedKey, new: IssuedKey) -> frozenset[str]:
    """Return the names of the settings that an old key has and its successor lacks.

    Two different values are no loss, because ids and counters differ too. A flag that is off on the
    old key counts only if it is on for the successor.
    """
    lost = {
        setting.name
        for setting in old.unknown_settings - new.unknown_settings
        if setting.flag is not False or UnknownSetting(setting.name, True) in new.unknown_settings
    }
    return frozenset(lost | {"tags"} if old.tags and not new.tags else lost)


def describe_spec_mismatch(new: NewKeySpec, key: IssuedKey) -> str:
    """Return how a created key differs from what was asked for, or "" where it is as asked.

    Only what the answer tells is compared: a workspace or a creator of which nothing was
    asked may be any. A limit may be rounded down by up to a cent, since what an old key has
    left is a long number; a higher one would lift a cap.
    """
    told: list[tuple[str, object, object]] = []
    if key.limits_known:
        limit = new.limit if _is_rounded_down(new.limit, key.limit) else key.limit
        told.append(("limit", f"{new.limit} {new.limit_reset}", f"{limit} {key.limit_reset}"))
        told.append(("include_byok_in_limit", new.include_byok_in_limit, key.include_byok_in_limit))
    if key.expires_at is not None:
        told.append(("expires_at", new.expires_at, key.expires_at.replace(microsecond=0)))
    if key.workspace_id is not None and new.workspace_id is not None:
        told.append(("workspace_id", new.workspace_id, key.workspace_id))
    if key.creator_user_id is not None and new.creator_user_id is not None:
        told.append(("creator_user_id", new.creator_user_id, key.creator_user_id))
    return "; ".join(
        f"asked for {name} {asked}, got {got}" for name, asked, got in told if asked != got
    )


def _is_rounded_down(asked: float | None, got: float | None) -> bool:
    """Tell whether a limit is the one that was asked for, or up to a cent less."""
    return asked is not None and got is not None and asked - _CENT <= got <= asked


def fill_missing_fields(new: NewKeySpec, key: IssuedKey) -> IssuedKey:
    """Return a created key with what its answer leaves out as it was asked for."""
    return replace(
        key,
        expires_at=key.expires_at or new.expires_at,
        workspace_id=key.workspace_id or new.workspace_id,
        creator_user_id=key.creator_user_id or new.creator_user_id,
    )


@dataclass(frozen=True, slots=True)
class Workspace:
    """A workspace, and whether it logs the input and output of selected keys. No API selects a new one."""

    name: str
    logs_selected_keys: bool = False


@dataclass(frozen=True, slots=True)
class KeySelfInfo:
    """What ``GET /key`` says to a key about itself.

    Attributes:
        is_management_key: whether it may manage keys (and then cannot do inference).
        expires_at: when it stops working by itself, or None for never or unknown.
        label: the masked form that OpenRouter shows, without secret content.
        exhausted_budget: which budget refuses its calls, other than its own limit; "" if none does.
        server_time: when OpenRouter answered, by its own clock; None if it does not say.
        has_guardrail_budget: whether a guardrail or policy of the key itself limits what it spends.
    """

    is_management_key: bool
    expires_at: datetime | None = None
    label: str = ""
    exhausted_budget: str = ""
    server_time: datetime | None = None
    has_guardrail_budget: bool = False


def find_invalid_reason(key: IssuedKey | None, now: datetime) -> Reason | None:
    """Return why OpenRouter would no longer accept a key, or None."""
    if key is None:
        return Reason.GONE
    if key.expires_at is not None and key.expires_at <= now:
        return Reason.EXPIRED
    return Reason.DISABLED if key.disabled else None
