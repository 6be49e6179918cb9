"""What each key of a target may spend: a limit belongs to the target, not to the key.

OpenRouter counts and resets the limit of each key by itself, so with a second key a target could
spend twice its limit. This rule has a bound, and needs few changes:

* every working key has the target's whole limit;
* once all keys of the target, deleted ones too, have together spent it since the last reset, each
  working key's limit becomes what that key has spent itself, so it can spend no more;
* after the next reset each has the whole limit again.

A limit that is never reset is for life. Then a new key gets only what is left of it.

Limits that rotator computes are rounded down to whole cents, so that OpenRouter has no reason to round
them up. Configured and inherited limits are sent unchanged.

Keys that release 1 served keep the limits that they have, and count for nothing here.

If no limit is configured, the served key's own limit is reported (`get_effective_budget`), but rotator
neither changes that limit nor disables a key for it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from decimal import ROUND_FLOOR, Decimal
from math import fsum, inf

from rotator.core.keys.model import (
    MAX_LIMIT_USD,
    RESET_LAG,
    IssuedKey,
    KeyLimit,
    clamp_limit,
    get_limit_period_start,
)
from rotator.core.ledger.model import KeyTerms, Ledger, RetiringKey, ServedKey, SpendingReading
from rotator.core.model.actions import NeedKeyLookup, Plan, SetKeyLimit
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.target import KeySettings, OverLimitAction

_AMOUNT_DECIMALS = 9
"""Decimals in OpenRouter's amounts. Any further digits are floating-point error."""


def floor_to_cents(amount: float) -> float:
    """Round an amount down to whole cents, but not below zero. 7.699999999999999 counts as 7.70."""
    if amount <= 0 or amount > MAX_LIMIT_USD:  # a higher one is never sent
        return max(0.0, amount)
    exact = Decimal(f"{amount:.{_AMOUNT_DECIMALS}f}")
    return float(exact.quantize(Decimal("0.01"), ROUND_FLOOR))


def compute_remaining_limit(limit: float, spent: float) -> float:
    """Return what is left of a limit in whole cents, or the unchanged limit if nothing was spent."""
    return limit if round(spent, _AMOUNT_DECIMALS) <= 0 else floor_to_cents(limit - spent)


def get_key_remaining_limit(key: IssuedKey) -> float | None:
    """Return what a key has left to pass on to its successor, or None if that is unknown."""
    if key.limit is None or key.limit_remaining is None:
        return None
    return compute_remaining_limit(key.limit, key.limit - key.limit_remaining)


