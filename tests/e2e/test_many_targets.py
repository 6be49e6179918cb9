"""A fleet that rotates under load: no call fails, no key is lost, no rotation costs too much."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest

from tests.e2e.harness import Place, SandboxProcess, verified
from tests.e2e.many_targets import POLICY, WAIT, live
from tests.e2e.proxy import Proxy
from tests.support.servers.vault_server import VaultServer
from tests.support.tiers import FULL

pytestmark = pytest.mark.slow

SECONDS = 180.0 if FULL else 38.0
"""So long at least; three minutes in `make test-full`."""
WHOLE = 6 if FULL else 1
"""So many whole lives of every key, however long that takes."""


@pytest.mark.timeout(2 * SECONDS + 3 * WAIT + 60)
def test_a_fleet_rotates_under_load_without_a_failed_call_a_lost_key_or_a_call_too_many(
    make_place: Callable[..., Place], sandbox: SandboxProcess, real_vault: VaultServer
) -> None:
    targets = tuple(f"target-{number:02}" for number in range(20))
    with Proxy(sandbox.url) as openrouter, Proxy(real_vault.address) as vault:
        place = make_place(
            openrouter=openrouter.url,
            vault=vault.url,
            targets=targets,
            policy=POLICY,
            timeout="10s",
            daemon={"claim_timeout": '"40s"'},
        )
        seen = live(place, openrouter, vault, SECONDS, WHOLE)

    assert seen.consumers.failures == ()
    assert seen.consumers.failed_reads == 0
    assert all(seen.consumers.of(each)[0] > SECONDS for each in targets), "one was hardly running"
    assert seen.orphans == []
    assert seen.samples > SECONDS / 5, "the watcher was hardly running"
    assert seen.unattributed == []
    lives = Counter(life.target for life in seen.lives)
    assert all(lives[target] >= WHOLE for target in targets), lives
    assert [life.story() for life in seen.lives if life.too_dear] == []
    assert any(life.busy <= 1 for life in seen.lives), "no old key was quiet at the second look"
    verdict = verified([place.audit])
    assert verdict.code == 0, verdict.out
    assert verdict.json["notes"] == []
    costs = Counter((len(life.provider), len(life.vault)) for life in seen.lives)
    print(
        f"{seen.consumers.calls} calls of consumers, {seen.minted} keys, {seen.samples} samples; "
        f"(provider, Vault) calls of {len(seen.lives)} rotations: {dict(costs)}"
    )
