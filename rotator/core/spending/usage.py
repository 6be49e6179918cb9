"""What targets spend: now, and in weeks and months that are over.

OpenRouter shows of each key what it ever spent, and what it spent in the current day, week and month.
The books keep the last figures of each key. What it spent since then counts for the target that had
the key at that time, once, however many others have it too. So nothing is forgotten or counted twice
if a key is deleted, replaced, shared or moved.

A week or month that is over is told from two looks, one before its end and one after:
what the first look showed, and what was spent between them, less what belongs to the new window.
It does not matter when these looks were, or what was rotated or deleted in between.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import astuple, dataclass, field, replace
from datetime import datetime, timedelta
from itertools import pairwise
from typing import Any, Literal

from rotator.core.formatting import format_timestamp
from rotator.core.keys.interning import intern_value
from rotator.core.keys.model import (
    RESET_LAG,
    IssuedKey,
    SpendCounters,
    find_invalid_reason,
    get_limit_period_start,
)
from rotator.core.ledger.model import Ledger, SpendingReading

PeriodLength = Literal["weekly", "monthly"]
_ZERO_SPEND = SpendCounters(0.0, 0.0, 0.0, 0.0)
_REPORT_DECIMALS = 6
"""Decimals in reports."""

_STORED_DECIMALS = 9
"""Decimals in the books: more than in reports, so that rounding errors do not add up over keys."""

_LEGACY_DECIMALS = 4
"""Decimals of the stored figures that earlier releases read and write."""

UNMANAGED_KEYS_TARGET = ""
"""Stands for a target's name where the account's other keys are meant."""

_CLOCK_TOLERANCE = timedelta(minutes=5)
"""By how much our clock may be ahead of OpenRouter's."""

_HASH_PREFIX_CHARS = 16
"""Digits by which the books know a key's hash."""


def is_near_daily_reset(at: datetime) -> bool:
    """Tell whether figures may be of the day before, or by OpenRouter's clock of the next one."""
    today = get_limit_period_start("daily", at)
    return not today + RESET_LAG <= at <= today + timedelta(days=1) - RESET_LAG


@dataclass(frozen=True, slots=True)
class SpendAmount:
    """US dollars.

    Attributes:
        credits: of OpenRouter's credits.
        byok: on own provider keys.
    """

    credits: float = 0.0
    byok: float = 0.0

    def __add__(self, other: SpendAmount) -> SpendAmount:
        return SpendAmount(self.credits + other.credits, self.byok + other.byok)


@dataclass(frozen=True, slots=True)
class PeriodUsage:
    """A week or month that is over.

    Attributes:
        started_at: when the first day began that is counted.
        ended_at: when it was over.
        targets: what each target spent that spent something.
        unmanaged_keys: what the account's other keys spent.
        undercounted_targets: the targets of which a key was gone before all that it spent was seen.
    """

    started_at: datetime
    ended_at: datetime
    targets: Mapping[str, SpendAmount]
    unmanaged_keys: SpendAmount = SpendAmount()
    undercounted_targets: frozenset[str] = frozenset()

    def to_json(self) -> dict[str, Any]:
        document: dict[str, Any] = {
            "from": self.started_at.isoformat(),
            "to": self.ended_at.isoformat(),
            "targets": {name: [each.credits, each.byok] for name, each in self.targets.items()},
        }
        if self.unmanaged_keys != SpendAmount():
            document["others"] = [self.unmanaged_keys.credits, self.unmanaged_keys.byok]
        if self.undercounted_targets:
            document["at_least"] = sorted(self.undercounted_targets)
        return document

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> PeriodUsage:
        """Read what `to_json` returned; raises ValueError, TypeError or KeyError for anything else."""
        targets = {
            str(name): SpendAmount(*map(float, each[:2]))
            for name, each in document["targets"].items()
        }
        began, ended = (datetime.fromisoformat(document[name]) for name in ("from", "to"))
        others = SpendAmount(*map(float, document.get("others", ())[:2]))
        return cls(began, ended, targets, others, frozenset(document.get("at_least", ())))


