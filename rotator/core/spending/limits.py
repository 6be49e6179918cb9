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

If no limit is configured, the served key's own limit is reported (`effective_budget`), but rotator
neither changes that limit nor disables a key for it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from decimal import ROUND_FLOOR, Decimal
from math import fsum, inf

from rotator.core.keys.model import (
    HIGHEST_LIMIT,
    SETTLING,
    IssuedKey,
    KeyLimit,
    attainable,
    window_start,
)
from rotator.core.ledger.model import KeyTerms, Ledger, RetiringKey, ServedKey, Spending
from rotator.core.model.actions import NeedLook, Plan, SetLimit
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.target import KeySettings, OverLimit

_PRECISION = 9
"""Decimals in OpenRouter's amounts. Any further digits are floating-point error."""


def whole_cents(amount: float) -> float:
    """Round an amount down to whole cents, but not below zero. 7.699999999999999 counts as 7.70."""
    if amount <= 0 or amount > HIGHEST_LIMIT:  # a higher one is never sent
        return max(0.0, amount)
    exact = Decimal(f"{amount:.{_PRECISION}f}")
    return float(exact.quantize(Decimal("0.01"), ROUND_FLOOR))


def remainder(limit: float, spent: float) -> float:
    """Return what is left of a limit in whole cents, or the unchanged limit if nothing was spent."""
    return limit if round(spent, _PRECISION) <= 0 else whole_cents(limit - spent)


def remainder_of(key: IssuedKey) -> float | None:
    """Return what a key has left to pass on to its successor, or None if that is unknown."""
    if key.limit is None or key.limit_remaining is None:
        return None
    return remainder(key.limit, key.limit - key.limit_remaining)


@dataclass(frozen=True, slots=True)
class Budget:
    """A target's limit, and what its keys have spent of it since the last reset.

    Attributes:
        limit: what the target may spend.
        spent: by hash, what each key spent; None if OpenRouter does not say.
        deleted: what deleted keys spent; None if that is unknown.
        uncounted_byok: BYOK spending in the same period that the limit does not count.
        served_is_exhausted: whether the served key was seen to have nothing left of its own limit.
    """

    limit: KeyLimit
    spent: Mapping[str, float | None]
    deleted: float | None = 0.0
    uncounted_byok: float = 0.0
    served_is_exhausted: bool = False

    @property
    def whole(self) -> float:
        """The limit as a number, which is infinite if there is none."""
        return inf if self.limit.amount is None else self.limit.amount

    @property
    def total(self) -> float:
        """What was spent, as far as it is known; the same whatever the order of the keys."""
        return fsum(each for each in (self.deleted, *self.spent.values()) if each is not None)

    def is_known(self) -> bool:
        """Tell whether that is all that was spent."""
        return None not in (self.deleted, *self.spent.values())

    def is_spent(self) -> bool:
        """Return whether the limit is reached, or all that is left is a fraction that no key gets."""
        if self.total >= self.whole:
            return True
        return self.served_is_exhausted and remainder(self.whole, self.total) == 0

    def rejects_requests(self) -> bool:
        """Return whether the limit is spent, or the served key has nothing left and will get no more."""
        is_never_raised = self.limit.reset is None and not self.is_known()
        return self.is_spent() or (self.served_is_exhausted and is_never_raised)

    def is_exceeded_with_byok(self) -> bool:
        """Return whether BYOK spending that the limit does not count takes the total past it."""
        return self.uncounted_byok > 0 and self.total + self.uncounted_byok > self.whole

    def of_new_key(self) -> KeyLimit:
        """Return the limit of a key that is made now. If nothing is left it is 0, and not null."""
        if self.is_spent():
            return self._limit(0.0)
        return self._limit(remainder(self.whole, self.total if self.limit.reset is None else 0.0))

    def of_key(self, key: IssuedKey) -> KeyLimit:
        """Return the limit that a working key should have: the one that it has, if that will do."""
        present = inf if key.limit is None else key.limit
        own, least, most = self.spent.get(key.hash) or 0.0, self.whole, self.whole
        if self.is_spent():
            least, most = 0.0, min(self.whole, whole_cents(own))
            if present <= min(self.whole, own):
                most = present  # it is stopped already
        elif not self.is_known():
            least = 0.0  # the limit may be spent, so it is not raised
        elif self.limit.reset is None:
            least = remainder(self.whole, self.total - own)
        limit = self._limit(min(max(present, least), most))
        # OpenRouter may have taken a higher one in former times. That key keeps it.
        return limit if limit.is_of(key) else replace(limit, amount=attainable(limit.amount))

    def _limit(self, amount: float) -> KeyLimit:
        some = None if amount == inf else amount
        return KeyLimit(some, self.limit.reset, self.limit.include_byok)


