"""An outage or an unexpected response is reported in one line, and does no harm."""

import re
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from rotator.sandbox.consumers import ConsumerFleet, Report
from tests.support.network.proxy import Forward, Interceptor, Proxy, Request, Response
from tests.support.processes.harness import (
    CommandResult,
    Installation,
    JsonClient,
    SandboxProcess,
    eventually,
)
from tests.support.processes.orphans import OrphanWatcher
from tests.support.servers.vault_server import VaultServer

pytestmark = pytest.mark.slow

POLICY = {
    "every": '"1h"',
    "grace": '"1s"',
    "drain": '{ quiet_for = "1s", deadline = "20s", then = "disable", evidence = "usage" }',
    "quarantine": '"1s"',
}
DUE_SOON = POLICY | {
    "every": '"8s"',
    "drain": '{ quiet_for = "1s", deadline = "6s", then = "disable", evidence = "usage" }',
}
EXPIRING = 'key = { expires_in = "10m" }'
"""Makes retries come sooner, because the served key expires soon. It must outlive the outage."""

JSON = {"Content-Type": "application/json"}
HTML = {"Content-Type": "text/html"}
PAGE = b"<html><head><title>Bad gateway</title></head><body>no backend</body></html>"


def _respond_with(status: int, headers: dict[str, str], body: bytes) -> Interceptor:
    return lambda request, forward: Response(status, headers, body)


def _hang_up(request: Request, forward: Forward) -> Response | None:
    return None


DENIED = b'{"errors": ["1 error occurred:\\n\\t* permission denied\\n\\n"]}'


def _forbid_secret(request: Request, forward: Forward) -> Response | None:
    if "/apps/" in request.route:
        return Response(403, JSON, DENIED)
    return forward()


@dataclass(frozen=True, slots=True)
class Outage:
    """One kind of outage.

    Attributes:
        service: "openrouter" or "vault".
        meddle: the interceptor that simulates the outage.
        cause: a regular expression that the reported cause must match.
    """

    service: str
    meddle: Interceptor
    cause: str


OUTAGES = {
    "OpenRouter hangs up": Outage("openrouter", _hang_up, r"openrouter: .*connection"),
    "a proxy answers for OpenRouter": Outage(
        "openrouter", _respond_with(503, HTML, PAGE), r"openrouter: .*HTTP 503.*not from OpenRouter"
    ),
    "OpenRouter limits the rate": Outage(
        "openrouter",
        _respond_with(
            429, JSON | {"Retry-After": "2"}, b'{"error": {"code": 429, "message": "Slow down"}}'
        ),
        r"openrouter: .*HTTP 429.*Slow down",
    ),
    "Vault hangs up": Outage("vault", _hang_up, r"vault: .*connection"),
    "a proxy answers for Vault": Outage(
        "vault", _respond_with(502, HTML, PAGE), r"vault: .*returned HTTP 502"
    ),
    "Vault is sealed": Outage(
        "vault", _respond_with(503, JSON, b'{"errors": ["Vault is sealed"]}'), r"vault: .*sealed"
    ),
    "Vault refuses the token": Outage(
        "vault", _respond_with(403, JSON, DENIED), r"vault: .*rejects the token"
    ),
    "Vault forbids the secret": Outage("vault", _forbid_secret, r"vault: .*denie[sd]"),
    "Vault limits the rate": Outage(
        "vault",
        _respond_with(
            429, JSON, b'{"errors": ["request path \\"x\\": rate limit quota exceeded"]}'
        ),
        r"vault: .*(429|rate limit)",
    ),
}


@dataclass(frozen=True, slots=True)
class OutageResult:
    """The result of running through an outage.

    Attributes:
        untouched: whether the secret stayed unchanged during the outage.
        log: the daemon's log.
        command: the result of a manual rotation during the outage.
        stopped: the daemon's result.
        orphans: enabled keys that were in no ledger or secret afterwards.
        consumers: the consumers' report.
    """

    untouched: bool
    log: str
    command: CommandResult
    stopped: CommandResult
    orphans: list[str]
    consumers: Report


def _run_through_outage(
    folder: Path, sandbox: SandboxProcess, server: VaultServer, outage: Outage
) -> OutageResult:
    folder.mkdir()
    with ExitStack() as stack:
        proxies = {
            "openrouter": stack.enter_context(Proxy(sandbox.url)),
            "vault": stack.enter_context(Proxy(server.address)),
        }
        installation = Installation(
            folder=folder,
            instance=folder.name,
            openrouter=proxies["openrouter"].url,
            vault=proxies["vault"].url,
            sandbox=sandbox,
            real_vault=server,
            targets=("billing",),
            policy=DUE_SOON,
            target_extra=EXPIRING if outage.service == "openrouter" else "",
            timeout="2s",
            daemon={"claim_timeout": '"8s"', "resync": '"3s"'},
        )
        stack.callback(installation.close)
        daemon = installation.start("run")
        eventually(lambda: installation.is_idle("billing"), "a first key")
        before = installation.served("billing")
        fleet = stack.enter_context(
            ConsumerFleet(
                [installation.consumer_of("billing")],
                openrouter_url=sandbox.url,
                vault_url=server.address,
                vault_token=server.root_token,
                rate=5,
                cache_for=0.3,
            )
        )
        proxies[outage.service].meddle = outage.meddle
        cause_pattern = re.compile(outage.cause)
        eventually(
            lambda: cause_pattern.search(daemon.err), f"the cause in the log: {outage.cause}"
        )
        command = installation.run("rotate", "billing", "--timeout", "10s")
        untouched = installation.served("billing") == before
        proxies[outage.service].meddle = lambda request, forward: forward()
        eventually(
            lambda: installation.served("billing").hash != before.hash, "a rotation after it"
        )
        watcher = OrphanWatcher(installation)
        watcher.sample()
        stopped = daemon.stop()
        log = daemon.err
    return OutageResult(untouched, log, command, stopped, watcher.orphans, fleet.report())


