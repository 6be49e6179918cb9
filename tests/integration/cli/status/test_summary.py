"""A stopped customer's working key is shown, even if the group is only summarized."""

import pytest

from rotator.daemon.jobs import Job
from rotator.engine.storage.liveness import LIVENESS_DOCUMENT
from rotator.sandbox.faults import Fault, FaultKind
from tests.support.daemon.harness import running, wait_until_resynced
from tests.support.scenarios.customers import GROUP, key_of, patch
from tests.support.scenarios.existing_keys import run

pytestmark = pytest.mark.usefixtures("fixed_date", "instant_sleep", "advance_clock")


@pytest.fixture(autouse=True)
def _large_group(stand, monkeypatch):
    monkeypatch.setattr("rotator.services.status.customers.MAX_CUSTOMER_LOOKUPS", 2)
    stand.write([], more=GROUP)
    patch(stand, acme=None, beta=None, gamma=None)
    run(stand, "run", "--once")


def list_rows(stand, code=0):
    return {row["name"]: row["state"] for row in stand.document("status", code=code)["targets"]}


def fail_suspension(stand, *names):
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, method="PATCH", status=400, count=None))
    for name in names:
        stand.call("customer", "suspend", name, "--timeout", "1s")
        assert not key_of(stand, name)["disabled"]


def run_daemon(stand):
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        for _ in range(2):  # The first job may have begun before the resync ended.
            daemon._liveness.refresh()
            daemon._jobs[Job.LIVENESS].join(30)


@pytest.mark.parametrize(
    "process", [lambda stand: stand.call("run", "--once"), run_daemon], ids=["schedule", "daemon"]
)
def test_a_failed_suspension_is_shown_until_the_key_is_disabled(stand, process):
    fail_suspension(stand, "acme")
    process(stand)
    assert list_rows(stand, code=1) == {"customers/acme": "failing"}
    check = run(stand, "check")
    assert "customers/acme: suspended or ended, but a key still works" in check
    assert "2 targets with a working key; 1 suspended" in check
    assert stand.call("check", "--strict").exit_code != 0

    stand.sandbox.faults.clear()
    run(stand, "customer", "suspend", "acme")
    assert list_rows(stand) == {}


def test_a_run_records_only_a_few_failing_customers(stand, monkeypatch):
    monkeypatch.setattr("rotator.engine.storage.liveness._MAX_TROUBLED_CUSTOMERS", 1)
    stand.sandbox.vault.write("keys/acme", {"OPENROUTER_API_KEY": "a placeholder"})
    fail_suspension(stand, "beta", "gamma")
    stand.call("run", "--once")
    record = stand.sandbox.vault.read(f"rotator/{LIVENESS_DOCUMENT}")["data"]
    assert record["troubled_customers"] == ["customers/beta"]


def test_a_failing_application_is_not_recorded_as_a_customer(stand):
    stand.write(["billing-api"], more=GROUP)
    stand.put("a placeholder")
    run(stand, "run", "--once", code=3)
    record = stand.sandbox.vault.read(f"rotator/{LIVENESS_DOCUMENT}")["data"]
    assert "troubled_customers" not in record


@pytest.mark.parametrize("max_lookups", [2, 3], ids=["summarized", "observed"])
def test_a_key_that_was_enabled_after_the_suspension_is_shown(stand, monkeypatch, max_lookups):
    monkeypatch.setattr("rotator.services.status.customers.MAX_CUSTOMER_LOOKUPS", max_lookups)
    run(stand, "customer", "suspend", "acme")
    stand.sandbox.account.set_disabled(key_of(stand, "acme")["hash"], disabled=False)
    assert list_rows(stand) == {"customers/acme": "suspended"}
    assert "a key still works; `rotator run --once` disables it now" in run(stand, "status")
    run(stand, "run", "--once")
    assert list_rows(stand) == {}


def test_a_healthy_group_needs_no_request_for_a_customer(stand):
    run(stand, "customer", "suspend", "acme")
    run(stand, "run", "--once")
    faults = stand.sandbox.faults
    read = faults.add(Fault(kind=FaultKind.ERROR, api="vault", path="*/acme", count=None))
    assert list_rows(stand) == {}
    assert faults.hits(read) == 0


def test_a_suspended_customer_whom_the_list_has_ended_is_ended_in_every_view(stand):
    run(stand, "customer", "suspend", "acme")
    patch(stand, acme={"state": "ended"})
    assert stand.document("status", "acme")["targets"][0]["state"] == "ended"
    assert "1 ended" in run(stand, "check")