@dataclass(frozen=True, slots=True)
class Budget:
    """A target's limit, and what its keys have spent of it since the last reset.

    Attributes:
        limit: what the target may spend.
        spent_by_key: by hash, what each key spent; None if OpenRouter does not say.
        spent_by_deleted_keys: what deleted keys spent; None if that is unknown.
        uncounted_byok: BYOK spending in the same period that the limit does not count.
        served_is_exhausted: whether the served key was seen to have nothing left of its own limit.
    """

    limit: KeyLimit
    spent_by_key: Mapping[str, float | None]
    spent_by_deleted_keys: float | None = 0.0
    uncounted_byok: float = 0.0
    served_is_exhausted: bool = False

    @property
    def limit_amount(self) -> float:
        """The limit as a number, which is infinite if there is none."""
        return inf if self.limit.amount is None else self.limit.amount

    @property
    def total_spent(self) -> float:
        """What was spent, as far as it is known; the same whatever the order of the keys."""
        return fsum(
            each
            for each in (self.spent_by_deleted_keys, *self.spent_by_key.values())
            if each is not None
        )

    def is_spending_known(self) -> bool:
        """Tell whether that is all that was spent."""
        return None not in (self.spent_by_deleted_keys, *self.spent_by_key.values())

    def is_exhausted(self) -> bool:
        """Return whether the limit is reached, or all that is left is a fraction that no key gets."""
        if self.total_spent >= self.limit_amount:
            return True
        return (
            self.served_is_exhausted
            and compute_remaining_limit(self.limit_amount, self.total_spent) == 0
        )

    def rejects_requests(self) -> bool:
        """Return whether the limit is spent, or the served key has nothing left and will get no more."""
        is_never_raised = self.limit.reset is None and not self.is_spending_known()
        return self.is_exhausted() or (self.served_is_exhausted and is_never_raised)

    def is_exceeded_with_byok(self) -> bool:
        """Return whether BYOK spending that the limit does not count takes the total past it."""
        return (
            self.uncounted_byok > 0 and self.total_spent + self.uncounted_byok > self.limit_amount
        )

    def compute_new_key_limit(self) -> KeyLimit:
        """Return the limit of a key that is made now. If nothing is left it is 0, and not null."""
        if self.is_exhausted():
            return self._build_limit(0.0)
        return self._build_limit(
            compute_remaining_limit(
                self.limit_amount, self.total_spent if self.limit.reset is None else 0.0
            )
        )

    def compute_key_limit(self, key: IssuedKey) -> KeyLimit:
        """Return the limit that a working key should have: the one that it has, if that will do."""
        present = inf if key.limit is None else key.limit
        own, least, most = (
            self.spent_by_key.get(key.hash) or 0.0,
            self.limit_amount,
            self.limit_amount,
        )
        if self.is_exhausted():
            least, most = 0.0, min(self.limit_amount, floor_to_cents(own))
            if present <= min(self.limit_amount, own):
                most = present  # it is stopped already
        elif not self.is_spending_known():
            least = 0.0  # the limit may be spent, so it is not raised
        elif self.limit.reset is None:
            least = compute_remaining_limit(self.limit_amount, self.total_spent - own)
        limit = self._build_limit(min(max(present, least), most))
        # OpenRouter may have taken a higher one in former times. That key keeps it.
        return limit if limit.matches_key(key) else replace(limit, amount=clamp_limit(limit.amount))

    def _build_limit(self, amount: float) -> KeyLimit:
        some = None if amount == inf else amount
        return KeyLimit(some, self.limit.reset, self.limit.include_byok)


def count_against_limit(limit: KeyLimit, spent: SpendingReading | IssuedKey) -> float | None:
    """Return what of some spending counts against a limit, or None if that is unknown."""
    own = spent.credits.get_period_amount(limit.reset)
    byok = spent.byok.get_period_amount(limit.reset) if limit.include_byok else 0.0
    return None if own is None or byok is None else own + byok


def _get_uncounted_byok(limit: KeyLimit, spent: SpendingReading) -> float:
    return 0.0 if limit.include_byok else spent.byok.get_period_amount(limit.reset) or 0.0


def build_configured_budget(
    snapshot: Snapshot, inherit_from: IssuedKey | KeyTerms | None
) -> Budget | None:
    """Return a target's budget, or None if its configuration sets no limit.

    Args:
        inherit_from: the key, or its terms, from which the target has what its configuration leaves out.
    """
    settings, ledger, now = snapshot.target.key, snapshot.ledger, snapshot.earliest_now
    if settings.limit is None or not snapshot.target.is_configured:
        return None
    limit = _resolve_limit(settings, inherit_from)
    reliable_from = get_limit_period_start(limit.reset, now) + RESET_LAG

    def since_reset(seen: SpendingReading) -> float | None:
        return count_against_limit(limit, seen) if seen.seen_at >= reliable_from else 0.0

    keys = (
        (each, get_key_spending(snapshot, each))
        for each in ledger.list_tracked_keys()
        if not each.limit_kept
    )
    readings = {key.hash: seen for key, seen in keys if seen is not None}
    spent = {key_hash: since_reset(seen) for key_hash, seen in readings.items()}
    gone = ledger.get_deleted_spending(excluding=spent)
    current = (
        seen for seen in (*readings.values(), gone) if seen and seen.seen_at >= reliable_from
    )
    byok = fsum(_get_uncounted_byok(limit, seen) for seen in current)
    served = get_observed_served_key(snapshot)
    exhausted = served is not None and served.hash in spent and served.is_limit_exhausted
    if limit.reset is None and not ledger.whole_life:
        return Budget(limit, spent, None, byok, exhausted)
    return Budget(limit, spent, since_reset(gone) if gone is not None else 0.0, byok, exhausted)


