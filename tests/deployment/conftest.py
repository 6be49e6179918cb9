"""Fixtures of the deployment tests, which need root on Debian."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.deployment import containers
from tests.support.programs import find_program

NOT_DONE = "not done"
"""The name of a test property that says what could not be tested. The summary highlights it."""


@pytest.hookimpl(tryfirst=True)  # before pytest-xdist reads the groups
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Send the tests of one directory to one worker.

    Each worker creates its own session fixtures. Otherwise two workers would each build the image,
    install the systemd machine and start Kubernetes.
    """
    for item in items:
        item.add_marker(pytest.mark.xdist_group(item.path.parent.name))


@pytest.fixture(scope="session", autouse=True)
def _root() -> None:
    if os.geteuid() != 0:
        pytest.fail("the deployment tests need root: run `make test-deployment` as root")


@pytest.fixture(scope="session")
def context(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The image's build context: a copy of the source as it was when the session started."""
    return containers.copy_of_context(tmp_path_factory.mktemp("context"))


@pytest.fixture(scope="session")
def engine() -> None:
    """Fail unless the programs that build images and run containers are installed."""
    for name in ("buildah", "podman", "crun", "mmdebstrap", "unshare"):
        find_program(name)


@pytest.fixture(scope="session")
def image(engine: None, context: Path) -> str:
    """Build the image once per session, and return its name."""
    containers.build(context)
    return containers.IMAGE


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print what the tests could not check."""
    for report in terminalreporter.stats.get("passed", []):
        for name, line in report.user_properties:
            if name == NOT_DONE:
                terminalreporter.write_line(f"!!! {line}", yellow=True, bold=True)
