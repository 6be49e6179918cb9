"""Clients of a simulated OpenRouter account: `Caller` calls it directly, and `send` over HTTP."""

import random
from collections.abc import Callable
from datetime import datetime
from typing import Any

import httpx
import pytest

from rotator.sandbox.openrouter import ApiError, OpenRouterAccount


class Caller:
    """An account with a management key, and shorthand methods for its API."""

    def __init__(self, clock: Callable[[], datetime], organization_id: str | None = None) -> None:
        self.account = OpenRouterAccount(now=clock, rng=random.Random(7))
        self.account.organization_id = organization_id
        self.management = f"Bearer {self.account.add_management_key()}"

    def create(self, **fields: Any) -> tuple[str, dict[str, Any]]:
        """Create a key, and return its `Authorization` header and its JSON object."""
        response = self.account.create_key(self.management, {"name": "a key", **fields})
        return f"Bearer {response['key']}", response["data"]

    def get(self, key: dict[str, Any]) -> dict[str, Any]:
        data: dict[str, Any] = self.account.get_key(self.management, key["hash"])["data"]
        return data

    def update(self, key: dict[str, Any], **fields: Any) -> dict[str, Any]:
        response: dict[str, Any] = self.account.update_key(self.management, key["hash"], fields)
        return response["data"]  # type: ignore[no-any-return]

    def names(self, **query: Any) -> list[str]:
        """Return the names in one page of the key listing."""
        return [row["name"] for row in self.account.list_keys(self.management, query)["data"]]

    def complete(self, authorization: str) -> None:
        self.account.complete(authorization, {})


def error_status(call: Callable[[], object]) -> int:
    """Return the HTTP status of the `ApiError` that a call must raise."""
    with pytest.raises(ApiError) as caught:
        call()
    return caught.value.status


def send(sandbox, method: str, path: str, **body: Any) -> httpx.Response:
    """Send a request with the management key."""
    return httpx.request(
        method,
        sandbox.openrouter_url + path,
        headers={"Authorization": f"Bearer {sandbox.management_key}"},
        json=None if method in {"GET", "DELETE"} else body,
        trust_env=False,
        verify=False,  # noqa: S501 - plain HTTP, and loading the trust store is slow
    )


def message(response: httpx.Response) -> str:
    """Return the message of an error, or "" after a success."""
    return response.json().get("error", {}).get("message", "")
