"""``rotator plan``: show the next action for each target, or a forecast of rotations."""

from __future__ import annotations

from datetime import datetime, timedelta

import click

from rotator.cli import exit_codes
from rotator.cli.app import CliSession
from rotator.cli.common.options import json_option, parse_duration_option
from rotator.cli.common.session import pass_session, terminal_caller
from rotator.cli.common.status_format import (
    STATE_STYLES,
    all_option,
    print_global_warnings,
    print_groups,
    print_last_run,
    print_notes,
    print_state_counts,
    report_row_errors,
    status_exit_code,
    status_report_to_json,
    visible_rows,
)
from rotator.cli.common.target_format import plan_to_json
from rotator.cli.output import echo, print_json, print_table
from rotator.core.formatting import format_limit, format_local_time, format_time_until, pluralize
from rotator.core.model.actions import RotateKey
from rotator.core.reasons import Reason
from rotator.core.rules.drain import RetirementStage
from rotator.services.rotation_forecast import (
    WRITES_PER_ROTATION,
    RotationForecast,
    forecast_rotations,
)
from rotator.services.status_query import StatusRequest, StatusRow, query_status


@click.command()
@click.option(
    "--horizon",
    type=parse_duration_option,
    metavar="DURATION",
    help="Show instead how many keys are replaced on each day, such as 30d.",
)
@json_option
@all_option
@pass_session
def plan(session: CliSession, *, horizon: timedelta | None, as_json: bool, everything: bool) -> int:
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
    config = session.load_config(lenient=True)
    if horizon is not None:
        forecast = forecast_rotations(config, horizon, terminal_caller())
        _print_forecast(forecast, config.openrouter.writes_per_day)
        return exit_codes.DONE
    seen = query_status(
        config, StatusRequest(all_customers=everything, preview=True), terminal_caller()
    )
    if as_json:
        print_json(
            status_report_to_json(
                seen, lambda row: plan_to_json(row.view, row.plan, row.error, row.next_attachments)
            )
        )
    else:
        print_global_warnings(seen)
        if seen.rows or not seen.groups:
            _print_plan_table(seen.rows, seen.now, show_all=everything)
        print_groups(seen.groups)
        print_last_run(config, seen)
        report_row_errors(seen.rows)
    return status_exit_code(seen)


def _print_forecast(forecast: RotationForecast, writes_per_day: int) -> None:
    """Print a line for each day with rotations, and how many days exceed the write quota."""
    lines = [
        [f"{day:%a %Y-%m-%d}", str(count), str(count * WRITES_PER_ROTATION)]
        for day, count in forecast.rotations_by_day.items()
    ]
    print_table(("DAY", "ROTATIONS", "CHANGES"), lines, right_aligned=(1, 2))
    echo()
    total = pluralize(sum(forecast.rotations_by_day.values()), "rotation")
    echo(f"{total}; {writes_per_day} changes a day (openrouter.writes_per_day)")
    if forecast.days_over_quota:
        days = pluralize(len(forecast.days_over_quota), "day")
        echo(
            f"{days} with more than that allows: some keys are replaced later. "
            "Replace them less often, or spread them with `jitter`."
        )


def _print_plan_table(found: list[StatusRow], now: datetime, *, show_all: bool) -> None:
    lines = []
    shown = visible_rows(found, show_all=show_all)
    for row in shown:
        if row.error is not None:
            lines.append([str(row.state), row.target.name, "-", "-"])
            continue
        acts = row.plan.action or row.plan.needs or row.plan.reason in _IMMEDIATE_STEP_BY_REASON
        when = "now" if acts else format_time_until(row.plan.wake_at, now)
        lines.append([str(row.state), row.target.name, when, describe_next_step(row)])
    print_table(("STATE", "TARGET", "WHEN", "WHAT"), lines, styles=STATE_STYLES)
    print_notes(found, now, show_all=show_all)
    print_state_counts(found, shown)


def describe_next_step(row: StatusRow) -> str:
    """Say in a few words what happens to a target next, with the reason's code."""
    chosen, seen = row.plan, row.view
    if isinstance(chosen.action, RotateKey) and chosen.reason is Reason.FIRST_KEY:
        new = chosen.action.new_key
        most = "NO spending limit"
        if new.limit is not None:
            most = f"limit {format_limit(new.limit, new.limit_reset)}"
        return f"make a key, {most} ({chosen.reason})"
    if chosen.action is not None:
        return f"{chosen.action.pending_text} ({chosen.reason})"
    if chosen.needs:
        return f"look closer ({chosen.reason})"
    if chosen.reason in _IMMEDIATE_STEP_BY_REASON:
        return f"{_IMMEDIATE_STEP_BY_REASON[chosen.reason]} ({chosen.reason})"
    if chosen.wake_at is not None and seen.next_due is not None and seen.next_due <= chosen.wake_at:
        until_then = "; keep the key until then" if row.is_new else ""
        at = format_local_time(seen.next_due, seen.target.policy.timezone)
        early = ", early to spread rotations" if seen.is_due_early else ""
        return f"rotate at {at} ({seen.due_why}){early}{until_then}"
    if chosen.wake_at is None:
        stop = next((each for each in chosen.findings if each.attention), None)
        why = next((each.reason for each in chosen.findings), chosen.reason)
        return f"leave it alone ({stop.reason})" if stop else f"nothing ({why})"
    coming = [
        (each.progress.until, each.progress.stage)
        for each in seen.retiring
        if each.progress.until is not None and each.progress.stage in _NEXT_STEP_BY_STAGE
    ]
    if not coming:
        ends = any(each.reason is Reason.TEMPORARY for each in chosen.findings)
        return f"let access end ({Reason.TEMPORARY})" if ends else f"look ({chosen.reason})"
    _, stage = min(coming)
    return f"{_NEXT_STEP_BY_STAGE[stage]} ({stage})"


_NEXT_STEP_BY_STAGE = {
    RetirementStage.GRACE: "check if the old key is used",
    RetirementStage.DRAIN: "check if the old key is used",
    RetirementStage.BLOCKED: "check if the old key is used",
    RetirementStage.QUARANTINE: "delete the old key",
}

_IMMEDIATE_STEP_BY_REASON = {
    Reason.FIRST_SEEN: "read the secret for the first time",
    Reason.CHANGED_NOT_READ: "read the changed secret",
    Reason.LEFT_UNREAD: "read the changed secret",
    Reason.SECRET_DELETED: "look at the deleted secret",
}