@pytest.fixture(scope="module")
def outage_results(
    tmp_path_factory: pytest.TempPathFactory, sandbox: SandboxProcess, vault_session: VaultServer
) -> Iterator[dict[str, Future[OutageResult]]]:
    """The future result of each outage. They run concurrently."""
    vault_session.start()
    folder = tmp_path_factory.mktemp("away")
    with ThreadPoolExecutor(len(OUTAGES)) as pool:
        yield {
            name: pool.submit(
                _run_through_outage, folder / f"away-{number}", sandbox, vault_session, outage
            )
            for number, (name, outage) in enumerate(OUTAGES.items())
        }


def test_a_manual_rotation_whose_key_cannot_be_verified_creates_one_key_and_deletes_it(
    make_installation: Callable[..., Installation],
) -> None:
    def fail_key_verification(request: Request, forward: Forward) -> Response | None:
        if request.route == "/api/v1/key" and request.bearer != installation.sandbox.management_key:
            return Response(500, JSON, b'{"error": {"code": 500, "message": "Out of order"}}')
        return forward()

    installation = make_installation(policy=POLICY, daemon={"claim_timeout": '"8s"'}, timeout="2s")
    with Proxy(installation.openrouter) as openrouter:
        installation.openrouter = openrouter.url
        assert installation.run("run", "--once").code == 0
        before = installation.served("billing")
        openrouter.meddle = fail_key_verification
        result = installation.run("rotate", "billing", "--timeout", "1s", "--json")
    assert (result.code, result.json["targets"][0]["reason"]) == (1, "outage")
    assert installation.served("billing") == before
    new_keys = [key for key in installation.minted() if key.hash != before.hash]
    assert [key.deleted for key in new_keys] == [True]
    stored_ledger = installation.ledger("billing")
    assert stored_ledger is not None
    assert stored_ledger["retiring"] == []


def test_a_forbidden_publish_leaves_the_secret_unchanged_and_no_extra_key(
    make_installation: Callable[..., Installation],
) -> None:
    def read_only(request: Request, forward: Forward) -> Response | None:
        if "/data/" in request.route and "/apps/" in request.route and request.method != "GET":
            return Response(403, JSON, DENIED)
        return forward()

    installation = make_installation(
        policy=POLICY, daemon={"claim_timeout": '"4s"', "resync": '"2s"'}, timeout="1s"
    )
    with Proxy(installation.vault) as vault:
        installation.vault = vault.url
        daemon = installation.start("run")
        eventually(lambda: installation.is_idle("billing"), "a first key")
        before = installation.served("billing")
        vault.meddle = read_only
        result = installation.run("rotate", "billing", "--json")
        assert installation.served("billing") == before
        vault.meddle = lambda request, forward: forward()
        eventually(lambda: installation.is_idle("billing"), "the end of its claim")
        eventually(
            lambda: [key.hash for key in installation.minted() if not key.deleted] == [before.hash],
            "the removal of the key that was not published",
        )
        assert installation.served("billing").hash == before.hash
        assert daemon.stop().code == 0
    assert (result.code, result.json["targets"][0]["reason"]) == (1, "refused")
    assert "permission denied" in result.json["targets"][0]["detail"]


@pytest.mark.parametrize("name", OUTAGES)
@pytest.mark.full
def test_an_outage_is_reported_in_one_line_and_rotation_resumes_afterwards(
    outage_results: dict[str, Future[OutageResult]], name: str
) -> None:
    result, cause = outage_results[name].result(), OUTAGES[name].cause
    assert result.untouched
    assert result.command.code == 1, result.command
    lines = result.command.err.splitlines()
    assert any(re.match(f"rotator: .*{cause}", line) for line in lines), lines
    assert "Traceback" not in result.command.err + result.log
    assert result.stopped.code == 0, result.log
    assert result.orphans == []
    assert result.consumers.failures == ()


def test_a_sealed_vault_is_reported_as_sealed_and_nothing_changes(
    make_installation: Callable[..., Installation], real_vault: VaultServer
) -> None:
    installation = make_installation(policy=POLICY)
    assert installation.run("run", "--once").code == 0
    before = installation.served("billing")
    # If an earlier test restarted the server, the log has several unseal keys. The last is valid.
    unseal_key = re.findall(r"Unseal Key: (\S+)", real_vault.log)[-1]
    installation.client.call("PUT", "/v1/sys/seal")
    try:
        results = [
            installation.run(*command)
            for command in (("status",), ("rotate", "billing"), ("check",))
        ]
    finally:
        with closing(JsonClient(real_vault.address)) as unauthenticated:
            unauthenticated.call("PUT", "/v1/sys/unseal", {"key": unseal_key})
    eventually(
        lambda: installation.client.call("GET", "/v1/sys/health")[0] == 200, "an unsealed Vault"
    )
    assert [result.code for result in results] == [1, 1, 1]
    assert all("sealed" in result.err + result.out for result in results), results
    assert not any("Traceback" in result.err for result in results)
    assert installation.served("billing") == before
    assert installation.leftovers("billing") == []
