"""Adds up what targets, customers or groups spent in a week or a month, across all their keys."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Literal

from rotator.config import Config
from rotator.core.customers.group import first_related_groups
from rotator.core.keys.model import get_limit_period_start
from rotator.core.ledger.model import SpendingReading
from rotator.core.model.actions import Finding
from rotator.core.spending.usage import (
    UNMANAGED_KEYS_TARGET,
    Allowance,
    SpendAmount,
    format_period_name,
)
from rotator.core.target import parse_customer_ref
from rotator.engine.storage.usage_reports import read_period_usage
from rotator.engine.usage import collect_current_usage
from rotator.services.account_keys import fetch_keys_by_hash
from rotator.services.clock import current_time
from rotator.services.connection import Caller, open_runtime
from rotator.services.selection import config_entry_name, validate_target_names
from rotator.wiring import Runtime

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
class SpendRow:
    """What one target, customer or group spent.

    Attributes:
        name: of the target or group. A customer's is that of the first target.
        spent: in the whole period.
        today: and of that today; None if the period is over.
        this_week: and since Monday, which may be longer than the month.
        allowance: what its customer may see of its limit; None if it has none, or the period is over.
            Of several, the one of which most is spent.
        is_lower_bound: whether it may have been more: a key was gone before all that it spent was seen.
        key_owner: the target for which its key counts, if it shares that one's; else None.
    """

    name: str
    spent: SpendAmount
    today: float | None = None
    this_week: float | None = None
    allowance: Allowance | None = None
    is_lower_bound: bool = False
    key_owner: str | None = None

    @property
    def limit_share(self) -> float | None:
        return self.allowance.spent_fraction if self.allowance is not None else None

    def __add__(self, other: SpendRow) -> SpendRow:
        limits = [each for each in (self.allowance, other.allowance) if each is not None]
        return replace(
            self,
            spent=self.spent + other.spent,
            today=None if self.today is None else self.today + (other.today or 0.0),
            this_week=None if self.this_week is None else self.this_week + (other.this_week or 0.0),
            allowance=max(limits, key=lambda x: (x.spent_fraction or 0.0, x.limit), default=None),
            is_lower_bound=self.is_lower_bound or other.is_lower_bound,
            key_owner=None,
        )


@dataclass(frozen=True, slots=True)
class SpendReport:
    """What was spent in one week or month.

    Attributes:
        period: its name, such as ``2026-12`` or ``2026-W51``.
        start: its first instant.
        end: the first instant after it; None if it is not over.
        missing: by name, why a target is not among them.
        other_keys: what the account's other keys spent.
    """

    period: str
    start: datetime
    end: datetime | None
    rows: list[SpendRow] = field(default_factory=list)
    missing: Mapping[str, Finding] = field(default_factory=dict)
    other_keys: SpendAmount = field(default_factory=SpendAmount)


def query_spend(config: Config, request: SpendRequest, caller: Caller) -> SpendReport:
    """Return the spending in the requested period, the highest first. Changes nothing.

    Raises:
        NoSpendReportError: the period is not the current month, and no figures are stored for it.
        InvalidRequestError: a name has no spending, and the configuration does not know it.
    """
    now = current_time()
    period = (
        format_period_name("weekly", now - timedelta(days=7))
        if request.last_week
        else request.month
    )
    by_customer = request.grouping == "customer"
    primary_groups = first_related_groups(config.groups) if by_customer else {}

    def row_name(target: str) -> str:
        """Return the target's name or, when grouping by customer, that of its primary target."""
        if (customer := parse_customer_ref(target)) is None:
            return primary_groups.get(target, target)  # An operator may name a whole group.
        return str(replace(customer, group=primary_groups.get(customer.group, customer.group)))

    requested = {row_name(name) for name in request.names}

    def is_requested(target: str) -> bool:
        name = row_name(target)
        is_named = not requested or name in requested or config_entry_name(name) in requested
        return is_named and (not by_customer or parse_customer_ref(target) is not None)

    with open_runtime(config, "spend", caller) as runtime:
        if period is None or period == format_period_name("monthly", now):
            report = _compute_current_month(runtime, now, is_requested, caller.warn)
        else:
            report = _read_closed_period(runtime, period, is_requested)
    rows = _merge_rows_by_name(replace(row, name=row_name(row.name)) for row in report.rows)
    reported = {row.name for row in rows} | {row_name(name) for name in report.missing}
    if unreported := requested - reported - {config_entry_name(name) for name in reported}:
        validate_target_names(config, unreported - {group.name for group in config.groups})
        caller.warn(f"spent nothing, or does not exist: {', '.join(sorted(unreported))}")
    return replace(report, rows=_arrange_rows(rows, request))


def _arrange_rows(rows: list[SpendRow], request: SpendRequest) -> list[SpendRow]:
    """Filter the rows by their share of the limit, merge them by group if requested, and sort them."""
    if (percent := request.min_limit_percent) is not None:
        rows = [
            row for row in rows if row.limit_share is not None and 100 * row.limit_share >= percent
        ]
    if request.grouping == "group":
        rows = _merge_rows_by_name(
            row
            if config_entry_name(row.name) == row.name
            else replace(row, name=config_entry_name(row.name), allowance=None, key_owner=None)
            for row in rows
        )
    return sorted(rows, key=lambda row: (-row.spent.credits, -row.spent.byok, row.name))


def _compute_current_month(
    services: Runtime,
    now: datetime,
    is_requested: Callable[[str], bool],
    warn: Callable[[str], None],
) -> SpendReport:
    """Add up what the keys of targets spent in the current month."""
    keys = fetch_keys_by_hash(services.issuer, warn)
    context, targets = services.load_targets(services.context())
    books, missing = collect_current_usage(
        context,
        targets,
        keys,
        now,
        threads=services.config.daemon.workers,
        is_requested=is_requested,
    )
    began = get_limit_period_start("monthly", now)
    at_least = books.find_undercounted_targets(began)
    rows = [
        SpendRow(
            name,
            _monthly_amount(each),
            each.credits.daily or 0.0,
            each.credits.weekly or 0.0,
            books.allowances.get(name),
            name in at_least,
            books.attributed_to.get(name),
        )
        for name, each in books.targets.items()
        if name != UNMANAGED_KEYS_TARGET
    ]
    others = _monthly_amount(books.get_target_spending(UNMANAGED_KEYS_TARGET))
    return SpendReport(format_period_name("monthly", now), began, None, rows, missing, others)


def _monthly_amount(spending: SpendingReading) -> SpendAmount:
    return SpendAmount(spending.credits.monthly or 0.0, spending.byok.monthly or 0.0)


def _read_closed_period(
    services: Runtime, name: str, is_requested: Callable[[str], bool]
) -> SpendReport:
    """Read what was written down when a week or month was over."""
    found = read_period_usage(services.ledgers, name)
    if found is None:
        raise NoSpendReportError(
            f"there are no figures for {name}: rotator did not run when it ended, or it is not over"
        )
    rows = [
        SpendRow(target, amount, is_lower_bound=target in found.undercounted_targets)
        for target, amount in found.targets.items()
        if is_requested(target)
    ]
    return SpendReport(
        name, found.started_at, found.ended_at, rows, other_keys=found.unmanaged_keys
    )


def _merge_rows_by_name(rows: Iterable[SpendRow]) -> list[SpendRow]:
    """Return one row for each name."""
    found: dict[str, SpendRow] = {}
    for row in rows:
        found[row.name] = found[row.name] + row if row.name in found else row
    return list(found.values())
