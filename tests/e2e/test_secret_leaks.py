"""No secret appears in any output, even at log level debug and when a server echoes it."""

import base64
import itertools
import secrets
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.e2e.echo_servers import (
    ANYWHERE,
    CORRUPTIONS,
    TARGETS,
    EchoInterceptor,
    everything_written,
    find_leaks,
    unapplied_corruptions,
)
from tests.support.network.proxy import Proxy, digest
from tests.support.processes.harness import Installation, SandboxProcess, eventually
from tests.support.servers.vault_server import VaultServer
from tests.support.tiers import FULL

pytestmark = pytest.mark.slow

POLICY = {
    "every": '"1h"',
    "grace": '"1s"',
    "drain": '{ quiet_for = "1s", deadline = "20s", then = "disable", evidence = "usage" }',
    "quarantine": '"1s"',
}

ROTATE = ("rotate", "--all", "--timeout", "1s")
REPORTS = (("status",), ("plan", "--json"), ("check",))

Commands = tuple[tuple[str, ...], ...]

PER_TARGET_ROUTES: dict[str, Commands] = {
    "look": (("plan",), ROTATE),
    "mint": (ROTATE,),
    "verify": ((*ROTATE, "--json"),),
    "disable": ((*ROTATE, "--compromised"),),
    "delete": (("run", "--once"),),  # follows the failed deletes of `_delete_old_keys`
    "ledger read": (*REPORTS, (*ROTATE, "--json")),
    "ledger write": (("run", "--once", "--json"), ROTATE),
    "metadata": (("status",), ROTATE),
    "read": (ROTATE, ("run", "--once")),
    "publish": (ROTATE, ("run", "--once")),
}
"""The commands to run for each route that is called per target. Each target gets one corruption."""

ONCE: dict[str, Commands] = {
    "list": (("run", "--once"), ("run", "--once", "--json")),
    "whoami": (("check", "--json"), ("check",)),
    "installation": (("status", "--json"), ("hold", TARGETS[0], "--why", "x"), ("plan",)),
    "login": (("status",), ("check",), ("run", "--once")),
    "token": (("check",), ("check", "--json")),
    "health": (("check",), ("check", "--json")),
    "capabilities-self": (("check",), ("check", "--json")),
}
"""The commands to run for each route that a process calls once. The corruptions take turns."""

MAX_UNTESTED = 0 if FULL else 8
"""How many kinds of corruption may stay untested on a route in `ONCE`. None in a full run."""

APPROLE_ROUTES = {"login", "token", "health", "capabilities-self", "ledger read", "read", ANYWHERE}
"""The routes whose installation logs in with an AppRole. The others use a token."""

CASES = [
    *((route, True) for route in (*PER_TARGET_ROUTES, *ONCE, ANYWHERE)),
    ("mint", False),
    (ANYWHERE, False),
]
"""A route, and whether keys and tokens have a format that no redaction pattern matches."""

WAIT_SECONDS = 200.0
"""Seconds to wait until a daemon has seen every kind of corruption. Most runs take 30."""

CONCURRENCY = 4


@dataclass(frozen=True, slots=True)
class CaseResult:
    """The result of one case.

    Attributes:
        echo: the interceptor, with its counts.
        texts: everything that rotator wrote.
        secrets: everything that must not appear in those texts.
    """

    echo: EchoInterceptor
    texts: dict[str, str]
    secrets: frozenset[str]


def _run_case(
    folder: Path, sandbox: SandboxProcess, server: VaultServer, route: str, mask: bool
) -> CaseResult:
    shown = f"a-credential-of-no-kind-{secrets.token_hex(24)}"
    echo = EchoInterceptor(
        (shown if mask else sandbox.management_key, sandbox.management_key), mask
    )
    echo.secrets |= {shown, sandbox.management_key}
    folder.mkdir()
    with ExitStack() as stack:
        openrouter = stack.enter_context(Proxy(sandbox.url))
        vault = stack.enter_context(Proxy(server.address))
        installation = Installation(
            folder=folder,
            instance=folder.name,
            openrouter=openrouter.url,
            vault=vault.url,
            sandbox=sandbox,
            real_vault=server,
            targets=TARGETS,
            policy=POLICY,
            openrouter_extra="writes_per_minute = 6000",
            daemon={"claim_timeout": '"8s"', "workers": str(len(TARGETS))},
            timeout="2s",
            management_key=echo.management_key[0],
        )
        stack.callback(installation.close)
        if route in APPROLE_ROUTES:
            echo.secrets.add(installation.use_approle())
        else:
            echo.secrets.add(server.root_token)
        openrouter.meddle = vault.meddle = echo
        once = ("--log-level", "debug", "run", "--once")
        eventually(lambda: installation.run(*once).code == 0, "first keys", WAIT_SECONDS)
        echo.route = route
        _run_commands(installation, echo, route)
        echo.route = None
        texts = everything_written(installation)
    return CaseResult(echo, texts, frozenset(echo.secrets))


