"""The check that both commands begin with."""

from __future__ import annotations

from rotator.config import Config
from rotator.config.schema import StoreConfig
from rotator.services.errors import InvalidRequestError


def require_embedded_store(config: Config) -> StoreConfig:
    """Return the ``[store]`` table. With Vault, raise `InvalidRequestError` with what to use."""
    if config.store is None:
        raise InvalidRequestError(
            f"{config.source} uses Vault, and this command is for the embedded store. Use Vault's "
            "snapshots instead: `vault operator raft snapshot save FILE` and "
            "`vault operator raft snapshot restore FILE`. See `rotator docs backup`"
        )
    return config.store