def request_budget_lookups(snapshot: Snapshot, old: IssuedKey | None) -> tuple[NeedKeyLookup, ...]:
    """Return the keys to ask for, so that a limit that they spent together does not begin anew.

    Only if the old key's own was lowered: else it was not spent at the last look.
    """
    budget = build_configured_budget(snapshot, old)
    if old is None or old.limit is None or budget is None:
        return ()
    if budget.limit.reset is None or old.limit >= budget.limit_amount:
        return ()
    keys = (each.hash for each in snapshot.ledger.list_tracked_keys() if not each.limit_kept)
    return tuple(NeedKeyLookup(each) for each in keys if snapshot.find_lookup(each) is None)


def get_key_spending(snapshot: Snapshot, known: ServedKey | RetiringKey) -> SpendingReading | None:
    """Return what a key has spent while the target had it, as far as that was seen."""
    if isinstance(known, RetiringKey) and known.is_handed_over_to_peers:
        return known.spending
    look = snapshot.find_lookup(known.hash)
    if look is None or look.key is None:
        return snapshot.last_spending.get(known.hash)
    listed_at = snapshot.listing.started_at if snapshot.listing is not None else snapshot.now
    seen_at = snapshot.earliest_now - (snapshot.now - listed_at)  # by the clock that judges limits
    return SpendingReading(seen_at, look.key.credits, look.key.byok)


def record_handover_spending(snapshot: Snapshot, before: Ledger, after: Ledger) -> Ledger:
    """Note what the served key had spent, if a change leaves it to other targets that serve it, too."""
    served = before.served
    left = after.find_retiring_key(served.hash) if served is not None else None
    if served is None or left is None or not snapshot.served_by_peers.get(served.hash):
        return after
    return after.with_retiring_key(replace(left, spending=get_key_spending(snapshot, served)))


def _resolve_limit(settings: KeySettings, like: IssuedKey | KeyTerms | None) -> KeyLimit:
    byok = settings.include_byok_in_limit
    if like is not None and byok is None:
        byok = like.include_byok_in_limit
    reset = settings.resolve_limit_reset(like.limit_reset if like is not None else None)
    return KeyLimit(None if settings.limit == inf else settings.limit, reset, byok or False)


def has_spent_limit(settings: KeySettings, key: IssuedKey) -> bool:
    """Tell whether a key has spent alone what is configured for its target."""
    if settings.limit is None:
        return False
    return (count_against_limit(_resolve_limit(settings, key), key) or 0.0) >= settings.limit


def get_enforced_budget(snapshot: Snapshot) -> Budget | None:
    """Return the budget of the served key and all others, or None if it is not limited by it."""
    served = snapshot.ledger.served
    if served is not None and served.limit_kept:
        return None
    look = snapshot.find_lookup(served.hash) if served is not None else None
    return build_configured_budget(snapshot, look.key if look is not None else None)


def get_observed_served_key(snapshot: Snapshot) -> IssuedKey | None:
    """Return the served key as OpenRouter showed it, or None if it was not looked up or is gone."""
    look = snapshot.find_lookup(snapshot.served.hash) if snapshot.served is not None else None
    return look.key if look is not None else None


