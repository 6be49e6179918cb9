"""Fixtures: an audit trail in a temporary file, and a clock that advances on every read."""

from pathlib import Path

import pytest

from rotator.adapters.audit import FileAuditTrail
from tests.support.clock import TickingClock


@pytest.fixture
def clock() -> TickingClock:
    return TickingClock()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "audit.jsonl"


@pytest.fixture
def trail(path: Path, clock: TickingClock) -> FileAuditTrail:
    return FileAuditTrail(path, instance="prod", clock=clock)
