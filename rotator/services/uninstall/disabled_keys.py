"""Enables the keys that the rule for unmanaged keys has disabled, because no later run will."""

from datetime import timedelta

from rotator.core.formatting import short_hash
from rotator.core.spending.key_rule import KeyRule, KeyState
from rotator.engine.context import Context
from rotator.engine.key_rule.enforcer import RuleEnforcer
from rotator.engine.storage.key_records import read_records
from rotator.engine.storage.write_quota import sync_write_count
from rotator.errors import RotatorError, UnauthorizedError
from rotator.services.common.connection import Caller
from rotator.wiring import Runtime


def enable_disabled_keys(runtime: Runtime, context: Context, caller: Caller) -> None:
    """Enable the keys, which keep their limits. Raise `RotatorError` if any stays disabled."""
    records = read_records(context)
    hashes = [key for key, record in records.items() if record.state is KeyState.DISABLED]
    if not hashes:
        return
    try:
        keys = {key.hash: key for key in map(context.issuer.get, hashes) if key is not None}
    except UnauthorizedError as error:  # A later attempt could not enable them either.
        names = ", ".join(map(short_hash, hashes))
        caller.warn(f"failed to enable {names}: {error.summary}. Use OpenRouter's console")
        return
    context, _ = runtime.load_targets(context)
    report = RuleEnforcer(context, lambda: KeyRule(keeps_limits=True), hold=timedelta()).run(keys)
    sync_write_count(context)  # Otherwise closing the runtime would recreate that document.
    if report.pending or report.error:
        raise RotatorError(
            "rotator's state is kept until the keys that it disabled at their limits are enabled; "
            f"run this command again later: {report.error or 'another process is changing them'}"
        )
