"""Fixtures and settings that all tests share."""

import gc
import logging
import os
import sys
import uuid
import zlib
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pytest
from hypothesis import settings

from rotator.adapters.clock import SystemClock
from rotator.sandbox.server import Sandbox
from rotator.services.common import connection
from tests.compatibility.history import unpack
from tests.support import tiers
from tests.support.clock import FIXED_DATE, ShiftedClock, shift_system_clock, skip_sleeps
from tests.support.documents import assert_documents_declared
from tests.support.embedded import EmbeddedStand
from tests.support.notifications import Receiver
from tests.support.programs import find_program, path_with
from tests.support.scenarios.expiring_keys import AdvanceClock
from tests.support.servers.vault_server import VaultServer
from tests.support.stand import ORGANIZATION_ID, Stand

collect_ignore = ["clients", "deployment", "e2e/browser"]
"""These need other packages, or root. They run only when named, as their make targets do."""

# pytest explains a failed `assert` only in test modules, unless a support module is named here.
pytest.register_assert_rewrite(
    "tests.integration",
    "tests.repo",
    "tests.support.daemon",
    "tests.support.docs",
    "tests.support.openrouter",
    "tests.support.samples",
    "tests.support.scenarios.policies",
)

# Every run gets the same examples, so that none fails by chance.
# `make test-properties` looks for new ones.
settings.register_profile("same", deadline=None, derandomize=True)
settings.register_profile("new", deadline=None, derandomize=False, max_examples=1000)
settings.load_profile("same")


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    # The collected tests live until the end, so the garbage collector need not scan them.
    gc.disable()
    # If this optional package is installed, importing jsonschema spends seconds on a grammar for
    # the format `iri`, which none of our schemas uses.
    sys.modules["rfc3987_syntax"] = None
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000)
        gc.enable()


_TABLES_WITH_A_FAST_CASE = pytest.StashKey[set[str]]()


def pytest_itemcollected(item):
    # An earlier release comes from the git history, which `make test` must not need.
    if "released" in item.fixturenames:
        item.add_marker(pytest.mark.slow)
    # A full run makes some tests ten times as long, while each worker gets a part of a core.
    if tiers.FULL and not item.get_closest_marker("timeout"):
        item.add_marker(pytest.mark.timeout(7200))
    is_fast = not (item.get_closest_marker("slow") or item.get_closest_marker("full"))
    # The first case of a costly table is a short test, and `make test-slow` runs the others.
    if is_fast and item.get_closest_marker("table"):
        tables = item.parent.stash.setdefault(_TABLES_WITH_A_FAST_CASE, set())
        if item.originalname in tables:
            item.add_marker(pytest.mark.slow)
        tables.add(item.originalname)


