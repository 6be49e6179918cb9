"""The output and the exit code of ``rotator rotate --dry-run``."""

from __future__ import annotations

from rotator.cli import exit_codes
from rotator.cli.common.status_format import plan_report_to_json, print_global_warnings
from rotator.cli.output import echo, print_json, short_hash
from rotator.core.formatting import format_limit, pluralize
from rotator.core.model.actions import RotateKey
from rotator.errors import UnauthorizedError
from rotator.services.rotation_preview import Prediction, RotationPreview, TargetPreview

_INTRODUCTIONS = {
    Prediction.PREPARE: "would first",
    Prediction.SKIP: "would be skipped:",
    Prediction.BLOCKED: "would not be rotated:",
    Prediction.UNKNOWN: "could not be checked:",
}


def print_preview(preview: RotationPreview, *, compromised: bool, as_json: bool) -> int:
    """Print what a rotation would do, and return the exit code that the rotation would have."""
    report = preview.report
    predictions = [target.prediction for target in preview.targets]
    if as_json:
        print_json(plan_report_to_json(report))
    else:
        print_global_warnings(report)
        for target in preview.targets:
            echo(f"{target.row.target.name}: {_describe(target, compromised=compromised)}")
        count = predictions.count(Prediction.ROTATE)
        total = pluralize(len(predictions), "target")
        echo(f"Dry run: nothing was changed. {count} of {total} can be rotated now.")
    if Prediction.UNKNOWN in predictions:
        is_key_rejected = isinstance(report.openrouter_error, UnauthorizedError)
        return exit_codes.ATTENTION if is_key_rejected else exit_codes.FAILURE
    return exit_codes.ATTENTION if Prediction.BLOCKED in predictions else exit_codes.DONE


def _describe(target: TargetPreview, *, compromised: bool) -> str:
    """Return what a rotation would do to one target, or why the target would not be rotated now."""
    row = target.row
    if target.prediction is not Prediction.ROTATE or not isinstance(row.plan.action, RotateKey):
        return f"{_INTRODUCTIONS[target.prediction]} {target.detail}"
    new_key, served = row.plan.action.new_key, row.view.served
    limit = (
        "no spending limit"
        if new_key.limit is None
        else f"a limit of {format_limit(new_key.limit, new_key.limit_reset)}"
    )
    text = f"would write a new key with {limit} to {row.target.secret}"
    if compromised:
        return f"{text}, disable all old keys, and rotate any other target that uses one of them"
    if served is None:
        return text
    return f"{text}, replacing {short_hash(served.hash)}"
