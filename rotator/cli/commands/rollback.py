"""``rotator rollback``: serve an old key again."""

from __future__ import annotations

from datetime import timedelta

import click

from rotator.cli.app import Session
from rotator.cli.common.options import json_option, timeout_option
from rotator.cli.common.runner import finished, new_key, replaced
from rotator.cli.common.session import (
    complete_target,
    interruptible_caller,
    pass_session,
)
from rotator.cli.output import short
from rotator.core.model.outcome import Verdict
from rotator.services.old_keys import OldKeyRequest, roll_back_target


@click.command()
@click.argument("name", shell_complete=complete_target)
@click.argument("key", metavar="[HASH]", required=False)
@timeout_option
@json_option
@pass_session
def rollback(
    session: Session, *, name: str, key: str | None, timeout: timedelta | None, as_json: bool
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
    config = session.config()
    with interruptible_caller() as caller:
        results = roll_back_target(config, OldKeyRequest(name, key, timeout), caller)
    (outcome,) = results.outcomes
    line = f"{name}: {replaced(outcome)}"
    if outcome.verdict is Verdict.UNCHANGED:
        line = f"{name}: {short(outcome.new)} is already served (version {outcome.version})"
    return finished(results, line, json_fields=new_key(outcome) if as_json else None)
