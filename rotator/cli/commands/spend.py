"""``spend``: what targets spent, across all generations of their keys."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any

import click

from rotator.adapters.clock import SystemClock
from rotator.cli import exit_codes
from rotator.cli.app import Session
from rotator.cli.common.options import csv_option, json_option, over_option
from rotator.cli.common.session import pass_session, services_for
from rotator.cli.output import counted, csv_rows, document, explain, say, table, warn
from rotator.core.customers.group import with_same_customers
from rotator.core.formatting import few, moment, money
from rotator.core.keys.model import window_start
from rotator.core.ledger.model import Spending
from rotator.core.model.actions import Finding
from rotator.core.reasons import State
from rotator.core.spending.usage import OTHERS, Allowance, Amount, name_of
from rotator.engine.storage.usage_reports import read_period
from rotator.engine.usage import spent_so_far
from rotator.services.account_keys import list_account_keys
from rotator.services.selection import refuse_unknown
from rotator.wiring import Services

_NAMED = 3
_MONTH = re.compile(r"\d{4}-(0[1-9]|1[0-2])")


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


@click.command()
@click.argument("names", nargs=-1, metavar="[NAME...]")
@click.option(
    "--by", type=click.Choice(["target", "customer", "group"]), default="target", help="Add up by."
)
@over_option
@click.option("--last-week", is_flag=True, help="The week that ended last (Monday to Sunday).")
@click.option("--month", metavar="YYYY-MM", help="A month.  [default: this month]")
@csv_option
@json_option
@pass_session
def spend(
    session: Session,
    *,
    names: tuple[str, ...],
    by: str,
    last_week: bool,
    month: str | None,
    over: int | None,
    as_csv: bool,
    as_json: bool,
) -> int:
    """Show what each target spent, with all the keys that it ever had, deleted ones too.

    NAME is a target or a group. For one target with a limit, the last line says how much of it is
    spent. Weeks and months that are over can be asked for if rotator ran when they ended; their
    figures never change. Money is in US dollars, and days begin at midnight UTC. Earlier days, and
    models, are only at https://openrouter.ai/activity.

    Exit code: 0 the sum is complete; otherwise a message names the targets that it lacks: 1 Vault did
    not show a target's ledger, 3 a ledger is damaged, or a newer rotator wrote it.

    \b
    Examples:
      rotator spend
      rotator spend customers/acme --json    what a customer may see
      rotator spend customers --over 80      who will soon need more
      rotator spend customers --last-week
      rotator spend --month 2026-11 --by customer --csv > november.csv
    """
    if (as_csv and as_json) or (last_week and month):
        raise click.UsageError("use --csv or --json, and --last-week or --month, not both")
    if month is not None and not _MONTH.fullmatch(month):
        raise click.BadParameter("must be a month such as 2026-11", param_hint="--month")

    now = SystemClock().now()
    period = name_of("weekly", now - timedelta(days=7)) if last_week else month
    config = session.config(forgiving=True)
    first = with_same_customers(config.groups) if by == "customer" else {}

    def whose(name: str) -> str:
        """Return a target's name, or that of the customer's first target."""
        group, slash, customer = name.partition("/")
        return f"{first.get(group, group)}{slash}{customer}"

    wanted = {whose(name) for name in names}

    def asked(name: str) -> bool:
        is_named = not names or not wanted.isdisjoint((whose(name), _group(whose(name))))
        return is_named and (by != "customer" or "/" in name)

    with services_for(config, "spend") as services:
        if period is None or period == name_of("monthly", now):
            report = _so_far(services, now, asked)
        else:
            report = _over(services, period, asked)
    rows = _added_up(replace(row, name=whose(row.name)) for row in report.rows)
    found = {row.name for row in rows} | {whose(name) for name in report.missing}
    if unknown := wanted - found - {_group(name) for name in found}:
        refuse_unknown(config, unknown - {each.name for each in config.groups})
        warn(f"spent nothing, or does not exist: {', '.join(sorted(unknown))}")
    if over is not None:
        rows = [each for each in rows if each.share is not None and 100 * each.share >= over]
    if by == "group":
        rows = _added_up(
            row
            if _group(row.name) == row.name
            else replace(row, name=_group(row.name), allowance=None, counted_for=None)
            for row in rows
        )
    rows.sort(key=lambda row: (-row.spent.credits, -row.spent.byok, row.name))
    if as_json:
        document(_document(report, rows))
    elif as_csv:
        head = ("period", "name", "spent", "byok", "today", "this_week", "limit", "share", "cents")
        csv_rows(head, ([report.period, *_cells(row)] for row in rows))
    else:
        _print(report, rows, by, whole=not names)
    if not as_json:
        _explain(report, rows, whole=as_csv and not names)
    _warn_of(report.missing)
    states = (each.state or State.UNREACHABLE for each in report.missing.values())
    return exit_codes.exit_code(states)


def _warn_of(missing: Mapping[str, Finding]) -> None:
    for name, finding in sorted(missing.items())[:_NAMED]:
        warn(f"the sum lacks {name}: {finding.sentence}")
    if len(missing) > _NAMED:
        warn(f"and {len(missing) - _NAMED} more: `rotator spend --json` has all")


def _explain(report: Report, rows: Iterable[Row], *, whole: bool) -> None:
    """Tell a person why the rows may be less than OpenRouter's own sum."""
    if whole and report.others.credits:
        others = money(report.others.credits)
        explain(f"Not in the table: other keys of the account spent {others}.")
    if unsure := [each.name for each in rows if each.at_least]:
        told = "may have spent more: a key was deleted before all that it had spent was seen"
        explain(f"{few(unsure)} {told}.")


