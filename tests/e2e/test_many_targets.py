"""Twenty targets rotate under load: no call fails, no key is orphaned, no request is stray."""

from collections.abc import Callable

import pytest

from tests.e2e.many_targets import POLICY, WAIT, run_under_load
from tests.support.network.proxy import Proxy
from tests.support.processes.harness import Installation, SandboxProcess, verify_audit_files
from tests.support.servers.vault_server import VaultServer
from tests.support.tiers import FULL

pytestmark = pytest.mark.slow

SECONDS = 180.0 if FULL else 38.0
"""The minimum duration of the run."""
MIN_ROTATIONS = 6 if FULL else 1
"""The minimum number of complete rotations of each target, however long they take."""


@pytest.mark.timeout(2 * SECONDS + 3 * WAIT + 60)
@pytest.mark.full
def test_targets_rotate_under_load_without_failed_calls_orphaned_keys_or_stray_requests(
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
            daemon={"claim_timeout": '"40s"', "watch": '"1h"'},
        )
        load_report = run_under_load(installation, openrouter, vault, SECONDS, MIN_ROTATIONS)

    assert load_report.consumers.failures == ()
    assert load_report.consumers.failed_reads == 0
    assert load_report.orphans == []
    assert load_report.unattributed == []
    verdict = verify_audit_files([installation.audit])
    assert verdict.code == 0, verdict.out
    assert verdict.json["notes"] == []
    print(
        f"{load_report.consumers.calls} calls of consumers, {load_report.minted} keys, "
        f"{load_report.samples} samples"
    )
