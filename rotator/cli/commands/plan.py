"""``rotator plan``: show the next action for each target, or a forecast of rotations."""

from __future__ import annotations

from datetime import datetime, timedelta

import click

from rotator.cli import exit_codes
from rotator.cli.app import Session
from rotator.cli.common.options import duration, json_option
from rotator.cli.common.session import pass_session, terminal_caller
from rotator.cli.common.status_format import (
    STATE_STYLES,
    all_option,
    overview_document,
    print_global_warnings,
    print_groups,
    print_last_run,
    print_notes,
    print_state_counts,
    report_row_errors,
    status_exit_code,
    visible_rows,
)
from rotator.cli.common.target_format import plan_document
from rotator.cli.output import document, say, table
from rotator.core.formatting import in_future, limited, local, pluralize
from rotator.core.model.actions import Rotate
from rotator.core.reasons import Reason
from rotator.core.rules.drain import Stage
from rotator.services.rotation_forecast import CHANGES, RotationForecast, forecast_rotations
from rotator.services.status_query import Row, StatusRequest, query_status


@click.command()
@click.option(
    "--horizon",
    type=duration,
    metavar="DURATION",
    help="Show instead how many keys are replaced on each day, such as 30d.",
)
@json_option
@all_option
@pass_session
def plan(session: Session, *, horizon: timedelta | None, as_json: bool, everything: bool) -> int:
    """Show what rotator does next for each target, when, and why. Changes nothing.

    Asks the same planner as the daemon. It reads secrets only of targets that rotator has not seen
    yet, to find out what it will do with them. docs/reasons.md explains the codes in brackets.
    The exit codes are those of `rotator status`.

    \b
    Examples:
      rotator plan
      rotator plan --horizon 30d         does it fit into the account's changes a day?
      rotator plan --json | jq '.targets[] | select(.change != null)'
    """
    if horizon is not None and as_json:
        raise click.UsageError("use --horizon or --json, not both")
    config = session.config(forgiving=True)
    if horizon is not None:
        forecast = forecast_rotations(config, horizon, terminal_caller())
        _print_forecast(forecast, config.openrouter.writes_per_day)
        return exit_codes.DONE
    seen = query_status(
        config, StatusRequest(all_customers=everything, preview=True), terminal_caller()
    )
    if as_json:
        document(
            overview_document(
                seen, lambda row: plan_document(row.seen, row.plan, row.error, row.next_has)
            )
        )
    else:
        print_global_warnings(seen)
        if seen.rows or not seen.groups:
            _plan_table(seen.rows, seen.now, everything=everything)
        print_groups(seen.groups)
        print_last_run(config, seen)
        report_row_errors(seen.rows)
    return status_exit_code(seen)


def _print_forecast(forecast: RotationForecast, writes_per_day: int) -> None:
    """Print a line for each day with rotations, and how many days exceed the write quota."""
    lines = [
        [f"{day:%a %Y-%m-%d}", str(count), str(count * CHANGES)]
        for day, count in forecast.rotations_by_day.items()
    ]
    table(("DAY", "ROTATIONS", "CHANGES"), lines, numbers=(1, 2))
    say()
    total = pluralize(sum(forecast.rotations_by_day.values()), "rotation")
    say(f"{total}; {writes_per_day} changes a day (openrouter.writes_per_day)")
    if forecast.days_over_quota:
        days = pluralize(len(forecast.days_over_quota), "day")
        say(
            f"{days} with more than that allows: some keys are replaced later. "
            "Replace them less often, or spread them with `jitter`."
        )


def _plan_table(found: list[Row], now: datetime, *, everything: bool) -> None:
    lines = []
    shown = visible_rows(found, everything=everything)
    for row in shown:
        if row.error is not None:
            lines.append([str(row.state), row.target.name, "-", "-"])
            continue
        acts = row.plan.change or row.plan.needs or row.plan.reason in _AT_ONCE
        when = "now" if acts else in_future(row.plan.wake_at, now)
        lines.append([str(row.state), row.target.name, when, what_of(row)])
    table(("STATE", "TARGET", "WHEN", "WHAT"), lines, styles=STATE_STYLES)
    print_notes(found, now, everything=everything)
    print_state_counts(found, shown)


def what_of(row: Row) -> str:
    """Say in a few words what happens to a target next, with the reason's code."""
    chosen, seen = row.plan, row.seen
    if isinstance(chosen.change, Rotate) and chosen.reason is Reason.FIRST_KEY:
        new = chosen.change.new
        most = "NO spending limit"
        if new.limit is not None:
            most = f"limit {limited(new.limit, new.limit_reset)}"
        return f"make a key, {most} ({chosen.reason})"
    if chosen.change is not None:
        return f"{chosen.change.to_do} ({chosen.reason})"
    if chosen.needs:
        return f"look closer ({chosen.reason})"
    if chosen.reason in _AT_ONCE:
        return f"{_AT_ONCE[chosen.reason]} ({chosen.reason})"
    if chosen.wake_at is not None and seen.next_due is not None and seen.next_due <= chosen.wake_at:
        until_then = "; keep the key until then" if row.is_new else ""
        at = local(seen.next_due, seen.target.policy.timezone)
        early = ", early to spread rotations" if seen.is_due_early else ""
        return f"rotate at {at} ({seen.due_why}){early}{until_then}"
    if chosen.wake_at is None:
        stop = next((each for each in chosen.findings if each.attention), None)
        why = next((each.reason for each in chosen.findings), chosen.reason)
        return f"leave it alone ({stop.reason})" if stop else f"nothing ({why})"
    coming = [
        (each.place.until, each.place.stage)
        for each in seen.retiring
        if each.place.until is not None and each.place.stage in _NEXT
    ]
    if not coming:
        ends = any(each.reason is Reason.TEMPORARY for each in chosen.findings)
        return f"let access end ({Reason.TEMPORARY})" if ends else f"look ({chosen.reason})"
    _, stage = min(coming)
    return f"{_NEXT[stage]} ({stage})"


_NEXT = {
    Stage.GRACE: "check if the old key is used",
    Stage.DRAIN: "check if the old key is used",
    Stage.BLOCKED: "check if the old key is used",
    Stage.QUARANTINE: "delete the old key",
}

_AT_ONCE = {
    Reason.FIRST_SEEN: "read the secret for the first time",
    Reason.CHANGED_NOT_READ: "read the changed secret",
    Reason.LEFT_UNREAD: "read the changed secret",
    Reason.SECRET_DELETED: "look at the deleted secret",
}
