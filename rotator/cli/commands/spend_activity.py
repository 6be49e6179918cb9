"""``rotator spend --by day`` and ``--by model``: report the last 30 completed days."""

import sys
from collections.abc import Sequence
from datetime import UTC, datetime, time, timedelta
from typing import Any

import click

from rotator.cli import exit_codes
from rotator.cli.app import CliSession
from rotator.cli.common.session import resolve_names, terminal_caller
from rotator.cli.output import (
    echo,
    is_terminal,
    print_csv,
    print_json,
    print_table,
    terminal_width,
    warn,
)
from rotator.core.formatting import format_money, format_timestamp, pluralize
from rotator.core.spending.activity import (
    ActivityCounts,
    ActivityReport,
    format_cents,
    format_day,
    sum_counts,
)
from rotator.core.spending.usage import REPORT_DECIMALS, SpendAmount
from rotator.errors import ServiceError
from rotator.services.account.activity import UnusableLedgerError, query_activity
from rotator.structs import Frozen

_MIN_BAR_COLUMNS = 8
_MAX_BAR_COLUMNS = 40
_EIGHTHS = " ▏▎▍▌▋▊▉"


class _Line(Frozen):
    """The spending on one day or one model."""

    name: str
    spent: SpendAmount
    totals: ActivityCounts
    is_lower_bound: bool

    @property
    def counts(self) -> ActivityCounts:
        """The requests and tokens, with None for a lower bound of zero."""
        return ActivityCounts() if self.is_lower_bound and not any(self.totals) else self.totals

    @property
    def amounts(self) -> tuple[float | None, ...]:
        """The credits and the BYOK spending. A lower bound of zero is unknown, so it is None."""
        return tuple(
            None if self.is_lower_bound and not amount else round(amount, REPORT_DECIMALS)
            for amount in (self.spent.credits, self.spent.byok)
        )


def report_activity(
    session: CliSession, names: Sequence[str], by: str, *, as_csv: bool, as_json: bool
) -> int:
    """Print the spending by "day" or by "model", and return the exit code."""
    if len(names) > 1:
        raise click.UsageError(
            f"--by {by} takes the name of one target, customer or key, or no name"
        )
    config = session.load_config(lenient=True)
    targets = resolve_names(config, names)
    try:
        subject, report = query_activity(config, targets, terminal_caller())
    except UnusableLedgerError as error:
        warn(str(error))
        return exit_codes.ATTENTION
    except ServiceError as error:
        if error.advice or error.service != "openrouter":
            raise
        warn(f"{error}: try again later, or see https://openrouter.ai/activity")
        return exit_codes.FAILURE
    if as_json:
        print_json(_report_to_json(report, by))
    elif as_csv:
        _print_report_csv(report, by)
    else:
        _print_report(report, by, subject)
    return exit_codes.DONE


def _list_lines(report: ActivityReport, by: str) -> list[_Line]:
    rows = report.rows
    incomplete = report.incomplete_days
    if by == "day":
        return [
            _Line(
                str(day),
                spent,
                sum_counts(row for row in rows if row.day == day),
                day in incomplete,
            )
            for day, spent in report.sum_by_day().items()
        ]
    return [
        _Line(name, spent, sum_counts(row for row in rows if row.model == name), bool(incomplete))
        for name, spent in report.sum_by_model().items()
    ]


def _report_to_json(report: ActivityReport, by: str) -> dict[str, Any]:
    """Return the document that ``spend --by day --json`` and ``spend --by model --json`` print.

    Fields of spend --by day:
        activity: a row for each `day`, oldest first. With `--by model`, each row has a `model`
            instead, and the most expensive model is first
        spent, byok, at_least: with `at_least`, the amounts are lower bounds, or null if unknown
        requests, prompt_tokens, completion_tokens: including BYOK, or null if unknown
        incomplete_days: the days that [may lack some spending](spending.md#see-spending-by-day-and-model)
    """
    start = datetime.combine(report.days[0], time(), UTC)
    return {
        "from": format_timestamp(start),
        "to": format_timestamp(start + timedelta(days=len(report.days))),
        "activity": [
            {
                by: line.name,
                "spent": line.amounts[0],
                "byok": line.amounts[1],
                "at_least": line.is_lower_bound,
                **line.counts._asdict(),
            }
            for line in _list_lines(report, by)
        ],
        "incomplete_days": [day.isoformat() for day in sorted(report.incomplete_days)],
    }


