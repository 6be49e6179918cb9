"""The output and the exit code that ``status`` and ``plan`` share."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from datetime import datetime
from typing import Any

import click

from rotator.cli import exit_codes
from rotator.cli.app import report_error
from rotator.cli.common.target_format import format_failure
from rotator.cli.output import echo, is_terminal
from rotator.config import Config
from rotator.core.formatting import format_names, format_time_until, pluralize
from rotator.core.reasons import SEVERITY_BY_STATE, Severity, TargetState
from rotator.core.target import AccessState
from rotator.errors import UnauthorizedError
from rotator.services.group_summary import GroupSummary
from rotator.services.status_query import StatusReport, StatusRow

_MAX_OK_ROWS = 20
_MAX_NOTES = 20
_SEVERITY_COLORS = {Severity.ERROR: "red", Severity.WARNING: "yellow"}
STATE_STYLES = {
    str(state): _SEVERITY_COLORS[tone]
    for state, tone in SEVERITY_BY_STATE.items()
    if tone in _SEVERITY_COLORS
}


all_option = click.option(
    "--all",
    "everything",
    is_flag=True,
    help="Show every line, also on a terminal, and a line for each customer.",
)


def status_exit_code(status: StatusReport) -> int:
    """Return the exit code. Failures that a rejected management key causes count as attention."""
    key_rejected = isinstance(status.openrouter_error, UnauthorizedError)
    states = (row.state for row in status.rows)
    failed = bool(status.openrouter_error) and not key_rejected
    code = exit_codes.from_states(states, key_rejected=key_rejected, failed=failed)
    if code != exit_codes.DONE:
        return code
    groups_are_healthy = all(group.is_healthy for group in status.groups)
    if status.is_credit_exhausted() or status.question is not None or not groups_are_healthy:
        return exit_codes.ATTENTION
    return exit_codes.USAGE if status.is_incomplete else exit_codes.DONE


def print_global_warnings(seen: StatusReport) -> None:
    """Say first what stops everything, and because of what nothing below may be true."""
    if seen.question is not None:
        echo(f"No key is changed until you answer this: {seen.question}.")
    if (
        isinstance(seen.openrouter_error, UnauthorizedError)
        and seen.openrouter_error.status is not None
    ):
        echo("OpenRouter refuses the management key. No key is changed until it accepts it again.")
        echo(str(seen.openrouter_error))
    elif seen.openrouter_error is not None:
        echo(f"OpenRouter could not be asked which keys work: {seen.openrouter_error}")
    if seen.credit is not None and (text := seen.credit.build_alerts().get("ended")):
        echo(f"{text}.")
    ends = seen.throttled_until()
    if ends is not None:
        echo(
            f"OpenRouter asked for a pause (HTTP 429). It ends {format_time_until(ends, seen.now)}."
        )
    notes = [
        each
        for each in (seen.quota_warning, seen.attachment_error, seen.missing_group_warning)
        if each is not None
    ]
    notes += [f"{name} {told}" for name, told in seen.spend_anomalies.items()]
    for note in notes:
        echo(f"{note}.")
    stops = seen.question or seen.openrouter_error is not None or seen.is_credit_exhausted()
    if stops or ends is not None or notes:
        echo()


def print_last_run(config: Config, seen: StatusReport) -> None:
    if seen.last_run is not None:
        echo(f"{config.instance} at {config.vault.address}: {seen.last_run[1]}")


def report_row_errors(found: Iterable[StatusRow]) -> None:
    """Tell each different cause once."""
    for error in {str(row.error): row.error for row in found if row.error is not None}.values():
        report_error(error)


def visible_rows(found: list[StatusRow], *, show_all: bool) -> list[StatusRow]:
    """Return the rows to print. On a terminal, that is not every target that is in order."""
    if show_all or not is_terminal():
        return found
    fine = [row for row in found if row.state is TargetState.OK]
    return [row for row in found if row.state is not TargetState.OK] + fine[:_MAX_OK_ROWS]


def print_state_counts(found: list[StatusRow], shown: list[StatusRow]) -> None:
    counts = Counter(row.state for row in found)
    told = ", ".join(f"{counts[state]} {state}" for state in TargetState if counts[state])
    left = len(found) - len(shown)
    more = f" ({left} not shown, see --all)" if left else ""
    echo()
    echo(f"{pluralize(len(found), 'target')}: {told}{more}" if found else "no targets")


def print_notes(found: list[StatusRow], now: datetime, *, show_all: bool) -> None:
    """Say what a person should see, once for all targets of which the same is true."""
    names: dict[str, tuple[str, ...]] = {}
    for row in found:
        seen = row.view
        told = [each.sentence for each in seen.displayed_findings]
        if seen.failure is not None:
            told.append(f"failing {format_failure(seen.failure, seen.consumer_impact, now)}")
        if row.next_attachments:
            told.append(
                f"the next key gets {', '.join(f'the {each}' for each in row.next_attachments)}"
            )
        for sentence in dict.fromkeys(told):
            names[sentence] = (*names.get(sentence, ()), row.target.name)
    notes = [f"{format_names(each)}: {sentence}" for sentence, each in names.items()]
    most = len(notes) if show_all or not is_terminal() else _MAX_NOTES
    if notes:
        echo()
    for note in notes[:most]:
        echo(note)
    if notes[most:]:
        echo(f"... and {len(notes) - most} more, see --all")


def print_groups(sums: Iterable[GroupSummary]) -> None:
    for each in sums:
        states = ", ".join(f"{each.counts[access]} {access}" for access in AccessState)
        echo(f"{each.name}: {states}")
        if each.pending_first_keys[0]:
            number, minutes = each.pending_first_keys
            echo(f"{each.name}: {pluralize(number, 'first key')} to come, in about {minutes} min")
        if each.without_key:
            first = f"`rotator status {each.name}/{each.without_key[0]}` says why"
            echo(f"{each.name}: no working key: {format_names(each.without_key, 5)} ({first})")
        if each.served_by:
            echo(
                f"{each.name}: served by another group: {format_names([*each.served_by.values()], 5)}"
            )
        for note in (*each.notes, *each.warnings):
            echo(f"{each.name}: {note}")


def group_to_json(each: GroupSummary) -> dict[str, Any]:
    return {
        "name": each.name,
        "members": each.counts.total(),
        **{str(access): each.counts[access] for access in AccessState},
        "coming": each.pending_first_keys[0],
        "without_key": list(each.without_key),
        "notes": [*each.notes, *each.warnings],
    }


def status_report_to_json(
    seen: StatusReport, row_to_json: Callable[[StatusRow], dict[str, Any]]
) -> dict[str, Any]:
    """Return what ``--json`` has.

    Fields of status:
        question: what [only you can answer](operations.md#i-restored-moved-or-copied-vault) before
            any key is changed
        attached_error: why rotator cannot see the [guardrails and lists](rotation.md#guardrails) of
            keys
        last_run: when and where rotator last reported that it works. `records`: whether it can
            write its audit trail. `next_at`: when a daemon reports again (`at` if it stopped).
            `rules`: digest of its targets, groups and policies
    """
    error = str(seen.openrouter_error) if seen.openrouter_error is not None else None
    return {
        "targets": [row_to_json(row) for row in seen.rows],
        "groups": [group_to_json(each) for each in seen.groups],
        "openrouter_error": error,
        "question": seen.question,
        "attached_error": seen.attachment_error,
    }
