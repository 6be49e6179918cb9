"""Usage accounting: what each target has spent, currently and in completed weeks and months.

For each key, OpenRouter reports the total spending and the spending in the current day, week and
month. A `UsageSnapshot` keeps each key's last reading. The increase since that reading is
attributed once, to the target that had the key at the time, even if other targets share the key. So
nothing is lost or counted twice when a key is deleted, replaced, shared or moved.

A completed week or month is computed from two snapshots, one from before its end and one from
after: the period's spending in the first, plus the spending between the two, minus what belongs to
the new period. The result does not depend on when the snapshots were taken, or on which keys were
rotated or deleted in between.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from itertools import pairwise
from typing import Any, Literal

from rotator.core.formatting import format_timestamp
from rotator.core.keys.model import (
    RESET_LAG,
    IssuedKey,
    SpendCounters,
    find_invalid_reason,
    get_limit_period_start,
    intern_value,
)
from rotator.core.ledger.model import Ledger, SpendingReading

PeriodLength = Literal["weekly", "monthly"]
_ZERO_SPEND = SpendCounters(0.0, 0.0, 0.0, 0.0)
_REPORT_DECIMALS = 6
"""Decimals in reports."""

_STORED_DECIMALS = 9
"""Decimals in a usage snapshot. More than in reports, so that rounding errors do not add up."""

_LEGACY_DECIMALS = 4
"""Decimals of the stored figures that earlier releases read and write."""

UNMANAGED_KEYS_TARGET = ""
"""The pseudo target name for the spending of keys that belong to no target."""

_CLOCK_TOLERANCE = timedelta(minutes=5)
"""How far our clock may be ahead of OpenRouter's."""

_HASH_PREFIX_CHARS = 16
"""Length of the hash prefix that identifies a key in a usage snapshot."""


def is_near_daily_reset(at: datetime) -> bool:
    """Return whether `at` is so close to midnight UTC that counters may belong to another day."""
    today = get_limit_period_start("daily", at)
    return not today + RESET_LAG <= at <= today + timedelta(days=1) - RESET_LAG


@dataclass(frozen=True, slots=True)
class SpendAmount:
    """An amount spent, in US dollars.

    Attributes:
        credits: spending of OpenRouter credits.
        byok: spending through the account's own provider keys.
    """

    credits: float = 0.0
    byok: float = 0.0

    def __add__(self, other: SpendAmount) -> SpendAmount:
        return SpendAmount(self.credits + other.credits, self.byok + other.byok)


