"""Baseline for `bench.rotate`: only the requests of a rotation, sent with plain httpx and hvac.

The parameters are read as JSON from standard input.
"""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
import hvac

parameters = json.load(sys.stdin)
openrouter = httpx.Client(headers={"Authorization": f"Bearer {parameters['management_key']}"})
vault = hvac.Client(parameters["vault"], token=parameters["vault_token"]).secrets.kv.v2
url, field = parameters["openrouter"], parameters["field"]


def read(path: str) -> tuple[dict[str, Any], int]:
    """Return the data and the version of a secret."""
    response = vault.read_secret_version(path, raise_on_deleted_version=True)["data"]
    return response["data"], response["metadata"]["version"]


def rotate(name: str) -> None:
    """Send the requests of one rotation: observe, claim, create, verify, publish, promote."""
    ledger, secret = f"bare/ledgers/{name}", f"bare/apps/{name}"
    _, version = read(ledger)
    vault.read_secret_metadata(secret)
    openrouter.get(f"{url}/keys/{parameters['old_key']}").raise_for_status()
    vault.create_or_update_secret(ledger, parameters["claimed"], cas=version)
    new_key = (
        openrouter.post(f"{url}/keys", json=parameters["new_key"]).raise_for_status().json()["key"]
    )
    openrouter.get(f"{url}/key", headers={"Authorization": f"Bearer {new_key}"}).raise_for_status()
    fields, secret_version = read(secret)
    vault.create_or_update_secret(secret, {**fields, field: new_key}, cas=secret_version)
    assert read(secret)[0][field] == new_key
    vault.create_or_update_secret(ledger, parameters["promoted"], cas=version + 1)


with ThreadPoolExecutor(parameters["threads"]) as pool:
    list(pool.map(rotate, parameters["names"]))
