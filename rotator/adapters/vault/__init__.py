"""HashiCorp Vault (or OpenBao) through hvac: the secrets that consumers read, and our ledger.

`connection` sends one call, `login` and `token` provide its token, `client` puts both together,
`consistency` retries stale reads, `kv` is the two ports, and `search` finds secrets.
"""

from __future__ import annotations

from rotator.adapters.vault.client import MountedPath, VaultClient, VaultHealth
from rotator.adapters.vault.connection import VaultSettings
from rotator.adapters.vault.errors import kv1_advice
from rotator.adapters.vault.kv import VaultLedgerStore, VaultSecretStore, strip_api_data_segment
from rotator.adapters.vault.search import MAX_REQUESTS_PER_SECOND, VaultSearch
from rotator.compat import released_names

__all__ = [
    "MAX_REQUESTS_PER_SECOND",
    "MountedPath",
    "VaultClient",
    "VaultHealth",
    "VaultLedgerStore",
    "VaultSearch",
    "VaultSecretStore",
    "VaultSettings",
    "kv1_advice",
    "strip_api_data_segment",
]

__getattr__ = released_names(__name__)
