"""A request that a rate limit quota rejects is repeated, for a few seconds at most."""

import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from rotator.adapters.vault import VaultClient, VaultSecretStore, VaultSettings
from rotator.adapters.vault.login import TokenLogin
from rotator.adapters.vault.throttle import MAX_WAIT_SECONDS
from rotator.errors import TransientError
from rotator.sandbox.faults import Fault, FaultKind
from rotator.secret import Secret, SecretFields
from rotator.wait_budget import WaitBudget
from tests.integration.adapters.vault.conftest import TOKEN
from tests.integration.adapters.vault.raw_vault import errors, value, written
from tests.support.clock import ManualClock

LIMITED = errors(429, "rate limit quota exceeded")


def test_reads_and_writes_wait_as_long_as_vault_asks(vault, connect) -> None:
    clock = ManualClock(may_sleep=True)
    store = VaultSecretStore(connect(vault.address, clock=clock))
    vault.will(LIMITED, LIMITED, value(1, {}))
    assert store.read("secret/a").version == 1
    started_at = clock.seconds
    vault.will(errors(429, "rate limit quota exceeded", retry_after="2"), written(2))
    assert store.write("secret/a", SecretFields({"KEY": "x"}), cas=1).version == 2
    assert clock.seconds - started_at == 2


@pytest.mark.parametrize("budget", [0, 2, 60])
def test_an_exhausted_quota_costs_one_wait_within_the_budget(vault, budget: int) -> None:
    clock = ManualClock(may_sleep=True)
    started_at = clock.seconds
    patience = WaitBudget(clock.monotonic, budget)
    login = TokenLogin(lambda: Secret(TOKEN))
    vault.will(LIMITED)
    client = VaultClient(VaultSettings(vault.address), login, clock, patience=patience)
    with closing(client):
        for _ in range(3):
            with pytest.raises(TransientError, match="rate limit"):
                VaultSecretStore(client).read("secret/a")
    waited = min(budget, MAX_WAIT_SECONDS)
    assert (clock.seconds - started_at, patience.remaining_seconds) == (waited, budget - waited)


@pytest.mark.usefixtures("instant_sleep")
def test_an_emergency_without_a_fallback_waits_for_the_quota_beyond_its_budget(stand) -> None:
    stand.write(timeout="30s", claim_timeout="5m")
    stand.call("run", "--once")
    leaked = stand.served()
    fault = Fault(
        kind=FaultKind.RATE_LIMIT, api="vault", path="*/billing-api", count=None, probability=0.4
    )
    stand.sandbox.faults.add(fault)
    result = stand.call("rotate", "billing-api", "--compromised", "--yes")
    assert result.exit_code == 0, result.output
    assert stand.issued()[leaked]["disabled"]
    assert "not disabled" not in result.output


@pytest.mark.slow
def test_more_threads_than_a_real_quota_admits_all_get_through(real_vault, root, connect) -> None:
    mount = uuid.uuid4().hex
    root.sys.enable_secrets_engine("kv", path=mount)
    root.sys.create_or_update_quota(mount, rate=5, path=f"{mount}/")
    client = connect(real_vault.address, TokenLogin(lambda: Secret(real_vault.root_token)))

    def write(number: int) -> int:
        url = f"/v1/{mount}/{number}"
        return client.call(
            "write", lambda adapter: adapter.post(url, json={"a": 1}), needs="", changes=True
        ).status

    try:
        with ThreadPoolExecutor(8) as pool:
            assert set(pool.map(write, range(20))) == {204}
    finally:
        root.sys.disable_secrets_engine(mount)
