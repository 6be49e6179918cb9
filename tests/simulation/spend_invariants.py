"""Reports of spending add up to what the account spent with the keys that rotator knew.

Checked whenever the books are written, against the account's own figures.
"""

from __future__ import annotations

from datetime import timedelta
from math import fsum

from rotator.core.spending.usage import UsageSnapshot
from tests.support.fakes.issuer import FakeAccount
from tests.support.fakes.vault import FakeLedgers, FakeVault
from tests.unit.engine.invariants import BrokenPromiseError

BOOKS = f"{FakeLedgers.prefix}spend/keys"
_CENT = 0.01
_CLOCKS = timedelta(minutes=15)
"""By how much the listings of two machines may seem to be in another order, and more."""


class Money:
    """What was ever spent, and what the books said of it last.

    Attributes:
        spent: by the beginning of its hash, what each key has spent that there ever was.
        reported: by the same, what the books said last.
    """

    def __init__(self, account: FakeAccount, vault: FakeVault) -> None:
        self._account = account
        self._vault = vault
        self.spent: dict[str, float] = {}
        self.reported: dict[str, float] = {}
        self._earlier: dict[str, float] = {}
        self._earlier_at = account.now()

    def note(self) -> None:
        """Note what was spent. It must be called before a key is deleted."""
        for each in self._account.keys.values():
            self.spent[each.hash[:16]] = each.credits.total or 0.0

    def check(self, path: str) -> None:
        """Check the books if they were written.

        Raises:
            BrokenPromiseError: a key's spending was forgotten, or counts twice, or not at all.
        """
        if path != BOOKS:
            return
        self.note()
        books = UsageSnapshot.from_json(self._vault.current(path) or {})
        found = {name: each.spent.credits.total or 0.0 for name, each in books.keys.items()}
        living = {key_hash[:16] for key_hash in self._account.keys}
        if self._account.now() - self._earlier_at > _CLOCKS:
            self._earlier, self._earlier_at = self.reported, self._account.now()
        for name, last in self.reported.items():
            # Of a working key, the next listing mends what a slower machine wrote.
            before = self._earlier.get(name, 0.0) if name in living else last
            if found.get(name, 0.0) < before - _CENT:
                raise BrokenPromiseError(f"{name[:8]} spent ${before:.2f}, which is forgotten")
        for name, spent in found.items():
            if spent > self.spent[name] + _CENT:
                raise BrokenPromiseError(f"{name[:8]} did not spend ${spent:.2f}")
        total = fsum(each.credits.total or 0.0 for each in books.targets.values())
        least, most = fsum(found.values()), fsum(self.spent.values())
        if not least - _CENT <= total <= most + _CENT:
            raise BrokenPromiseError(
                f"the report has ${total:.2f}, its keys spent ${least:.2f}, and all keys ${most:.2f}"
            )
        self.reported = found
