"""What every test may use: a stand, earlier releases, and the real Vault or how to get it."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import pytest
from hypothesis import settings

from sandbox.server import Sandbox
from tests.compatibility.history import unpack
from tests.support.programs import find_program
from tests.support.servers.vault_server import VaultServer
from tests.support.stand import Stand, Times

collect_ignore = ["deployment", "e2e/browser"]
"""What needs root and a machine of its own runs by `make homes`, or where its folder is named."""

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
    return find_program("vault")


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
    """Return a function that gives the folder with the files of an earlier release."""
    return cache(lambda release: unpack(release, tmp_path_factory.mktemp("released")))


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