@dataclass(frozen=True, slots=True)
class PeriodUsage:
    """The spending in a completed week or month.

    Attributes:
        started_at: the start of the first day that is counted.
        ended_at: the end of the period.
        targets: the spending by target. Targets that spent nothing are omitted.
        unmanaged_keys: the spending of keys that belong to no target.
        undercounted_targets: targets whose figure is a lower bound, because one of their keys was
            deleted before its final spending was read.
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
            "targets": {
                name: [amount.credits, amount.byok] for name, amount in self.targets.items()
            },
        }
        if self.unmanaged_keys != SpendAmount():
            document["others"] = [self.unmanaged_keys.credits, self.unmanaged_keys.byok]
        if self.undercounted_targets:
            document["at_least"] = sorted(self.undercounted_targets)
        return document

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> PeriodUsage:
        """Decode the output of `to_json`. Raises ValueError, TypeError or KeyError if invalid."""
        targets = {
            str(name): SpendAmount(*map(float, amounts[:2]))
            for name, amounts in document["targets"].items()
        }
        started_at, ended_at = (datetime.fromisoformat(document[name]) for name in ("from", "to"))
        unmanaged = SpendAmount(*map(float, document.get("others", ())[:2]))
        return cls(
            started_at, ended_at, targets, unmanaged, frozenset(document.get("at_least", ()))
        )


@dataclass(frozen=True, slots=True)
class Allowance:
    """A limit and the spending against it, as shown to a customer. Its JSON form is a public API.

    Attributes:
        spent: the spending in the limit's current period, in US dollars.
        limit: the limit in US dollars.
        resets_at: when the limit next resets, or None if it never does.
    """

    spent: float
    limit: float
    resets_at: datetime | None

    @property
    def spent_fraction(self) -> float | None:
        """The spent share of the limit, where 1.0 is all of it, or None if the limit is 0."""
        return round(self.spent / self.limit, 4) if self.limit else None

    def to_json(self) -> dict[str, Any]:
        return {
            "spent": round(self.spent, _REPORT_DECIMALS),
            "limit": self.limit,
            "until": format_timestamp(self.resets_at),
        }

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> Allowance:
        """Decode the output of `to_json`. Raises ValueError, TypeError or KeyError if invalid."""
        until = document["until"]
        resets_at = datetime.fromisoformat(until) if until is not None else None
        return cls(float(document["spent"]), float(document["limit"]), resets_at)


@dataclass(frozen=True, slots=True)
class KeyUsage:
    """The last reading of one key in a usage snapshot.

    Attributes:
        target: the target to which the key's further spending is attributed.
        spent: the key's counters at that reading.
        is_final: whether the key could spend no more, because it was invalid or about to be
            deleted.
    """

    target: str
    spent: SpendingReading
    is_final: bool = False


@dataclass(frozen=True, slots=True)
class UsageSnapshot:
    """The cumulative spending of every target and key at a point in time.

    Attributes:
        observed_at: when the keys were listed.
        targets: the spending by target name. An entry is updated only when the target spends
            something, so read it with `get_target_spending`.
        allowances: the allowance of each target that has a limit and was readable, by name.
        keys: the last reading of each key of the account, by hash prefix.
        attributed_to: for each target that shares its served key, the other target to which that
            key's spending is attributed.
    """

    observed_at: datetime
    targets: Mapping[str, SpendingReading]
    allowances: Mapping[str, Allowance] = field(default_factory=dict)
    keys: Mapping[str, KeyUsage] = field(default_factory=dict)
    attributed_to: Mapping[str, str] = field(default_factory=dict)

    def get_target_spending(self, target: str) -> SpendingReading:
        """Return a target's spending as of `observed_at`, or zero for an unknown target."""
        reading = self.targets.get(target)
        return (
            SpendingReading(self.observed_at, _ZERO_SPEND, _ZERO_SPEND)
            if reading is None
            else reading.without_past_periods(self.observed_at)
        )

    def get_key_usage(self, key_hash: str) -> KeyUsage | None:
        """Return a key's last reading, or None if the snapshot has none."""
        return self.keys.get(key_hash[:_HASH_PREFIX_CHARS])

    def find_targets_sharing_key(self, target: str) -> frozenset[str]:
        """Return the other targets that serve the same key."""
        owner = self.attributed_to.get(target, target)
        return frozenset(
            {
                owner,
                *(name for name, attributed in self.attributed_to.items() if attributed == owner),
            }
        ) - {target}

    def find_undercounted_targets(self, since: datetime) -> frozenset[str]:
        """Return the targets that may have spent more than is recorded since the given time.

        These are the targets with a key that could still spend at its last reading, and has
        disappeared since.
        """
        return frozenset(
            key.target
            for key in self.keys.values()
            if not key.is_final and since <= key.spent.seen_at != self.observed_at
        )

    def with_unobserved_keys(self, ledgers: Mapping[str, Ledger]) -> UsageSnapshot:
        """Return a copy with zero readings for keys that ledgers know but no listing showed.

        A report then marks their targets as undercounted. Do not use the copy for limits, for which
        the spending of these keys must stay unknown instead of zero.
        """
        unobserved = {
            key.hash[:_HASH_PREFIX_CHARS]: KeyUsage(
                name, SpendingReading(key.minted_at, _ZERO_SPEND, _ZERO_SPEND)
            )
            for name, ledger in ledgers.items()
            for key in (*ledger.list_tracked_keys(), *ledger.deleted)
            if key.minted_at is not None and key.minted_at < self.observed_at - _CLOCK_TOLERANCE
            if not key.delete_claimed and _may_have_been_served(ledger, key.hash)
        }
        return replace(self, keys={**unobserved, **self.keys})

    def merge(self, other: UsageSnapshot) -> UsageSnapshot:
        """Merge in another process's snapshot, keeping the higher reading of each key.

        The other process may have seen spending on a key that is deleted by now, so overwriting its
        snapshot would lose that spending. If only one of the snapshots has readings of keys, that
        one is returned, and if neither has, `other`. Otherwise, allowances and `attributed_to` come
        from this snapshot.
        """
        if not self.keys or not other.keys:
            return self if self.keys else other
        keys = dict(self.keys)
        targets = dict(self.targets)
        at = max(self.observed_at, other.observed_at)
        retention_start = _get_retention_start(self.observed_at)
        for hash_prefix, theirs in other.keys.items():
            ours = keys.get(hash_prefix)
            if ours is None and theirs.spent.seen_at < retention_start:
                continue  # already counted here, and dropped after the retention period
            if ours is None or _get_total_spent(ours) < _get_total_spent(theirs):
                increase = theirs.spent - ours.spent if ours is not None else theirs.spent
                total = targets.get(theirs.target, SpendingReading(at, _ZERO_SPEND, _ZERO_SPEND))
                targets[theirs.target] = increase + total.without_past_periods(at)
                keys[hash_prefix] = theirs
        return replace(self, observed_at=at, keys=keys, targets=targets)

    def get_change_fingerprint(self) -> Any:
        """Return a value that changes when the snapshot needs saving, but not with time alone."""
        figures = {
            hash_prefix: (key.target, key.is_final, _pack_reading(key.spent, key.spent.seen_at))
            for hash_prefix, key in self.keys.items()
        }
        return figures, self.attributed_to

    def to_json(self) -> dict[str, Any]:
        """Return the stored document, with packed readings and without empty optional sections."""
        document: dict[str, Any] = {
            "at": self.observed_at.isoformat(),
            "targets": {
                # 0.2.0 reads the document without keys, and fails on remainders.
                name: _pack_reading(reading, self.observed_at, exact=bool(self.keys))
                for name, reading in self.targets.items()
            },
        }
        if self.allowances:
            document["allowances"] = {
                name: allowance.to_json() for name, allowance in self.allowances.items()
            }
        if self.keys:
            document["keys"] = {
                name: [
                    key.target,
                    int(key.is_final),
                    *_pack_reading(key.spent, self.observed_at),
                ]
                for name, key in self.keys.items()
            }
        if self.attributed_to:
            document["sharing"] = dict(self.attributed_to)
        return document

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> UsageSnapshot:
        """Decode the output of `to_json`. Raises ValueError, TypeError or KeyError if invalid."""
        at = datetime.fromisoformat(document["at"])
        allowances = document.get("allowances", {})
        keys = document.get("keys", {})
        return cls(
            at,
            {
                str(name): _unpack_reading(packed, at)
                for name, packed in document["targets"].items()
            },
            {str(name): Allowance.from_json(allowance) for name, allowance in allowances.items()},
            {
                str(name): KeyUsage(str(target), _unpack_reading(figures, at), bool(is_final))
                for name, (target, is_final, *figures) in keys.items()
            },
            {str(name): str(owner) for name, owner in document.get("sharing", {}).items()},
        )