def counted(limit: KeyLimit, spent: Spending | IssuedKey) -> float | None:
    """Return what of some spending counts against a limit, or None if that is unknown."""
    own = spent.credits.within(limit.reset)
    byok = spent.byok.within(limit.reset) if limit.include_byok else 0.0
    return None if own is None or byok is None else own + byok


def _uncounted_byok(limit: KeyLimit, spent: Spending) -> float:
    return 0.0 if limit.include_byok else spent.byok.within(limit.reset) or 0.0


def budget_of(snapshot: Snapshot, like: IssuedKey | KeyTerms | None) -> Budget | None:
    """Return a target's budget, or None if its configuration sets no limit.

    Args:
        like: the key, or its terms, from which the target has what its configuration leaves out.
    """
    settings, ledger, now = snapshot.target.key, snapshot.ledger, snapshot.safe_now
    if settings.limit is None or not snapshot.target.configured:
        return None
    limit = _limit_of(settings, like)
    reliable_from = window_start(limit.reset, now) + SETTLING

    def since_reset(seen: Spending) -> float | None:
        return counted(limit, seen) if seen.seen_at >= reliable_from else 0.0

    keys = ((each, spent_by(snapshot, each)) for each in ledger.known_keys() if not each.limit_kept)
    readings = {key.hash: seen for key, seen in keys if seen is not None}
    spent = {key_hash: since_reset(seen) for key_hash, seen in readings.items()}
    gone = ledger.spent_by_deleted(back=spent)
    current = (
        seen for seen in (*readings.values(), gone) if seen and seen.seen_at >= reliable_from
    )
    byok = fsum(_uncounted_byok(limit, seen) for seen in current)
    served = observed_served_key(snapshot)
    exhausted = served is not None and served.hash in spent and served.has_nothing_left
    if limit.reset is None and not ledger.whole_life:
        return Budget(limit, spent, None, byok, exhausted)
    return Budget(limit, spent, since_reset(gone) if gone is not None else 0.0, byok, exhausted)


def looks_for_new_key(snapshot: Snapshot, old: IssuedKey | None) -> tuple[NeedLook, ...]:
    """Return the keys to ask for, so that a limit that they spent together does not begin anew.

    Only if the old key's own was lowered: else it was not spent at the last look.
    """
    budget = budget_of(snapshot, old)
    if old is None or old.limit is None or budget is None:
        return ()
    if budget.limit.reset is None or old.limit >= budget.whole:
        return ()
    keys = (each.hash for each in snapshot.ledger.known_keys() if not each.limit_kept)
    return tuple(NeedLook(each) for each in keys if snapshot.look(each) is None)


def spent_by(snapshot: Snapshot, known: ServedKey | RetiringKey) -> Spending | None:
    """Return what a key has spent while the target had it, as far as that was seen."""
    if isinstance(known, RetiringKey) and known.is_left_to_others:
        return known.spending
    look = snapshot.look(known.hash)
    if look is None or look.key is None:
        return snapshot.last_spent.get(known.hash)
    listed_at = snapshot.listing.at if snapshot.listing is not None else snapshot.now
    seen_at = snapshot.safe_now - (snapshot.now - listed_at)  # by the clock that judges limits
    return Spending(seen_at, look.key.credits, look.key.byok)


def leaving(snapshot: Snapshot, before: Ledger, after: Ledger) -> Ledger:
    """Note what the served key had spent, if a change leaves it to other targets that serve it, too."""
    served = before.served
    left = after.entry(served.hash) if served is not None else None
    if served is None or left is None or not snapshot.shared.get(served.hash):
        return after
    return after.with_entry(replace(left, spending=spent_by(snapshot, served)))


def _limit_of(settings: KeySettings, like: IssuedKey | KeyTerms | None) -> KeyLimit:
    byok = settings.include_byok_in_limit
    if like is not None and byok is None:
        byok = like.include_byok_in_limit
    reset = settings.reset(like.limit_reset if like is not None else None)
    return KeyLimit(None if settings.limit == inf else settings.limit, reset, byok or False)


def has_spent_limit(settings: KeySettings, key: IssuedKey) -> bool:
    """Tell whether a key has spent alone what is configured for its target."""
    if settings.limit is None:
        return False
    return (counted(_limit_of(settings, key), key) or 0.0) >= settings.limit


