"""Receipts, which make each payment count once.

A receipt is stored by the same check-and-set write as its amount, so that no crash or race can
separate them: in the list entry for prepaid credit, and in the roster for a pack. Receipts map the
digest of a payment's id to the digest of its other parameters and the ordinal of its day.
"""

from collections.abc import Mapping
from datetime import datetime
from typing import Any, Literal
lazy import hashlib

from rotator.core.customers.settings import try_parse_settings
from rotator.structs import Frozen

RECEIPTS_FIELD = "rotator_receipts"
RECEIPT_DAYS = 30

type PaymentKind = Literal["credit", "refund", "refill"]


class Payment(Frozen):
    """A change of a customer's paid credit. Its `id` is unique among that customer's payments."""

    id: str
    kind: PaymentKind
    amount: float | None = None
    expires: str | None = None
    plan: str | None = None

    @property
    def id_digest(self) -> str:
        return _digest(self.id)[:12]

    def build_receipt(self, now: datetime) -> list[Any]:
        parameters = f"{self.kind} {float(self.amount or 0)} {self.expires} {self.plan}"
        return [_digest(parameters)[:6], now.toordinal()]


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()


def select_recent_receipts(receipts: object, now: datetime) -> dict[str, Any]:
    """Return the receipts that have not expired. A sign-up service may have damaged them."""
    oldest = now.toordinal() - RECEIPT_DAYS
    return {
        digest: receipt
        for digest, receipt in (receipts.items() if isinstance(receipts, Mapping) else ())
        if isinstance(receipt, list) and len(receipt) == 2
        if isinstance(receipt[1], int) and receipt[1] >= oldest
    }


def read_listed_receipts(entry: Any, now: datetime) -> dict[str, Any]:
    return select_recent_receipts((try_parse_settings(entry) or {}).get(RECEIPTS_FIELD), now)


def drop_expired_receipts(entry: Any, now: datetime) -> Any:
    """Return a list entry without its expired receipts."""
    if not isinstance(entry, dict) or RECEIPTS_FIELD not in entry:
        return entry
    others = {name: value for name, value in entry.items() if name != RECEIPTS_FIELD}
    recent = read_listed_receipts(entry, now)
    return others | {RECEIPTS_FIELD: recent} if recent else others
