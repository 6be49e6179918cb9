"""``rotator selftest``: check rotator's assumptions about OpenRouter in the user's account."""

import os
import re
import uuid
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from rotator import __version__
from rotator.cli import exit_codes
from rotator.cli.app import CliSession
from rotator.cli.common.json_output import attributes_to_json
from rotator.cli.common.network_options import network_options
from rotator.cli.common.options import json_option
from rotator.cli.common.session import InterruptFlag, is_confirmed, pass_session
from rotator.cli.common.standalone import (
    DEFAULT_BASE_URL,
    base_url_option,
    key_file_option,
    read_standalone_access,
    should_use_configuration,
)
from rotator.cli.output import FAILURE_COLOR, WARNING_COLOR, echo, print_json, print_notice, warn
from rotator.config import Config
from rotator.core.formatting import format_exact_money, format_timestamp, pluralize
from rotator.core.selftest import (
    FREE_ROUTER,
    UNTRIED_WRITE_ROUTES,
    AssumptionResult,
    LeftoverKey,
    SelftestCheck,
    SelftestOptions,
    SelftestReport,
    SelftestVerdict,
)
from rotator.services.account.selftest import (
    SelftestPreview,
    SelftestRequest,
    parse_key_hash,
    run_account_selftest,
)
from rotator.services.common.standalone import NetworkOptions, StandaloneAccess
from rotator.structs import Frozen

_MODEL_PATTERN = re.compile(r"[\w.~-]{1,100}/[\w.:-]{1,100}", re.ASCII)
_CHECK_ID_WIDTH = max(map(len, SelftestCheck))
_INDENT = 9


def _parse_free_model(value: str) -> str:
    """Return ``--free-model`` unchanged, or reject it unless it costs nothing."""
    if value != FREE_ROUTER and not (_MODEL_PATTERN.fullmatch(value) and value.endswith(":free")):
        raise click.BadParameter(f"must cost nothing: use {FREE_ROUTER} or VENDOR/MODEL:free")
    return value


def _parse_paid_model(value: str) -> str:
    """Return ``--paid-model`` unchanged, or reject it unless it is a non-free ``VENDOR/MODEL``."""
    if not _MODEL_PATTERN.fullmatch(value) or value.endswith((":free", "/free")):
        raise click.BadParameter("must be a model that is not free, in the form VENDOR/MODEL")
    return value


def _parse_key_hash_option(value: str) -> str:
    """Return the key hash that an option gives, or raise `click.BadParameter` for other text."""
    if (key_hash := parse_key_hash(value)) is None:
        raise click.BadParameter("must be the hash of a key (64 hex digits), never the key itself")
    return key_hash


