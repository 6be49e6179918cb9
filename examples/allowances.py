"""Read each customer's spending from Vault, to show it in your application. Requires httpx.

VAULT_TOKEN needs the permission in the last line of `rotator vault-policy --sign-up GROUP`, which
is commented out by default. See `rotator docs json allowances-in-vault`.
"""

import os
from typing import Any

import httpx

vault = httpx.Client(
    base_url=f"{os.environ['VAULT_ADDR']}/v1/rotator/data/prod/spend/",  # state = "rotator/prod"
    headers={"X-Vault-Token": os.environ["VAULT_TOKEN"]},
)


def read(name: str) -> dict[str, Any]:
    """Return one of rotator's spending documents from Vault."""
    found: dict[str, Any] = vault.get(name).raise_for_status().json()["data"]["data"]
    return found


def allowances() -> dict[str, Any]:
    """Return the allowances by `GROUP/CUSTOMER`, merging the parts of a large document."""
    first = read("so-far")
    found = dict(first.get("allowances", {}))
    for number, _ in enumerate(first.get("parts", []), start=2):
        found |= read(f"so-far.{number}").get("allowances", {})
    return found
