"""Fixtures of the deployment tests, which need root on Debian."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deployment.engine import IMAGE, DockerEngine, copy_of_context
from tests.deployment.node import Node

NOT_DONE = "not done"
"""The name of a test property that says what could not be tested. The summary highlights it."""


@pytest.hookimpl(tryfirst=True)  # before pytest-xdist reads the groups
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Send all tests that use the node to one worker, and otherwise the tests of one directory.

    Each worker creates its own session fixtures. Otherwise two workers would each build the image,
    install the systemd machine and start Kubernetes.
    """
    for item in items:
        group = "node" if "node" in item.fixturenames else item.path.parent.name
        item.add_marker(pytest.mark.xdist_group(group))
        if group == "node":  # The first test also builds the image, or starts the cluster.
            item.add_marker(pytest.mark.timeout(1800))


@pytest.fixture(scope="session", autouse=True)
def _root() -> None:
    if os.geteuid() != 0:
        pytest.fail("the deployment tests need root: run `make test-deployment` as root")


@pytest.fixture(scope="session")
def context(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The image's build context: a copy of the source as it was when the session started."""
    return copy_of_context(tmp_path_factory.mktemp("context"))


@pytest.fixture(scope="session")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Node(tmp_path_factory.mktemp("node-logs")) as node:
        yield node


@pytest.fixture(scope="session")
def docker(node: Node) -> DockerEngine:
    return DockerEngine(node)


@pytest.fixture(scope="session")
def image(docker: DockerEngine, context: Path) -> str:
    """Build the image once per session, and return its name."""
    docker.add_base_image()
    docker.build(context)
    return IMAGE


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print what the tests could not check."""
    for report in terminalreporter.stats.get("passed", []):
        for name, line in report.user_properties:
            if name == NOT_DONE:
                terminalreporter.write_line(f"!!! {line}", yellow=True, bold=True)
