"""The official OpenRouter SDK, pointed at a sandbox."""

import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import httpx
from openrouter import OpenRouter

from rotator.sandbox.server import Sandbox


@contextmanager
def client(sandbox: Sandbox, key: str | None = None) -> Iterator[OpenRouter]:
    # The SDK's default clients each load the CA bundle, which costs more than most tests do.
    no_authorities = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with httpx.Client(follow_redirects=True, verify=no_authorities) as http:
        yield OpenRouter(
            api_key=key or sandbox.management_key,
            server_url=sandbox.openrouter_url,
            retry_config=None,
            client=http,
            async_client=httpx.AsyncClient(verify=no_authorities),
        )


def listed_keys(sdk: OpenRouter, **query: Any) -> list[Any]:
    """Return one page of the key listing."""
    return sdk.api_keys.list(request=query).result.data
