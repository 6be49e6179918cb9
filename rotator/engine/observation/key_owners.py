"""Finds the target that serves or remembers each key. Changes nothing."""

from __future__ import annotations

from collections.abc import Collection

from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey
from rotator.core.keys.owner import Owner, Owners, Role
from rotator.core.planner.emergency import ledger_is_stale
from rotator.core.target import Target
from rotator.engine.context import Context, log
from rotator.engine.observation.observe import look_at
from rotator.errors import ServiceError
from rotator.wait_budget import EMERGENCY


def find_owner(context: Context, targets: Collection[Target], key: IssuedKey) -> Owners:
    """Find out whose one key is, in seconds, however many targets there are.

    The key's name has the target that rotator made it for. Only if that does not know it, the
    others are looked at, for as long as an emergency may take.
    """
    marker = parse_marker(key.name)
    named = [each for each in targets if marker is not None and each.name == marker.target]
    found = find_owners(context, named)
    return found if key.hash in found.known else find_owners(context, targets, EMERGENCY)


def find_owners(
    context: Context, targets: Collection[Target], seconds: float | None = None
) -> Owners:
    """Look at every target, and return which keys it serves or still remembers.

    Args:
        seconds: how long to look at most; None until all were looked at.
    """
    old: dict[str, Owner] = {}
    served: dict[str, Owner] = {}
    deleted: dict[str, Owner] = {}
    unread = {each.name for each in targets}
    began = context.clock.monotonic()

    def look(target: Target) -> None:
        if seconds is not None and context.clock.monotonic() - began > seconds:
            return
        try:
            snapshot = look_at(context, target).snapshot
        except ServiceError as error:
            log.warning("target %s: %s", target.name, error)
            return
        ledger, value = snapshot.stored.ledger, snapshot.secret.value
        if snapshot.stored.trouble is None:  # else it may remember old keys
            unread.discard(target.name)
        if value is not None and value.sha256 is not None:
            served[value.sha256] = Owner(Role.SERVED, target.name)
        if ledger is not None and ledger.served is not None:
            # The secret decides: the ledger lags after a crash or an out-of-band write.
            # A field with several keys may still have the served one among them.
            has_several = value is not None and value.several
            if ledger.secret == target.secret and ledger_is_stale(snapshot) and not has_several:
                old[ledger.served.hash] = Owner(Role.OLD, target.name)
            else:
                served[ledger.served.hash] = Owner(Role.SERVED, target.name)
        for entry in ledger.retiring if ledger is not None else ():
            old[entry.hash] = Owner(Role.OLD, target.name)
        for entry in ledger.deleted if ledger is not None else ():
            at = entry.spending.seen_at if entry.spending and entry.delete_claimed else None
            deleted[entry.hash] = Owner(Role.LEFT_BEHIND, target.name, at)

    context.in_parallel(look, targets, seconds)
    unsure = tuple(sorted(unread))
    return Owners(old | served, unsure, context.identity.installation, deleted)
