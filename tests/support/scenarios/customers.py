"""Customer groups for a stand: their configuration, customer list and keys."""

from typing import Any

from tests.support.stand import FIELD, Stand

GROUP = """
[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/keys/{member}"
policy = "standard"
key = { limit = 20.0, limit_reset = "monthly" }
"""

PLANS = """
[group.plan.free]
limit = 5.0
limit_reset = "monthly"

[group.plan.pro]
limit = 50.0
limit_reset = "monthly"
"""
"""Plans for `GROUP`."""


SIBLING_GROUP = """
[[group]]
name = "{0}"
members = "secret/{0}"
secret = "secret/keys/{{member}}"
policy = "standard"
key = {{ limit = {1}, limit_reset = "monthly" }}
max_limit = 500
"""


def patch(stand: Stand, **members: dict[str, Any] | None) -> None:
    """Update customers in the customer list, as a sign-up service would."""
    vault = stand.sandbox.vault
    data = dict(vault.read("customers")["data"]) if "customers" in vault.secrets else {}
    for name, settings in members.items():
        data[name] = {**data.get(name, {}), **(settings or {})}
    vault.write("customers", data)


def key_of(stand: Stand, member: str) -> dict[str, Any] | None:
    """Return OpenRouter's record of a customer's served key, or None."""
    import hashlib

    if f"keys/{member}" not in stand.sandbox.vault.secrets:
        return None
    value = stand.sandbox.vault.read(f"keys/{member}")["data"].get(FIELD, "")
    return stand.issued().get(hashlib.sha256(value.encode()).hexdigest())


def spend(stand: Stand, member: str, amount: float) -> None:
    key = key_of(stand, member)
    assert key is not None
    stand.sandbox.account.spend(key["hash"], amount)