def _get_retention_start(at: datetime) -> datetime:
    """Return the start of last month. Deleted keys are retained that long for its report."""
    return get_limit_period_start("monthly", get_limit_period_start("monthly", at) - RESET_LAG)


def _get_total_spent(key: KeyUsage) -> float:
    """Return a key's lifetime credits plus BYOK spending. An unknown figure counts as 0."""
    return (key.spent.credits.total or 0.0) + (key.spent.byok.total or 0.0)


def _pack_reading(
    reading: SpendingReading, at: datetime, *, exact: bool = True
) -> list[float | None]:
    """Return a reading as a short list, so that thousands fit in a document of 1 MiB.

    The list has the reading's age at `at` in seconds, and up to six rounded figures: total, weekly
    and monthly, for credits and then BYOK. If `exact`, it continues with what rounding removed from
    each figure, in billionths. 0.4.1 ignores these remainders. Storing more decimals instead
    would not work: 0.4.1 would treat a figure above its own rounded one as newer, and stop
    counting the key.
    """
    figures = [
        figure
        for counters in (reading.credits, reading.byok)
        for figure in (counters.total, counters.weekly, counters.monthly)
    ]
    rounded = [_round_amount(figure, _LEGACY_DECIMALS) for figure in figures]
    remainders = [
        round(((figure or 0.0) - (rounded_figure or 0.0)) * 10**_STORED_DECIMALS)
        for figure, rounded_figure in zip(figures, rounded, strict=True)
    ]
    age = round((at - reading.seen_at).total_seconds())
    has_byok = any(figures[3:])
    if not (exact and any(remainders)):
        return [age, *(rounded if has_byok else rounded[:3])]
    if has_byok:
        return [age, *rounded, *remainders]
    return [age, *rounded[:3], 0, 0, 0, *remainders[:3]]


