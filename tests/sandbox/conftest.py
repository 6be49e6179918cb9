"""Fixtures of the sandbox's tests: a manual clock, a running sandbox, and clients for it."""

from collections.abc import Iterator

import pytest
from openrouter import OpenRouter

from rotator.sandbox.server import Sandbox
from tests.sandbox.caller import Caller
from tests.sandbox.published import ValidatingClient
from tests.sandbox.sdk import client
from tests.support.clock import ManualClock


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def sandbox(clock: ManualClock, organization_id: str | None) -> Iterator[Sandbox]:
    """Both simulated APIs on free ports, with the manual clock."""
    with Sandbox(now=clock, seed=1, organization_id=organization_id) as running:
        yield running


@pytest.fixture
def published(sandbox: Sandbox) -> ValidatingClient:
    """A client that validates each of the sandbox's responses against the OpenAPI document."""
    return ValidatingClient(sandbox)


@pytest.fixture
def sdk(sandbox: Sandbox) -> Iterator[OpenRouter]:
    """The official SDK with the sandbox's management key."""
    with client(sandbox) as opened:
        yield opened


@pytest.fixture
def caller(clock: ManualClock, organization_id: str | None) -> Caller:
    return Caller(clock, organization_id)
