"""Spending limits end to end: the daemon disables a key over its limit and enables it again."""

import pytest

from tests.support.daemon.harness import WATCH_EVERY_SECOND, running, wait_until_resynced
from tests.support.scenarios.customers import GROUP, key_of, patch
from tests.support.stand import CALM, Stand, eventually

LIMITED = GROUP.replace('limit_reset = "monthly"', 'over_limit = "disable"')


@pytest.mark.usefixtures("fixed_date")
def test_a_key_is_disabled_while_its_customer_is_over_the_limit(stand: Stand) -> None:
    stand.write([], policy=CALM, daemon=WATCH_EVERY_SECOND, more=LIMITED)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        eventually(lambda: "customers" in stand.sandbox.vault.secrets, "members can be added")
        patch(stand, acme={"limit": 5})
        key = eventually(lambda: key_of(stand, "acme"), "acme has a key")["hash"]
        stand.sandbox.account.spend(key, 5.0)
        eventually(lambda: stand.issued()[key]["disabled"], "the key is off")
        eventually(
            lambda: (
                stand.document("status", "customers/acme")["targets"][0]["state"] == "over_limit"
            ),
            "status says so",
        )
        patch(stand, acme={"limit": 50})
        eventually(lambda: not stand.issued()[key]["disabled"], "the key is on again")
        eventually(lambda: stand.issued()[key]["limit"] == 50, "and has the new limit")
    assert (key_of(stand, "acme") or {})["hash"] == key
    assert stand.document("status", "customers/acme")["targets"][0]["state"] == "ok"