def _so_far(services: Services, now: datetime, asked: Callable[[str], bool]) -> Report:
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
        warn(
            f"there are no figures for {name}: rotator did not run when it ended, or it is not over"
        )
        click.get_current_context().exit(1)
    rows = [
        Row(target, amount, at_least=target in found.at_least)
        for target, amount in found.targets.items()
        if asked(target)
    ]
    return Report(name, found.began, found.ended, rows, others=found.others)


def _group(target: str) -> str:
    """Return the group of a target, which is the target itself if it has none."""
    return target.partition("/")[0]


def _added_up(rows: Iterable[Row]) -> list[Row]:
    """Return one row for each name."""
    found: dict[str, Row] = {}
    for row in rows:
        found[row.name] = found[row.name] + row if row.name in found else row
    return list(found.values())


def _fields(row: Row) -> dict[str, Any]:
    return {
        "name": row.name,
        "spent": round(row.spent.credits, 6),
        "byok": round(row.spent.byok, 6),
        "today": None if row.today is None else round(row.today, 6),
        "this_week": None if row.week is None else round(row.week, 6),
    }


def _cells(row: Row) -> tuple[object, ...]:
    limit, cents = row.allowance and row.allowance.limit, round(100 * row.spent.credits)
    return *_fields(row).values(), limit, row.share, cents


def _document(report: Report, rows: Iterable[Row]) -> dict[str, Any]:
    """Return what ``--json`` has.

    Fields of spend:
        spent, byok: in the whole `period`, with OpenRouter's credits and with your own provider
            keys
        to, today, this_week: when the period is over, `to` is its end, and the other two are null.
            A week is called `2026-W51`
        allowance: what you can [show a customer](spending.md#show-your-customers-what-they-spent).
            Null without a limit, for a group, and for a period that is over. Of two keys, the
            fuller one's
        at_least: true if somebody deleted a key of the target before rotator saw all that it spent
        counted_for: the target that has the spending of a shared key
        other_keys: what the account's other keys spent
        missing: targets that are not in the sum, because their ledgers cannot be read
    """
    return {
        "period": report.period,
        "from": moment(report.began),
        "to": moment(report.ended),
        "spending": [
            {
                **_fields(row),
                "allowance": row.allowance.to_json() if row.allowance else None,
                "at_least": row.at_least,
                "counted_for": row.counted_for,
            }
            for row in rows
        ],
        "other_keys": {
            "spent": round(report.others.credits, 6),
            "byok": round(report.others.byok, 6),
        },
        "missing": [
            {"name": name, "reason": str(each.reason), "detail": each.sentence}
            for name, each in sorted(report.missing.items())
        ],
    }


def _print(report: Report, rows: Sequence[Row], by: str, *, whole: bool) -> None:
    own = any(row.spent.byok for row in rows)
    head = [by.upper()]
    head += ["SPENT"] if report.ended is not None else ["TODAY", "THIS WEEK", "THIS MONTH"]
    head += ["OWN PROVIDER KEYS"] * own
    limited = any(row.share is not None for row in rows)
    head += ["OF LIMIT"] * limited
    lines = []
    for row in rows:
        spent = [money(row.today), money(row.week)] if report.ended is None else []
        spent += [money(row.spent.credits), *[money(row.spent.byok)] * own]
        spent += ["-" if row.share is None else f"{row.share:.0%}"] * limited
        lines.append([row.name, *spent])
    if lines:
        table(head, lines, flexible=0, numbers=range(1, len(head)))
        say()
    at_least = "at least " if any(row.at_least for row in rows) else ""
    total = at_least + money(sum(row.spent.credits for row in rows))
    so_far = " so far" if report.ended is None else ""
    say(f"{report.period}: {counted(len(rows), by)} spent {total}{so_far}.")
    if whole and report.others.credits:
        say(
            f"Other keys of the account spent {money(report.others.credits)}. `rotator keys` lists them."
        )
    sharing: dict[str, list[str]] = {}
    for row in sorted(rows, key=lambda each: each.name):
        if row.counted_for is not None:
            sharing.setdefault(row.counted_for, []).append(row.name)
    for owner, names in sharing.items():
        use = "uses" if len(names) == 1 else "use"
        say(
            f"{' and '.join(names) if len(names) < 3 else few(names)} {use} the key of {owner}, where it counts."
        )
    if len(rows) == 1 and (allowance := rows[0].allowance) is not None:
        of_limit = f"{money(allowance.spent)} of its limit of {money(allowance.limit)}"
        ends = allowance.until
        again = f", which resets on {ends.day} {ends:%B}" if ends is not None else ""
        say(f"It has spent {of_limit}{again}.")
