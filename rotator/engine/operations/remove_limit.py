"""Removes the spending limit from a target's keys (`rotator add --limit none`).

The planner cannot do this. Without a configured limit, it leaves each key's own limit alone, and
passes that limit on to the next key.
"""

from copy import replace

from rotator.core.formatting import format_names
from rotator.core.keys.marker import GONE_INSTALLATION_ADVICE
from rotator.core.keys.model import KeyLimit
from rotator.core.ledger import edits
from rotator.core.model.borrowing import is_borrowed
from rotator.core.model.snapshot import Snapshot
from rotator.engine.actions.direct import set_target_limits
from rotator.engine.actions.errors import ActionFailedError
from rotator.engine.context import Context
from rotator.engine.observation.key_owners import find_owners
from rotator.engine.observation.observe import observe_with_value
from rotator.engine.observation.peer_ledgers import select_possible_peers
from rotator.engine.operations.ledger_edits import edit_ledger
from rotator.engine.operations.operation import Operation
from rotator.errors import RotatorError


def remove_limit(operation: Operation) -> None:
    """Remove the limit of the served key, and of the old keys that a rollback could serve again.

    A leaked key keeps its limit, and so does an old key that is in use outside this target.

    Raises:
        RotatorError: the served key is not this target's alone, or a request failed.
    """
    context = operation.context
    snapshot = observe_with_value(context, operation.target).snapshot
    stored = snapshot.observed_ledger
    if stored.error is not None:
        raise RotatorError(stored.error.describe(stored.error_detail))
    if stored.ledger is not None and stored.ledger.claim is not None:
        # A key that is being created has already inherited the limit.
        raise RotatorError("a change of its keys is unfinished, which the next run completes")
    limits = []
    for key_hash in _select_keys(context, snapshot):
        key = context.issuer.get(key_hash)
        if key is not None and (key.limit is not None or not key.limits_known):
            limits.append((key, KeyLimit(None, None, key.include_byok_in_limit)))
    set_target_limits(context, operation.target, limits)
    # If the served key is deleted, its replacement inherits the limit that the ledger records.
    served = snapshot.served
    if served is not None and served.terms is not None and served.terms.limit is not None:
        terms = replace(served.terms, limit=None, limit_reset=None)
        try:
            edit_ledger(context, operation.target, edits.RecordKeyTerms(served.hash, terms))
        except ActionFailedError:
            raise RotatorError("another process keeps changing the target") from None


def _select_keys(context: Context, snapshot: Snapshot) -> list[str]:
    """Return the hashes of the keys that lose their limit.

    The served key is last, so that a repeated command sees that an interrupted one left work.
    """
    name = snapshot.target.name
    ledger = snapshot.observed_ledger.ledger
    tracked = {key.hash: key for key in ledger.list_tracked_keys()} if ledger else {}
    # The secret decides, because the ledger does not know a key that was just pasted there.
    value = snapshot.secret.value
    served = (value.sha256 if value else None) or (snapshot.served.hash if snapshot.served else "")
    hashes = list(filter(None, (*sorted(tracked.keys() - {served}), served)))
    index = context.fleet.index
    peers = select_possible_peers(context, index.all_targets(), names=[name], key_hashes=hashes)
    if unreadable := find_owners(context, peers).unreadable_targets:
        raise RotatorError(
            f"{format_names(unreadable)} could not be read, and may use the same key"
        )
    users = sorted(index.other_targets_serving(served, name))
    key = context.issuer.get(served) if served else None
    if users or (key is not None and is_borrowed(context.identity, ledger, key)):
        others = format_names(users) or f"another installation. {GONE_INSTALLATION_ADVICE}"
        raise RotatorError(
            f"its key is also used by {others}. `rotator rotate {name}` gives it a key of its own"
        )
    return [
        key_hash
        for key_hash in hashes
        if not (key_hash in tracked and tracked[key_hash].compromised)
        if not (snapshot.served and snapshot.served.borrowed and snapshot.served.hash == key_hash)
        if not index.other_targets_serving(key_hash, name)
        if key_hash == served or not snapshot.unmanaged_refs.get(key_hash)
    ]
