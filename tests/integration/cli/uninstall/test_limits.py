"""`rotator uninstall` restores the limits that rotator has lowered until the next reset."""

from functools import partial

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.scenarios.customers import GROUP, key_of, patch

pytestmark = pytest.mark.usefixtures("fixed_date")


def limits(stand):
    return sorted(key["limit"] for key in stand.issued().values())


def spend_with_two_keys(stand, name, find_served):
    stand.call("run", "--once")
    stand.sandbox.account.spend(find_served(), 15)
    stand.call("rotate", name)
    stand.sandbox.account.spend(find_served(), 5)
    stand.call("run", "--once")
    assert limits(stand) == [5, 15]


@pytest.fixture
def stopped(stand):
    stand.path.write_text(
        stand.path.read_text() + 'key = { limit = 20, limit_reset = "monthly" }\n'
    )
    spend_with_two_keys(stand, "billing-api", stand.served)
    return stand


def test_each_working_key_gets_the_configured_limit_back(stopped):
    result = stopped.call("uninstall", "--yes")
    assert (result.exit_code, limits(stopped)) == (0, [20, 20])
    restored = f"restored the limit of the key {stopped.served()[:12]} to $20/month"
    assert restored in " ".join(result.stdout.split())
    assert not [path for path in stopped.sandbox.vault.secrets if path.startswith("rotator/")]


def test_a_customer_gets_the_whole_limit_back(stand):
    stand.write([], more=GROUP)
    patch(stand, acme={})
    spend_with_two_keys(stand, "customers/acme", lambda: key_of(stand, "acme")["hash"])
    assert (stand.call("uninstall", "--yes").exit_code, limits(stand)) == (0, [20, 20])


@pytest.mark.parametrize(("is_stopped", "expected"), [(False, [20, 20]), (True, [0, 20])])
def test_a_customer_s_remainder_is_raised_but_not_a_console_stop(stand, is_stopped, expected):
    stand.write([], more=GROUP)
    patch(stand, acme={})
    stand.call("run", "--once")
    stand.sandbox.account.spend(key_of(stand, "acme")["hash"], 15)
    stand.call("rotate", "acme")
    assert limits(stand) == [5, 20]
    if is_stopped:
        bearer = f"Bearer {stand.sandbox.management_key}"
        stand.sandbox.account.update_key(bearer, key_of(stand, "acme")["hash"], {"limit": 0})
    assert (stand.call("uninstall", "--yes").exit_code, limits(stand)) == (0, expected)


def test_the_keys_of_a_target_that_the_configuration_lacks_get_their_limit_back(stopped):
    stopped.write(["shop"])
    assert (stopped.call("uninstall", "--yes").exit_code, limits(stopped)) == (0, [20, 20])


@pytest.mark.parametrize(("spent", "names"), [(5, ["shop"]), (20, ["billing-api"])])
def test_a_limit_that_an_operator_gave_an_old_key_stays(stand, spent, names):
    account = stand.sandbox.account
    edit = partial(account.update_key, f"Bearer {stand.sandbox.management_key}")
    stand.put(stand.make_key())
    old = stand.served()
    edit(old, {"limit": 20, "limit_reset": "monthly"})
    stand.call("run", "--once")
    account.spend(old, 15)
    stand.call("rotate", "billing-api")
    account.spend(stand.served(), spent)
    edit(old, {"limit": 0})
    stand.call("run", "--once")
    stand.write(names)
    assert (stand.call("uninstall", "--yes").exit_code, limits(stand)) == (0, [0, 20])


def test_a_leaked_key_keeps_its_lowered_limit(stopped):
    served = stopped.served()
    assert stopped.call("rotate", "billing-api", "--compromised", "--yes").exit_code == 0
    stopped.sandbox.account.set_disabled(served, disabled=False)
    stopped.call("uninstall", "--yes")
    assert stopped.issued()[served]["limit"] == 5


def test_the_state_stays_until_the_limits_are_restored(stopped):
    stopped.sandbox.faults.add(Fault(kind=FaultKind.ERROR, method="PATCH", status=400))
    result = stopped.call("uninstall", "--yes")
    assert (result.exit_code, limits(stopped)) == (1, [5, 15])
    assert "run this command again later" in " ".join(result.output.split())
    assert (stopped.call("uninstall", "--yes").exit_code, limits(stopped)) == (0, [20, 20])
