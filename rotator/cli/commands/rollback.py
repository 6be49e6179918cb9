"""``rotator rollback``: serve an old key again."""

from __future__ import annotations

from datetime import timedelta

import click

from rotator.cli.app import CliSession
from rotator.cli.common.options import json_option, timeout_option
from rotator.cli.common.outcome_output import (
    format_replacement,
    print_single_outcome,
    served_key_json_fields,
)
from rotator.cli.common.session import (
    complete_target,
    interruptible_caller,
    pass_session,
)
from rotator.cli.output import short_hash
from rotator.core.model.outcome import ResultCode
from rotator.services.old_keys import OldKeyRequest, roll_back_target


@click.command()
@click.argument("name", shell_complete=complete_target)
@click.argument("key", metavar="[HASH]", required=False)
@timeout_option
@json_option
@pass_session
def rollback(
    session: CliSession, *, name: str, key: str | None, timeout: timedelta | None, as_json: bool
) -> int:
    """Serve the previous key again. Works until that key is deleted, also during a hold.

    The old key is enabled if necessary and checked, then its value is published again
    from an older version of the secret. Other fields stay as they are. The newer key gets a
    full grace period, and the schedule starts again.

    HASH is an old key's hash from `rotator status NAME`, or how it begins. Without it, the key
    that was served last is used.

    Exit code: 0 it is served; 1 failed or not done in time; 3 something needs attention first.

    \b
    Examples:
      rotator rollback billing-api
      rotator rollback billing-api 3f9a21c07b44
    """
    config = session.load_config()
    with interruptible_caller() as caller:
        results = roll_back_target(config, OldKeyRequest(name, key, timeout), caller)
    (outcome,) = results.outcomes
    line = f"{name}: {format_replacement(outcome)}"
    if outcome.verdict is ResultCode.UNCHANGED:
        line = f"{name}: {short_hash(outcome.new)} is already served (version {outcome.version})"
    return print_single_outcome(
        results, line, json_fields=served_key_json_fields(outcome) if as_json else None
    )
