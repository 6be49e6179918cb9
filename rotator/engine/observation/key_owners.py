"""Finds the target that serves or tracks each key, without changing anything."""

from collections.abc import Collection
from copy import replace

from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey
from rotator.core.keys.owner import KeyOwner, KeyOwners, KeyRole, classify_key
from rotator.core.operations.emergency import is_ledger_stale
from rotator.core.target import Target
from rotator.engine.context import Context, log
from rotator.engine.observation.known_files import read_optional_record
from rotator.engine.observation.observe import observe_with_value
from rotator.engine.observation.peer_ledgers import scan_peer_ledgers, select_possible_peers
from rotator.errors import ServiceError
from rotator.wait_budget import EMERGENCY_WAIT_SECONDS


def find_owners_for_key(context: Context, targets: Collection[Target], key: IssuedKey) -> KeyOwners:
    """Return an index of key owners, searching for one key's owner for at most a few seconds.

    The target in the key's marker is checked first. Only if it does not know the key are all
    targets that may have it checked, for as long as an emergency may wait.

    The result has the owners of all keys of the checked targets, and may lack this key.
    """
    marker = parse_marker(key.name)
    named_targets = [
        target for target in targets if marker is not None and target.name == marker.target
    ]
    owners = find_owners(context, named_targets)
    if key.hash in owners.known:
        return owners
    # The marker's target stays, because the result must say whether that target is unreadable.
    names = [target.name for target in named_targets]
    candidates = select_possible_peers(context, targets, names=names, key_hashes=[key.hash])
    return find_owners(context, candidates, EMERGENCY_WAIT_SECONDS)


def find_owners(
    context: Context, targets: Collection[Target], timeout: float | None = None
) -> KeyOwners:
    """Observe targets, and return the owner and role of their served, retiring and deleted keys.

    The result also names the targets that could not be checked.

    A failed read is logged, not raised. A key that is both served and retiring counts as served.

    Args:
        timeout: the seconds after which no more targets are read, or None to read all.
    """
    retiring: dict[str, KeyOwner] = {}
    served: dict[str, KeyOwner] = {}
    deleted: dict[str, KeyOwner] = {}
    unreadable = {target.name for target in targets}
    started_at = context.clock.monotonic()

    def collect_keys(target: Target) -> None:
        if timeout is not None and context.clock.monotonic() - started_at > timeout:
            return
        try:
            snapshot = observe_with_value(context, target).snapshot
        except ServiceError as error:
            log.warning("target %s: %s", target.name, error)
            return
        ledger = snapshot.observed_ledger.ledger
        value = snapshot.secret.value
        # An unusable ledger may track old keys, so its target still counts as unchecked.
        if snapshot.observed_ledger.error is None:
            unreadable.discard(target.name)
        if value is not None and value.sha256 is not None:
            served[value.sha256] = KeyOwner(KeyRole.SERVED, target.name)
        if ledger is not None and ledger.served is not None:
            # The secret decides, because the ledger lags after a crash or an out-of-band write. A
            # field with several keys may still have the served one among them.
            has_several = value is not None and value.has_multiple_keys
            if ledger.secret == target.secret and is_ledger_stale(snapshot) and not has_several:
                retiring[ledger.served.hash] = KeyOwner(KeyRole.OLD, target.name)
            else:
                served[ledger.served.hash] = KeyOwner(KeyRole.SERVED, target.name)
        for entry in ledger.retiring if ledger is not None else ():
            retiring[entry.hash] = KeyOwner(KeyRole.OLD, target.name)
        for entry in ledger.deleted if ledger is not None else ():
            deleted_at = entry.spending.seen_at if entry.spending and entry.delete_claimed else None
            deleted[entry.hash] = KeyOwner(KeyRole.LEFT_BEHIND, target.name, deleted_at)

    context.run_in_parallel(collect_keys, targets, timeout)
    unchecked_targets = tuple(sorted(unreadable))
    return KeyOwners(retiring | served, unchecked_targets, context.identity.installation, deleted)


def add_unconfigured_owners(context: Context, owners: KeyOwners) -> KeyOwners:
    """Return the owners, with the keys in the ledgers of targets that were removed or renamed.

    An imported key has no marker, so only such a ledger shows whose key it is.
    """
    scan_peer_ledgers(context)
    left_behind = {
        key_hash: KeyOwner(KeyRole.LEFT_BEHIND, name)
        for key_hash, name in context.fleet.index.list_unconfigured_keys().items()
    }
    return replace(owners, known={**left_behind, **owners.known})


def find_indexed_owner(context: Context, key: IssuedKey, kept_by: Collection[str] = ()) -> KeyOwner:
    """Return a key's owner from what this process has read already, without a request.

    Args:
        kept_by: the removed targets whose ledgers have the key, but do not retire it.
    """
    index = context.fleet.index
    serving = index.other_targets_serving(key.hash, "")
    usage = context.fleet.usage.latest
    if not serving and usage is not None and (reading := usage.get_key_usage(key.hash)):
        # A command does not observe the customers of a large group, whose keys may lack a marker.
        serving = index.select_unobserved([reading.target])
    entries = index.peer_entries("", [key.hash]).get(key.hash, ())
    return classify_key(
        key,
        context.identity.installation,
        index.find_target,
        serving=serving,
        retiring={entry.target.name for entry in entries}.difference(kept_by),
        former=index.targets_listing_key(key.hash),
    )


def is_unmanaged(context: Context, key: IssuedKey) -> bool:
    """Return whether a key is known to be unmanaged. A change of the key needs fresh reads."""
    index = context.fleet.index
    try:
        kept_by = [
            entry.target.name
            for entry in index.peer_entries("", [key.hash]).get(key.hash, ())
            if index.find_target(entry.target.name) is None
            if key.hash in read_optional_record(context, entry.target).kept
        ]
    except ServiceError:
        return False
    return find_indexed_owner(context, key, kept_by).is_unmanaged
