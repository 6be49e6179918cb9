"""What the commands that change targets share."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from typing import Any

import click

from rotator.cli import exit_codes
from rotator.cli.app import Session
from rotator.cli.common.json_output import outcome_document
from rotator.cli.common.session import Interrupt, terminal_caller
from rotator.cli.output import document, explain, say, short, warn
from rotator.config import Config
from rotator.core.formatting import day_of
from rotator.core.model.outcome import Outcome, Verdict
from rotator.core.target import Target
from rotator.engine.context import Context
from rotator.engine.operations.operation import Operation
from rotator.services.operation_runner import (
    describe_propagation,
    run_operations,
    warn_about_propagation,
)
from rotator.wiring import Services

GOOD = frozenset(
    {
        Verdict.DONE,
        Verdict.ROTATED,
        Verdict.ROLLED_BACK,
        Verdict.ADOPTED,
        Verdict.UNCHANGED,
        Verdict.HELD,
    }
)
"""How a command ends for a target if there is nothing left to do for it."""

_CHANGE_ONLY_THE_LEDGER = frozenset({"hold", "release", "adopt"})
"""Commands whose effect a daemon sees in neither the secret nor the key listing."""


def command_each(
    config: Config,
    name: str,
    names: Iterable[str] | None,
    do: Callable[[Operation], Outcome],
    *,
    timeout: timedelta | None,
    emergency: bool = False,
    first: Callable[[Services, Context], None] = lambda *_: None,
    agree: Callable[[Context, Iterable[Target]], None] = lambda *_: None,
    tell: Callable[[Outcome], None] = lambda _: None,
) -> tuple[list[Outcome], int]:
    """Do something for each target, and return the outcomes and the exit code.

    Args:
        name: of the command.
        names: of the targets, or None for all.
        timeout: how long to try each target, or None for the default.
        emergency: as for `services_for`.
        first: is called once before the targets are looked up.
        agree: is called once before anything is done for them, and may end the command.
        tell: gets each outcome as soon as there is one.

    Raises:
        ServiceError, AuditUnavailable: it cannot even begin.
        click.UsageError: there is no such target, or it does not have the key that was named.
    """
    with Interrupt().listening() as interrupt:
        results = run_operations(
            config,
            terminal_caller(interrupt),
            name,
            names,
            do,
            timeout=timeout,
            emergency=emergency,
            notify_daemons=name in _CHANGE_ONLY_THE_LEDGER,
            prepare=first,
            confirm=agree,
            on_outcome=tell,
        )
    return list(results.outcomes), code_of(
        results.outcomes, refused=results.management_key_rejected
    )


def may_be_accepted(seconds: float) -> str:
    return describe_propagation(seconds)


def warn_of_propagation(context: Context) -> None:
    warn_about_propagation(context, terminal_caller())


def command_one(
    session: Session, name: str, do: Callable[[Operation], Outcome], timeout: timedelta | None
) -> tuple[Outcome, int]:
    """Do something for one target, and return the outcome and the exit code."""
    config, command = session.config(), click.get_current_context().info_name or ""
    (outcome,), code = command_each(config, command, [name], do, timeout=timeout)
    return outcome, code


def finished(
    outcome: Outcome, code: int, *done: str, shown: Mapping[str, Any] | None = None
) -> int:
    """Print how a command ended for its only target, and return the exit code.

    Args:
        done: what to say if all is well.
        shown: what a JSON document has besides, or None to print none.
    """
    if shown is not None:
        document(outcome_document(outcome, **shown))
    elif code != exit_codes.DONE:
        warn(f"{outcome.name}: {outcome.detail}")
    else:
        for each in done:
            say(each)
        say_what_follows([outcome])
    return code


def say_what_follows(outcomes: Iterable[Outcome]) -> None:
    """Tell a person what is true of keys now, what comes by itself, and what takes it back."""
    done = [each for each in outcomes if each.verdict in GOOD and (each.new or each.keys)]
    served = [each for each in done if each.verdict in (Verdict.ROTATED, Verdict.ROLLED_BACK)]
    until = min((each.until for each in done if each.until is not None), default=None)
    day = day_of(until) if until is not None else ""
    back = f"`rotator rollback {done[0].name if len(done) == 1 else 'NAME'}`"
    it, key = ("it", "key is") if len(served) == 1 else ("them", "keys are")
    if served and day:
        explain(
            f"Vault serves {it} now. The replaced {key} not disabled before {day}, so applications have time "
            f"to read {it}. {back} takes that back."
        )
    elif served:
        refused = any(each.keys for each in served)
        later = f" Applications are refused until they read {it}." if refused else ""
        explain(f"Vault serves {it} now.{later}")
    elif day:
        explain(
            f"Applications that still have it are refused. {back} serves it again, until {day}."
        )


def new_key(outcome: Outcome) -> dict[str, Any]:
    """Return for a JSON document which key serves a target now."""
    return {"old": outcome.old, "new": outcome.new, "secret_version": outcome.version}


def replaced(outcome: Outcome) -> str:
    return f"{short(outcome.old)} -> {short(outcome.new)} (version {outcome.version})"


def code_of(outcomes: Iterable[Outcome], *, refused: bool = False) -> int:
    bad = {each.verdict for each in outcomes} - GOOD
    if not bad:
        return exit_codes.DONE
    return exit_codes.FAILURE if Verdict.FAILED in bad and not refused else exit_codes.ATTENTION
