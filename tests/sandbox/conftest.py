"""What the tests of the sandbox share: a clock that stands still, and a running sandbox."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pytest
from openrouter import OpenRouter

from sandbox.server import Sandbox
from tests.sandbox.caller import Caller
from tests.sandbox.published import Published
from tests.sandbox.sdk import client


class StillClock:
    """A clock that moves only when a test moves it."""

    def __init__(self) -> None:
        self.time = datetime(2026, 3, 4, 12, 0, tzinfo=UTC)  # a Wednesday

    def __call__(self) -> datetime:
        return self.time

    def advance(self, **span: float) -> None:
        self.time += timedelta(**span)


@pytest.fixture
def clock() -> StillClock:
    return StillClock()


@pytest.fixture
def sandbox(clock: StillClock) -> Iterator[Sandbox]:
    """Both APIs on free ports, over the still clock."""
    with Sandbox(now=clock, seed=1) as running:
        yield running


@pytest.fixture
def published(sandbox: Sandbox) -> Published:
    """Every answer of the sandbox, judged by the published document."""
    return Published(sandbox)


@pytest.fixture
def sdk(sandbox: Sandbox) -> Iterator[OpenRouter]:
    """The official SDK with the sandbox's management key."""
    with client(sandbox) as opened:
        yield opened


@pytest.fixture
def caller(clock: StillClock) -> Caller:
    return Caller(clock)
