"""Twenty targets rotate under load: no call fails, no key is orphaned, request budgets hold."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest

from tests.e2e.harness import Installation, SandboxProcess, verify_audit_files
from tests.e2e.many_targets import POLICY, WAIT, run_under_load
from tests.e2e.proxy import Proxy
from tests.support.servers.vault_server import VaultServer
from tests.support.tiers import FULL

pytestmark = pytest.mark.slow

SECONDS = 180.0 if FULL else 38.0
"""The minimum duration of the run."""
MIN_ROTATIONS = 6 if FULL else 1
"""The minimum number of complete rotations of each target, however long they take."""


@pytest.mark.timeout(2 * SECONDS + 3 * WAIT + 60)
@pytest.mark.full
def test_targets_rotate_under_load_without_failed_calls_orphaned_keys_or_excess_requests(
    make_installation: Callable[..., Installation], sandbox: SandboxProcess, real_vault: VaultServer
) -> None:
    targets = tuple(f"target-{number:02}" for number in range(20))
    with Proxy(sandbox.url) as openrouter, Proxy(real_vault.address) as vault:
        installation = make_installation(
            openrouter=openrouter.url,
            vault=vault.url,
            targets=targets,
            policy=POLICY,
            timeout="10s",
            daemon={"claim_timeout": '"40s"'},
        )
        seen = run_under_load(installation, openrouter, vault, SECONDS, MIN_ROTATIONS)

    assert seen.consumers.failures == ()
    assert seen.consumers.failed_reads == 0
    assert all(seen.consumers.counts_for(each)[0] > SECONDS for each in targets), (
        "one was hardly running"
    )
    assert seen.orphans == []
    assert seen.samples > SECONDS / 5, "the watcher was hardly running"
    assert seen.unattributed == []
    lives = Counter(life.target for life in seen.rotations)
    assert all(lives[target] >= MIN_ROTATIONS for target in targets), lives
    assert [life.describe() for life in seen.rotations if life.over_budget] == []
    assert any(life.busy <= 1 for life in seen.rotations), "no old key was quiet at the second look"
    verdict = verify_audit_files([installation.audit])
    assert verdict.code == 0, verdict.out
    assert verdict.json["notes"] == []
    costs = Counter((len(life.provider), len(life.vault)) for life in seen.rotations)
    print(
        f"{seen.consumers.calls} calls of consumers, {seen.minted} keys, {seen.samples} samples; "
        f"(provider, Vault) calls of {len(seen.rotations)} rotations: {dict(costs)}"
    )
