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
    """Tell a person what is true of keys now, what comes by itself, and what takes it back."""
    done = [each for each in outcomes if each.is_success and (each.new or each.keys)]
    served = [each for each in done if each.verdict in (ResultCode.ROTATED, ResultCode.ROLLED_BACK)]
    until = min((each.until for each in done if each.until is not None), default=None)
    day = format_utc_day(until) if until is not None else ""
    back = f"`rotator rollback {done[0].name if len(done) == 1 else 'NAME'}`"
    it, key = ("it", "key is") if len(served) == 1 else ("them", "keys are")
    if served and day:
        print_terminal_hint(
            f"Vault serves {it} now. The replaced {key} not disabled before {day}, so applications have time "
            f"to read {it}. {back} takes that back."
        )
    elif served:
        refused = any(each.keys for each in served)
        later = f" Applications are refused until they read {it}." if refused else ""
        print_terminal_hint(f"Vault serves {it} now.{later}")
    elif day:
        print_terminal_hint(
            f"Applications that still have it are refused. {back} serves it again, until {day}."
        )


def served_key_json_fields(outcome: Outcome) -> dict[str, Any]:
    """Return for a JSON document which key serves a target now."""
    return {"old": outcome.old, "new": outcome.new, "secret_version": outcome.version}


def format_replacement(outcome: Outcome) -> str:
    return f"{short_hash(outcome.old)} -> {short_hash(outcome.new)} (version {outcome.version})"


def results_exit_code(results: OperationResults) -> int:
    """Return the exit code for the results of `run_operations`."""
    return outcomes_exit_code(
        results.outcomes, management_key_rejected=results.management_key_rejected
    )


def outcomes_exit_code(
    outcomes: Iterable[Outcome], *, management_key_rejected: bool = False
) -> int:
    """Return the exit code for some outcomes.

    Args:
        management_key_rejected: OpenRouter rejects the management key, so failures count as needing attention.
    """
    problems = {outcome.verdict for outcome in outcomes if not outcome.is_success}
    if not problems:
        return exit_codes.DONE
    has_failed = ResultCode.FAILED in problems and not management_key_rejected
    return exit_codes.FAILURE if has_failed else exit_codes.ATTENTION
