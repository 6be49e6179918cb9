"""``spend``: what targets spent, across all generations of their keys."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import click

from rotator.cli import exit_codes
from rotator.cli.app import Session
from rotator.cli.common.options import csv_option, json_option, over_option
from rotator.cli.common.session import pass_session, terminal_caller
from rotator.cli.output import csv_rows, document, explain, say, table, warn
from rotator.core.formatting import few, moment, money, pluralize
from rotator.core.model.actions import Finding
from rotator.core.reasons import State
from rotator.services.spend import (
    Grouping,
    NoSpendReportError,
    Report,
    Row,
    SpendRequest,
    query_spend,
)

_NAMED = 3
_MONTH = re.compile(r"\d{4}-(0[1-9]|1[0-2])")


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
    by: Grouping,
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

    request = SpendRequest(names, by, last_week=last_week, month=month, min_limit_percent=over)
    try:
        report = query_spend(session.config(forgiving=True), request, terminal_caller())
    except NoSpendReportError as error:
        warn(str(error))
        return exit_codes.FAILURE
    if as_json:
        document(_document(report))
    elif as_csv:
        head = ("period", "name", "spent", "byok", "today", "this_week", "limit", "share", "cents")
        csv_rows(head, ([report.period, *_cells(row)] for row in report.rows))
    else:
        _print(report, by, whole=not names)
    if not as_json:
        _explain(report, whole=as_csv and not names)
    _warn_of(report.missing)
    states = (each.state or State.UNREACHABLE for each in report.missing.values())
    return exit_codes.exit_code(states)


def _warn_of(missing: Mapping[str, Finding]) -> None:
    for name, finding in sorted(missing.items())[:_NAMED]:
        warn(f"the sum lacks {name}: {finding.sentence}")
    if len(missing) > _NAMED:
        warn(f"and {len(missing) - _NAMED} more: `rotator spend --json` has all")


def _explain(report: Report, *, whole: bool) -> None:
    """Tell a person why the rows may be less than OpenRouter's own sum."""
    if whole and report.others.credits:
        others = money(report.others.credits)
        explain(f"Not in the table: other keys of the account spent {others}.")
    if unsure := [each.name for each in report.rows if each.at_least]:
        told = "may have spent more: a key was deleted before all that it had spent was seen"
        explain(f"{few(unsure)} {told}.")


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


def _document(report: Report) -> dict[str, Any]:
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
            for row in report.rows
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


def _print(report: Report, by: Grouping, *, whole: bool) -> None:
    rows = report.rows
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
    say(f"{report.period}: {pluralize(len(rows), by)} spent {total}{so_far}.")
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
