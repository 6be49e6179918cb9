"""Finds the target that serves or remembers each key. Changes nothing."""

from __future__ import annotations

from collections.abc import Collection

from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey
from rotator.core.keys.owner import KeyOwner, KeyOwners, KeyRole
from rotator.core.planner.emergency import is_ledger_stale
from rotator.core.target import Target
from rotator.engine.context import Context, log
from rotator.engine.observation.observe import observe_with_value
from rotator.errors import ServiceError
from rotator.wait_budget import EMERGENCY_WAIT_SECONDS


def find_owners_for_key(context: Context, targets: Collection[Target], key: IssuedKey) -> KeyOwners:
    """Find out whose one key is, in seconds, however many targets there are.

    The key's name has the target that rotator made it for. Only if that does not know it, the
    others are looked at, for as long as an emergency may take.
    """
    marker = parse_marker(key.name)
    named = [each for each in targets if marker is not None and each.name == marker.target]
    found = find_owners(context, named)
    return (
        found if key.hash in found.known else find_owners(context, targets, EMERGENCY_WAIT_SECONDS)
    )


def find_owners(
    context: Context, targets: Collection[Target], timeout: float | None = None
) -> KeyOwners:
    """Look at every target, and return which keys it serves or still remembers.

    Args:
        timeout: how long to look at most; None until all were looked at.
    """
    old: dict[str, KeyOwner] = {}
    served: dict[str, KeyOwner] = {}
    deleted: dict[str, KeyOwner] = {}
    unread = {each.name for each in targets}
    began = context.clock.monotonic()

    def look(target: Target) -> None:
        if timeout is not None and context.clock.monotonic() - began > timeout:
            return
        try:
            snapshot = observe_with_value(context, target).snapshot
        except ServiceError as error:
            log.warning("target %s: %s", target.name, error)
            return
        ledger, value = snapshot.observed_ledger.ledger, snapshot.secret.value
        if snapshot.observed_ledger.error is None:  # else it may remember old keys
            unread.discard(target.name)
        if value is not None and value.sha256 is not None:
            served[value.sha256] = KeyOwner(KeyRole.SERVED, target.name)
        if ledger is not None and ledger.served is not None:
            # The secret decides: the ledger lags after a crash or an out-of-band write.
            # A field with several keys may still have the served one among them.
            has_several = value is not None and value.has_multiple_keys
            if ledger.secret == target.secret and is_ledger_stale(snapshot) and not has_several:
                old[ledger.served.hash] = KeyOwner(KeyRole.OLD, target.name)
            else:
                served[ledger.served.hash] = KeyOwner(KeyRole.SERVED, target.name)
        for entry in ledger.retiring if ledger is not None else ():
            old[entry.hash] = KeyOwner(KeyRole.OLD, target.name)
        for entry in ledger.deleted if ledger is not None else ():
            at = entry.spending.seen_at if entry.spending and entry.delete_claimed else None
            deleted[entry.hash] = KeyOwner(KeyRole.LEFT_BEHIND, target.name, at)

    context.run_in_parallel(look, targets, timeout)
    unsure = tuple(sorted(unread))
    return KeyOwners(old | served, unsure, context.identity.installation, deleted)