def _round_amount(figure: float | None, digits: int = _STORED_DECIMALS) -> float | None:
    """Return the figure rounded to `digits` decimals. None (unknown) stays None."""
    return None if figure is None else round(float(figure), digits)


def _round_reading(reading: SpendingReading) -> SpendingReading:
    """Return a copy of the reading, rounded to the stored precision.

    Otherwise a stored figure that was rounded up would seem to be ahead of the same unrounded
    figure in the next listing.
    """
    return SpendingReading(
        reading.seen_at, _round_counters(reading.credits), _round_counters(reading.byok)
    )


def _round_counters(counters: SpendCounters) -> SpendCounters:
    """Return the counters, rounded to the stored precision."""
    # Not `astuple`, whose deep copies cost a tenth of a report on thousands of keys.
    amounts = (counters.total, counters.daily, counters.weekly, counters.monthly)
    return intern_value(SpendCounters(*map(_round_amount, amounts)))


def _unpack_reading(figures: list[float | None], at: datetime) -> SpendingReading:
    """Decode the output of `_pack_reading`. The daily counters are not stored, and stay unknown."""
    # Vault returns 1.0 as 1, so convert every number back to a float.
    age, *amounts = (None if number is None else float(number) for number in figures)
    for index, remainder in enumerate(amounts[6:12]):
        if remainder and (figure := amounts[index]) is not None:
            amounts[index] = _round_amount(figure + remainder / 10**_STORED_DECIMALS)
    credits_and_byok = [
        intern_value(SpendCounters(total, weekly=weekly, monthly=monthly))
        for total, weekly, monthly in (amounts[:3], amounts[3:6] or (0.0, 0.0, 0.0))
    ]
    return SpendingReading(at - timedelta(seconds=age or 0), *credits_and_byok)


def format_period_name(length: PeriodLength, at: datetime) -> str:
    """Return the name of the week or month that contains `at`: ``2026-W51`` or ``2026-12``."""
    return at.strftime("%G-W%V" if length == "weekly" else "%Y-%m")


def advance_usage(
    before: UsageSnapshot | None,
    at: datetime,
    keys: Mapping[str, IssuedKey],
    ledgers: Mapping[str, Ledger],
    marked: Mapping[str, Iterable[str]],
) -> UsageSnapshot:
    """Return the usage snapshot that results from a new listing of the account's keys.

    The increase in each key's spending is added to the target that had the key at its previous
    reading. A key that is read for the first time counts for the target in its marker. Without a
    marker, it counts for the target that tracks it, unless the key predates the previous snapshot.

    Keys that were last read before last month are dropped. The result has no allowances.

    Args:
        before: the previous snapshot, or None if there is none.
        at: when the keys were listed.
        keys: all keys of the account, by hash.
        ledgers: the ledgers that could be read, by target name.
        marked: for each target, the hashes of the keys whose marker names it.
    """
    base = before or UsageSnapshot(at, {})
    marker_targets = {key_hash: name for name, hashes in marked.items() for key_hash in hashes}
    retention_start = _get_retention_start(at)
    readings = _collect_key_readings(at, keys, ledgers, retention_start)
    updated, attributed_to = _attribute_readings(base, readings, keys, ledgers, marker_targets)
    increases = _sum_increases(base, at, updated, keys, ledgers, marker_targets)
    key_usage = {
        name: usage for name, usage in base.keys.items() if usage.spent.seen_at >= retention_start
    }
    key_usage |= {key_hash[:_HASH_PREFIX_CHARS]: usage for key_hash, usage in updated.items()}
    targets = _add_spending_deltas(
        base, increases, is_first_snapshot=bool(ledgers) and not base.keys
    )
    targets_with_keys = {usage.target for usage in key_usage.values()}
    retained = {
        name: reading
        for name, reading in targets.items()
        if name in targets_with_keys or reading.seen_at >= retention_start
    }
    if not base.keys and not ledgers and retained.keys() - targets_with_keys:
        # A total from the daily report may include keys that this listing lacks. If the result had
        # readings of keys, a later listing would add those keys to the total a second time.
        key_usage = {}
    return UsageSnapshot(at, retained, keys=key_usage, attributed_to=attributed_to)


