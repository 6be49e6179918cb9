"""After a SIGKILL at any step of a rotation, a restarted daemon finishes it without an orphan."""

import itertools
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.e2e.sigkill import (
    DAEMON,
    POLICY,
    STEPS,
    TARGET,
    TIMEOUT,
    RecoveryResult,
    rotate_and_kill,
)
from tests.support.network.proxy import Proxy
from tests.support.processes.harness import Installation, SandboxProcess, verify_audit_files
from tests.support.servers.vault_server import VaultServer
from tests.support.tiers import sample

CONCURRENCY = 6
"""How many cases run concurrently. Each mostly waits, but too many would starve each other."""

# A test may have to wait for all cases before its own.
pytestmark = pytest.mark.slow

Case = tuple[str | None, bool]
"""A step (None for no kill), and whether the server processes its request before the kill."""

UNDISTURBED: Case = (None, False)
KILLS = sample(
    itertools.product(STEPS, (False, True)),
    one_in=3,
    seed="kills",
    always=lambda case: case[0] in ("mint", "publish", "disable", "delete"),
)
CASES: list[Case] = [UNDISTURBED, *KILLS]


def _run_case(
    folder: Path, sandbox: SandboxProcess, server: VaultServer, case: Case
) -> RecoveryResult:
    step, after = case
    with ExitStack() as stack:
        openrouter = stack.enter_context(Proxy(sandbox.url))
        vault = stack.enter_context(Proxy(server.address))
        folder.mkdir()
        installation = Installation(
            folder=folder,
            instance=folder.name,
            openrouter=openrouter.url,
            vault=vault.url,
            sandbox=sandbox,
            real_vault=server,
            targets=(TARGET,),
            policy=POLICY,
            daemon=DAEMON,
            timeout=TIMEOUT,
        )
        stack.callback(installation.close)
        try:
            return rotate_and_kill(installation, openrouter, vault, step, after)
        except AssertionError as error:
            left = f"{installation.leftovers(TARGET)}\n{installation.ledger(TARGET)}"
            raise AssertionError(f"{error}\n{left}\n{installation.logs()}") from error


@pytest.fixture(scope="module")
def recoveries(
    tmp_path_factory: pytest.TempPathFactory, sandbox: SandboxProcess, vault_session: VaultServer
) -> Iterator[dict[Case, Future[RecoveryResult]]]:
    """The future result of each case. A few cases run at a time."""
    vault_session.start()
    folder = tmp_path_factory.mktemp("killed")
    with ThreadPoolExecutor(CONCURRENCY) as pool:
        yield {
            case: pool.submit(_run_case, folder / f"killed-{number}", sandbox, vault_session, case)
            for number, case in enumerate(CASES)
        }


def _assert_recovered(recovery: RecoveryResult) -> None:
    assert recovery.problems == (), recovery.logs
    assert recovery.served != recovery.first, recovery.logs
    assert recovery.consumers.failures == (), recovery.logs
    assert recovery.consumers.calls > 20
    assert recovery.stopped.code == 0, recovery.logs
    verdict = verify_audit_files([recovery.audit])
    assert verdict.code == 0, verdict.out


def test_an_undisturbed_rotation_takes_exactly_the_steps_at_which_other_tests_kill(
    recoveries: dict[Case, Future[RecoveryResult]],
) -> None:
    recovery = recoveries[UNDISTURBED].result()
    assert recovery.steps == STEPS, recovery.logs
    _assert_recovered(recovery)


@pytest.mark.parametrize(("step", "after"), KILLS)
def test_a_restarted_daemon_recovers_from_a_kill_at_any_step(
    recoveries: dict[Case, Future[RecoveryResult]], step: str, after: bool
) -> None:
    recovery = recoveries[step, after].result()
    assert recovery.steps == STEPS[: STEPS.index(step) + 1], recovery.logs
    _assert_recovered(recovery)