def _run_commands(installation: Installation, echo: EchoInterceptor, route: str) -> None:
    """Run commands that use a route, until enough kinds of corruption were applied to it."""
    debug = ("--log-level", "debug")
    if route == ANYWHERE:
        installation.configure(every='"2s"')
        daemon = installation.start(*debug, "run")
        eventually(
            lambda: len(unapplied_corruptions(echo, route)) == 0,
            "each way at least once",
            WAIT_SECONDS,
        )
        daemon.stop()
    if route == "delete":
        _delete_old_keys(installation, echo)
    commands = itertools.cycle(PER_TARGET_ROUTES.get(route) or ONCE.get(route) or ())
    min_commands = len(PER_TARGET_ROUTES.get(route, ()))
    for number, command in zip(range(4 * len(CORRUPTIONS)), commands, strict=False):
        if number >= min_commands and len(unapplied_corruptions(echo, route)) <= (
            MAX_UNTESTED if route in ONCE else 0
        ):
            break
        installation.run(*debug, *command)


def _delete_old_keys(installation: Installation, echo: EchoInterceptor) -> None:
    """Give each target a disabled key, and run rotator until it has tried to delete each one.

    An emergency restarts the quarantine of every old key, so it must not alternate with those runs.
    """
    debug = ("--log-level", "debug")
    emergency = (*debug, *ROTATE, "--compromised")
    # A busy machine may need several attempts. The long quarantine leaves the deletes to the runs.
    installation.configure(quarantine='"1h"')
    eventually(lambda: installation.run(*emergency).code == 0, "old keys", WAIT_SECONDS)
    installation.configure()

    def run_and_check() -> bool:
        installation.run(*debug, "run", "--once")
        return not unapplied_corruptions(echo, "delete")

    eventually(run_and_check, "a corrupted delete for each target", WAIT_SECONDS)


@pytest.fixture(scope="module")
def case_results(
    tmp_path_factory: pytest.TempPathFactory, sandbox: SandboxProcess, vault_session: VaultServer
) -> Iterator[dict[tuple[str, bool], Future[CaseResult]]]:
    """The future result of each case. A few cases run at a time."""
    vault_session.start()
    folder = tmp_path_factory.mktemp("canaries")
    with ThreadPoolExecutor(CONCURRENCY) as pool:
        yield {
            (route, mask): pool.submit(
                _run_case, folder / f"canary-{number}", sandbox, vault_session, route, mask
            )
            for number, (route, mask) in enumerate(CASES)
        }


@pytest.mark.parametrize(("route", "mask"), CASES)
def test_no_secret_is_leaked_when_a_server_echoes_it(
    case_results: dict[tuple[str, bool], Future[CaseResult]], route: str, mask: bool
) -> None:
    captured = case_results[route, mask].result()
    assert find_leaks(captured.secrets, captured.texts) == []
    assert len(unapplied_corruptions(captured.echo, route)) <= (
        MAX_UNTESTED if route in ONCE else 0
    )
    assert len(captured.secrets) > len(TARGETS)
    assert sum(map(len, captured.texts.values())) > 10_000


def test_the_leak_search_finds_fragments_and_base64_but_not_hashes() -> None:
    secret = "sk-or-v1-" + secrets.token_hex(32)
    assert find_leaks([secret], {"log": f"a line\nwith {secret[20:32]}, a part of it\n"}) == [
        "log: with <SECRET>, a part of it"
    ]
    encoded = base64.b64encode(secret.encode()).decode()
    assert find_leaks([secret], {"log": encoded})
    assert find_leaks([secret], {"log": secret[20:31], "digest": digest(secret)}) == []