def _attribute_readings(
    base: UsageSnapshot,
    readings: Mapping[str, tuple[SpendingReading, bool]],
    keys: Mapping[str, IssuedKey],
    ledgers: Mapping[str, Ledger],
    marker_targets: Mapping[str, str],
) -> tuple[dict[str, KeyUsage], dict[str, str]]:
    """Return the readings to store, with their targets, by key hash; and `attributed_to`."""
    serving, retiring = _index_targets_by_key(ledgers)
    updated: dict[str, KeyUsage] = {}
    attributed_to: dict[str, str] = {}
    for key_hash, (spent, is_final) in readings.items():
        serving_names = serving.get(key_hash, [])
        retiring_names = retiring.get(key_hash, [])
        if (previous := base.get_key_usage(key_hash)) is not None:
            if _is_ahead(previous.spent, spent, is_listed=key_hash in keys):
                continue
            target = previous.target
        else:
            trackers = (ledgers[name] for name in serving_names + retiring_names)
            if marker_targets.get(key_hash) in ledgers and _is_leftover(key_hash, spent, trackers):
                continue
            target = marker_targets.get(key_hash, UNMANAGED_KEYS_TARGET)
        names = serving_names or retiring_names
        if names and target not in names:
            target = min(names)
        updated[key_hash] = KeyUsage(target, spent, is_final)
        attributed_to |= {name: target for name in serving_names if name != target}
    return updated, attributed_to


def _is_leftover(key_hash: str, spent: SpendingReading, ledgers: Iterable[Ledger]) -> bool:
    """Return whether a key is unused, and none of the ledgers that track it has ever served it.

    An interrupted rotation leaves such a key, and rotator deletes it without a record. If a snapshot
    had the key, it would then seem to have vanished with unknown spending.
    """
    is_used = spent.credits.total or spent.byok.total
    return not is_used and not any(_may_have_been_served(ledger, key_hash) for ledger in ledgers)


def _sum_increases(
    base: UsageSnapshot,
    at: datetime,
    updated: Mapping[str, KeyUsage],
    keys: Mapping[str, IssuedKey],
    ledgers: Mapping[str, Ledger],
    marker_targets: Mapping[str, str],
) -> Mapping[str, SpendingReading]:
    """Return what each target has spent since `base`, given the `updated` readings by key hash."""
    increases: dict[str, SpendingReading] = defaultdict(
        lambda: SpendingReading(at, _ZERO_SPEND, _ZERO_SPEND)
    )
    already_counted = set[str]()
    if not base.keys:
        # In the first snapshot, deleted keys are known only from the totals in the ledgers.
        for name, ledger in ledgers.items():
            already_counted |= {deleted_key.hash for deleted_key in ledger.deleted}
            for total in filter(None, (ledger.deleted_spending, ledger.uncounted)):
                increases[name] = total + increases[name]
        for name, duplicate in _find_double_counted_spending(ledgers):
            increases[name] -= duplicate
    for key_hash, usage in updated.items():
        spent = usage.spent
        if (previous := base.get_key_usage(key_hash)) is not None:
            if (previous.spent.credits, previous.spent.byok) != (spent.credits, spent.byok):
                increases[previous.target] = (spent - previous.spent) + increases[previous.target]
        elif key_hash not in already_counted:
            created_at = keys[key_hash].created_at if key_hash in keys and base.keys else None
            is_new = created_at is None or created_at > base.observed_at - _CLOCK_TOLERANCE
            name = marker_targets.get(key_hash, usage.target if is_new else UNMANAGED_KEYS_TARGET)
            increases[name] = spent + increases[name]
    return increases


