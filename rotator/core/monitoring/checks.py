"""The names of the health checks that other code, such as `service install`, looks for."""

APPLICATIONS = "applications"
AUDIT_TRAIL = "audit trail"
CLOCKS = "clocks"
HOOK = "hook"
MANAGEMENT_KEY = "management key"
STORE = "store"
VAULT = "Vault"
VAULT_TOKEN = "Vault token"  # noqa: S105 - not a token

PREREQUISITES = frozenset({AUDIT_TRAIL, CLOCKS, MANAGEMENT_KEY, STORE, VAULT, VAULT_TOKEN})
"""The checks without which no run can work, apart from those of the credentials' references.

Other failures concern one target or one notification. They must not keep the remaining keys from
being rotated, and a run may even be what fixes them.
"""
