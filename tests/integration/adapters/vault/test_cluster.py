"""Several Vault nodes behind one address, some of which are sealed or lagging."""

import socket
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import timedelta
from typing import Any

import pytest

from rotator.adapters.vault import VaultClient, VaultSecretStore, VaultSettings
from rotator.adapters.vault.connection import MAX_ATTEMPTS
from rotator.adapters.vault.consistency import MAX_REPLICATION_LAG_SECONDS
from rotator.adapters.vault.login import AppRoleLogin, TokenLogin
from rotator.errors import CheckAndSetConflictError, OutcomeUnknownError, TransientError
from rotator.sandbox.server import Sandbox
from rotator.secret import Secret, SecretFields
from rotator.wait_budget import WaitBudget
from tests.integration.adapters.vault.conftest import Connect
from tests.integration.adapters.vault.raw_vault import RawVault, errors, value, written
from tests.support.clock import ManualClock
from tests.support.network.cluster import SEALED, LaggingStandby, LoadBalancer, rejection
from tests.support.network.proxy import Proxy, Response

FIELDS = SecretFields({"KEY": "ours"})
MISMATCH = errors(400, "check-and-set parameter did not match the current version")

NOT_STARTED = {
    "behind": rejection(412, "required index state not present"),
    "secondary": rejection(472),
    "performance standby": rejection(473),
    "not initialised": rejection(501, "Vault is not initialized"),
}
UNAVAILABLE = {
    **NOT_STARTED,
    "sealed": SEALED,
    "no leader": rejection(500, "local node not active but active cluster node not found"),
    "redirect": Response(307, {"Location": "http://127.0.0.1:1/"}, b""),
}


@pytest.fixture(scope="module")
def shared_sandbox() -> Iterator[Sandbox]:
    with Sandbox() as running:
        yield running


@pytest.fixture
def box(shared_sandbox: Sandbox) -> Sandbox:
    shared_sandbox.vault.secrets.clear()
    return shared_sandbox


@pytest.fixture
def proxy(box: Sandbox) -> Iterator[Proxy]:
    with Proxy(box.vault_url) as running:
        yield running


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock(may_sleep=True)


@pytest.fixture
def cluster(box: Sandbox, proxy: Proxy, connect: Connect, clock: ManualClock) -> VaultSecretStore:
    login = TokenLogin(lambda: Secret(box.vault_token))
    return VaultSecretStore(connect(proxy.url, login, clock=clock))


@pytest.mark.parametrize("response", UNAVAILABLE.values(), ids=UNAVAILABLE)
def test_reads_and_writes_leave_an_unavailable_node_and_a_read_precedes_the_repeated_write(
    cluster: VaultSecretStore, proxy: Proxy, response: Response
) -> None:
    proxy.meddle = balancer = LoadBalancer([response, None, None])
    assert cluster.read("secret/a").version == 0
    balancer.nodes[1] = response
    balancer.requests.clear()
    assert cluster.write("secret/a", FIELDS, cas=0).version == 1
    assert balancer.requests == [(1, "POST"), (2, "GET"), (2, "POST")]


@pytest.mark.parametrize("response", NOT_STARTED.values(), ids=NOT_STARTED)
def test_while_no_node_works_each_request_is_sent_once_and_a_rejected_write_is_not_in_doubt(
    cluster: VaultSecretStore, proxy: Proxy, response: Response
) -> None:
    proxy.meddle = balancer = LoadBalancer([None])
    cluster.read("secret/a")
    balancer.nodes = [response]
    for expected in (MAX_ATTEMPTS, 1):
        balancer.requests.clear()
        with pytest.raises(TransientError):
            cluster.read("secret/a")
        assert len(balancer.requests) == expected
    with pytest.raises(TransientError):
        cluster.write("secret/a", FIELDS, cas=0)
    assert balancer.requests.count((0, "POST")) == 1


