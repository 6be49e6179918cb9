"""``rotator rollback``: serve an old key again."""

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
    resolve_name,
)
from rotator.core.formatting import short_hash
from rotator.core.model.outcome import ResultCode
from rotator.services.rotation.key_operations import roll_back_target


@click.command()
@click.argument("name", shell_complete=complete_target)
@click.argument("key", metavar="[HASH]", required=False)
@timeout_option
@json_option
@pass_session
def rollback(
    session: CliSession, *, name: str, key: str | None, timeout: timedelta | None, as_json: bool
) -> int:
    """Undo a rotation: give the target NAME its previous key again.

    This works until the old key is deleted, and also while the target is on hold. rotator enables the
    old key if necessary, tests it, and restores its value from an earlier version of the secret.
    Other fields of the secret are not changed. The newer key keeps working for at least a full
    grace period, and the rotation schedule restarts.

    By default, the most recently replaced key is restored. To restore another old key, give its HASH
    or the start of it, as shown by `rotator status NAME`.

    \b
    Examples:
      rotator rollback billing-api
      rotator rollback billing-api 3f9a21c07b44

    \b
    Exit codes:
      0  the old key is in the secret again
      1  the rollback failed or timed out
      3  you need to fix a problem first, or the key did not reach the
         target's files or push hook; the message says which
    """
    config = session.load_config()
    name = resolve_name(config, name)
    with interruptible_caller() as caller:
        results = roll_back_target(config, name, key, timeout, caller)
    (outcome,) = results.outcomes
    line = format_replacement(outcome)
    if outcome.verdict is ResultCode.UNCHANGED:
        line = f"{name}: {short_hash(outcome.new)} is already served (version {outcome.version})"
    return print_single_outcome(
        results, line, json_fields=served_key_json_fields(outcome) if as_json else None
    )
