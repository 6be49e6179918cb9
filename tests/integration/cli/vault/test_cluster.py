"""Commands against a Vault cluster with a sealed node, a lagging standby or a namespace."""

import time
from collections.abc import Iterator
from functools import partial

import pytest

from rotator.adapters.clock import SystemClock
from tests.integration.cli.leaked.harness import works
from tests.support.network.cluster import SEALED, LaggingStandby, LoadBalancer, rejection
from tests.support.network.proxy import Forward, Proxy, Request, Response
from tests.support.servers.vault_cluster import VaultCluster
from tests.support.stand import Stand, eventually


@pytest.fixture
def proxy(stand: Stand) -> Iterator[Proxy]:
    assert stand.call("run", "--once").exit_code == 0
    with Proxy(stand.sandbox.vault_url) as running:
        stand.write(vault=running.url)
        yield running


def test_a_leaked_key_is_replaced_although_the_first_node_is_sealed(
    stand: Stand, proxy: Proxy
) -> None:
    proxy.meddle = LoadBalancer([SEALED, None, None])
    leaked = stand.value()
    result = stand.call("rotate", "--compromised", "billing-api")
    assert result.exit_code == 0, result.output
    assert works(stand, stand.value())
    assert not works(stand, leaked)


@pytest.mark.parametrize("options", [(), ("--compromised",)], ids=["ordinary", "emergency"])
def test_a_rotation_completes_on_a_lagging_standby(
    stand: Stand, proxy: Proxy, options: tuple[str, ...]
) -> None:
    proxy.meddle = standby = LaggingStandby(time.monotonic, 0.5)
    old, keys = stand.value(), len(stand.sandbox.account.all_keys())
    result = stand.call("rotate", *options, "billing-api")
    assert result.exit_code == 0, result.output
    assert standby.stale_reads
    assert len(stand.sandbox.account.all_keys()) == keys + 1
    assert stand.value() != old
    assert works(stand, stand.value())
    assert works(stand, old) == (not options)


def test_check_warns_of_a_sealed_node_next_to_working_ones(stand: Stand, proxy: Proxy) -> None:
    proxy.meddle = LoadBalancer([SEALED, None, None])
    result = stand.call("check")
    assert result.exit_code == 0, result.output
    assert "another node at this address is sealed" in " ".join(result.output.split())


def test_check_asks_for_health_in_the_root_namespace_only(stand: Stand, proxy: Proxy) -> None:
    def namespaced(request: Request, forward: Forward) -> Response:
        wanted = None if request.route == "/v1/sys/health" else "team-a"
        if request.headers.get("x-vault-namespace") != wanted:
            return rejection(404, "unsupported path")
        return forward()

    proxy.meddle = namespaced
    stand.path.write_text(
        stand.path.read_text().replace("[vault]\n", '[vault]\nnamespace = "team-a"\n')
    )
    result = stand.call("check")
    assert result.exit_code == 0, result.output


def test_an_oversized_version_blocks_its_target_only_while_it_is_current(
    stand: Stand, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rotator.adapters.vault.connection.MAX_RESPONSE_BYTES", 2**19)
    assert stand.call("run", "--once").exit_code == 0
    fields = {"OPENROUTER_API_KEY": stand.value()}
    stand.sandbox.vault.write("apps/billing-api", {**fields, "BUNDLE": "x" * 2**19})
    blocked = stand.call("run", "--once")
    assert blocked.exit_code != 0
    assert "the secret is too large" in " ".join(blocked.output.split())
    stand.sandbox.vault.write("apps/billing-api", fields)
    for command in (("rotate", "billing-api"), ("rollback", "billing-api"), ("status",)):
        result = stand.call(*command)
        assert result.exit_code == 0, result.output


@pytest.mark.slow
def test_each_leaked_key_has_its_own_time_for_stale_reads(stand, instant_sleep, monkeypatch):
    names = [f"app-{number}" for number in range(7)]
    stand.write(names)
    stand.call("run", "--once")
    keys = "\n".join(stand.value(name) for name in names)
    with Proxy(stand.sandbox.vault_url) as proxy:
        stand.write(names, vault=proxy.url)
        proxy.meddle = LaggingStandby(SystemClock().monotonic, 0.5)
        monkeypatch.setattr("rotator.cli.commands.leaked.command.read_input", keys.encode)
        result = stand.call("leaked", "--yes")
    assert result.exit_code == 0, result.output


def test_the_advice_after_a_failed_ledger_write_spares_the_published_replacement(
    stand, proxy, instant_sleep
):
    leaked = stand.served()

    def fail_after_publish(request, forward):
        is_ledger_write = request.method != "GET" and "/rotator/" in request.path
        if is_ledger_write and stand.served() != leaked:
            return rejection(500, "internal error")
        return forward()

    proxy.meddle = fail_after_publish
    result = stand.call("rotate", "billing-api", "--compromised", "--timeout", "5s")
    message = " ".join(result.stderr.split())
    assert result.exit_code == 1
    assert f"echo {leaked} | rotator leaked" in message
    assert "has no replacement" not in message


@pytest.mark.parametrize(
    ("status", "cause"), [(474, "cannot reach the active node"), (530, "removed")]
)
def test_check_names_the_state_of_a_node_without_a_cluster(stand, status, cause) -> None:
    stand.sandbox.vault.node_fault = status
    result = stand.call("check")
    assert result.exit_code == 1
    assert cause in " ".join(result.output.split())


def test_check_warns_of_a_cut_off_node_next_to_working_ones(stand: Stand, proxy: Proxy) -> None:
    cut_off = Response(474, {}, b'{"initialized": true, "sealed": false, "standby": true}')
    proxy.meddle = LoadBalancer([cut_off, None, None])
    result = stand.call("check")
    assert result.exit_code == 0, result.output
    assert "cut off from its cluster" in " ".join(result.output.split())


@pytest.mark.slow
def test_check_recognizes_a_real_standby_without_an_active_node(stand, vault_binary, tmp_path):
    with VaultCluster(vault_binary, tmp_path / "cluster", 2) as cluster:
        active = cluster.leader()
        (standby,) = (node for node in cluster.nodes if node is not active)
        health = partial(standby.call, "GET", "sys/health?standbycode=200&haunhealthycode=200")
        eventually(lambda: health().get("last_request_forwarding_heartbeat_ms"), "a heartbeat")
        active.stop(kill=True)
        eventually(lambda: health().get("ha_connection_healthy") is False, "a lost connection")
        stand.write(vault=standby.address)
        assert "cannot reach the active node" in " ".join(stand.call("check").output.split())
