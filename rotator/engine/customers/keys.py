"""Reads one customer's keys: their current spending, and the value that is served."""

from rotator.core.model.snapshot import Snapshot
from rotator.core.rules.desired_state import compute_effective_access
from rotator.core.target import AccessState, Target
from rotator.engine.context import Context
from rotator.engine.observation.ledgers import read_ledger
from rotator.engine.observation.observe import look_up_key, observe
from rotator.engine.observation.secret_fields import extract_key
from rotator.errors import STORE, TransientError
from rotator.secret import Secret

_MAX_KEY_READS = 20
_KEY_READ_PAUSE_SECONDS = 0.1


def look_up_spending(context: Context, target: Target) -> Snapshot:
    """Return a snapshot with the current spending of each key. Raises `ServiceError`."""
    observation = observe(context, target)
    ledger = observation.snapshot.observed_ledger.ledger
    for key in ledger.list_tracked_keys() if ledger else ():
        look_up_key(context, observation, key.hash)
    return observation.snapshot


def read_served_key(context: Context, target: Target) -> Secret | None:
    """Return an active customer's own key, or None. A pasted or shared value is never returned.

    Raises:
        ServiceError: a read failed, or a rotation is taking long.
    """
    for _ in range(_MAX_KEY_READS):
        ledger = read_ledger(context.ledgers, target.name)
        if not ledger or compute_effective_access(target.access, ledger) is not AccessState.ACTIVE:
            return None
        value = extract_key(context.secrets.read(target.secret.path).fields, target.secret)
        if (served := ledger.served) and value is not None and value.sha256() == served.hash:
            is_shared = context.fleet.index.other_targets_serving(served.hash, target.name)
            return None if is_shared or served.is_read_only else value
        # A rotation writes the secret before the ledger, and may have begun between the reads.
        if ledger.claim is None and read_ledger(context.ledgers, target.name) == ledger:
            return None
        context.clock.sleep(_KEY_READ_PAUSE_SECONDS)
    raise TransientError(STORE, f"read {target.secret.path}", "its key is being replaced")
