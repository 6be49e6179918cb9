"""``status`` and ``plan``: two views of the same observation."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from datetime import datetime, timedelta
from typing import Any

import click

from rotator.cli import exit_codes
from rotator.cli.app import Session, tell
from rotator.cli.commands.plan_horizon import print_horizon
from rotator.cli.common.group_summary import group_document, print_groups
from rotator.cli.common.history_format import lately
from rotator.cli.common.options import duration, json_option
from rotator.cli.common.session import complete_target, pass_session, services_for
from rotator.cli.common.status_query import Overview, Row, look_at_all, observed
from rotator.cli.common.target_format import failing, plan_document, print_details, target_document
from rotator.cli.output import counted, document, is_terminal, say, table, warn
from rotator.config import Config
from rotator.core.formatting import few, in_future, limited, local, span
from rotator.core.model.actions import Rotate
from rotator.core.planner.status import TargetView
from rotator.core.reasons import TONES, Reason, State, Tone
from rotator.core.rules.drain import Stage
from rotator.errors import Unauthorised

_EVERYTHING = "Show every line, also on a terminal, and a line for each customer."
_MOST_FINE = 20
_MOST_NOTES = 20
_COLOURS = {Tone.BAD: "red", Tone.WAIT: "yellow"}
_STYLES = {str(state): _COLOURS[tone] for state, tone in TONES.items() if tone in _COLOURS}


def _tell_first(seen: Overview) -> None:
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


def _say_who_runs(config: Config, seen: Overview) -> None:
    if seen.last_run is not None:
        say(f"{config.instance} at {config.vault.address}: {seen.last_run[1]}")


def _tell_errors(found: Iterable[Row]) -> None:
    """Tell each different cause once."""
    for error in {str(row.error): row.error for row in found if row.error is not None}.values():
        tell(error)


@click.command()
@click.argument("names", nargs=-1, metavar="[NAME...]", shell_complete=complete_target)
@json_option
@click.option("--all", "everything", is_flag=True, help=_EVERYTHING)
@pass_session
def status(session: Session, *, names: tuple[str, ...], as_json: bool, everything: bool) -> int:
    """Show each target: its key, its age, the next rotation, old keys, and what is wrong.

    With names, it shows these targets in full: whole hashes, what each old key waits for, why
    something failed, and when rotator tries again.

    Reads rotator's ledgers in Vault, but no secret, and asks OpenRouter which keys work.

    Exit code: 0 all is well or on hold; 1 a target fails, or a service does not answer; 2 the
    configuration has a mistake, and what it concerns is left out; 3 something needs attention.
    docs/operations.md explains the columns.

    \b
    Examples:
      rotator status
      rotator status billing-api
      rotator status --json | jq '.targets[] | select(.state != "ok")'
    """
    config = session.config(forgiving=True)
    seen = observed(config, "status", names, everything=everything)
    if as_json:
        sign, _ = seen.last_run or (None, "")
        left = round(seen.credit.left, 2) if seen.credit is not None else None
        document(
            {
                **_document(seen, _status_document),
                "last_run": sign and sign.to_json(),
                "credit": left,
            }
        )
    else:
        _tell_first(seen)
        if names:
            _print_each(config, seen)
        else:
            if seen.rows or not seen.groups:
                _status_table(seen.rows, seen.now, everything=everything)
            print_groups(seen.groups)
            if seen.at_limit:
                say(f"{few(seen.at_limit, 5)}: {Reason.LIMIT_SPENT.meaning}")
            if config.warnings:
                advice = counted(len(config.warnings), "piece")
                say(f"{advice} of advice about the configuration: `rotator check --offline`")
            _say_who_runs(config, seen)
        _tell_errors(seen.rows)
    return seen.code()


def _print_each(config: Config, seen: Overview) -> None:
    views = {row.target.name: row.seen for row in seen.rows if row.error is None}
    ledgers = {name: each.ledger for name, each in views.items() if each.ledger is not None}
    told = lately(config.audit.path, ledgers, seen.now)
    for name, view in views.items():
        print_details(view, seen.now, told.get(name, ()), seen.members.get(name))


def _document(seen: Overview, of: Callable[[Row], dict[str, Any]]) -> dict[str, Any]:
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


def _status_document(row: Row) -> dict[str, Any]:
    shown = target_document(row.seen)
    if row.error is not None:
        shown["failure"] = {
            "reason": str(Reason.UNAVAILABLE),
            "detail": str(row.error),
            "since": None,
            "count": 1,
            "next_try": None,
        }
    return shown


def _status_table(found: list[Row], now: datetime, *, everything: bool) -> None:
    lines = []
    shown = _shown(found, everything=everything)
    for row in shown:
        seen, served = row.seen, row.seen.served
        age = span((now - served.since).total_seconds()) if served is not None else "-"
        key = served.hash[:12] if served is not None else "-"
        due = in_future(seen.next_due, now) if seen.hold is None else "on hold"
        lines.append([str(row.state), row.target.name, key, age, due, _old_keys(seen)])
    table(("STATE", "TARGET", "KEY", "AGE", "NEXT", "OLD"), lines, styles=_STYLES)
    _notes(found, now, everything=everything)
    if any(row.state is State.NEW for row in found):
        say()
        say("rotator has not touched the new targets yet. `rotator plan` shows what it will do.")
    _summary(found, shown)


def _old_keys(seen: TargetView) -> str:
    """Return how many old keys are in each stage, such as ``1 grace, 1 quarantine``."""
    counts = Counter(key.place.stage for key in seen.retiring)
    return ", ".join(f"{counts[stage]} {stage}" for stage in Stage if counts[stage]) or "-"


def _shown(found: list[Row], *, everything: bool) -> list[Row]:
    """Return the rows to print. On a terminal, that is not every target that is in order."""
    if everything or not is_terminal():
        return found
    fine = [row for row in found if row.state is State.OK]
    return [row for row in found if row.state is not State.OK] + fine[:_MOST_FINE]


def _summary(found: list[Row], shown: list[Row]) -> None:
    counts = Counter(row.state for row in found)
    told = ", ".join(f"{counts[state]} {state}" for state in State if counts[state])
    left = len(found) - len(shown)
    more = f" ({left} not shown, see --all)" if left else ""
    say()
    say(f"{counted(len(found), 'target')}: {told}{more}" if found else "no targets")


def _notes(found: list[Row], now: datetime, *, everything: bool) -> None:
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


@click.command()
@click.option(
    "--horizon",
    type=duration,
    metavar="DURATION",
    help="Show instead how many keys are replaced on each day, such as 30d.",
)
@json_option
@click.option("--all", "everything", is_flag=True, help=_EVERYTHING)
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
        _print_horizon(config, horizon)
        return exit_codes.DONE
    seen = observed(config, "plan", everything=everything)
    if as_json:
        document(
            _document(seen, lambda row: plan_document(row.seen, row.plan, row.error, row.next_has))
        )
    else:
        _tell_first(seen)
        if seen.rows or not seen.groups:
            _plan_table(seen.rows, seen.now, everything=everything)
        print_groups(seen.groups)
        _say_who_runs(config, seen)
        _tell_errors(seen.rows)
    return seen.code()


def _print_horizon(config: Config, horizon: timedelta) -> None:
    with services_for(config, "plan") as services:
        context, _ = services.with_members(services.context(), warn)
        seen = look_at_all(context, config, config.targets)
        members = services.groups.targets()
        own = ((row.target, row.seen.next_due) for row in seen.rows)
        print_horizon(own, members, seen.now, horizon, config.openrouter.writes_per_day)


def _plan_table(found: list[Row], now: datetime, *, everything: bool) -> None:
    lines = []
    shown = _shown(found, everything=everything)
    for row in shown:
        if row.error is not None:
            lines.append([str(row.state), row.target.name, "-", "-"])
            continue
        acts = row.plan.change or row.plan.needs or row.plan.reason in _AT_ONCE
        when = "now" if acts else in_future(row.plan.wake_at, now)
        lines.append([str(row.state), row.target.name, when, what_of(row)])
    table(("STATE", "TARGET", "WHEN", "WHAT"), lines, styles=_STYLES)
    _notes(found, now, everything=everything)
    _summary(found, shown)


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
