"""Stores the receipts by which an import recognizes what an earlier import of its file changed.

Without a receipt, a row only counts as outdated, so the document is safe to lose or to ignore.
"""

from rotator.engine.storage.documents import StoredDocument
from rotator.engine.storage.usage_reports import spend_document_name
from rotator.errors import RejectedError
from rotator.ports import LedgerStore

# One string keeps the order, and is exempt from Vault's limit on the number of entries.
IMPORT_RECEIPTS: StoredDocument[list[str]] = StoredDocument(
    spend_document_name("imports"),
    "imports",
    lambda document: str((document or {}).get("receipts", "")).split(),
    lambda receipts: {"receipts": " ".join(receipts)},
)


def read_receipts(ledgers: LedgerStore) -> list[str]:
    """Return the receipts, or none if the document is denied, which must not block an export."""
    try:
        return IMPORT_RECEIPTS.read(ledgers)
    except RejectedError:
        return []
