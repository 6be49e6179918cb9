"""An old key is looked up only if it may no longer work, and the page then keeps saying so."""

import pytest

from tests.support.daemon.harness import running, wait_until_resynced, web_views

pytestmark = pytest.mark.usefixtures("fixed_date")


def configure(stand, limit):
    path = stand.write()
    path.write_text(f'{path.read_text()}key = {{ limit = {limit}, limit_reset = "monthly" }}\n')


@pytest.fixture
def old_key(stand):
    configure(stand, 9)
    stand.call("run", "--once")
    key_hash = stand.served()
    stand.sandbox.account.spend(key_hash, 2)
    stand.call("rotate", "billing-api")
    stand.sandbox.calls.reset()
    return key_hash


@pytest.mark.parametrize(("limit", "changes"), [(9, 0), (20, 1)], ids=["idle", "new limit"])
def test_a_working_key_in_its_grace_period_is_not_looked_up(stand, old_key, limit, changes):
    configure(stand, limit)
    assert stand.call("run", "--once").exit_code == 0
    assert stand.sandbox.calls.count("openrouter", "PATCH", f"*/{old_key}") == changes
    assert stand.sandbox.calls.count("openrouter", "GET", f"*/{old_key}") == 0


@pytest.mark.parametrize("event", ["deleted", "disabled", None])
def test_a_reconcile_without_a_listing_keeps_the_stage(stand, old_key, event):
    if event == "deleted":
        stand.sandbox.account.set_deleted(old_key)
    elif event == "disabled":
        stand.sandbox.account.set_disabled(old_key, disabled=True)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        daemon._reconciler._reconcile_target("billing-api", None)
        page = web_views(daemon)[0].render({}).decode()
    assert f"{old_key[:12]}</code> {'rejected' if event else 'grace'}" in page
    assert bool(stand.sandbox.calls.count("openrouter", "GET", f"*/{old_key}")) is bool(event)
