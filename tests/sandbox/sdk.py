"""The official OpenRouter SDK, pointed at a sandbox."""

from __future__ import annotations

from typing import Any

from openrouter import OpenRouter

from rotator.sandbox.server import Sandbox


def client(sandbox: Sandbox, key: str | None = None) -> OpenRouter:
    return OpenRouter(
        api_key=key or sandbox.management_key, server_url=sandbox.openrouter_url, retry_config=None
    )


def listed_keys(sdk: OpenRouter, **query: Any) -> list[Any]:
    """Return one page of the key listing."""
    return sdk.api_keys.list(request=query).result.data