def pytest_collection_modifyitems(config, items):
    """Mix the files of the short tests, in the same order for every run.

    Files that mostly wait, such as the daemon's, are neighbors, and would leave the cores idle if
    they ran together. The core's short files come last, so that the workers finish together.
    """

    def position(item):
        file = item.nodeid.partition("::")[0]
        return file.startswith("tests/unit/core/"), zlib.crc32(file.encode())

    if config.option.markexpr.startswith("not slow"):
        items.sort(key=position)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    return _fail_if_skipped((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return _fail_if_skipped((yield))


def _fail_if_skipped(report):
    """Turn a skip into a failure: a test that cannot run everywhere belongs in another tier."""
    if report.skipped and not hasattr(report, "wasxfail"):
        report.outcome = "failed"
        report.longrepr = f"tests must not be skipped: {report.longrepr[-1]}"
    return report


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, exitstatus: int, config: pytest.Config
) -> None:
    if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and config.option.markexpr:
        terminalreporter.write_line(
            f"No test matches in this tier ({config.option.markexpr}). "
            "`.venv/bin/pytest FILE` runs a file's tests of every tier."
        )


@pytest.fixture(scope="session", autouse=True)
def _programs_for_shell_scripts() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", path_with("jq", "curl"))
        yield


@pytest.fixture(autouse=True)
def _private_default_config(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Keep each test from using or setting the developer's own default configuration or state."""
    folder = tmp_path_factory.getbasetemp() / f"xdg-{uuid.uuid4().hex}"
    monkeypatch.setenv("XDG_CONFIG_HOME", str(folder))
    monkeypatch.setenv("XDG_STATE_HOME", f"{folder}-state")
    monkeypatch.delenv("SUDO_USER", raising=False)  # it would be part of the operator's name


@pytest.fixture(autouse=True)
def _patient_emergencies(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a command such as `leaked` from taking a stall of the machine for a store's outage."""
    if request.node.get_closest_marker("emergency_timeout") is None:
        monkeypatch.setattr(connection, "_SHORT_VAULT_TIMEOUT", timedelta(seconds=30))


@pytest.fixture(autouse=True)
def _restore_logging() -> Iterator[None]:
    """Restore the root logger, because an in-process command configures it for the process."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    root.handlers[:], root.level = handlers, level


@pytest.fixture
def sample(request: pytest.FixtureRequest) -> Callable[..., list]:
    """`tiers.sample`, seeded with the name and the parameters of the test."""
    return partial(tiers.sample, seed=request.node.name)


@pytest.fixture(scope="session")
def vault_binary() -> Path:
    return find_program("vault")


@pytest.fixture(scope="session")
def vault_session(vault_binary: Path) -> Iterator[VaultServer]:
    """The worker's Vault server. Tests use `real_vault`, which ensures that it is running."""
    with VaultServer(vault_binary) as server:
        yield server


@pytest.fixture
def real_vault(vault_session: VaultServer) -> VaultServer:
    """A running Vault: `address`, `root_token`, and `stop` and `start` for outages.

    The tests of a worker share the server, so each test uses its own paths. No test may rely on
    what another one stored, because a stop erases everything.
    """
    vault_session.start()
    return vault_session


@pytest.fixture(scope="session")
def released(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """A function that extracts an earlier release from git and returns its directory.

    The workers of a run share that directory, so that Python compiles each release only once.
    """
    base = tmp_path_factory.getbasetemp()
    run_folder = base.parent if "PYTEST_XDIST_WORKER" in os.environ else base

    def extract(release: str) -> Path:
        link = run_folder / f"release-{release}"
        if not link.exists():
            with suppress(FileExistsError):  # Another worker was faster.
                link.symlink_to(unpack(release, tmp_path_factory.mktemp("released")))
        return link.resolve()

    return extract


@pytest.fixture
def fixed_date(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Start the clocks of rotator and of the stand's sandbox at `FIXED_DATE`.

    Use it in every test that records spending or names a date, and read the time from
    `stand.times()`. It has no effect on a test with a real Vault, whose clock cannot be set.
    """
    if "real_vault" not in request.fixturenames:
        offset = FIXED_DATE - datetime.now(UTC)
        monkeypatch.setattr(ShiftedClock, "offset", offset)
        shift_system_clock(offset, monkeypatch.setattr)


@pytest.fixture(autouse=True)
def _fixed_date_first(request: pytest.FixtureRequest) -> None:
    """Set the date before any other fixture of the test can run a command at the real time."""
    if "fixed_date" in request.fixturenames:
        request.getfixturevalue("fixed_date")


@pytest.fixture
def organization_id(request: pytest.FixtureRequest) -> str | None:
    """The organization of the stand's account. By default, the account is personal.

    Releases up to 0.6.0 cannot rotate on a personal account, so a test that runs one gets an
    organization, as does a test with the marker `organization`.
    """
    is_marked = request.node.get_closest_marker("organization") is not None
    return ORGANIZATION_ID if is_marked or "released" in request.fixturenames else None


@pytest.fixture
def stand(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, organization_id: str | None
) -> Iterator[Stand]:
    """A sandbox and a configuration that points to it, for the command line and the daemon."""
    times = ShiftedClock()
    with Sandbox(now=times, seed=7, organization_id=organization_id) as sandbox:
        stand = Stand(tmp_path, sandbox, times)
        for name, value in stand.environment.items():
            monkeypatch.setenv(name, value)
        yield stand
        stand.close()
        assert_documents_declared(stand)


@pytest.fixture
def embedded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, organization_id: str | None
) -> Iterator[EmbeddedStand]:
    """Like `stand`, with the embedded store instead of Vault."""
    times = ShiftedClock()
    with Sandbox(now=times, seed=7, organization_id=organization_id) as sandbox:
        stand = EmbeddedStand(tmp_path, sandbox, times)
        for name, value in stand.environment.items():
            monkeypatch.setenv(name, value)
        yield stand
        stand.close()
        assert_documents_declared(stand)


@pytest.fixture
def instant_sleep(stand: Stand, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make rotator's sleeps advance its clock and the sandbox's, instead of taking real time.

    This only affects commands that run in this process (`stand.call`). Do not use it in a test in
    which other threads work concurrently, because their deadlines would pass, too.
    """
    skip_sleeps(stand.times, monkeypatch.setattr)


@pytest.fixture
def advance_clock(stand: Stand, monkeypatch: pytest.MonkeyPatch) -> AdvanceClock:
    """Return a function that advances all clocks."""
    monkeypatch.setattr(SystemClock, "now", lambda _: stand.times())
    return stand.times.advance


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    """A running notification destination."""
    instance = Receiver()
    yield instance
    instance.close()


@pytest.fixture
def pager() -> Iterator[Receiver]:
    """A second destination beside `receiver`."""
    with closing(Receiver()) as server:
        yield server
