"""rotator's main job, with real processes and a real Vault."""

import signal
from contextlib import closing

from tests.support.processes.harness import (
    Installation,
    SandboxProcess,
    eventually,
    verify_audit_files,
)

POLICY = {
    "every": '"30d"',
    "grace": '"1d"',
    "drain": '{ quiet_for = "1s", evidence = "usage" }',
    "quarantine": '"1s"',
}


def test_a_signal_and_a_forced_run_each_rotate_a_key_and_the_daemon_deletes_the_old_keys(
    real_vault, tmp_path
):
    with SandboxProcess() as sandbox:
        installation = Installation(
            folder=tmp_path,
            instance="smoke",
            openrouter=sandbox.url,
            vault=real_vault.address,
            sandbox=sandbox,
            real_vault=real_vault,
            targets=("billing",),
            policy=POLICY,
            daemon={"claim_timeout": '"2m"', "resync": '"2s"'},
            timeout="30s",
        )

        def wait_until_served(count):
            """Wait until the ledger records the last of `count` keys as served."""

            def is_served():
                keys, ledger = installation.minted(), installation.ledger("billing") or {}
                served = (ledger.get("served") or {}).get("hash")
                return len(keys) == count and served == keys[-1].hash and not ledger["claim"]

            eventually(is_served, f"key number {count}")
            assert installation.served("billing").hash == installation.minted()[-1].hash
            assert all(key.usable for key in installation.minted()), "an old key has no grace"

        with closing(installation):
            daemon = installation.start("run")
            wait_until_served(1)

            daemon.process.send_signal(signal.SIGUSR1)
            wait_until_served(2)

            result = installation.run("run", "--once", "--force")
            assert result.code == 0, result.err
            wait_until_served(3)

            # The grace period ends only now, so that the single run cannot have done this work.
            installation.configure(grace='"1s"')
            daemon.reload()
            eventually(lambda: installation.is_idle("billing"), "the end of the old keys")
            assert daemon.stop().code == 0, daemon.err
            assert installation.leftovers("billing") == []
    assert daemon.err.count("deleted old key") == 2, daemon.err
    assert verify_audit_files([installation.audit]).code == 0