def build_served_key_budget(snapshot: Snapshot) -> Budget | None:
    """Return the limit that the served key has at OpenRouter, and what that key has spent of it."""
    key, now = get_observed_served_key(snapshot), snapshot.earliest_now
    if snapshot.served is None or key is None or key.limit is None or not key.limits_known:
        return None
    limit = KeyLimit(key.limit, key.limit_reset, key.include_byok_in_limit)
    reading = get_key_spending(snapshot, snapshot.served)
    assert reading is not None  # the key was observed
    if reading.seen_at < get_limit_period_start(limit.reset, now) + RESET_LAG:
        return Budget(limit, {key.hash: 0.0})  # the figures may be those of the previous period
    spent = count_against_limit(limit, reading)
    if key.is_limit_exhausted:
        spent = max(spent or 0.0, key.limit)
    return Budget(limit, {key.hash: spent}, uncounted_byok=_get_uncounted_byok(limit, reading))


def has_configured_limit(snapshot: Snapshot) -> bool:
    """Return whether the configuration, rather than the served key itself, decides the limit."""
    keeps_own_limit = snapshot.served is not None and snapshot.served.limit_kept
    return snapshot.target.key.limit is not None and not keeps_own_limit


def get_effective_budget(snapshot: Snapshot) -> Budget | None:
    """Return the budget to report: the configured one, or else that of the served key."""
    if not snapshot.target.is_configured or snapshot.observed_ledger.ledger is None:
        return None
    if has_configured_limit(snapshot):
        return get_enforced_budget(snapshot)
    return build_served_key_budget(snapshot)


def should_deactivate_for_limit(snapshot: Snapshot) -> bool:
    """Tell whether the target's key must be off because the target has spent its limit.

    It is switched off by what a listing shows, and on by the clock, or by a listing of all keys.
    """
    ledger, settings = snapshot.ledger, snapshot.target.key
    if settings.over_limit is not OverLimitAction.DISABLE:
        return False
    budget = get_enforced_budget(snapshot)
    if budget is None:
        return False
    paused = ledger.paused
    if paused is None or paused.why is not Reason.OVER_LIMIT:
        return snapshot.listing is not None and budget.rejects_requests()
    if paused.at < get_limit_period_start(budget.limit.reset, snapshot.earliest_now):
        return False
    all_seen = all(
        snapshot.find_lookup(each.hash) is not None for each in ledger.list_tracked_keys()
    )
    return budget.rejects_requests() or snapshot.listing is None or not all_seen


def plan_limits(snapshot: Snapshot) -> Plan | None:
    """Plan to set the limit of a working key that has another than it should have.

    No key is asked for only to find out: the daemon makes a listing anyway. The smallest limit comes
    first: its key is the one that is refused.
    """
    ledger = snapshot.ledger
    keys = (each.hash for each in ledger.list_tracked_keys() if not each.limit_kept)
    looks = {each: snapshot.find_lookup(each) for each in keys}
    if snapshot.request is not None or (snapshot.listing is None and None in looks.values()):
        return None
    if ledger.failure is not None and ledger.failure.reason is Reason.LIMIT_NOT_SET:
        return None  # everything else comes first, until that failure is over
    budget = get_enforced_budget(snapshot)
    if budget is None:
        return None
    working = [
        look.key
        for key_hash, look in looks.items()
        if look is not None and look.key is not None and not look.key.disabled
        if look.key.limits_known and not snapshot.served_by_peers.get(key_hash)
        if not (
            ledger.find_retiring_key(key_hash) and snapshot.unmanaged_refs.get(key_hash)
        )  # an old key that others use
    ]
    for key in sorted(working, key=lambda each: inf if each.limit is None else each.limit):
        limit = budget.compute_key_limit(key)
        if limit.matches_key(key):
            continue
        reason = Reason.LIMIT_SPENT if budget.is_exhausted() else Reason.LIMIT_DIFFERS
        unseen = tuple(NeedKeyLookup(each) for each, look in looks.items() if look is None)
        if unseen:
            return Plan(reason, needs=unseen)
        return Plan(reason, SetKeyLimit(key.hash, limit), urgent=budget.is_exhausted())
    return None
