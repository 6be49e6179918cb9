"""What the commands that change targets share."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from datetime import timedelta
from typing import Any

import click

from rotator.cli import exit_codes
from rotator.cli.app import Session
from rotator.cli.common.json_output import outcome_document
from rotator.cli.common.session import Interrupt, services_for
from rotator.cli.output import document, explain, say, short, warn
from rotator.config import Config
from rotator.core.formatting import day_of
from rotator.core.reasons import Reason
from rotator.core.target import Target
from rotator.engine.context import Context
from rotator.engine.operations import Command, Outcome, UnknownKey, Verdict
from rotator.engine.storage.ledger_changes import record_ledger_changes
from rotator.errors import AuditUnavailable, ServiceError
from rotator.services.connection import in_threads, operator
from rotator.services.selection import named_targets, not_served, refuse_unknown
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
    do: Callable[[Command], Outcome],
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
    refuse_unknown(config, names or ())
    limit = (timeout or 2 * config.daemon.claim_timeout).total_seconds()
    with (
        Interrupt().listening() as interrupt,
        services_for(config, name, interrupt, emergency=emergency) as services,
    ):
        context = services.context()
        services.audit_start(context)
        first(services, context)
        context, targets = services.with_members(context, warn)
        if names is not None:
            targets = named_targets(config, targets, names, not_served(services))
        agree(context, targets)

        def one(target: Target) -> Outcome:
            command = Command(context, target, by=operator(), limit=limit, tell=warn)
            try:
                outcome = do(command)
            except (ServiceError, AuditUnavailable) as error:
                outcome = Outcome(
                    target.name, Verdict.FAILED, reason=Reason(error.reason), detail=str(error)
                )
            tell(outcome)
            return outcome

        try:
            outcomes = in_threads(config.daemon.workers, one, targets)
        except UnknownKey as error:
            raise click.UsageError(str(error)) from None
        outcomes = [_with_propagation(context, outcome) for outcome in outcomes]
        warn_of_propagation(context)
        if name in _CHANGE_ONLY_THE_LEDGER:
            _notify_daemons(context, outcomes)
        return outcomes, code_of(outcomes, refused=context.gate.refused() is not None)


def _with_propagation(context: Context, outcome: Outcome) -> Outcome:
    seconds = context.propagation.remaining(context.clock.monotonic(), outcome.keys)
    return replace(outcome, propagation_seconds=math.ceil(seconds))


def may_be_accepted(seconds: float) -> str:
    return f"OpenRouter may accept it for up to {math.ceil(seconds)} more seconds."


def warn_of_propagation(context: Context) -> None:
    """Say for how long keys that this command has disabled may still work."""
    if seconds := context.propagation.remaining(context.clock.monotonic()):
        warn(f"a disabled key is not rejected immediately. {may_be_accepted(seconds)}")


def _notify_daemons(context: Context, outcomes: Iterable[Outcome]) -> None:
    """Let running daemons show the change. A failed command may have changed the ledger too."""
    names = [outcome.name for outcome in outcomes if outcome.verdict is not Verdict.UNCHANGED]
    try:
        record_ledger_changes(context, names)
    except (ServiceError, AuditUnavailable) as error:
        warn(f"the status page and the metrics may be outdated until the next resync: {error}")


def command_one(
    session: Session, name: str, do: Callable[[Command], Outcome], timeout: timedelta | None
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