def _print_report_csv(report: ActivityReport, by: str) -> None:
    """Print one row for each day or model. An unknown amount is an empty cell."""
    rows = []
    for line in _list_lines(report, by):
        spent, byok = line.amounts
        cents = None if spent is None else round(100 * spent)
        rows.append((line.name, spent, byok, cents, str(line.is_lower_bound).lower(), *line.counts))
    print_csv((by, "spent", "byok", "cents", "at_least", *ActivityCounts._fields), rows)
    for caveat in _list_caveats(report):
        warn(caveat)


def _print_report(report: ActivityReport, by: str, subject: str) -> None:
    """Print the table, the total of `subject`, and what is incomplete."""
    period = f"{format_day(report.days[0])} to {format_day(report.days[-1])} (UTC)"
    total = report.total
    if report.rows or (report.gap_days and by == "day"):
        _print_lines(_list_lines(report, by), by)
        echo()
    if report.rows:
        at_least = "at least " if report.incomplete_days else ""
        byok = f", and {format_money(total.byok)} through BYOK" if total.byok else ""
        echo(
            f"{period}: {subject} spent {at_least}{format_money(total.credits)}{byok}. "
            "For today's spending, run `rotator spend`."
        )
    elif report.gap_days:
        echo(f"{period}: the spending of {subject} is unknown.")
    else:
        echo(f"{period}: OpenRouter reports no activity for {subject}.")
        echo("For today's spending, run `rotator spend`.")
    for caveat in _list_caveats(report):
        echo(caveat)


def _list_caveats(report: ActivityReport) -> list[str]:
    caveats = []
    if count := len(report.gap_days):
        caveats.append(
            f"{pluralize(count, 'day')} {'is' if count == 1 else 'are'} incomplete, because "
            "OpenRouter does not report the activity of a deleted key. The weekly and monthly "
            "totals of `rotator spend` include deleted keys."
        )
    if report.is_settling:
        caveats.append(f"{format_day(report.days[-1])} is incomplete until 00:30 UTC.")
    return caveats


def _print_lines(lines: Sequence[_Line], by: str) -> None:
    """Print the table. On a terminal, bars of the credits take the columns that are left."""
    header = [by.upper(), "SPENT"]
    if any(line.spent.byok for line in lines):
        header.append("BYOK")
    rows = [
        [line.name, *(_format_amount(amount, line) for amount in line.amounts)][: len(header)]
        for line in lines
    ]
    header += ["REQUESTS", "TOKENS IN", "TOKENS OUT"]
    for row, line in zip(rows, lines, strict=True):
        row.extend("unknown" if count is None else f"{count:,}" for count in line.counts)
    amount_columns = range(1, len(header))
    used_columns = sum(max(map(len, cells)) + 2 for cells in zip(header, *rows, strict=True))
    bar_columns = min(_MAX_BAR_COLUMNS, terminal_width() - used_columns - 1)
    highest = max(line.spent.credits for line in lines)
    if is_terminal() and bar_columns >= _MIN_BAR_COLUMNS and highest > 0:
        header.append("")
        for row, line in zip(rows, lines, strict=True):
            row.append(_draw_bar(bar_columns * max(0.0, line.spent.credits) / highest))
    print_table(header, rows, flexible_column=0, right_aligned=amount_columns)


def _format_amount(amount: float | None, line: _Line) -> str:
    if amount is None:
        return "unknown"
    return f"at least {format_cents(amount)}" if line.is_lower_bound else format_cents(amount)


def _draw_bar(columns: float) -> str:
    if not sys.stdout.encoding.lower().startswith("utf"):
        return "#" * round(columns)
    whole, eighths = divmod(round(8 * columns), 8)
    return ("█" * whole + _EIGHTHS[eighths]).rstrip()
