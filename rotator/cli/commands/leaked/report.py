"""The output of ``leaked`` for operators and for scripts, and its exit codes."""

import math
from collections.abc import Sequence
from typing import Any

from rotator.cli import exit_codes
from rotator.cli.common.outcome_output import format_replacement
from rotator.cli.output import echo, is_terminal, print_failure, warn
from rotator.core.formatting import short_hash
from rotator.core.keys.leak_response import format_missing_key_advice
from rotator.core.keys.owner import KeyRole
from rotator.services.common.operation_runner import describe_propagation
from rotator.services.leak_response.results import (
    CandidateResult,
    KeyResult,
    KeyVerdict,
)

_MAX_UNMATCHED_ON_TERMINAL = 10


def choose_exit_code(result: CandidateResult) -> int:
    """Return the exit code for one candidate.

    * 0: the key is stopped and nothing remains to be done, or the candidate matches no key.
    * 1: the key was not stopped, its confirmation was interrupted, or the candidate could not be
      checked.
    * 2: the candidate could not be identified.
    * 3, instead of 0 or 1: the operator must act, OpenRouter may still accept the stopped key, the
      stop may have left a target without a key, or rotator's own credential failed the lookup.
    """
    if isinstance(result, KeyResult):
        stop = result.stop
        causes_outage = stop.stopped and stop.targets_without_key
        if stop.needs_attention or stop.propagation_seconds or causes_outage:
            return exit_codes.ATTENTION
        return exit_codes.DONE if stop.stopped and not stop.interrupted else exit_codes.FAILURE
    if result.verdict is KeyVerdict.NO_MATCH:
        return exit_codes.DONE
    if result.verdict is KeyVerdict.UNIDENTIFIED:
        return exit_codes.USAGE
    return exit_codes.ATTENTION if result.unauthorized else exit_codes.FAILURE


def print_stop_result(result: KeyResult) -> None:
    """Print whether the leaked key is rejected, which targets got a new key, and the next steps."""
    leak, stop = result.leak, result.stop
    revoked = f"Revoked the leaked key {short_hash(result.key.hash)}."
    if stop.propagation_seconds:
        echo(f"{revoked} {describe_propagation(stop.propagation_seconds)}")
    elif stop.deleted and not leak.works:
        echo(f"Deleted the leaked key {short_hash(result.key.hash)}.")
    elif stop.stopped and not (leak.may_be_enabled_elsewhere and stop.detail):
        echo(revoked if leak.works else "There is nothing left to revoke.")
    for outcome in stop.replaced:
        echo(format_replacement(outcome))
    if stop.detail:
        report = warn if stop.stopped else print_failure
        report(stop.detail)
    if stop.targets_without_key:
        in_other_configuration = (
            leak.unconfigured_target is not None or leak.owner.role is KeyRole.OF_ANOTHER
        )
        warn(
            format_missing_key_advice(
                stop.targets_without_key,
                in_other_configuration=in_other_configuration,
                needs_adoption=leak.needs_adoption,
            )
        )


def print_after_wait(result: KeyResult) -> None:
    """Print whether OpenRouter rejects a key after the wait for the disable to propagate."""
    stop = result.stop
    if stop.is_rejected:
        echo(f"OpenRouter rejects the leaked key {result.label} now.")
    elif stop.propagation_seconds:
        warn(
            f"{result.label} is not rejected yet. {describe_propagation(stop.propagation_seconds)}"
        )
    else:
        print_failure(f"{result.label}: {stop.detail}")


def print_summary(results: Sequence[CandidateResult]) -> None:
    """List every candidate with its verdict. On a terminal, many unmatched hashes are counted."""
    unmatched = [result for result in results if result.verdict is KeyVerdict.NO_MATCH]
    collapse = is_terminal() and len(unmatched) > _MAX_UNMATCHED_ON_TERMINAL
    echo(f"{len(results)} candidates:")
    for result in results:
        if isinstance(result, KeyResult):
            note = result.leak.owner.target or result.leak.name
        elif result.verdict is not KeyVerdict.NO_MATCH:
            note = ""  # the reason was printed above
        elif collapse:
            continue
        else:
            note = result.detail
        echo(f"  {result.label:<19}  {result.verdict.replace('_', ' '):<12}  {note}".rstrip())
    if collapse:
        echo(f"  {len(unmatched)} other strings of 64 hex digits match no key; --json lists them")


def build_json_document(results: Sequence[CandidateResult], *, single_key: bool) -> dict[str, Any]:
    """Return the document for ``--json``. With `single_key`, the key's fields are at the top level.

    Fields of leaked:
        role: as in `keys`, or `management` for a management key, or `other_account`
        worked, refused: whether the key worked before, and whether OpenRouter rejects it now
        replaced, without_key: the targets that have a new key, and those that may have no working
            key now
        propagation_seconds: for how long OpenRouter may still accept the revoked key
        verdict: [the result for the candidate](#verdicts): `rejected`,
            `propagating`, `not_stopped`, `unidentified`, `not_checked` or `no_match`
        other_candidates: hashes that appeared alongside keys, and candidates that were not
            identified as a key. Each has `candidate` (masked), `verdict`, `key` and `detail`. If
            the candidate is the hash of a known key, the entry also has the fields above
    """
    keys, others = [], []
    for result in results:
        if isinstance(result, KeyResult) and not result.incidental:
            keys.append(_key_fields(result))
        elif isinstance(result, KeyResult):
            others.append({"candidate": result.label, **_key_fields(result)})
        else:
            fields = {"key": None, "detail": result.detail, "verdict": str(result.verdict)}
            others.append({"candidate": result.label, **fields})
    key_fields = keys[0] if single_key and len(keys) == 1 else {"keys": keys}
    return {**key_fields, "other_candidates": others}


def _key_fields(result: KeyResult) -> dict[str, Any]:
    """Return the JSON fields of one identified key, which `build_json_document` describes."""
    leak, stop = result.leak, result.stop
    role = "management" if leak.is_management_key else str(leak.owner.role)
    return {
        "key": result.key.hash,
        "role": "other_account" if leak.is_missing else role,
        "target": leak.owner.target,
        "worked": leak.works,
        "refused": stop.is_rejected,
        "propagation_seconds": math.ceil(stop.propagation_seconds),
        "replaced": [outcome.name for outcome in stop.replaced],
        "without_key": list(stop.targets_without_key),
        "detail": stop.detail or None,
        "verdict": str(result.verdict),
    }
