"""What every test may use: a stand, earlier releases, and the real Vault or how to get it."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import pytest
from hypothesis import settings

from sandbox.server import Sandbox
from tests.compatibility.history import HistoryMissingError, unpack
from tests.support.servers.vault_server import VaultServer, find_vault
from tests.support.stand import Stand, Times

HOW_TO_GET_VAULT = "no Vault on PATH and none built: run `make servers` (once; needs micromamba, or Go and 6 minutes)"

collect_ignore = ["deployment", "e2e/browser"]
"""What needs root and a machine of its own runs by `make homes`, or where its folder is named."""

IN_CI = os.environ.get("CI", "").lower() in {"1", "true"}

# Everybody gets the same examples, so that nobody's first run fails by chance; `make examples` looks
# for new ones. No example is judged by its time.
settings.register_profile("same", deadline=None, derandomize=True)
settings.register_profile("new", deadline=None, derandomize=False, max_examples=1000)
settings.load_profile("same")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """The file that takes longest comes first, or one worker is at it when all others are done."""
    items.sort(key=lambda item: item.path.name != "test_crash_table.py")


@pytest.fixture(autouse=True)
def logging_as_it_was() -> Iterator[None]:
    """A command that runs inside a test sets up the logs of the whole process."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    root.handlers[:], root.level = handlers, level


@pytest.fixture(scope="session")
def vault_binary() -> Path:
    """The real server's binary.

    Without it the tests skip, and the summary says so; with CI set they fail instead.
    """
    binary = find_vault()
    if binary is None:
        if IN_CI:
            pytest.fail(f"CI must run the tests against the real Vault: {HOW_TO_GET_VAULT}")
        pytest.skip(HOW_TO_GET_VAULT)
    return binary


@pytest.fixture(scope="session")
def vault_session(vault_binary: Path) -> Iterator[VaultServer]:
    """The one server of the session; tests take ``real_vault``, which sees to it that it runs."""
    with VaultServer(vault_binary) as server:
        yield server


@pytest.fixture
def real_vault(vault_session: VaultServer) -> VaultServer:
    """A running, empty-enough Vault: ``address``, ``root_token``, and ``stop``/``start`` for outages.

    All tests of a session share it, so each uses paths of its own. One that stops it loses what
    the others stored, which is theirs to expect: nothing is kept from test to test.
    """
    vault_session.start()
    return vault_session


@pytest.fixture(scope="session")
def released(tmp_path_factory: pytest.TempPathFactory) -> Callable[[int], Path]:
    """Gives the folder with the files of an earlier release.

    Without the repository's history the tests skip; with CI set they fail instead.
    """

    @cache
    def files_of(release: int) -> Path:
        try:
            return unpack(release, tmp_path_factory.mktemp("released"))
        except HistoryMissingError as error:
            if IN_CI:
                pytest.fail(str(error))
            pytest.skip(str(error))

    return files_of


@pytest.fixture
def stand(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Stand]:
    """A sandbox with a configuration over it, for the command line and the daemon."""
    times = Times()
    with Sandbox(now=times, seed=7) as sandbox:
        made = Stand(tmp_path, sandbox, times)
        for name, value in made.environment.items():
            monkeypatch.setenv(name, value)
        yield made
        made.close()


def pytest_report_header() -> str:
    """Say at the start which Vault the tests will drive."""
    return f"real Vault: {find_vault() or 'none'}"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Say once, loudly, that a part of the tests did not run."""
    reports = terminalreporter.stats.get("skipped", [])
    if skipped := sum(HOW_TO_GET_VAULT in str(report.longrepr) for report in reports):
        terminalreporter.write_line(
            f"!!! {skipped} tests against the real Vault did NOT run: {HOW_TO_GET_VAULT}",
            yellow=True,
            bold=True,
        )
