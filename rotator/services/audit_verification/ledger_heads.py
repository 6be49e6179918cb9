"""Reads from the ledgers which audit lines must exist, so that a truncated trail is detected."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from functools import partial

from rotator.adapters.audit.writer import file_trail_name
from rotator.config import Config
from rotator.core.ledger.codec import LedgerDecodeError, decode_ledger
from rotator.core.ledger.model import AuditHead
from rotator.engine.context import iter_ledger_versions
from rotator.services.connection import Caller, map_in_threads, open_runtime
from rotator.services.errors import InvalidRequestError
from rotator.wiring import Runtime
from rotator.wiring.mode import Mode


def read_ledger_heads(config: Config, caller: Caller) -> dict[str, datetime]:
    """Return each digest of this machine's audit trail in the ledgers, and when it was stored.

    Each version of a ledger records the digest of the latest audit line at the time of the write.

    Raises:
        InvalidRequestError: no audit file is configured, or the ledgers refer only to other trails.
        ServiceError: the ledgers cannot be read.
    """
    if config.audit.path is None:
        raise InvalidRequestError("--ledgers needs a file in `audit.path`, not standard output")
    with open_runtime(config, Mode.READ_STORE, caller) as runtime:
        _, targets = runtime.load_targets(runtime.context())
        names = [target.name for target in targets]
        by_target = map_in_threads(
            config.daemon.workers, partial(_read_target_heads, runtime), names
        )
    heads = [head for target_heads in by_target for head in target_heads]
    own_trail = file_trail_name(config.audit.path)
    trails = {head.trail for head, _ in heads}
    if trails and own_trail not in trails:
        others = ", ".join(sorted(trails))
        raise InvalidRequestError(
            f"the ledgers do not refer to the audit trail {own_trail}, only to {others}"
        )
    return {head.digest: stored_at for head, stored_at in heads if head.trail == own_trail}


def _read_target_heads(runtime: Runtime, target: str) -> list[tuple[AuditHead, datetime]]:
    """Return the latest audit head of each version of one ledger, and when it was stored.

    Versions that cannot be decoded, or that have no audit head, are skipped.
    """
    heads = []
    for record in iter_ledger_versions(runtime.ledgers, target):
        assert record.document is not None
        assert record.created_time is not None
        with suppress(LedgerDecodeError):
            latest = decode_ledger(record.document).audit_heads[-1:]
            heads += [(head, record.created_time) for head in latest]
    return heads
