"""The status page explains a locked suspension, whatever the customer list says."""

import pytest

from tests.support.daemon.harness import running, wait_until_resynced, web_views
from tests.support.scenarios.customers import GROUP, patch


@pytest.mark.parametrize("is_locked", [True, False])
def test_a_lock_keeps_its_reason_if_the_list_reactivates_the_customer(stand, is_locked):
    stand.write([], more=GROUP)
    stand.call("customer", "add", "acme")
    stand.call("customer", "suspend", "acme", "--why", "abuse", *["--lock"] * is_locked)
    patch(stand, acme={"state": "active"})
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        page = web_views(daemon)[0].render({}).decode()
    assert "customers/acme" in page
    assert ("Reason: “abuse”" in page) is is_locked
