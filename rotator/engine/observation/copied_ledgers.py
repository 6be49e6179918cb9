"""Keeps an installation in a copied Vault from acting on the keys of the original installation."""

from collections.abc import Mapping
from contextlib import suppress
from copy import replace
from typing import Any

from rotator.core.ledger.codec import LedgerDecodeError, decode_ledger, encode_ledger
from rotator.core.ledger.unknown_fields import merge_preserving_unknown_fields
from rotator.engine.context import ledger_document_name
from rotator.ports import LedgerRecord, LedgerStore, WrittenVersion
from rotator.structs import Frozen


class CopiedLedgerStore(Frozen):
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

        A ledger that cannot be decoded even leniently is returned unchanged, because no command
        acts on it.
        """
        record = self.inner.read(name, version)
        if record.document is None or not name.startswith(ledger_document_name("")):
            return record
        # The caller decodes the ledger again, and reports the error.
        with suppress(LedgerDecodeError):
            return replace(record, document=self._fork_document(record.document))
        return record

    def _fork_document(self, document: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the fork of a ledger document, or the document itself if the copy wrote it.

        Raises:
            LedgerDecodeError: the document cannot be decoded, even leniently.
        """
        try:
            ledger, is_newer_format = decode_ledger(document), False
        except LedgerDecodeError as error:
            if not error.is_newer_format:
                raise
            # An emergency acts on a ledger in a newer format, so that ledger must be forked too.
            ledger, is_newer_format = decode_ledger(document, lenient=True), True
        if ledger.installation == self.installation:
            return document
        fork: Mapping[str, Any] = encode_ledger(ledger.fork_for_copy(self.installation))
        if is_newer_format:
            # Keep the schema and the unknown fields, so that routine commands still recognize the
            # newer format and leave the target alone.
            fork = merge_preserving_unknown_fields(document, encode_ledger(ledger), fork)
        return fork

    def write(self, name: str, document: Mapping[str, Any], cas: int) -> WrittenVersion:
        """Write a document to the underlying store unchanged, and return the new version."""
        return self.inner.write(name, document, cas)

    def names(self, folder: str) -> tuple[str, ...]:
        """Return the names that the underlying store lists in a folder."""
        return self.inner.names(folder)
