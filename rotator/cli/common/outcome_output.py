"""Prints the outcomes of operations on targets, and derives the exit code from them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from rotator.cli import exit_codes
from rotator.cli.common.json_output import outcome_to_json
from rotator.cli.common.target_format import shorten_hook_failure
from rotator.cli.output import echo, print_failure, print_json, print_terminal_hint, warn
from rotator.core.formatting import format_names, format_utc_day, short_hash
from rotator.core.model.outcome import DeliveryReport, Outcome, ResultCode
from rotator.core.target import parse_customer_ref
from rotator.services.common.operation_runner import OperationResults

_NEW_KEY_RESULTS = (ResultCode.ROTATED, ResultCode.ROLLED_BACK)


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
        warn_about_files([outcome])
    elif not outcome.is_success:
        print_failure(f"{outcome.name}: {outcome.detail}")
    else:
        for line in success_lines:
            echo(line)
        print_deliveries([outcome], with_details=outcome.delivery is not None)
        print_next_steps([outcome])
    return results_exit_code(results)


def print_deliveries(outcomes: Iterable[Outcome], *, with_details: bool = False) -> None:
    """Print where each served key was delivered, what still has an old key, and what to restart.

    Args:
        with_details: whether to print each outcome's detail too, which has the cause of a failure.
    """
    without_hooks: list[str] = []
    is_in_file = False
    for outcome in outcomes:
        delivery = outcome.delivery
        if delivery is not None:
            for path in delivery.files:
                echo(f"{outcome.name}: {path} has the served key", wrap=False)
            if delivery.was_restarted and outcome.verdict in _NEW_KEY_RESULTS:
                echo(f"{outcome.name}: {format_hook_success(delivery)}")
            if delivery.was_pushed:
                echo(f"{outcome.name}: the push hook received the served key")
            warn_about_files([outcome])
            is_new_key = outcome.verdict not in (ResultCode.ADOPTED, ResultCode.UNCHANGED)
            if is_new_key and not delivery.has_hooks and not parse_customer_ref(outcome.name):
                without_hooks.append(outcome.name)
                is_in_file |= delivery.is_in_file
        if with_details and outcome.detail:
            print_detail(outcome)
    names = format_names(without_hooks) if without_hooks else ""
    advice = "restart each application that reads its key only at startup"
    if is_in_file:
        warn(f"no hook runs for {names}: {advice}")
    elif names:  # Applications usually poll Vault, and scripts expect a silent standard error.
        print_terminal_hint(f"No hook runs for {names}: {advice}.")


def print_detail(outcome: Outcome) -> None:
    """Print an outcome's detail as a failure, or as a warning if the operation succeeded."""
    report = warn if outcome.is_success and not outcome.has_failed_delivery else print_failure
    report(f"{outcome.name}: {shorten_hook_failure(outcome.detail)}")


def format_hook_success(delivery: DeliveryReport) -> str:
    """Return that the hooks succeeded. A user of `add --restart` has never written a hook."""
    return f"its {'restart command' if delivery.has_only_restart else 'hooks'} succeeded"


def warn_about_files(outcomes: Iterable[Outcome]) -> None:
    """Print the warnings about each delivery's files and hooks, also with --json."""
    for outcome in outcomes:
        for warning in outcome.delivery.warnings if outcome.delivery is not None else ():
            warn(f"{outcome.name}: {warning}")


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
        has_failed = any(outcome.has_failed_delivery for outcome in served)
        caveat = f", but an application may not have {pronoun} yet" if has_failed else ""
        print_terminal_hint(
            f"The {key_is} now served{caveat}. The replaced {key_is} not disabled before {day}, so that "
            f"applications have time to switch. To undo this, run {rollback_command}."
        )
    elif served:
        impact = ""
        if any(outcome.keys for outcome in served):
            impact = " Requests that still use a disabled key are rejected."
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
    """Format a change of the served key as ``OLD -> NEW (version N)``, if N is known."""
    version = f" (version {outcome.version})" if outcome.version is not None else ""
    return f"{short_hash(outcome.old)} -> {short_hash(outcome.new)}{version}"


def results_exit_code(results: OperationResults) -> int:
    """Return the exit code for the results of `run_operations`."""
    return outcomes_exit_code(
        results.outcomes, management_key_rejected=results.management_key_rejected
    )


def outcomes_exit_code(
    outcomes: Iterable[Outcome], *, management_key_rejected: bool = False
) -> int:
    """Return `DONE` if all outcomes succeeded, `FAILURE` if any failed, and otherwise `ATTENTION`.

    A key that is served but did not reach its files or its push hook needs attention.

    Args:
        management_key_rejected: OpenRouter rejects the management key, so failures count as
            needing attention.
    """
    problems = {
        ResultCode.ATTENTION if outcome.is_success else outcome.verdict
        for outcome in outcomes
        if not outcome.is_success or outcome.has_failed_delivery
    }
    if not problems:
        return exit_codes.DONE
    has_failed = ResultCode.FAILED in problems and not management_key_rejected
    return exit_codes.FAILURE if has_failed else exit_codes.ATTENTION