@click.command()
@click.option("--yes", is_flag=True, help="Create the test keys without asking for confirmation.")
@click.option(
    "--workspace",
    type=click.UUID,
    metavar="ID",
    help="Create the test keys in this workspace.  [default: the default workspace]",
)
@click.option(
    "--free-model",
    type=_parse_free_model,
    metavar="MODEL",
    help="Call this free model for up to ten minutes, and fail unless OpenRouter reports the key's last use.",
)
@click.option(
    "--paid-model",
    type=_parse_paid_model,
    metavar="MODEL",
    help="Check that a limit of $0 blocks this paid model. If it does not, you pay for one token.",
)
@click.option(
    "--other-workspace-key",
    type=_parse_key_hash_option,
    metavar="HASH",
    help="The hash of an existing key in another workspace. Check that OpenRouter does not report this key as not found (HTTP 404), which rotator would take for a deletion. The key is not changed.",
)
@click.option("--verbose", is_flag=True, help="Also list the checks that passed or were skipped.")
@key_file_option
@base_url_option(help="The URL of the OpenRouter API, when running without a configuration.")
@network_options
@json_option
@pass_session
def selftest(
    session: CliSession,
    *,
    yes: bool,
    workspace: uuid.UUID | None,
    free_model: str | None,
    paid_model: str | None,
    other_workspace_key: str | None,
    verbose: bool,
    key_file: Path | None,
    base_url: str,
    network: NetworkOptions,
    as_json: bool,
) -> int:
    """Test rotator's assumptions about OpenRouter against your own account.

    The test takes one to four minutes. It creates a few test keys, which have a limit of at most $0.01 and
    expire in an hour. It deletes them afterwards, even after a failure or Ctrl-C. By default it
    spends nothing. It changes no other keys, so it is safe to run while the daemon is running.

    No configuration is needed if you provide an OpenRouter management key in
    OPENROUTER_MANAGEMENT_KEY or with --key-file.

    The --json report contains no secrets, so you can attach it to a bug report.

    \b
    Examples:
      rotator selftest
      rotator selftest --yes --json > selftest.json

    \b
    Exit codes:
      0  no check failed
      1  a check failed, or an error or interrupt prevented a check
      3  a test key could not be deleted, or the management key is invalid
    """
    options = SelftestOptions(free_model, paid_model, other_workspace_key)
    request = SelftestRequest(str(workspace) if workspace else None, options)

    def confirm(preview: SelftestPreview) -> bool:
        _print_preview(preview, request)
        if not yes and not os.isatty(0):
            raise click.UsageError("cannot ask for confirmation without a terminal: add --yes")
        return is_confirmed("Run the self-test?", yes=yes)

    result = run_account_selftest(
        _choose_account(session, key_file, base_url, network),
        request,
        confirm=confirm,
        observer=_SelftestPrinter(quiet=as_json, verbose=verbose),
        catch_interrupts=InterruptFlag().catch_signals,
    )
    report = result.report
    if as_json:
        print_json(
            _report_to_json(report, custom_base_url=result.base_url.rstrip("/") != DEFAULT_BASE_URL)
        )
    else:
        _print_summary(report, options, verbose=verbose)
    for check in report.results:
        if check.warning:
            warn(check.warning)
    if report.count(SelftestVerdict.FAIL) or not report.complete:
        return exit_codes.FAILURE
    return exit_codes.ATTENTION if report.leftover_keys else exit_codes.DONE


def _choose_account(
    session: CliSession, key_file: Path | None, base_url: str, network: NetworkOptions
) -> Config | StandaloneAccess:
    """Return the configuration, or the account that the options and the environment name."""
    if key_file is not None or not should_use_configuration(session):
        return read_standalone_access(session, base_url, key_file, network)
    # Ignoring the option would create keys at a different address than the user asked for.
    if click.get_current_context().get_parameter_source("base_url") is not ParameterSource.DEFAULT:
        raise click.UsageError(
            f"--base-url cannot be combined with the configuration {session.config_path}: "
            "remove the option, or add --key-file to run without the configuration"
        )
    return network.override(session.load_config())


def _print_preview(preview: SelftestPreview, request: SelftestRequest) -> None:
    """Print what the self-test will create, change and spend, before it asks for confirmation."""
    workspace, options = request.workspace_id, request.options
    location = f"workspace {workspace}" if workspace else "the default workspace"
    print_notice(
        f"the self-test will create a few keys named {preview.key_name_prefix}-* in {location} at "
        f"{preview.base_url}. Each has a limit of at most {format_exact_money(preview.max_key_limit)} and expires in "
        "an hour, and some get the same creator as one of your keys."
    )
    print_notice(
        f"it changes and deletes only these keys, in at most {preview.max_writes} writes, "
        "and takes about a minute."
    )
    most = 10 if options.free_model else 2
    minutes = 10 if options.free_model else 3
    print_notice(
        f"to check `last_used_at`, it will call {options.free_model or FREE_ROUTER} up to {most} "
        f"times with a test key, which adds up to {minutes} minutes. "
        "A rate-limited call is repeated once."
    )
    if options.paid_model:
        print_notice(
            f"it will call {options.paid_model} once with a key whose limit is $0. "
            "If OpenRouter does not block the call, you pay for a one-token completion."
        )
    else:
        print_notice("it spends nothing.")


