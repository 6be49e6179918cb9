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
    assert "would be revoked permanently" in run(
        stand, "rotate", "acme", "--compromised", "--dry-run"
    )
    for options in ([], ["--dry-run"]):
        run(stand, "rotate", "acme", *options, code=3)
    result = stand.call("rotate", "acme", "--compromised")
    assert result.exit_code == 0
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
    assert result.exit_code != 0
    assert "is revoked" not in " ".join(result.output.split())


def test_the_old_keys_are_revoked_too(stand, leaked):
    run(stand, "rotate", "acme")
    run(stand, "customer", "suspend", "acme")
    (outcome,) = stand.document("rotate", "acme", "--compromised")["targets"]
    assert (outcome["result"], outcome["new"]) == ("done", None)
    revoked = (leaked, key_of(stand, "acme")["hash"])
    run(stand, "customer", "resume", "acme")
    assert all(stand.issued()[key]["disabled"] for key in revoked)


def test_a_key_at_a_former_path_is_not_called_revoked(stand, leaked):
    stand.path.write_text(stand.path.read_text().replace("secret/keys/", "secret/moved/"))
    stand.call("run", "--once")
    stand.call("customer", "suspend", "acme")
    run(stand, "rotate", "acme", "--compromised", "--dry-run", code=3)
    result = stand.call("rotate", "acme", "--compromised")
    assert (result.exit_code, f"Not revoked: {leaked[:12]}" in result.output) == (3, True)


def test_the_old_key_of_a_target_that_was_just_renamed_is_revoked_too(stand):
    run(stand, "run", "--once")
    old = stand.served()
    run(stand, "rotate", "billing-api")
    text = stand.path.read_text().replace('name = "billing-api"', 'name = "shop"')
    stand.path.write_text(text + 'key = { ends = "2020-01-01" }\n')
    run(stand, "rotate", "shop", "--compromised")
    assert stand.issued()[old]["disabled"]
