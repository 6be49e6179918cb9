"""``rotator check``: diagnose the configuration, connections, permissions and served keys."""

from __future__ import annotations

from typing import Any

import click

from rotator.cli import exit_codes
from rotator.cli.app import CliSession
from rotator.cli.common.json_output import attributes_to_json
from rotator.cli.common.options import json_option
from rotator.cli.common.session import complete_target, pass_session, terminal_caller
from rotator.cli.output import echo, print_json, warn
from rotator.core.formatting import pluralize
from rotator.services.health_check.result import CheckResult
from rotator.services.health_check.workflow import HealthCheckRequest, check_health


@click.command()
@click.argument("names", nargs=-1, metavar="[NAME...]", shell_complete=complete_target)
@click.option("--offline", is_flag=True, help="Check only the configuration file, send nothing.")
@click.option("--strict", is_flag=True, help="Exit with 1 if there is any warning.")
@json_option
@pass_session
def check(
    session: CliSession, *, names: tuple[str, ...], offline: bool, strict: bool, as_json: bool
) -> int:
    """Check the configuration, Vault, OpenRouter, rotator's rights there, and what applications get.

    Changes nothing. With names, the keys of these targets are asked about themselves, too: that shows
    spent budgets of OpenRouter's workspaces and guardrails. If a check fails, the line below it says
    what to do.

    Exit code: 0 all is well; 1 a check failed or, with --strict, warned; 2 the configuration has a mistake; 3 somebody has to
    act: an application is refused, or the management key.

    \b
    Examples:
      rotator check
      rotator check billing-api
      rotator check --offline --strict   in CI, before you deploy a change
    """
    request = HealthCheckRequest(names, offline=offline)
    results = check_health(session.load_config(), request, terminal_caller())
    if as_json:
        print_json({"checks": [_result_to_json(result) for result in results]})
    else:
        for result in results:
            _print_result(result)
    failed = [result for result in results if not result.ok]
    warnings = sum(result.warning for result in results)
    if strict and warnings and not failed:
        warn(f"check failed because of --strict: {pluralize(warnings, 'warning')}")
        return exit_codes.FAILURE
    if not failed:
        return exit_codes.DONE
    return (
        exit_codes.ATTENTION if all(result.attention for result in failed) else exit_codes.FAILURE
    )


def _result_to_json(result: CheckResult) -> dict[str, Any]:
    return {
        **attributes_to_json(result, "name", "ok", "warning", "detail"),
        "hint": result.hint or None,
    }


def _print_result(result: CheckResult) -> None:
    mark = "FAIL" if not result.ok else "warn" if result.warning else "ok"
    echo(f"{mark:4}  {result.name}: {result.detail}", indent=6)
    if result.hint:
        echo(f"      -> {result.hint}", indent=9)
