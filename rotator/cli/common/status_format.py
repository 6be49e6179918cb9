"""The output and the exit code that ``status`` and ``plan`` share."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from datetime import datetime
from typing import Any

import click

from rotator.cli import exit_codes
from rotator.cli.app import tell
from rotator.cli.common.target_format import failing
from rotator.cli.output import is_terminal, say
from rotator.config import Config
from rotator.core.formatting import few, in_future, pluralize
from rotator.core.reasons import TONES, State, Tone
from rotator.core.target import Access
from rotator.errors import Unauthorised
from rotator.services.group_summary import GroupSum
from rotator.services.status_query import Overview, Row

_MOST_FINE = 20
_MOST_NOTES = 20
_COLOURS = {Tone.BAD: "red", Tone.WAIT: "yellow"}
STATE_STYLES = {str(state): _COLOURS[tone] for state, tone in TONES.items() if tone in _COLOURS}


all_option = click.option(
    "--all",
    "everything",
    is_flag=True,
    help="Show every line, also on a terminal, and a line for each customer.",
)


def status_exit_code(status: Overview) -> int:
    """Return the exit code. Failures that a rejected management key causes count as attention."""
    key_rejected = isinstance(status.unasked, Unauthorised)
    states = (row.state for row in status.rows)
    failed = bool(status.unasked) and not key_rejected
    code = exit_codes.exit_code(states, refused=key_rejected, failed=failed)
    if code != exit_codes.DONE:
        return code
    groups_are_healthy = all(group.is_fine for group in status.groups)
    if status.credit_has_ended() or status.question is not None or not groups_are_healthy:
        return exit_codes.ATTENTION
    return exit_codes.USAGE if status.incomplete else exit_codes.DONE


def print_global_warnings(seen: Overview) -> None:
    """Say first what stops everything, and because of what nothing below may be true."""
    if seen.question is not None:
        say(f"No key is changed until you answer this: {seen.question}.")
    if isinstance(seen.unasked, Unauthorised) and seen.unasked.status is not None:
        say("OpenRouter refuses the management key. No key is changed until it accepts it again.")
        say(str(seen.unasked))
    elif seen.unasked is not None:
        say(f"OpenRouter could not be asked which keys work: {seen.unasked}")
    if seen.credit is not None and (text := seen.credit.trouble().get("ended")):
        say(f"{text}.")
    ends = seen.pause_ends()
    if ends is not None:
        say(f"OpenRouter asked for a pause (HTTP 429). It ends {in_future(ends, seen.now)}.")
    notes = [each for each in (seen.quota, seen.guardrails, seen.groupless) if each is not None]
    notes += [f"{name} {told}" for name, told in seen.runaways.items()]
    for note in notes:
        say(f"{note}.")
    stops = seen.question or seen.unasked is not None or seen.credit_has_ended()
    if stops or ends is not None or notes:
        say()


def print_last_run(config: Config, seen: Overview) -> None:
    if seen.last_run is not None:
        say(f"{config.instance} at {config.vault.address}: {seen.last_run[1]}")


def report_row_errors(found: Iterable[Row]) -> None:
    """Tell each different cause once."""
    for error in {str(row.error): row.error for row in found if row.error is not None}.values():
        tell(error)


def visible_rows(found: list[Row], *, everything: bool) -> list[Row]:
    """Return the rows to print. On a terminal, that is not every target that is in order."""
    if everything or not is_terminal():
        return found
    fine = [row for row in found if row.state is State.OK]
    return [row for row in found if row.state is not State.OK] + fine[:_MOST_FINE]


def print_state_counts(found: list[Row], shown: list[Row]) -> None:
    counts = Counter(row.state for row in found)
    told = ", ".join(f"{counts[state]} {state}" for state in State if counts[state])
    left = len(found) - len(shown)
    more = f" ({left} not shown, see --all)" if left else ""
    say()
    say(f"{pluralize(len(found), 'target')}: {told}{more}" if found else "no targets")


def print_notes(found: list[Row], now: datetime, *, everything: bool) -> None:
    """Say what a person should see, once for all targets of which the same is true."""
    names: dict[str, tuple[str, ...]] = {}
    for row in found:
        seen = row.seen
        told = [each.sentence for each in seen.notes]
        if seen.failure is not None:
            told.append(f"failing {failing(seen.failure, seen.safe, now)}")
        if row.next_has:
            told.append(f"the next key gets {', '.join(f'the {each}' for each in row.next_has)}")
        for sentence in dict.fromkeys(told):
            names[sentence] = (*names.get(sentence, ()), row.target.name)
    notes = [f"{few(each)}: {sentence}" for sentence, each in names.items()]
    most = len(notes) if everything or not is_terminal() else _MOST_NOTES
    if notes:
        say()
    for note in notes[:most]:
        say(note)
    if notes[most:]:
        say(f"... and {len(notes) - most} more, see --all")


def print_groups(sums: Iterable[GroupSum]) -> None:
    for each in sums:
        states = ", ".join(f"{each.counts[access]} {access}" for access in Access)
        say(f"{each.name}: {states}")
        if each.coming[0]:
            number, minutes = each.coming
            say(f"{each.name}: {pluralize(number, 'first key')} to come, in about {minutes} min")
        if each.without_key:
            first = f"`rotator status {each.name}/{each.without_key[0]}` says why"
            say(f"{each.name}: no working key: {few(each.without_key, 5)} ({first})")
        if each.elsewhere:
            say(f"{each.name}: served by another group: {few([*each.elsewhere.values()], 5)}")
        for note in (*each.notes, *each.warnings):
            say(f"{each.name}: {note}")


def group_document(each: GroupSum) -> dict[str, Any]:
    return {
        "name": each.name,
        "members": each.counts.total(),
        **{str(access): each.counts[access] for access in Access},
        "coming": each.coming[0],
        "without_key": list(each.without_key),
        "notes": [*each.notes, *each.warnings],
    }


def overview_document(seen: Overview, of: Callable[[Row], dict[str, Any]]) -> dict[str, Any]:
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
    error = str(seen.unasked) if seen.unasked is not None else None
    return {
        "targets": [of(row) for row in seen.rows],
        "groups": [group_document(each) for each in seen.groups],
        "openrouter_error": error,
        "question": seen.question,
        "attached_error": seen.guardrails,
    }
