"""Fixtures for testing the OpenRouter adapter against a scripted server."""

from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from rotator.adapters.openrouter import OpenRouterIssuer, OpenRouterSettings
from rotator.secret import Secret
from tests.support.clock import ManualClock
from tests.support.openrouter.raw_server import RawServer

NOW = datetime(2026, 3, 4, 22, 0, tzinfo=UTC)
MANAGEMENT = "sk-or-mgmt-CANARYmanagementCANARY"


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