@dataclass(frozen=True, slots=True)
class Allowance:
    """What a customer may see of a limit. Programs of others read its JSON form.

    Attributes:
        spent: in US dollars, since the limit last started again.
        limit: in US dollars.
        resets_at: when it resets next, None for never.
    """

    spent: float
    limit: float
    resets_at: datetime | None

    @property
    def spent_fraction(self) -> float | None:
        """How much of the limit is spent: 1.0 is all of it, None that there was nothing to spend."""
        return round(self.spent / self.limit, 4) if self.limit else None

    def to_json(self) -> dict[str, Any]:
        return {
            "spent": round(self.spent, _REPORT_DECIMALS),
            "limit": self.limit,
            "until": format_timestamp(self.resets_at),
        }

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> Allowance:
        """Read what `to_json` returned; raises ValueError, TypeError or KeyError for anything else."""
        until = document["until"]
        ends = datetime.fromisoformat(until) if until is not None else None
        return cls(float(document["spent"]), float(document["limit"]), ends)


@dataclass(frozen=True, slots=True)
class KeyUsage:
    """What a key had spent when it was last seen.

    Attributes:
        target: for which it counts what the key spends next.
        spent: its figures.
        is_final: whether it could spend no more.
    """

    target: str
    spent: SpendingReading
    is_final: bool = False


@dataclass(frozen=True, slots=True)
class UsageSnapshot:
    """What each target had spent at one time.

    Attributes:
        observed_at: when that was.
        targets: by name. One that has spent nothing since is here as it was then.
        allowances: by name, those of the targets that have a limit and could be read then.
        keys: by the beginning of their hashes, all keys of the account.
        attributed_to: by name, the targets whose key counts for another one, and which that is.
    """

    observed_at: datetime
    targets: Mapping[str, SpendingReading]
    allowances: Mapping[str, Allowance] = field(default_factory=dict)
    keys: Mapping[str, KeyUsage] = field(default_factory=dict)
    attributed_to: Mapping[str, str] = field(default_factory=dict)

    def get_target_spending(self, target: str) -> SpendingReading:
        """Return what a target had spent."""
        found = self.targets.get(target)
        return (
            SpendingReading(self.observed_at, _ZERO_SPEND, _ZERO_SPEND)
            if found is None
            else found.without_past_periods(self.observed_at)
        )

    def get_key_usage(self, key_hash: str) -> KeyUsage | None:
        """Return what a key had spent when it was last seen, or None if it never was."""
        return self.keys.get(key_hash[:_HASH_PREFIX_CHARS])

    def find_targets_sharing_key(self, target: str) -> frozenset[str]:
        """Return the other targets that serve the same key."""
        owner = self.attributed_to.get(target, target)
        return frozenset({owner, *(x for x, y in self.attributed_to.items() if y == owner)}) - {
            target
        }

    def find_undercounted_targets(self, since: datetime) -> frozenset[str]:
        """Return the targets that may have spent more since some time: a key was gone before all was seen."""
        return frozenset(
            each.target
            for each in self.keys.values()
            if not each.is_final and since <= each.spent.seen_at != self.observed_at
        )

    def with_unobserved_keys(self, ledgers: Mapping[str, Ledger]) -> UsageSnapshot:
        """Return the books, for a report, with keys that were gone before anybody saw what they spent.

        To limits, what these spent must stay unknown.
        """
        unseen = {
            each.hash[:_HASH_PREFIX_CHARS]: KeyUsage(
                name, SpendingReading(each.minted_at, _ZERO_SPEND, _ZERO_SPEND)
            )
            for name, ledger in ledgers.items()
            for each in (*ledger.list_tracked_keys(), *ledger.deleted)
            if each.minted_at is not None and each.minted_at < self.observed_at - _CLOCK_TOLERANCE
            if not each.delete_claimed and _may_have_been_served(ledger, each.hash)
        }
        return replace(self, keys={**unseen, **self.keys})

    def merge(self, other: UsageSnapshot) -> UsageSnapshot:
        """Return the books with what only another process saw: a key may be gone by now."""
        if not self.keys or not other.keys:
            return self if self.keys else other
        keys, targets, at = (
            dict(self.keys),
            dict(self.targets),
            max(self.observed_at, other.observed_at),
        )
        recent = _get_retention_start(self.observed_at)
        for name, theirs in other.keys.items():
            mine = keys.get(name)
            if mine is None and theirs.spent.seen_at < recent:
                continue  # it was counted, and forgotten
            if mine is None or _get_total_spent(mine) < _get_total_spent(theirs):
                more = theirs.spent - mine.spent if mine is not None else theirs.spent
                total = targets.get(theirs.target, SpendingReading(at, _ZERO_SPEND, _ZERO_SPEND))
                targets[theirs.target] = more + total.without_past_periods(at)
                keys[name] = theirs
        return replace(self, observed_at=at, keys=keys, targets=targets)

    def get_change_fingerprint(self) -> Any:
        """Return what is worth writing down again if it has changed: nothing of that changes by itself."""
        figures = {
            name: (each.target, each.is_final, _pack_reading(each.spent, each.spent.seen_at))
            for name, each in self.keys.items()
        }
        return figures, self.attributed_to

    def to_json(self) -> dict[str, Any]:
        document: dict[str, Any] = {
            "at": self.observed_at.isoformat(),
            "targets": {
                # Release 2 reads the document without keys, and fails on remainders.
                name: _pack_reading(each, self.observed_at, exact=bool(self.keys))
                for name, each in self.targets.items()
            },
        }
        if self.allowances:
            document["allowances"] = {
                name: each.to_json() for name, each in self.allowances.items()
            }
        if self.keys:
            document["keys"] = {
                name: [
                    each.target,
                    int(each.is_final),
                    *_pack_reading(each.spent, self.observed_at),
                ]
                for name, each in self.keys.items()
            }
        if self.attributed_to:
            document["sharing"] = dict(self.attributed_to)
        return document

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> UsageSnapshot:
        """Read what `to_json` returned; raises ValueError, TypeError or KeyError for anything else."""
        at = datetime.fromisoformat(document["at"])
        allowances, keys = document.get("allowances", {}), document.get("keys", {})
        return cls(
            at,
            {str(name): _unpack_reading(each, at) for name, each in document["targets"].items()},
            {str(name): Allowance.from_json(each) for name, each in allowances.items()},
            {
                str(name): KeyUsage(str(target), _unpack_reading(figures, at), bool(over))
                for name, (target, over, *figures) in keys.items()
            },
            {str(name): str(each) for name, each in document.get("sharing", {}).items()},
        )


