"""What other targets and configurations serve, and what their ledgers say of a key."""

from __future__ import annotations

from contextlib import suppress

from rotator.core.ledger.model import Claim, ClaimKind
from rotator.core.target import Target
from rotator.engine.context import Context, ledger_document_name, log
from rotator.engine.observation.observe import observe_with_value, parse_ledger_record
from rotator.errors import RejectedError, ServiceError, TransientError, UnauthorizedError


def observe_stale_peers(
    context: Context, name: str, seconds: float | None = None
) -> tuple[str, ...]:
    """Find out which keys the other targets serve, if that was last seen before one resync.

    Costs two calls to Vault for each such target, three if its secret moved.

    Args:
        name: the target that is being worked on.
        seconds: how long to look at most; None until all were looked at.

    Returns:
        The names of those that could not be read.
    """
    clock, index = context.clock, context.fleet.index
    began = clock.monotonic()
    since = began - context.settings.resync.total_seconds()

    def look(target: Target) -> None:
        if seconds is not None and clock.monotonic() - began > seconds:
            return
        try:
            observe_with_value(context, target)
        except ServiceError as error:
            log.warning("target %s: %s", target.name, error)

    if others := index.targets_not_observed_since(since, excluding=name):
        context.run_in_parallel(look, others, seconds)
    return tuple(each.name for each in index.targets_not_observed_since(since, excluding=name))


_NO_TIMEOUT_SECONDS = 3600.0


def scan_peer_ledgers(
    context: Context, seconds: float = _NO_TIMEOUT_SECONDS
) -> ServiceError | None:
    """Find out what targets serve that only other configurations with the same state name.

    This costs one call, and one for each such target, once for each resync. Without the right to do
    that, our own ledgers still remember which fields held their keys.

    Args:
        seconds: how long to go on reading.

    Returns:
        Why not all of it is known, or None. Nobody waits for the end of a refusal.
    """
    seconds = min(seconds, context.wait_budget.remaining_seconds)
    timeout = seconds if seconds < _NO_TIMEOUT_SECONDS else None
    with context.fleet.peer_scan.single_flight(timeout) as acquired:
        if not acquired:
            return TransientError(
                "vault", f"read {ledger_document_name('')}", "another worker still does"
            )
        with context.wait_budget.charge_wait():
            return _scan_if_stale(context, seconds)


def _scan_if_stale(context: Context, seconds: float) -> ServiceError | None:
    fleet, now, folder = context.fleet, context.clock.monotonic(), ledger_document_name("")
    last_scan = fleet.peer_scan.last_result
    if now - last_scan.started_at < context.settings.resync.total_seconds():
        return last_scan.error
    refused: RejectedError | UnauthorizedError | None = None
    try:
        names = list(fleet.index.unconfigured_names(context.ledgers.names(folder)))
        for each in [each for each in names if each.endswith("/")]:
            names += [each + name for name in context.ledgers.names(folder + each)]
        for name in (each for each in names if not each.endswith("/")):
            if context.clock.monotonic() - now > seconds:
                return TransientError("vault", f"read {folder}", "there are too many")
            try:
                _read_peer_ledger(context, name)
            except RejectedError as error:
                refused = error
    except TransientError as error:
        log.warning("ledgers of other configurations: %s", error)
        return error
    except (RejectedError, UnauthorizedError) as error:
        refused = error
    if refused is not None:
        log.info("ledgers of other configurations are not read: %s", refused)
    fleet.peer_scan.record(now, refused)
    return refused


def refresh_peer_ledgers(context: Context, target: str, key_hash: str) -> dict[str, ClaimKind]:
    """Read again what the ledgers of other targets say of a key, before it is switched for one.

    It may have leaked since, or be in use there, or be off for a shorter time.

    Returns:
        By target, what is being done with the key there. What a look has shown may be half of that.

    Raises:
        ServiceError: one could not be read.
    """
    busy = {}
    for name in sorted(context.fleet.index.targets_listing_key(key_hash) - {target}):
        with suppress(RejectedError):
            claim = _read_peer_ledger(context, name)
            if claim is not None and claim.key == key_hash:
                busy[name] = claim.kind
    return busy


def _read_peer_ledger(context: Context, name: str) -> Claim | None:
    """Read a ledger, and return its claim unless that has expired."""
    record = context.ledgers.read(ledger_document_name(name))
    seen = parse_ledger_record(record)
    context.fleet.index.update_from_ledger(name, seen.ledger)
    claim = seen.ledger.claim if seen.ledger is not None else None
    return claim if claim is not None and record.vault_time < seen.claim_expires_at() else None