def _find_double_counted_spending(
    ledgers: Mapping[str, Ledger],
) -> Iterator[tuple[str, SpendingReading]]:
    """Yield (target, spending) for deleted keys' spending that another ledger includes too.

    Each target that shared a key records the key's whole spending up to when it stopped serving the
    key.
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


def _is_ahead(stored: SpendingReading, reading: SpendingReading, *, is_listed: bool) -> bool:
    """Return whether a key's stored reading supersedes one from the listing or from a ledger.

    Spending never decreases, so a higher total means that another process stored a newer reading,
    unless an old release's rounding explains the difference.
    """
    if not is_listed and stored.seen_at >= reading.seen_at:
        return True
    stored_total = stored.credits.total or 0.0
    total = reading.credits.total or 0.0
    return stored_total > total and stored_total != _round_amount(total, _LEGACY_DECIMALS)


def _may_have_been_served(ledger: Ledger, key_hash: str) -> bool:
    """Return whether an application may have had a key that the ledger knows."""
    entry = ledger.find_retiring_key(key_hash)
    return entry is None or not entry.never_served


def _add_spending_deltas(
    base: UsageSnapshot, increases: Mapping[str, SpendingReading], *, is_first_snapshot: bool
) -> dict[str, SpendingReading]:
    """Return each target's spending after adding its increase.

    A snapshot from an earlier release has no readings of keys, so the "increases" are totals which
    that snapshot already includes. The maximum of both is then used instead of their sum.

    Args:
        is_first_snapshot: whether this is the first snapshot with readings of keys, and ledgers are
            available. The increases are then complete, and replace the earlier figures.
    """
    totals = {} if is_first_snapshot else dict(base.targets)
    for name, amount in increases.items():
        previous = totals.get(name, SpendingReading(base.observed_at, _ZERO_SPEND, _ZERO_SPEND))
        totals[name] = (
            previous + amount if base.keys or is_first_snapshot else previous.fieldwise_max(amount)
        )
    return totals


def _collect_key_readings(
    at: datetime, keys: Mapping[str, IssuedKey], ledgers: Mapping[str, Ledger], since: datetime
) -> Mapping[str, tuple[SpendingReading, bool]]:
    """Return (reading, whether it is final) for each key, by hash.

    A key that rotator deleted after `since` gets the reading that its ledger recorded before the
    deletion, because there may have been no listing after the key's last use.
    """
    readings = {}
    is_near_reset = is_near_daily_reset(at)
    for key_hash, key in keys.items():
        spent = _round_reading(SpendingReading(at, key.credits, key.byok))
        is_final = find_invalid_reason(key, at) is not None
        readings[key_hash] = (spent.without_past_periods(at) if is_near_reset else spent, is_final)
    for ledger in ledgers.values():
        for entry in (*ledger.retiring, *ledger.deleted):
            recorded = entry.spending if entry.delete_claimed else None
            if recorded is not None and recorded.seen_at >= (at if entry.hash in keys else since):
                readings[entry.hash] = (_round_reading(recorded), True)
    return readings


def _index_targets_by_key(
    ledgers: Mapping[str, Ledger],
) -> tuple[Mapping[str, list[str]], Mapping[str, list[str]]]:
    """Return two maps by key hash: the targets that serve the key, and those that retired it."""
    serving: dict[str, list[str]] = defaultdict(list)
    retiring: dict[str, list[str]] = defaultdict(list)
    for name, ledger in ledgers.items():
        if ledger.served is not None:
            serving[ledger.served.hash].append(name)
        for key in (*ledger.retiring, *ledger.deleted):
            retiring[key.hash].append(name)
    return serving, retiring


def compute_last_period(
    length: PeriodLength, before: UsageSnapshot, after: UsageSnapshot
) -> PeriodUsage:
    """Return each target's spending in the most recently completed week or month.

    If `before` is from an even earlier period, the result covers everything since the start of that
    period. If `before` has no readings of keys, targets that it lacks are omitted.

    Args:
        length: whether to compute a week or a month.
        before: a snapshot from before the end of the period.
        after: a snapshot from after the end of the period.
    """
    ended_at = get_limit_period_start(length, after.observed_at)
    observed_before = min(before.observed_at, ended_at - timedelta.resolution)
    started_at = get_limit_period_start(length, observed_before)
    amounts: dict[str, SpendAmount] = {}
    for name in after.targets:
        if name not in before.targets and not before.keys:
            continue  # without a baseline, older spending cannot be told from this period's
        earlier = replace(before, observed_at=observed_before).get_target_spending(name)
        later = after.get_target_spending(name)
        amount = SpendAmount(
            _compute_closed_period_spend(length, earlier.credits, later.credits),
            _compute_closed_period_spend(length, earlier.byok, later.byok),
        )
        if amount != SpendAmount():
            amounts[name] = amount
    unmanaged = amounts.pop(UNMANAGED_KEYS_TARGET, SpendAmount())
    return PeriodUsage(
        started_at,
        ended_at,
        amounts,
        unmanaged,
        after.find_undercounted_targets(started_at) & amounts.keys(),
    )


def _compute_closed_period_spend(
    length: PeriodLength, before: SpendCounters, after: SpendCounters
) -> float:
    """Return the spending of the period that ended between two readings."""
    rest_of_period = (
        (after.total or 0.0) - (after.get_period_amount(length) or 0.0) - (before.total or 0.0)
    )
    # The rest can be negative only if a key disappeared together with its counters.
    return round(
        (before.get_period_amount(length) or 0.0) + max(0.0, rest_of_period), _REPORT_DECIMALS
    )
