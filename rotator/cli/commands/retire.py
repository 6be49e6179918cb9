"""``rotator retire``: disable old keys immediately."""

from __future__ import annotations

from datetime import timedelta

import click

from rotator.cli.app import CliSession
from rotator.cli.common.options import json_option, timeout_option
from rotator.cli.common.outcome_output import print_single_outcome
from rotator.cli.common.session import (
    complete_target,
    interruptible_caller,
    pass_session,
    resolve_name,
)
from rotator.core.formatting import short_hash
from rotator.services.rotation.key_operations import retire_old_keys


@click.command()
@click.argument("name", shell_complete=complete_target)
@click.argument("key", metavar="[HASH]", required=False)
@timeout_option
@json_option
@pass_session
def retire(
    session: CliSession, *, name: str, key: str | None, timeout: timedelta | None, as_json: bool
) -> int:
    """Revoke the old keys of the target NAME now, even if they are in use.

    After a rotation, the old key normally keeps working for at least a grace period. This command
    disables it immediately, so applications that still use it will fail. The target's current key
    is not affected. You can undo this with `rotator rollback` until the old key is deleted.

    By default, all old keys of the target are disabled. To disable only one, give its HASH or the
    start of it, as shown by `rotator status NAME`.

    \b
    Examples:
      rotator retire billing-api
      rotator retire billing-api 3f9a21c07b44

    \b
    Exit codes:
      0  the old keys are disabled, or there were none
      1  an old key still works; the message says why
      3  the old keys are disabled, but the served key did not reach the
         target's files
    """
    config = session.load_config()
    name = resolve_name(config, name)
    with interruptible_caller() as caller:
        results = retire_old_keys(config, name, key, timeout, caller)
    (outcome,) = results.outcomes
    lines = [f"{name}: {short_hash(key_hash)} is disabled" for key_hash in outcome.keys]
    kind = "rotator may disable" if outcome.detail else "still works"
    lines = lines or [f"{name} has no old key that {kind}"]
    json_fields = {"disabled": list(outcome.keys)} if as_json else None
    return print_single_outcome(results, *lines, json_fields=json_fields)