def test_the_address_of_a_sealed_node_is_tried_last(
    vault: RawVault, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The host name resolves to one address per node, always in the same order."""
    port = int(vault.address.rpartition(":")[2])

    class SecondAddress(socket.socket):
        def bind(self, _address: Any) -> None:
            super().bind(("127.0.0.2", port))

    with RawVault(_listener=SecondAddress()) as sealed:
        sealed.respond = lambda _: errors(503, "Vault is sealed")
        resolve = socket.getaddrinfo

        def both(_host: str, *rest: Any, **options: Any) -> list[Any]:
            return [
                *resolve("127.0.0.2", *rest, **options),
                *resolve("127.0.0.1", *rest, **options),
            ]

        monkeypatch.setattr(socket, "getaddrinfo", both)
        assert VaultSecretStore(connect(vault.address)).read("secret/a").version == 0
        assert len(sealed.requests) == 1


def test_a_rejected_write_that_arrives_after_all_is_not_mistaken_for_a_conflict(
    vault: RawVault, connect: Connect, clock: ManualClock
) -> None:
    store = VaultSecretStore(connect(vault.address, clock=clock))
    before = value(2, {"KEY": "before"})
    vault.will(errors(503, "Vault is sealed"), before, MISMATCH, before, value(3, {"KEY": "ours"}))
    assert store.write("secret/a", FIELDS, cas=2).version == 3


def test_a_write_stays_in_doubt_if_its_repetition_is_rejected(
    vault: RawVault, store: VaultSecretStore
) -> None:
    before = value(2, {"KEY": "before"})
    vault.will(
        errors(503, "Vault is sealed"), before, errors(429, "rate limit", retry_after="60"), before
    )
    with pytest.raises(OutcomeUnknownError):
        store.write("secret/a", FIELDS, cas=2)


def test_reads_wait_for_a_lagging_standby_to_show_our_own_write(
    cluster: VaultSecretStore, proxy: Proxy, clock: ManualClock
) -> None:
    proxy.meddle = LaggingStandby(clock.monotonic, 0.5)
    for cas, read in enumerate((cluster.read, cluster.metadata, cluster.read)):
        cluster.write("secret/a", FIELDS, cas)
        assert read("secret/a").version == cas + 1
    assert clock.seconds - ManualClock().seconds < 3 * 0.8


def test_a_standby_that_lacks_the_version_we_wrote_is_asked_again_but_not_for_a_pruned_one(
    vault: RawVault, connect: Connect, clock: ManualClock
) -> None:
    store = VaultSecretStore(connect(vault.address, clock=clock))
    vault.will(written(20), errors(404), value(20, {"KEY": "ours"}), errors(404))
    store.write("secret/a", FIELDS, cas=19)
    assert store.read("secret/a", 20).version == 20
    assert store.read("secret/a", 1).version == 0
    assert len(vault.calls) == 4


def test_after_a_conflict_the_version_that_lost_is_stale(
    vault: RawVault, connect: Connect, clock: ManualClock
) -> None:
    store = VaultSecretStore(connect(vault.address, clock=clock))
    vault.will(value(2, {}), MISMATCH, value(2, {}), value(3, {}), value(2, {}), value(3, {}))
    store.read("secret/a")
    with pytest.raises(CheckAndSetConflictError):
        store.write("secret/a", FIELDS, cas=2)
    assert [store.read("secret/a").version for _ in range(2)] == [3, 3]


def test_a_restored_vault_is_accepted_after_one_wait_for_all_secrets(
    cluster: VaultSecretStore, box: Sandbox, clock: ManualClock
) -> None:
    paths = ("secret/a", "secret/b", "secret/c")
    for path in paths:
        cluster.write(path, FIELDS, cas=0)
    box.vault.secrets.clear()
    started = clock.seconds
    assert [cluster.read(path).version for path in paths * 2] == [0] * 6
    assert clock.seconds - started == pytest.approx(MAX_REPLICATION_LAG_SECONDS)


def test_an_emergency_waits_for_a_standby_only_within_its_wait_budget(
    box: Sandbox, proxy: Proxy, clock: ManualClock
) -> None:
    proxy.meddle = LaggingStandby(clock.monotonic, 60)
    login, patience = TokenLogin(lambda: Secret(box.vault_token)), WaitBudget(clock.monotonic, 1.0)
    with closing(VaultClient(VaultSettings(proxy.url), login, clock, patience=patience)) as client:
        store, started = VaultSecretStore(client), clock.seconds
        for path in ("secret/a", "secret/b"):
            store.write(path, FIELDS, cas=0)
            assert store.read(path).version == 0
    assert clock.seconds - started == pytest.approx(1.0)


def test_a_standby_that_does_not_know_our_new_token_yet_costs_no_second_login(
    box: Sandbox, proxy: Proxy, connect: Connect, clock: ManualClock
) -> None:
    proxy.meddle = LaggingStandby(clock.monotonic, 0.5)
    role_id, secret_id = box.vault.add_approle(("root",))
    login = AppRoleLogin(lambda: Secret(role_id), lambda: Secret(secret_id))
    assert VaultSecretStore(connect(proxy.url, login, clock=clock)).read("secret/a").version == 0
    assert sum(call.request.path.endswith("/login") for call in proxy.exchanges()) == 1


@pytest.fixture
def lagging(clock: ManualClock, connect: Connect) -> Iterator[tuple[Sandbox, Callable]]:
    """A simulated standby, and a factory for stores that log in to it."""
    with Sandbox(now=clock) as sandbox:
        role_id, secret_id = sandbox.vault.add_approle(("root",))
        login = AppRoleLogin(lambda: Secret(role_id), lambda: Secret(secret_id))
        yield sandbox, lambda: VaultSecretStore(connect(sandbox.vault_url, login, clock=clock))


def test_a_412_for_a_new_token_is_awaited_without_a_second_login(lagging, clock) -> None:
    sandbox, open_store = lagging
    sandbox.vault.login_lag = timedelta(seconds=2)
    assert open_store().write("secret/a", FIELDS, cas=0).version == 1
    assert 2 <= clock.slept < MAX_REPLICATION_LAG_SECONDS
    assert sandbox.calls.count("vault", path="*/login") == 1


def test_a_412_is_awaited_only_once_for_each_token(lagging, clock) -> None:
    sandbox, open_store = lagging
    sandbox.vault.login_lag = timedelta(minutes=1)
    store = open_store()
    for _ in range(2):
        with pytest.raises(TransientError, match="required index state"):
            store.read("secret/a")
    assert clock.slept == pytest.approx(MAX_REPLICATION_LAG_SECONDS)


def test_a_412_delays_an_emergency_only_by_its_wait_budget(lagging, clock) -> None:
    sandbox, _ = lagging
    sandbox.vault.login_lag = timedelta(minutes=1)
    role_id, secret_id = sandbox.vault.add_approle(("root",))
    login = AppRoleLogin(lambda: Secret(role_id), lambda: Secret(secret_id))
    budget = WaitBudget(clock.monotonic, 1.0)
    client = VaultClient(VaultSettings(sandbox.vault_url), login, clock, patience=budget)
    with closing(client), pytest.raises(TransientError):
        VaultSecretStore(client).read("secret/a")
    assert clock.slept == pytest.approx(1.0)
