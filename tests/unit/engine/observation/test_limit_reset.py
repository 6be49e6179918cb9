"""A poll notices the reset of a limit that only deleted keys have spent."""

from copy import replace
from datetime import UTC, datetime

import pytest

from rotator.core.model.request import OperatorRequest
from rotator.core.target import AccessState, KeySettings, OverLimitAction
from rotator.engine.reconcile import reconcile
from tests.support.engine.harness import PATH, POLICY, target
from tests.support.engine.year import Year
from tests.support.samples.builders import DAY, HOUR, MINUTE

RESET = datetime(2026, 5, 1, tzinfo=UTC)


@pytest.mark.parametrize("stop", [None, "suspended", "leaked", "disabled manually"])
def test_only_a_key_that_the_limit_has_stopped_works_soon_after_the_reset(stop):
    settings = KeySettings(limit=50.0, limit_reset="monthly", over_limit=OverLimitAction.DISABLE)
    # A customer, because the end of an application's outage triggers a reconcile anyway.
    acme = target("shop/acme", key=settings, policy=replace(POLICY, every=90 * DAY))
    year = Year((acme,), {acme.name: 0.0})
    year.harness.clock.advance(RESET - 14 * DAY + HOUR - year.now)
    year.run_until(year.now + HOUR)
    spender = year.harness.served_hash(PATH)
    year.account.spend(spender, 10.0)
    reconcile(year.daemon.context, acme, request=OperatorRequest())
    for _ in range(12):
        year.harness.clock.advance(DAY)
        ledger = reconcile(year.daemon.context, acme).ledger
    assert spender in {key.hash for key in ledger.deleted}

    idle = year.account._keys[ledger.served.hash]
    if stop == "disabled manually":
        year.account.set_disabled(ledger.served.hash, disabled=True)
    access = AccessState.SUSPENDED if stop == "suspended" else AccessState.ACTIVE
    acme = replace(acme, key=replace(settings, limit=2.0), access=access)
    year.configure(acme)
    year.harness.clock.advance(RESET - 20 * MINUTE - year.now)
    year.run_until(RESET - 10 * MINUTE)
    if stop == "leaked":
        reconcile(year.daemon.context, acme, request=OperatorRequest(compromised=True))
    assert not idle.works(year.now)
    year.request_resync()  # Otherwise each listing differs from the one before the disable.
    year.run_until(RESET + 5 * MINUTE)
    assert idle.works(year.now) is (stop is None)
    assert stop or idle.remaining(year.now) == 2


def test_an_idle_key_with_a_remainder_has_the_whole_limit_soon_after_the_reset():
    settings = KeySettings(limit=50.0, limit_reset="monthly")
    acme = target("shop/acme", key=settings, policy=replace(POLICY, every=90 * DAY))
    year = Year((acme,), {acme.name: 0.0})
    year.harness.clock.advance(RESET - 14 * DAY + HOUR - year.now)
    year.run_until(year.now + HOUR)
    year.account.spend(year.harness.served_hash(PATH), 30.0)
    reconcile(year.daemon.context, acme, request=OperatorRequest())
    for _ in range(12):
        year.harness.clock.advance(DAY)
        ledger = reconcile(year.daemon.context, acme).ledger
    assert not ledger.retiring

    idle = year.account._keys[ledger.served.hash]
    year.harness.clock.advance(RESET - 20 * MINUTE - year.now)
    year.request_resync()
    year.run_until(RESET - 10 * MINUTE)
    assert idle.remaining(year.now) == 20
    year.run_until(RESET + 5 * MINUTE)
    assert idle.remaining(year.now) == 50