class _SelftestPrinter(Frozen):
    """Prints results as they arrive, unless `quiet`. Leftover test keys are always reported."""

    quiet: bool
    verbose: bool

    def on_result(self, result: AssumptionResult) -> None:
        """Print a check that failed or had an error, and with `verbose` any other check too."""
        failed = result.verdict is SelftestVerdict.FAIL
        if self.quiet or not (failed or result.error or self.verbose):
            return
        verdict = result.verdict.upper() if failed else result.verdict
        echo(
            f"{verdict:<8} {result.check:<{_CHECK_ID_WIDTH}}  {result.detail}",
            indent=_INDENT,
            color=FAILURE_COLOR if failed else None,
        )
        if failed:
            echo(" " * _INDENT + result.impact, indent=_INDENT)

    def on_leftover_key(self, key: LeftoverKey) -> None:
        """Warn that a test key was not deleted or may exist, and say how to delete it."""
        state = f"(hash {key.hash}) was not deleted" if key.hash else "may exist"
        warn(
            f"test key {key.name} {state}: {key.reason}. Delete it in OpenRouter's console; "
            f"it was created to expire at {format_timestamp(key.expires_at)}"
        )


def _print_summary(report: SelftestReport, options: SelftestOptions, *, verbose: bool) -> None:
    """Print the counts of verdicts and test keys, and what the operator still has to do."""
    passed, failed, skipped = map(report.count, SelftestVerdict)
    keys = (
        f"{pluralize(len(report.leftover_keys), 'test key')} may remain"
        if report.leftover_keys
        else f"{pluralize(report.keys_created, 'test key')} created and deleted"
    )
    echo()
    echo(f"{passed} passed, {failed} failed, {skipped} skipped; {keys}.")
    if not report.complete:
        cause = "was interrupted" if report.interrupted else "had errors"
        echo(f"The test {cause} and is incomplete: run it again.", color=WARNING_COLOR)
    if failed > sum(bool(result.advice) for result in report.results):
        echo("Please report the failure, with the output of `rotator selftest --json`.")
    _print_unchecked(report, options, verbose=verbose)


def _print_unchecked(report: SelftestReport, options: SelftestOptions, *, verbose: bool) -> None:
    """Print what the self-test has not checked, ending with the check of `last_used_at`."""
    skipped = {
        result.check: result.detail
        for result in report.results
        if result.verdict is SelftestVerdict.SKIPPED
    }
    if skipped and not verbose:
        echo(f"Skipped (--verbose says why): {', '.join(skipped)}.")
    echo(
        "Not tested: four manual checks (see `rotator docs selftest`), and changes to guardrails, "
        f"policies and allowlists{':' if verbose else '.'}"
    )
    for route in UNTRIED_WRITE_ROUTES if verbose else ():
        echo(f"  {route}")
    if (cause := skipped.get(SelftestCheck.LAST_USED_AT)) is not None:
        advice = "" if options.free_model else " --free-model waits longer, with any free model."
        echo(
            f"It is not confirmed that OpenRouter reports a key's last use: {cause}.{advice}",
            color=WARNING_COLOR,
        )


def _report_to_json(report: SelftestReport, *, custom_base_url: bool) -> dict[str, Any]:
    """Return the ``--json`` document. It says whether a custom URL was tested, but not the URL."""
    return {
        **attributes_to_json(report, "ok", "complete", "interrupted"),
        "version": __version__,
        "custom_base_url": custom_base_url,
        **attributes_to_json(report, "started_at"),
        "seconds": round(report.duration_seconds, 1),
        "checks": [
            {
                "id": str(result.check),
                **attributes_to_json(result, "verdict", "detail", "error"),
                "impact": result.impact if result.verdict is SelftestVerdict.FAIL else None,
            }
            for result in report.results
        ],
        "untried_routes": list(UNTRIED_WRITE_ROUTES),
        **attributes_to_json(report, "writes", "keys_created"),
        "leftover_keys": [
            attributes_to_json(key, "name", "hash", "expires_at", "reason")
            for key in report.leftover_keys
        ],
        "rate_limit_headers": [
            f"{name}: {value}" for name, value in report.rate_limit_headers.items()
        ],
    }
