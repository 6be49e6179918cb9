"""The ledgers of a copied Vault: each counts as the original's until the copy has written it."""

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
    """Shows of the original's ledgers only what the copy takes over.

    Attributes:
        inner: the documents as they are.
        installation: the copy's id.
    """

    inner: LedgerStore
    installation: str

    def read(self, name: str, version: int | None = None) -> LedgerRecord:
        record = self.inner.read(name, version)
        if record.document is None or not name.startswith(ledger_document_name("")):
            return record
        with suppress(LedgerDecodeError):  # whoever decodes it next says why
            ledger = decode_ledger(record.document)
            if ledger.installation != self.installation:
                document = encode_ledger(ledger.fork_for_copy(self.installation))
                return replace(record, document=document)
        return record

    def write(self, name: str, document: Mapping[str, Any], cas: int) -> WrittenVersion:
        return self.inner.write(name, document, cas)

    def names(self, folder: str) -> tuple[str, ...]:
        return self.inner.names(folder)
