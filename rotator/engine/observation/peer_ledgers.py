"""Refreshes what this process knows of *peers*: other targets, which may share a target's keys.

A peer can be in this configuration, or in another one that uses the same state prefix.
"""

from __future__ import annotations

from contextlib import suppress

from rotator.core.ledger.model import Claim, ClaimKind
from rotator.core.target import Target
from rotator.engine.context import Context, ledger_document_name, log
from rotator.engine.observation.observe import observe_with_value, parse_ledger_record
from rotator.errors import STORE, RejectedError, ServiceError, TransientError, UnauthorizedError


def observe_stale_peers(
    context: Context, target_name: str, timeout: float | None = None
) -> tuple[str, ...]:
    """Observe the other configured targets that were last observed over a resync interval ago.

    This updates the index of served keys. It takes two requests to Vault for each such target, or
    three if its secret has changed.

    Targets that were never observed are included. A failed read is logged, not raised.

    Args:
        target_name: the target that is being reconciled, which is skipped.
        timeout: the seconds after which no more targets are read, or None to read all.

    Returns:
        The names of the targets whose served key is still not known for certain.
    """
    clock, index = context.clock, context.fleet.index
    started_at = clock.monotonic()
    since = started_at - context.settings.resync.total_seconds()

    def observe_peer(target: Target) -> None:
        if timeout is not None and clock.monotonic() - started_at > timeout:
            return
        try:
            observe_with_value(context, target)
        except ServiceError as error:
            log.warning("target %s: %s", target.name, error)

    if stale_peers := index.targets_not_observed_since(since, excluding=target_name):
        context.run_in_parallel(observe_peer, stale_peers, timeout)
    return tuple(
        peer.name for peer in index.targets_not_observed_since(since, excluding=target_name)
    )


_NO_TIMEOUT_SECONDS = 3600.0
"""Stands for "no timeout" when a worker waits for the scan of another worker."""


def scan_peer_ledgers(
    context: Context, seconds: float = _NO_TIMEOUT_SECONDS
) -> ServiceError | None:
    """Index the ledgers of targets that are not in this configuration, once per resync interval.

    This takes one request, plus one for each such target. If the permission for it is missing, our
    own ledgers still record which other fields contained their keys.

    Within the interval, nothing is read and the last scan's error is returned.

    Args:
        seconds: the timeout, which an emergency's wait budget can shorten.

    Returns:
        The error that left the scan incomplete, or None. Callers wait only for a `TransientError`,
            because a rejection may be permanent.
    """
    seconds = min(seconds, context.wait_budget.remaining_seconds)
    timeout = seconds if seconds < _NO_TIMEOUT_SECONDS else None
    with context.fleet.peer_scan.single_flight(timeout) as acquired:
        if not acquired:
            return TransientError(
                STORE, f"read {ledger_document_name('')}", "another worker is still reading"
            )
        with context.wait_budget.charge_wait():
            return _scan_if_stale(context, seconds)


def _scan_if_stale(context: Context, timeout: float) -> ServiceError | None:
    """Run the scan of `scan_peer_ledgers`, unless a recent one exists, and return its error.

    The caller holds the single-flight lock. A scan that fails with a transient error is not
    recorded, so that the next call repeats it.
    """
    fleet, started_at, folder = context.fleet, context.clock.monotonic(), ledger_document_name("")
    last_scan = fleet.peer_scan.last_result
    if started_at - last_scan.started_at < context.settings.resync.total_seconds():
        return last_scan.error
    rejection: RejectedError | UnauthorizedError | None = None
    try:
        names = list(fleet.index.unconfigured_names(context.ledgers.names(folder)))
        for subfolder in [name for name in names if name.endswith("/")]:
            names += [subfolder + name for name in context.ledgers.names(folder + subfolder)]
        for name in (name for name in names if not name.endswith("/")):
            if context.clock.monotonic() - started_at > timeout:
                return TransientError(
                    STORE, f"read {folder}", "timed out before all ledgers were read"
                )
            try:
                _read_peer_ledger(context, name)
            except RejectedError as error:
                rejection = error
    except TransientError as error:
        log.warning("failed to read ledgers of other configurations: %s", error)
        return error
    except (RejectedError, UnauthorizedError) as error:
        rejection = error
    if rejection is not None:
        log.info("skipping unreadable ledgers of other configurations: %s", rejection)
    fleet.peer_scan.record(started_at, rejection)
    return rejection


def refresh_peer_ledgers(context: Context, target: str, key_hash: str) -> dict[str, ClaimKind]:
    """Re-read and index the ledgers of the other targets that are known to list a key.

    Call this before the key is enabled, disabled or deleted. Since the last read, another target
    may have marked it as compromised, served it again or started its quarantine. Ledgers that we
    may not read are skipped.

    Returns:
        By target, the kind of its unexpired claim on this key. The key's state at OpenRouter may
            reflect only half of such an action.

    Raises:
        ServiceError: a ledger could not be read.
    """
    claim_kinds = {}
    for name in sorted(context.fleet.index.targets_listing_key(key_hash) - {target}):
        with suppress(RejectedError):
            claim = _read_peer_ledger(context, name)
            if claim is not None and claim.key == key_hash:
                claim_kinds[name] = claim.kind
    return claim_kinds


def _read_peer_ledger(context: Context, name: str) -> Claim | None:
    """Read and index another target's ledger, and return its claim unless that has expired.

    A missing or unusable ledger gives None, and leaves the index unchanged. A failed read is
    raised.
    """
    record = context.ledgers.read(ledger_document_name(name))
    observed = parse_ledger_record(record)
    context.fleet.index.update_from_ledger(name, observed.ledger)
    claim = observed.ledger.claim if observed.ledger is not None else None
    return claim if claim is not None and record.vault_time < observed.claim_expires_at() else None