def budget_in_force(snapshot: Snapshot) -> Budget | None:
    """Return the budget of the served key and all others, or None if it is not limited by it."""
    served = snapshot.ledger.served
    if served is not None and served.limit_kept:
        return None
    look = snapshot.look(served.hash) if served is not None else None
    return budget_of(snapshot, look.key if look is not None else None)


def observed_served_key(snapshot: Snapshot) -> IssuedKey | None:
    """Return the served key as OpenRouter showed it, or None if it was not looked up or is gone."""
    look = snapshot.look(snapshot.served.hash) if snapshot.served is not None else None
    return look.key if look is not None else None


def served_key_budget(snapshot: Snapshot) -> Budget | None:
    """Return the limit that the served key has at OpenRouter, and what that key has spent of it."""
    key, now = observed_served_key(snapshot), snapshot.safe_now
    if snapshot.served is None or key is None or key.limit is None or not key.limits_known:
        return None
    limit = KeyLimit(key.limit, key.limit_reset, key.include_byok_in_limit)
    reading = spent_by(snapshot, snapshot.served)
    assert reading is not None  # the key was observed
    if reading.seen_at < window_start(limit.reset, now) + SETTLING:
        return Budget(limit, {key.hash: 0.0})  # the figures may be those of the previous period
    spent = counted(limit, reading)
    if key.has_nothing_left:
        spent = max(spent or 0.0, key.limit)
    return Budget(limit, {key.hash: spent}, uncounted_byok=_uncounted_byok(limit, reading))


def has_configured_limit(snapshot: Snapshot) -> bool:
    """Return whether the configuration, rather than the served key itself, decides the limit."""
    keeps_own_limit = snapshot.served is not None and snapshot.served.limit_kept
    return snapshot.target.key.limit is not None and not keeps_own_limit


def effective_budget(snapshot: Snapshot) -> Budget | None:
    """Return the budget to report: the configured one, or else that of the served key."""
    if not snapshot.target.configured or snapshot.stored.ledger is None:
        return None
    if has_configured_limit(snapshot):
        return budget_in_force(snapshot)
    return served_key_budget(snapshot)


def is_over_limit(snapshot: Snapshot) -> bool:
    """Tell whether the target's key must be off because the target has spent its limit.

    It is switched off by what a listing shows, and on by the clock, or by a listing of all keys.
    """
    ledger, settings = snapshot.ledger, snapshot.target.key
    if settings.over_limit is not OverLimit.DISABLE:
        return False
    budget = budget_in_force(snapshot)
    if budget is None:
        return False
    paused = ledger.paused
    if paused is None or paused.why is not Reason.OVER_LIMIT:
        return snapshot.listing is not None and budget.rejects_requests()
    if paused.at < window_start(budget.limit.reset, snapshot.safe_now):
        return False
    all_seen = all(snapshot.look(each.hash) is not None for each in ledger.known_keys())
    return budget.rejects_requests() or snapshot.listing is None or not all_seen


def plan_limits(snapshot: Snapshot) -> Plan | None:
    """Plan to set the limit of a working key that has another than it should have.

    No key is asked for only to find out: the daemon makes a listing anyway. The smallest limit comes
    first: its key is the one that is refused.
    """
    ledger = snapshot.ledger
    keys = (each.hash for each in ledger.known_keys() if not each.limit_kept)
    looks = {each: snapshot.look(each) for each in keys}
    if snapshot.demand is not None or (snapshot.listing is None and None in looks.values()):
        return None
    if ledger.failure is not None and ledger.failure.reason is Reason.LIMIT_NOT_SET:
        return None  # everything else comes first, until that failure is over
    budget = budget_in_force(snapshot)
    if budget is None:
        return None
    working = [
        look.key
        for key_hash, look in looks.items()
        if look is not None and look.key is not None and not look.key.disabled
        if look.key.limits_known and not snapshot.shared.get(key_hash)
        if not (
            ledger.entry(key_hash) and snapshot.outside.get(key_hash)
        )  # an old key that others use
    ]
    for key in sorted(working, key=lambda each: inf if each.limit is None else each.limit):
        limit = budget.of_key(key)
        if limit.is_of(key):
            continue
        reason = Reason.LIMIT_SPENT if budget.is_spent() else Reason.LIMIT_DIFFERS
        unseen = tuple(NeedLook(each) for each, look in looks.items() if look is None)
        if unseen:
            return Plan(reason, needs=unseen)
        return Plan(reason, SetLimit(key.hash, limit), urgent=budget.is_spent())
    return None
