"""The record that ``remove --revoke`` has revoked a target's served key, so that it gets deleted.

It is an entry of `Ledger.extensions`. The key stays the served key during its quarantine, so that the
target can return. Afterwards it is the one old key that its own secret does not protect.
"""

from copy import replace
from datetime import UTC, datetime
from typing import ClassVar

from rotator.core.keys.model import IssuedKey
from rotator.core.ledger import edits
from rotator.core.ledger.extensions import Extension
from rotator.core.ledger.model import Ledger, RetiringKey
from rotator.core.reasons import Reason
from rotator.core.target import Target
from rotator.structs import Frozen


class RevokedLastKey(Frozen):
    """The key's hash, and when it was revoked."""

    hash: str
    at: datetime

    def store(self, ledger: Ledger) -> Ledger:
        return ledger.with_extension(
            Extension.REVOKED_LAST_KEY, [self.hash, int(self.at.timestamp())]
        )


def read_last_key(ledger: Ledger) -> RevokedLastKey | None:
    """Return the record, unless the target has served another key since."""
    match ledger.get_extension(Extension.REVOKED_LAST_KEY):
        case [str() as key_hash, int() as seconds]:
            if ledger.served is None or ledger.served.hash == key_hash:
                return RevokedLastKey(key_hash, datetime.fromtimestamp(seconds, UTC))
    return None


def find_revoked_key(target: Target, ledger: Ledger) -> str | None:
    """Return the hash of a revoked target's last key, or None if the target is configured again."""
    record = None if target.is_configured else read_last_key(ledger)
    return record.hash if record is not None else None


def find_deleted_last_key(ledger: Ledger) -> RetiringKey | None:
    """Return the last key if it is deleted, and the target has had no other key since."""
    record = read_last_key(ledger) if ledger.served is None else None
    return next((key for key in ledger.deleted if record and key.hash == record.hash), None)


def is_still_revoked(ledger: Ledger | None, key_hash: str | None, key: IssuedKey | None) -> bool:
    """Return whether a key is the revoked last key, and is deleted (`key` is None) or disabled."""
    record = read_last_key(ledger) if ledger is not None else None
    return record is not None and record.hash == key_hash and (key is None or key.disabled)


class ForgetLastKey(Frozen):
    """Remove the record, so that the key stays."""

    audit_name: ClassVar[str] = "remove_target"

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger without the record, unless the key is already on its way out."""
        return ledger.with_extension(Extension.REVOKED_LAST_KEY, None) if ledger.served else ledger


class RetireLastKey(Frozen):
    """Turn the revoked served key into an old key that has been disabled since `at`."""

    audit_name: ClassVar[str] = "retire"

    at: datetime

    def apply(self, ledger: Ledger) -> Ledger:
        """Return the ledger without a served key."""
        if ledger.served is None:
            return ledger
        key = edits.to_retiring_key(ledger.served, ledger.secret, since=self.at, why=Reason.RETIRED)
        return replace(ledger.with_retiring_key(replace(key, disabled_at=self.at)), served=None)
