"""Fixtures of the deployment tests, which need root on Debian."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.deployment import containers
from tests.support.programs import find_program

NOT_DONE = "not done"
"""The property of a test that says what it could not test here; it is said loudly at the end."""


@pytest.fixture(scope="session", autouse=True)
def _root() -> None:
    if os.geteuid() != 0:
        pytest.fail("the deployment tests need root: run `make test-deployment` as root")


@pytest.fixture(scope="session")
def context(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What the session's image is built from: the source as it was when the session began."""
    return containers.copy_of_context(tmp_path_factory.mktemp("context"))


@pytest.fixture(scope="session")
def engine() -> None:
    """The programs that build images and run containers."""
    for name in ("buildah", "podman", "crun", "mmdebstrap", "unshare"):
        find_program(name)


@pytest.fixture(scope="session")
def image(engine: None, context: Path) -> str:
    """The image, built once a session; returns its name."""
    containers.build(context)
    return containers.IMAGE


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Say what was left out."""
    for report in terminalreporter.stats.get("passed", []):
        for name, line in report.user_properties:
            if name == NOT_DONE:
                terminalreporter.write_line(f"!!! {line}", yellow=True, bold=True)