def _get_retention_start(at: datetime) -> datetime:
    """Return since when books remember keys that are gone: last month is still to be reported."""
    return get_limit_period_start("monthly", get_limit_period_start("monthly", at) - RESET_LAG)


def _get_total_spent(key: KeyUsage) -> float:
    return (key.spent.credits.total or 0.0) + (key.spent.byok.total or 0.0)


def _pack_reading(seen: SpendingReading, at: datetime, *, exact: bool = True) -> list[float | None]:
    """Return some spending in few characters, since a document of 1 MiB holds thousands.

    The list has the age in seconds, up to six rounded figures, and then what rounding removed from
    each, in billionths. Release 4 ignores these remainders. Longer figures would not work: it would
    take one that exceeds its own rounded figure for newer, and stop counting the key.
    """
    figures = [
        figure
        for each in (seen.credits, seen.byok)
        for figure in (each.total, each.weekly, each.monthly)
    ]
    rounded = [_round_amount(figure, _LEGACY_DECIMALS) for figure in figures]
    remainders = [
        round(((figure or 0.0) - (short or 0.0)) * 10**_STORED_DECIMALS)
        for figure, short in zip(figures, rounded, strict=True)
    ]
    age = round((at - seen.seen_at).total_seconds())
    has_byok = any(figures[3:])
    if not (exact and any(remainders)):
        return [age, *(rounded if has_byok else rounded[:3])]
    if has_byok:
        return [age, *rounded, *remainders]
    return [age, *rounded[:3], 0, 0, 0, *remainders[:3]]


def _round_amount(figure: float | None, digits: int = _STORED_DECIMALS) -> float | None:
    return None if figure is None else round(float(figure), digits)


def _round_reading(seen: SpendingReading) -> SpendingReading:
    """Return figures as the books keep them: else a rounded one could seem to be more than its key spent."""
    used, byok = (
        intern_value(SpendCounters(*map(_round_amount, astuple(each))))
        for each in (seen.credits, seen.byok)
    )
    return SpendingReading(seen.seen_at, used, byok)


def _unpack_reading(figures: list[float | None], at: datetime) -> SpendingReading:
    age, *rest = (None if each is None else float(each) for each in figures)  # Vault drops ".0"
    for index, remainder in enumerate(rest[6:12]):
        if remainder and (figure := rest[index]) is not None:
            rest[index] = _round_amount(figure + remainder / 10**_STORED_DECIMALS)
    credits_and_byok = [
        intern_value(SpendCounters(total, weekly=weekly, monthly=monthly))
        for total, weekly, monthly in (rest[:3], rest[3:6] or (0.0, 0.0, 0.0))
    ]
    return SpendingReading(at - timedelta(seconds=age or 0), *credits_and_byok)


