"""Adds up what targets, customers or groups spent in a week or a month, across all their keys."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Literal

from rotator.config import Config
from rotator.core.customers.group import with_same_customers
from rotator.core.keys.model import window_start
from rotator.core.ledger.model import Spending
from rotator.core.model.actions import Finding
from rotator.core.spending.usage import OTHERS, Allowance, Amount, name_of
from rotator.core.target import parse_customer_ref
from rotator.engine.storage.usage_reports import read_period
from rotator.engine.usage import spent_so_far
from rotator.services.account_keys import list_account_keys
from rotator.services.clock import current_time
from rotator.services.connection import Caller, open_runtime
from rotator.services.selection import refuse_unknown
from rotator.wiring import Services

Grouping = Literal["target", "customer", "group"]


class NoSpendReportError(Exception):
    """No figures are stored for the requested week or month."""


@dataclass(frozen=True, slots=True)
class SpendRequest:
    """The scope and the period of a spend report. The default period is the current month.

    Attributes:
        names: the targets and groups to include. If empty, all are included.
        grouping: what each row stands for.
        last_week: whether to report the last complete week.
        month: the month to report, such as ``2026-11``.
        min_limit_percent: if set, only rows that have spent this much of their limit are included.
    """

    names: Collection[str] = ()
    grouping: Grouping = "target"
    last_week: bool = False
    month: str | None = None
    min_limit_percent: int | None = None


@dataclass(frozen=True, slots=True)
class Row:
    """What one target, customer or group spent.

    Attributes:
        name: of the target or group. A customer's is that of the first target.
        spent: in the whole period.
        today: and of that today; None if the period is over.
        week: and since Monday, which may be longer than the month.
        allowance: what its customer may see of its limit; None if it has none, or the period is over.
            Of several, the one of which most is spent.
        at_least: whether it may have been more: a key was gone before all that it spent was seen.
        counted_for: the target for which its key counts, if it shares that one's; else None.
    """

    name: str
    spent: Amount
    today: float | None = None
    week: float | None = None
    allowance: Allowance | None = None
    at_least: bool = False
    counted_for: str | None = None

    @property
    def share(self) -> float | None:
        return self.allowance.share if self.allowance is not None else None

    def __add__(self, other: Row) -> Row:
        limits = [each for each in (self.allowance, other.allowance) if each is not None]
        return replace(
            self,
            spent=self.spent + other.spent,
            today=None if self.today is None else self.today + (other.today or 0.0),
            week=None if self.week is None else self.week + (other.week or 0.0),
            allowance=max(limits, key=lambda x: (x.share or 0.0, x.limit), default=None),
            at_least=self.at_least or other.at_least,
            counted_for=None,
        )


@dataclass(frozen=True, slots=True)
class Report:
    """What was spent in one week or month.

    Attributes:
        period: its name, such as ``2026-12`` or ``2026-W51``.
        began: its first instant.
        ended: the first instant after it; None if it is not over.
        missing: by name, why a target is not among them.
        others: what the account's other keys spent.
    """

    period: str
    began: datetime
    ended: datetime | None
    rows: list[Row] = field(default_factory=list)
    missing: Mapping[str, Finding] = field(default_factory=dict)
    others: Amount = field(default_factory=Amount)


def query_spend(config: Config, request: SpendRequest, caller: Caller) -> Report:
    """Return the spending in the requested period, the highest first. Changes nothing.

    Raises:
        NoSpendReportError: the period is not the current month, and no figures are stored for it.
        InvalidRequestError: a name has no spending, and the configuration does not know it.
    """
    now = current_time()
    period = name_of("weekly", now - timedelta(days=7)) if request.last_week else request.month
    by_customer = request.grouping == "customer"
    primary_groups = with_same_customers(config.groups) if by_customer else {}

    def row_name(target: str) -> str:
        """Return the target's name or, when grouping by customer, that of its primary target."""
        if (customer := parse_customer_ref(target)) is None:
            return primary_groups.get(target, target)  # An operator may name a whole group.
        return str(replace(customer, group=primary_groups.get(customer.group, customer.group)))

    requested = {row_name(name) for name in request.names}

    def is_requested(target: str) -> bool:
        name = row_name(target)
        is_named = not requested or name in requested or _group(name) in requested
        return is_named and (not by_customer or parse_customer_ref(target) is not None)

    with open_runtime(config, "spend", caller) as runtime:
        if period is None or period == name_of("monthly", now):
            report = _so_far(runtime, now, is_requested, caller.warn)
        else:
            report = _over(runtime, period, is_requested)
    rows = _added_up(replace(row, name=row_name(row.name)) for row in report.rows)
    reported = {row.name for row in rows} | {row_name(name) for name in report.missing}
    if unreported := requested - reported - {_group(name) for name in reported}:
        refuse_unknown(config, unreported - {group.name for group in config.groups})
        caller.warn(f"spent nothing, or does not exist: {', '.join(sorted(unreported))}")
    return replace(report, rows=_arrange_rows(rows, request))


def _arrange_rows(rows: list[Row], request: SpendRequest) -> list[Row]:
    """Filter the rows by their share of the limit, merge them by group if requested, and sort them."""
    if (percent := request.min_limit_percent) is not None:
        rows = [row for row in rows if row.share is not None and 100 * row.share >= percent]
    if request.grouping == "group":
        rows = _added_up(
            row
            if _group(row.name) == row.name
            else replace(row, name=_group(row.name), allowance=None, counted_for=None)
            for row in rows
        )
    return sorted(rows, key=lambda row: (-row.spent.credits, -row.spent.byok, row.name))


def _so_far(
    services: Services, now: datetime, asked: Callable[[str], bool], warn: Callable[[str], None]
) -> Report:
    """Add up what the keys of targets spent in the current month."""
    keys = {key.hash: key for key, _ in list_account_keys(services.issuer, warn)}
    context, targets = services.with_members(services.context())
    books, missing = spent_so_far(
        context,
        targets,
        keys,
        now,
        threads=services.config.daemon.workers,
        asked=asked,
    )
    began = window_start("monthly", now)
    at_least = books.at_least(began)
    rows = [
        Row(
            name,
            _month(each),
            each.credits.daily or 0.0,
            each.credits.weekly or 0.0,
            books.allowances.get(name),
            name in at_least,
            books.sharing.get(name),
        )
        for name, each in books.targets.items()
        if name != OTHERS
    ]
    others = _month(books.of(OTHERS))
    return Report(name_of("monthly", now), began, None, rows, missing, others)


def _month(spending: Spending) -> Amount:
    return Amount(spending.credits.monthly or 0.0, spending.byok.monthly or 0.0)


def _over(services: Services, name: str, asked: Callable[[str], bool]) -> Report:
    """Read what was written down when a week or month was over."""
    found = read_period(services.ledgers, name)
    if found is None:
        raise NoSpendReportError(
            f"there are no figures for {name}: rotator did not run when it ended, or it is not over"
        )
    rows = [
        Row(target, amount, at_least=target in found.at_least)
        for target, amount in found.targets.items()
        if asked(target)
    ]
    return Report(name, found.began, found.ended, rows, others=found.others)


def _group(target: str) -> str:
    """Return the group of a target, which is the target itself if it has none."""
    return customer.group if (customer := parse_customer_ref(target)) else target


def _added_up(rows: Iterable[Row]) -> list[Row]:
    """Return one row for each name."""
    found: dict[str, Row] = {}
    for row in rows:
        found[row.name] = found[row.name] + row if row.name in found else row
    return list(found.values())
