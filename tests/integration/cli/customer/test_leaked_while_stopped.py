"""`rotate --compromised` for a customer who cannot get a new key yet."""

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.scenarios.customers import GROUP, key_of, patch, spend
from tests.support.scenarios.existing_keys import run

pytestmark = pytest.mark.usefixtures("fixed_date", "instant_sleep")


@pytest.fixture
def leaked(stand):
    stand.write([], more=GROUP.replace(" }", ', over_limit = "disable" }'))
    run(stand, "customer", "add", "acme")
    spend(stand, "acme", 10)
    return key_of(stand, "acme")["hash"]


@pytest.mark.parametrize("stop", [{"state": "suspended"}, {"state": "ended"}, {"limit": 5}])
def test_the_command_says_that_the_key_is_revoked_permanently(stand, leaked, stop):
    patch(stand, acme=stop)
    stand.call("run", "--once")
    result = stand.call("rotate", "acme", "--compromised")
    assert result.exit_code == 3
    assert f"{leaked[:12]} is revoked permanently" in " ".join(result.output.split())
    patch(stand, acme={"state": "active", "limit": 20})
    run(stand, "run", "--once")
    assert stand.issued()[leaked]["disabled"]
    assert not key_of(stand, "acme")["disabled"]


def test_a_key_that_could_not_be_disabled_is_not_called_revoked(stand, leaked):
    patch(stand, acme={"state": "suspended"})
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, method="PATCH", status=400, count=None))
    result = stand.call("rotate", "acme", "--compromised")
    assert not stand.issued()[leaked]["disabled"]
    assert "is revoked" not in " ".join(result.output.split())