def format_period_name(length: PeriodLength, at: datetime) -> str:
    """Return how the week or month is called in which some time is: ``2026-W51`` or ``2026-12``."""
    return at.strftime("%G-W%V" if length == "weekly" else "%Y-%m")


def advance_usage(
    before: UsageSnapshot | None,
    at: datetime,
    keys: Mapping[str, IssuedKey],
    ledgers: Mapping[str, Ledger],
    marked: Mapping[str, Iterable[str]],
) -> UsageSnapshot:
    """Return the books as another look at the account's keys leaves them.

    Args:
        before: as the last look left them, or None.
        at: when the keys were listed.
        keys: all of them, by hash.
        ledgers: by name, of the targets that could be read.
        marked: by target, the hashes of the keys that were made for it.
    """
    base = before or UsageSnapshot(at, {})
    made_for = {key_hash: name for name, hashes in marked.items() for key_hash in hashes}
    serving, knowing = _index_targets_by_key(ledgers)
    maybe_served = {
        key_hash
        for key_hash, names in (*serving.items(), *knowing.items())
        if any(_may_have_been_served(ledgers[name], key_hash) for name in names)
    }
    recent = _get_retention_start(at)
    known = {name: each for name, each in base.keys.items() if each.spent.seen_at >= recent}
    more: dict[str, SpendingReading] = defaultdict(
        lambda: SpendingReading(at, _ZERO_SPEND, _ZERO_SPEND)
    )
    sharing: dict[str, str] = {}
    counted = set[str]()
    if not base.keys:  # the first look: what deleted keys had spent is only known together
        for name, ledger in ledgers.items():
            counted |= {each.hash for each in ledger.deleted}
            for total in (ledger.deleted_spending, ledger.uncounted):
                if total is not None:
                    more[name] = total + more[name]
        for name, duplicate in _find_double_counted_spending(ledgers):
            more[name] -= duplicate
    for key_hash, (spent, over) in _collect_key_readings(at, keys, ledgers, recent).items():
        former, made, key = base.get_key_usage(key_hash), made_for.get(key_hash), keys.get(key_hash)
        if former is not None and key is None and former.spent.seen_at >= spent.seen_at:
            continue
        if former is not None and _is_ahead(former.spent, spent):
            continue  # another process saw it later: nothing that was spent comes back
        is_unused = not (spent.credits.total or spent.byok.total)
        if former is None and is_unused and made in ledgers and key_hash not in maybe_served:
            # An interrupted rotation leaves such a key, and rotator deletes it without a record.
            # In the books, it would then look like a key that vanished with unknown spending.
            continue
        serves = serving.get(key_hash, ())
        names = serves or knowing.get(key_hash, ())
        target = former.target if former is not None else made or UNMANAGED_KEYS_TARGET
        if names and target not in names:
            target = min(names)
        sharing |= {name: target for name in serves if name != target}
        known[key_hash[:_HASH_PREFIX_CHARS]] = KeyUsage(target, spent, over)
        if former is not None:
            if (former.spent.credits, former.spent.byok) != (spent.credits, spent.byok):
                more[former.target] = (spent - former.spent) + more[former.target]
        elif key_hash not in counted:
            created_at = key.created_at if key is not None and base.keys else None
            is_new = created_at is None or created_at > base.observed_at - _CLOCK_TOLERANCE
            name = made or (target if is_new else UNMANAGED_KEYS_TARGET)
            more[name] = spent + more[name]
    targets = _add_spending_deltas(base, more, is_first_snapshot=bool(ledgers) and not base.keys)
    current = {each.target for each in known.values()}
    kept = {name: x for name, x in targets.items() if name in current or x.seen_at >= recent}
    return UsageSnapshot(at, kept, keys=known, attributed_to=sharing)


def _find_double_counted_spending(
    ledgers: Mapping[str, Ledger],
) -> Iterator[tuple[str, SpendingReading]]:
    """Yield what a ledger's deleted keys spent that another ledger includes too, by target.

    Each target that shared a key records the key's total from when it let go of the key.
    """
    shares: dict[str, list[tuple[str, SpendingReading]]] = defaultdict(list)
    for name, ledger in sorted(ledgers.items()):
        for key in ledger.deleted:
            if key.spending is not None:
                shares[key.hash].append((name, key.spending))
    for holders in shares.values():
        holders.sort(key=lambda holder: holder[1].credits.total or 0.0)
        for (_, earlier), (name, _) in pairwise(holders):
            yield name, earlier


