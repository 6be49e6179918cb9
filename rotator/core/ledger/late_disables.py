"""Records until when rotator's own request to disable a key may still reach OpenRouter.

If the key is served again meanwhile, such a late disable is undone. Any other disable is an
operator's, perhaps because the key has leaked, and stays.
"""

from datetime import datetime, timedelta

from rotator.core.ledger.extensions import Extension
from rotator.core.ledger.model import Ledger

MAX_DISABLE_IN_FLIGHT = timedelta(hours=1)
"""How long an attempt may still arrive, although its retry was confirmed."""

MAX_ABANDONED_DISABLE_IN_FLIGHT = timedelta(days=2)
"""The same without any confirmation. A process can be suspended for a day before its request."""


def with_disable_in_flight(ledger: Ledger, key_hash: str, until: datetime) -> Ledger:
    """Return the ledger with a key's time, which never ends the wait for an earlier request."""
    times = _read_times(ledger)
    times[key_hash] = max(times.get(key_hash, 0), int(until.timestamp()))
    return ledger.with_extension(Extension.DISABLES_IN_FLIGHT, times)


def prune_disables_in_flight(ledger: Ledger) -> Ledger:
    """Return the ledger without the times of deleted keys."""
    return ledger.with_extension(Extension.DISABLES_IN_FLIGHT, _read_times(ledger) or None)


def is_disable_in_flight(ledger: Ledger, key_hash: str, now: datetime) -> bool:
    """Return whether a request of rotator may have disabled the key just now."""
    remaining = _read_times(ledger).get(key_hash, 0) - now.timestamp()
    # A wrong clock may have recorded a time in the far future.
    longest = MAX_ABANDONED_DISABLE_IN_FLIGHT + MAX_DISABLE_IN_FLIGHT
    return 0 < remaining <= longest.total_seconds()


def _read_times(ledger: Ledger) -> dict[str, int]:
    stored = ledger.get_extension(Extension.DISABLES_IN_FLIGHT)
    entries = stored.items() if isinstance(stored, dict) else ()
    return {key: at for key, at in entries if isinstance(at, int) and ledger.tracks_key(key)}
