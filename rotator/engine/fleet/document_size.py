"""The maximum size of a document in Vault, which depends on Vault's storage backend."""

from __future__ import annotations

import threading

from rotator.core.secret_size import MAX_SECRET_BYTES, MAX_SECRET_BYTES_ON_CONSUL


class DocumentSizeLimit:
    """Assumes Vault's default limit until Vault rejects a document as too large."""

    def __init__(self, max_bytes: int = MAX_SECRET_BYTES) -> None:
        self._lock = threading.Lock()
        self._max_bytes = max_bytes

    @property
    def max_bytes(self) -> int:
        with self._lock:
            return self._max_bytes

    def lower_to_consul_limit(self) -> None:
        """Use the smaller limit of the Consul backend for the rest of the process."""
        with self._lock:
            self._max_bytes = MAX_SECRET_BYTES_ON_CONSUL