def _is_ahead(stored: SpendingReading, listed: SpendingReading) -> bool:
    """Return whether a stored total exceeds a listed one, other than by an earlier release's rounding."""
    stored_total, total = stored.credits.total or 0.0, listed.credits.total or 0.0
    return stored_total > total and stored_total != _round_amount(total, _LEGACY_DECIMALS)


def _may_have_been_served(ledger: Ledger, key_hash: str) -> bool:
    """Return whether an application may have had a key that the ledger knows."""
    entry = ledger.find_retiring_key(key_hash)
    return entry is None or not entry.never_served


def _add_spending_deltas(
    base: UsageSnapshot, more: Mapping[str, SpendingReading], *, is_first_snapshot: bool
) -> dict[str, SpendingReading]:
    """Return what targets had spent with what they have spent since.

    Earlier versions kept no books of keys: what they noted includes what is seen now. The first look
    that knows ledgers needs nothing of it.
    """
    found = {} if is_first_snapshot else dict(base.targets)
    for name, amount in more.items():
        before = found.get(name, SpendingReading(base.observed_at, _ZERO_SPEND, _ZERO_SPEND))
        found[name] = (
            before + amount if base.keys or is_first_snapshot else before.fieldwise_max(amount)
        )
    return found


def _collect_key_readings(
    at: datetime, keys: Mapping[str, IssuedKey], ledgers: Mapping[str, Ledger], since: datetime
) -> Mapping[str, tuple[SpendingReading, bool]]:
    """Return by key what it has spent, and whether it can spend no more.

    Of a key that rotator has deleted its ledger tells: maybe no listing was made after its last use.
    """
    found, unsure = {}, is_near_daily_reset(at)
    for key_hash, key in keys.items():
        spent = _round_reading(SpendingReading(at, key.credits, key.byok))
        over = find_invalid_reason(key, at) is not None
        found[key_hash] = (spent.without_past_periods(at) if unsure else spent, over)
    for ledger in ledgers.values():
        for each in (*ledger.retiring, *ledger.deleted):
            last = each.spending if each.delete_claimed else None
            if last is not None and last.seen_at >= (at if each.hash in keys else since):
                found[each.hash] = (_round_reading(last), True)
    return found


def _index_targets_by_key(
    ledgers: Mapping[str, Ledger],
) -> tuple[Mapping[str, list[str]], Mapping[str, list[str]]]:
    """Return by key the targets that serve it, and those of which it is an old one."""
    serving: dict[str, list[str]] = defaultdict(list)
    knowing: dict[str, list[str]] = defaultdict(list)
    for name, ledger in ledgers.items():
        if ledger.served is not None:
            serving[ledger.served.hash].append(name)
        for each in (*ledger.retiring, *ledger.deleted):
            knowing[each.hash].append(name)
    return serving, knowing


def compute_last_period(
    length: PeriodLength, before: UsageSnapshot, now: UsageSnapshot
) -> PeriodUsage:
    """Return the week or month that ended last.

    Args:
        length: which of both.
        before: what was seen before its end.
        now: what was seen after it.
    """
    ended = get_limit_period_start(length, now.observed_at)
    looked_at = min(before.observed_at, ended - timedelta.resolution)
    began = get_limit_period_start(length, looked_at)
    found: dict[str, SpendAmount] = {}
    for name in now.targets:
        if name not in before.targets and not before.keys:
            continue  # nobody can tell which part of its spending is older
        first, seen = (
            replace(before, observed_at=looked_at).get_target_spending(name),
            now.get_target_spending(name),
        )
        amount = SpendAmount(
            _compute_closed_period_spend(length, first.credits, seen.credits),
            _compute_closed_period_spend(length, first.byok, seen.byok),
        )
        if amount != SpendAmount():
            found[name] = amount
    others = found.pop(UNMANAGED_KEYS_TARGET, SpendAmount())
    return PeriodUsage(
        began, ended, found, others, now.find_undercounted_targets(began) & found.keys()
    )


def _compute_closed_period_spend(
    length: PeriodLength, before: SpendCounters, after: SpendCounters
) -> float:
    """Return what was spent in the window that ended between two looks."""
    since = (after.total or 0.0) - (after.get_period_amount(length) or 0.0) - (before.total or 0.0)
    # It can only be negative if a key vanished with its figures.
    return round((before.get_period_amount(length) or 0.0) + max(0.0, since), _REPORT_DECIMALS)
