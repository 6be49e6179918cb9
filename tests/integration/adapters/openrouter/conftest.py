"""Fixtures for testing the OpenRouter adapter against a scripted server."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import httpx
import pytest

from rotator.adapters.openrouter import OpenRouterIssuer, OpenRouterSettings
from rotator.secret import Secret
from tests.integration.adapters.openrouter.raw_server import RawServer
from tests.support.clock import ManualClock

NOW = datetime(2026, 3, 4, 22, 0, tzinfo=UTC)
MANAGEMENT = "sk-or-mgmt-CANARYmanagementCANARY"
PLAINTEXT = "sk-or-v1-CANARYplaintextCANARY"
HASH = hashlib.sha256(PLAINTEXT.encode()).hexdigest()


def key_json(key_hash: str = HASH, **overrides: Any) -> dict[str, Any]:
    """Return a key object as the API returns it, with the given fields overridden."""
    return {
        "hash": key_hash,
        "name": "a key",
        "label": "sk-or-v1-0e6...c96",
        "disabled": False,
        "limit": 50.0,
        "limit_remaining": 12.5,
        "limit_reset": "monthly",
        "include_byok_in_limit": False,
        "usage": 37.5,
        "byok_usage": 1.5,
        "created_at": "2026-03-01T10:00:00.000000+00:00",
        "updated_at": None,
        "last_used_at": "2026-03-04T20:00:00Z",
        "expires_at": None,
        "creator_user_id": None,
        "workspace_id": "0d4c4f4e-0000-4000-8000-000000000001",
        **overrides,
    }


class Body(httpx.SyncByteStream):
    """A response body that has not been read yet, like one that arrives from the network."""

    def __init__(self, data: bytes) -> None:
        self.data = data

    def __iter__(self) -> Iterator[bytes]:
        yield self.data


def mock_response(status: int, value: Any, headers: Any = None) -> httpx.Response:
    """Build a response for `httpx.MockTransport`."""
    data = value if isinstance(value, bytes) else json.dumps(value).encode()
    length = {"content-length": str(len(data))}
    return httpx.Response(status, headers={**length, **(headers or {})}, stream=Body(data))


@pytest.fixture
def server() -> Iterator[RawServer]:
    with RawServer() as running:
        yield running


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock(NOW, may_sleep=True)


IssuerFor = Callable[..., OpenRouterIssuer]


@pytest.fixture
def issuer_for(clock: ManualClock) -> Iterator[IssuerFor]:
    """Yield a factory for adapters that retry without a delay, and close them afterwards."""
    issuers: list[OpenRouterIssuer] = []

    def make(url: str, *, transport: Any = None, **settings: Any) -> OpenRouterIssuer:
        settings = {"timeout": timedelta(seconds=10), "retry_wait": timedelta(0), **settings}
        issuers.append(
            OpenRouterIssuer(
                OpenRouterSettings(base_url=url, **settings),
                lambda: Secret(MANAGEMENT),
                clock,
                transport=transport,
            )
        )
        return issuers[-1]

    yield make
    for issuer in issuers:
        issuer.close()


@pytest.fixture
def issuer(server: RawServer, issuer_for: IssuerFor) -> OpenRouterIssuer:
    return issuer_for(server.url)


@pytest.fixture
def short_timeout_issuer(server: RawServer, issuer_for: IssuerFor) -> OpenRouterIssuer:
    """An adapter with a timeout that a test can wait for."""
    return issuer_for(server.url, timeout=timedelta(seconds=3))
