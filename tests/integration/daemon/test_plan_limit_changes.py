"""A plan's new limit reaches its customers on reload, without waiting for the next key listing."""

from rotator.engine.reconcile import ReconcileReport
from rotator.sandbox.faults import Fault, FaultKind
from tests.support.daemon.harness import running, wait_until_reconciled, wait_until_resynced
from tests.support.scenarios.customers import GROUP, PLANS, key_of, patch
from tests.support.stand import CALM, Stand, eventually

RARELY = 'resync = "1h"\nwatch = "1h"'


def test_a_plans_new_limit_is_applied_on_reload(stand: Stand) -> None:
    stand.write([], policy=CALM, daemon=RARELY, more=GROUP + PLANS)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        patch(stand, acme={"plan": "pro"})
        eventually(lambda: key_of(stand, "acme"), "acme has a key")
        dearer = PLANS.replace("limit = 50.0", "limit = 60.0")
        stand.write([], policy=CALM, daemon=RARELY, more=GROUP + dearer)
        daemon.reload()
        eventually(lambda: (key_of(stand, "acme") or {})["limit"] == 60, "acme has the new limit")


def test_a_listing_that_was_begun_before_a_change_does_not_repeat_it(stand: Stand) -> None:
    slow = Fault(kind=FaultKind.LATENCY, path="*/keys", method="GET", effect=True, seconds=60)
    stand.write([], policy=CALM, daemon=RARELY, more=GROUP + PLANS)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        patch(stand, acme={"plan": "free"})
        wait_until_reconciled(daemon, "customers/acme")
        patch(stand, acme={"plan": "pro"})

        def acme() -> ReconcileReport:
            return daemon.state.registry.reports()["customers/acme"]

        eventually(lambda: acme().target.key.limit == 50, "the daemon has heard of the plan")
        number = stand.sandbox.faults.add(slow)
        daemon._account_watcher.listing_job.start()
        eventually(lambda: stand.sandbox.faults.hits(number), "a listing is under way")
        daemon._account_watcher.resync_job.start()
        eventually(lambda: (key_of(stand, "acme") or {})["limit"] == 50, "acme has the new limit")
        eventually(lambda: acme().executed_actions, "that look is over")
        before = acme().finished_at
        stand.sandbox.faults.clear()
        eventually(lambda: acme().finished_at > before, "the listing has news of acme")
    assert stand.sandbox.calls.count("openrouter", "PATCH") == 1
