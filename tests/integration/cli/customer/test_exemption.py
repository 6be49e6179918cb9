"""A customer's key that had already spent the limit at its adoption is exempt only for a while."""

from datetime import timedelta

import pytest

from tests.support.clock import shift_system_clock
from tests.support.scenarios.customers import GROUP, PLANS
from tests.support.scenarios.existing_keys import hash_of, import_rows, make_key, record_of, run
from tests.support.stand import FIELD

pytestmark = pytest.mark.usefixtures("fixed_date")


@pytest.fixture(params=["served", "old"])
def key(request, stand) -> str:
    """The adopted key of a customer who has spent $60 on a plan of $50."""
    stand.write([], policy='every = "365d"\ngrace = "60d"', more=GROUP + PLANS)
    key = make_key(stand, 60)
    stand.sandbox.vault.write("keys/acme", {FIELD: key})
    assert "keeps its own limit until a reset" in run(
        stand, "customer", "add", "acme", "--plan", "pro"
    )
    if request.param == "old":
        run(stand, "rotate", "acme")
    run(stand, "run", "--once")
    assert record_of(stand, key)["limit"] == 500
    return key


def test_the_true_spending_is_shown_until_the_limit_applies_at_the_reset(stand, key, monkeypatch):
    assert "120% limit not enforced yet" in run(stand, "customer", "list")
    checks = stand.document("check")["checks"]
    (note,) = (check for check in checks if "adopted key" in check["detail"])
    assert (note["ok"], note["warning"]) == (True, False)

    stand.times.shift = timedelta(days=17)
    shift_system_clock(stand.times.shift, monkeypatch.setattr)
    run(stand, "run", "--once")
    assert record_of(stand, key)["limit"] == 50
    stand.sandbox.account.spend(hash_of(key), 20)
    assert "40% $30" in run(stand, "customer", "list")
    assert "adopted key" not in run(stand, "check")
    (incident,) = stand.document("status")["incidents"]
    assert incident["subject"] == "customers/acme"
    assert "no longer exempt from the customer's limit of $50/month" in incident["detail"]


def test_a_new_limit_applies_immediately_only_if_it_is_above_the_spending(stand, key):
    for limit, expected in (("55", 500), ("100", 100)):
        output = run(stand, "customer", "set", "acme", "--limit", limit, "--until", "friday")
        assert record_of(stand, key)["limit"] == expected
        assert ("keeps its own limit" in output) is (expected == 500)


@pytest.mark.table
@pytest.mark.usefixtures("key")
def test_check_announces_the_end_in_a_large_group_too(stand, monkeypatch):
    monkeypatch.setattr("rotator.services.status.customers.MAX_CUSTOMER_LOOKUPS", 0)
    output = run(stand, "check")
    assert "summary only" in output
    assert "customers/acme: the adopted key is exempt" in output


def test_the_notification_does_not_advise_a_rotation_that_would_not_help(stand, receiver):
    stand.environment["NOTIFY_URL"] = receiver.url
    stand.write([], more=GROUP + '[notify]\nto = [{ env = "NOTIFY_URL" }]\n')
    import_rows(stand, f"acme,{make_key(stand, 60)}")
    run(stand, "run", "--once")
    (notification,) = receiver.messages
    assert "keeps its own limit until a reset" in notification["message"]
    assert "rotator rotate" not in notification["message"]


@pytest.mark.slow
def test_spending_counts_after_the_exempt_key_is_deleted_in_the_console(stand, key):
    stand.sandbox.account.delete_key(f"Bearer {stand.sandbox.management_key}", hash_of(key))
    run(stand, "customer", "add", "other")
    for _ in range(3):
        run(stand, "run", "--once", code=None)
    (successor,) = (record for record in stand.issued().values() if "acme" in record["name"])
    assert successor["limit"] == 0
    assert stand.document("spend", "acme")["spending"][0]["allowance"]["spent"] == 60


@pytest.mark.slow
@pytest.mark.usefixtures("key")
def test_status_names_the_customer_while_the_limit_is_not_enforced(stand):
    (note,) = stand.document("status")["groups"][0]["notes"]
    assert "not enforced" in note
    assert "acme" in note
    assert note in run(stand, "status")
    run(stand, "customer", "set", "acme", "--limit", "100", "--until", "friday")
    assert "not enforced" not in run(stand, "status")
