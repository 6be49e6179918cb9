"""Prints the outcomes of operations on targets, and derives the exit code from them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from rotator.cli import exit_codes
from rotator.cli.common.json_output import outcome_to_json
from rotator.cli.output import echo, print_json, print_terminal_hint, short_hash, warn
from rotator.core.formatting import format_utc_day
from rotator.core.model.outcome import Outcome, ResultCode
from rotator.services.operation_runner import OperationResults


def print_single_outcome(
    results: OperationResults, *success_lines: str, json_fields: Mapping[str, Any] | None = None
) -> int:
    """Print the outcome of a command that has one target, and return the exit code.

    Args:
        success_lines: the text to print if the operation succeeded.
        json_fields: the command's own fields for a JSON document, or None to print text.
    """
    (outcome,) = results.outcomes
    if json_fields is not None:
        print_json(outcome_to_json(outcome, **json_fields))
    elif not outcome.is_success:
        warn(f"{outcome.name}: {outcome.detail}")
    else:
        for line in success_lines:
            echo(line)
        print_next_steps([outcome])
    return results_exit_code(results)


def print_next_steps(outcomes: Iterable[Outcome]) -> None:
    """On a terminal, explain the effect on applications, what happens next, and how to undo it."""
    changed = [
        outcome for outcome in outcomes if outcome.is_success and (outcome.new or outcome.keys)
    ]
    served = [
        outcome
        for outcome in changed
        if outcome.verdict in (ResultCode.ROTATED, ResultCode.ROLLED_BACK)
    ]
    until = min((outcome.until for outcome in changed if outcome.until is not None), default=None)
    day = format_utc_day(until) if until is not None else ""
    rollback_command = f"`rotator rollback {changed[0].name if len(changed) == 1 else 'NAME'}`"
    pronoun, key_is = ("it", "key is") if len(served) == 1 else ("them", "keys are")
    if served and day:
        print_terminal_hint(
            f"The {key_is} now served. The replaced {key_is} not disabled before {day}, so that "
            f"applications have time to switch. To undo this, run {rollback_command}."
        )
    elif served:
        old_keys_disabled = any(outcome.keys for outcome in served)
        impact = (
            f" Applications' requests are rejected until they read {pronoun}."
            if old_keys_disabled
            else ""
        )
        print_terminal_hint(f"The {key_is} now served.{impact}")
    elif day:
        print_terminal_hint(
            "Requests with a disabled key are now rejected. "
            f"To serve the old key again, run {rollback_command} before {day}."
        )


def served_key_json_fields(outcome: Outcome) -> dict[str, Any]:
    """Return the JSON fields for the previous key, the served key and the secret's version."""
    return {"old": outcome.old, "new": outcome.new, "secret_version": outcome.version}


def format_replacement(outcome: Outcome) -> str:
    """Format a change of the served key as ``OLD -> NEW (version N)``."""
    return f"{short_hash(outcome.old)} -> {short_hash(outcome.new)} (version {outcome.version})"


def results_exit_code(results: OperationResults) -> int:
    """Return the exit code for the results of `run_operations`."""
    return outcomes_exit_code(
        results.outcomes, management_key_rejected=results.management_key_rejected
    )


def outcomes_exit_code(
    outcomes: Iterable[Outcome], *, management_key_rejected: bool = False
) -> int:
    """Return `DONE` if all outcomes succeeded, `FAILURE` if any failed, and otherwise `ATTENTION`.

    Args:
        management_key_rejected: OpenRouter rejects the management key, so failures count as
            needing attention.
    """
    problems = {outcome.verdict for outcome in outcomes if not outcome.is_success}
    if not problems:
        return exit_codes.DONE
    has_failed = ResultCode.FAILED in problems and not management_key_rejected
    return exit_codes.FAILURE if has_failed else exit_codes.ATTENTION
