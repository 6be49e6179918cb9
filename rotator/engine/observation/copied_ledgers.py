"""Keeps an installation in a copied Vault from acting on the keys of the original installation."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from rotator.core.ledger.codec import LedgerDecodeError, decode_ledger, encode_ledger
from rotator.engine.context import ledger_document_name
from rotator.ports import LedgerRecord, LedgerStore, WrittenVersion


@dataclass(frozen=True, slots=True)
class CopiedLedgerStore:
    """A `LedgerStore` that hides the original installation's state from its copy.

    Until the copy has written a ledger, reads return only what `Ledger.fork_for_copy` keeps: the
    served key as borrowed, but no claim and no retiring keys.

    Attributes:
        inner: the underlying store.
        installation: the id of the copy.
    """

    inner: LedgerStore
    installation: str

    def read(self, name: str, version: int | None = None) -> LedgerRecord:
        """Read a document. A ledger that the copy has not written yet is returned as a fork.

        A ledger that cannot be decoded, including one in a newer format, is returned unchanged.
        """
        record = self.inner.read(name, version)
        if record.document is None or not name.startswith(ledger_document_name("")):
            return record
        # The caller decodes the ledger again, and reports the error.
        with suppress(LedgerDecodeError):
            ledger = decode_ledger(record.document)
            if ledger.installation != self.installation:
                document = encode_ledger(ledger.fork_for_copy(self.installation))
                return replace(record, document=document)
        return record

    def write(self, name: str, document: Mapping[str, Any], cas: int) -> WrittenVersion:
        return self.inner.write(name, document, cas)

    def names(self, folder: str) -> tuple[str, ...]:
        return self.inner.names(folder)
