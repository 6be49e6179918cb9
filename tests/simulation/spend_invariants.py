"""The invariant that usage reports add up to what rotator's keys really spent.

It is checked against the account's own figures whenever the usage document is written.
"""

from datetime import timedelta
from math import fsum

from rotator.core.spending.usage import UsageSnapshot
from tests.support.engine.invariants import BrokenInvariantError
from tests.support.fakes.issuer import FakeAccount
from tests.support.fakes.vault import FakeLedgers, FakeVault

USAGE_PATH = f"{FakeLedgers.prefix}spend/keys"
_CENT = 0.01
_MAX_REORDERING = timedelta(minutes=15)
"""An upper bound on how far the key listings of two processes can appear out of order."""


class SpendChecker:
    """Compares the stored usage with the true spending.

    Attributes:
        spent: the true spending of every key that ever existed, by hash prefix.
        reported: the spending in the latest usage document, by hash prefix.
    """

    def __init__(self, account: FakeAccount, vault: FakeVault) -> None:
        self._account = account
        self._vault = vault
        self.spent: dict[str, float] = {}
        self.reported: dict[str, float] = {}
        self._earlier: dict[str, float] = {}
        self._earlier_at = account.now()

    def record_spending(self) -> None:
        """Record the true spending. This must be called before a key is deleted."""
        for key in self._account.keys.values():
            self.spent[key.hash[:16]] = key.credits.total or 0.0

    def check(self, path: str) -> None:
        """Check the usage document, if `path` is its path.

        Raises:
            BrokenInvariantError: a key's spending was lost, counted twice or never counted.
        """
        if path != USAGE_PATH:
            return
        self.record_spending()
        usage = UsageSnapshot.from_json(self._vault.current(path) or {})
        stored = {
            name: key_usage.spent.credits.total or 0.0 for name, key_usage in usage.keys.items()
        }
        existing = {key_hash[:16] for key_hash in self._account.keys}
        if self._account.now() - self._earlier_at > _MAX_REORDERING:
            self._earlier, self._earlier_at = self.reported, self._account.now()
        for name, last in self.reported.items():
            # A slower process may write an older figure. If the key exists, the next poll fixes it.
            before = self._earlier.get(name, 0.0) if name in existing else last
            if stored.get(name, 0.0) < before - _CENT:
                raise BrokenInvariantError(f"{name[:8]} spent ${before:.2f}, which is forgotten")
        for name, spent in stored.items():
            if spent > self.spent[name] + _CENT:
                raise BrokenInvariantError(f"{name[:8]} did not spend ${spent:.2f}")
        total = fsum(reading.credits.total or 0.0 for reading in usage.targets.values())
        least, most = fsum(stored.values()), fsum(self.spent.values())
        if not least - _CENT <= total <= most + _CENT:
            raise BrokenInvariantError(
                f"the report has ${total:.2f}, its keys spent ${least:.2f}, and all keys ${most:.2f}"
            )
        self.reported = stored
