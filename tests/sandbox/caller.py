"""Calls a simulated OpenRouter account without HTTP."""

from __future__ import annotations

import random
from collections.abc import Callable
from datetime import datetime
from typing import Any

import pytest

from sandbox.openrouter import ApiError, OpenRouterAccount


class Caller:
    """An account with a management key, and the words to use it briefly."""

    def __init__(self, clock: Callable[[], datetime]) -> None:
        self.account = OpenRouterAccount(now=clock, rng=random.Random(7))
        self.management = f"Bearer {self.account.add_management_key()}"

    def create(self, **fields: Any) -> tuple[str, dict[str, Any]]:
        """Return the `Authorization` of a new key, and its object."""
        answer = self.account.create_key(self.management, {"name": "a key", **fields})
        return f"Bearer {answer['key']}", answer["data"]

    def look(self, key: dict[str, Any]) -> dict[str, Any]:
        found: dict[str, Any] = self.account.get_key(self.management, key["hash"])["data"]
        return found

    def update(self, key: dict[str, Any], **fields: Any) -> dict[str, Any]:
        found: dict[str, Any] = self.account.update_key(self.management, key["hash"], fields)
        return found["data"]  # type: ignore[no-any-return]

    def names(self, **query: Any) -> list[str]:
        return [row["name"] for row in self.account.list_keys(self.management, query)["data"]]

    def complete(self, authorization: str) -> None:
        self.account.complete(authorization, {})


def refusal(act: Callable[[], object]) -> int:
    with pytest.raises(ApiError) as caught:
        act()
    return caught.value.status
