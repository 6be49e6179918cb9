"""``rotate``: replace keys now."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any

import click

from rotator.cli import exit_codes
from rotator.cli.app import Session, tell
from rotator.cli.common.json_output import outcome_document
from rotator.cli.common.options import json_option, timeout_option
from rotator.cli.common.runner import GOOD, command_each, new_key, replaced, say_what_follows
from rotator.cli.common.session import agrees, ask, complete_target, pass_session, say_where
from rotator.cli.output import counted, document, safe, say, short, warn
from rotator.core.model.outcome import Outcome, Verdict
from rotator.core.model.request import Before, Demand
from rotator.core.reasons import Reason
from rotator.core.target import Target
from rotator.engine.context import Context
from rotator.engine.operations.rotate import rotate_key
from rotator.errors import ServiceError

_WITHOUT_VAULT = (
    "the leaked key was not disabled and may still work, because no replacement can be published without Vault. "
    "To stop it anyway, run `rotator leaked`, and paste the key or the hash that `rotator keys --json` shows"
)


@click.command()
@click.argument("names", nargs=-1, metavar="NAME...", shell_complete=complete_target)
@click.option("--all", "everything", is_flag=True, help="All targets that are not on hold.")
@click.option(
    "--compromised",
    is_flag=True,
    help="The key has leaked: replace it now, hold or not, and disable all old keys at once.",
)
@click.option(
    "--overwrite-foreign",
    is_flag=True,
    help="Replace the value even if it is not a key of this account.",
)
@click.option(
    "--yes",
    is_flag=True,
    help="Do not ask, neither before --all, nor before a text is replaced, nor if a newer rotator wrote a ledger.",
)
@timeout_option
@json_option
@pass_session
def rotate(
    session: Session,
    *,
    names: tuple[str, ...],
    everything: bool,
    compromised: bool,
    overwrite_foreign: bool,
    yes: bool,
    timeout: timedelta | None,
    as_json: bool,
) -> int:
    """Replace keys now, whatever the schedule. Returns when Vault serves the new key.

    Works with and without a daemon. If another process is changing the target, it waits and
    tries again until the time is up. With --compromised it waits for at most 3 seconds, and
    returns when all old keys are disabled too. If other targets use one of these keys, they
    get a new key as well. If no replacement can be published, the leaked key stays enabled, and
    the message names the `rotator leaked` command that stops the key anyway.

    Exit code: 0 Vault serves the key whose hash is printed, or --all skipped a target on hold;
    1 failed or not done in time, the message says why; 3 something needs attention first.

    \b
    Examples:
      rotator rotate billing-api
      rotator rotate billing-api search --timeout 2m
      rotator rotate --all --json
      rotator rotate billing-api --compromised
    """
    if bool(names) == everything:
        both = "name targets or use --all, not both"
        raise click.UsageError(both if everything else "name a target, or use --all")
    config = session.config(forgiving=True)
    if everything or compromised:
        say_where(config)
    if everything:
        groups = f" and of every customer in {', '.join(g.name for g in config.groups)}"
        whose = f"all {len(config.targets)} targets{groups if config.groups else ''}"
        also = ", and disable all old ones now" if compromised else ""
        ask(f"Replace the keys of {whose}{also}?", yes=yes)
    demand = Demand(
        named=not everything, compromised=compromised, overwrite_foreign=overwrite_foreign
    )

    def rotated(
        names: Iterable[str] | None, *, reads_newer: bool, halfway: Iterable[Outcome] = ()
    ) -> tuple[list[Outcome], int]:
        # What has a new key already needs no other one.
        begun = {each.name: Before(each.old) for each in halfway if each.new is not None}
        return command_each(
            config,
            "rotate",
            names,
            lambda command: rotate_key(
                command, replace(demand, before=begun.get(command.name)), reads_newer=reads_newer
            ),
            timeout=timeout,
            emergency=compromised,
            agree=partial(_ask_about_texts, yes=yes) if overwrite_foreign else lambda *_: None,
            tell=(lambda _: None) if as_json else _tell,
        )

    try:
        outcomes, code = rotated(None if everything else names, reads_newer=compromised and yes)
    except ServiceError as error:
        if compromised and error.service == "vault":
            warn(_WITHOUT_VAULT)
            return tell(error)
        raise
    stopped = {each.name: each for each in outcomes if each.reason is Reason.LEDGER_NEWER}
    if stopped and compromised and not yes and _goes_on(stopped.values()):
        outcomes = [each for each in outcomes if each.name not in stopped]
        before = code if {each.verdict for each in outcomes} - GOOD else exit_codes.DONE
        others, code = rotated(stopped, reads_newer=True, halfway=stopped.values())
        outcomes, code = outcomes + others, exit_codes.worst(before, code)
    named = {each.name for each in outcomes}
    elsewhere = {each.name: each for outcome in outcomes for each in outcome.elsewhere}
    outcomes += [each for name, each in elsewhere.items() if name not in named]
    if as_json:
        document({"targets": [_document(outcome) for outcome in outcomes]})
    else:
        say_what_follows(outcomes)
    return code


def _document(outcome: Outcome) -> dict[str, Any]:
    seconds = outcome.propagation_seconds
    return outcome_document(outcome, **new_key(outcome), propagation_seconds=seconds)


def _ask_about_texts(context: Context, targets: Iterable[Target], *, yes: bool) -> None:
    """Ask before a text without a single key is replaced as a whole, and say how to get it back."""
    found: list[tuple[Target, int, int]] = []

    def read(target: Target) -> None:
        with suppress(ServiceError):  # the rotation tells
            seen = context.secrets.read(target.secret.path)
            text = seen.fields.text(target.secret.field) if seen.fields is not None else None
            if text is not None and len(text.keys()) != 1:
                found.append((target, seen.version, len(text.reveal())))

    context.in_parallel(read, targets, None)
    for target, version, length in found:
        field, path = shlex.quote(target.secret.field), shlex.quote(target.secret.path)
        warn(
            f"{target.name}: a key replaces the whole text in {target.secret} ({length:,} characters). "
            f"Version {version} keeps it: `vault kv get -version={version} -field={field} {path}`"
        )
        ask("Replace it?", yes=yes)


def _goes_on(stopped: Iterable[Outcome]) -> bool:
    """Ask whether to replace leaked keys although a newer rotator wrote the ledgers of some targets.

    Those may be other targets than the ones that were named, but use the same keys.
    """
    every = (other for each in stopped for other in each.elsewhere or (each,))
    names = " ".join(sorted({each.name for each in every if each.reason is Reason.LEDGER_NEWER}))
    if not os.isatty(0):
        warn(f"to do it all the same, type `rotator rotate {names} --compromised --yes`")
        return False
    what = f"Replace the keys of {safe(names)} all the same, and disable the old ones now?"
    try:
        return agrees(what)
    except click.Abort:  # what was done is printed all the same
        click.echo(err=True)
        return False


def _tell(outcome: Outcome) -> None:
    """Print how one rotation ended."""
    for each in outcome.elsewhere:
        if each.verdict is Verdict.ROTATED:
            say(f"{each.name}: {replaced(each)}, because it used a key of {outcome.name}")
    if outcome.verdict is Verdict.HELD:
        say(f"{outcome.name}: skipped: {outcome.detail}")
        return
    if outcome.new is not None:
        keys = ", ".join(map(short, outcome.keys))
        disabled = f"; {counted(len(outcome.keys), 'old key')} disabled: {keys}" if keys else ""
        say(f"{outcome.name}: {replaced(outcome)}{disabled}")
    if outcome.detail:
        warn(f"{outcome.name}: {outcome.detail}")
