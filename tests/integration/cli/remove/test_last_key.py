"""rotator deletes the last key of a revoked target after the quarantine."""

from datetime import timedelta

import pytest

from rotator.daemon.jobs import Job
from rotator.daemon.loop import Daemon
from tests.support.daemon.harness import running, wait_until_resynced
from tests.support.scenarios.existing_keys import hash_of, make_key, run
from tests.support.stand import eventually

pytestmark = pytest.mark.usefixtures("fixed_date", "advance_clock")

POLICY = 'every = "365d"\nquarantine = "7d"'


@pytest.fixture
def key(stand):
    """Return the hash of the adopted key of `shop`, which has a console limit and has spent."""
    stand.write(["billing", "shop"], POLICY)
    stand.put(value := make_key(stand, limit=20, limit_reset="monthly"), "shop")
    run(stand, "run", "--once")
    stand.sandbox.account.spend(hash_of(value), 3)
    return hash_of(value)


def revoke(stand):
    run(stand, "remove", "shop", "--revoke", "--yes")


def is_deleted_after(stand, key, days, code=0):
    stand.times.advance(timedelta(days=days))
    run(stand, "run", "--once", code=code)
    return stand.issued()[key]["deleted"]


def set_disabled(stand, key, disabled):
    bearer = f"Bearer {stand.sandbox.management_key}"
    stand.sandbox.account.update_key(bearer, key, {"disabled": disabled})


@pytest.mark.parametrize("case", ["plain", "already disabled", "deleted secret", "removed first"])
def test_the_key_is_deleted_after_the_quarantine_and_its_spending_stays(stand, key, case):
    if case == "already disabled":
        set_disabled(stand, key, True)
        stand.times.advance(timedelta(days=2))
    elif case == "removed first":
        run(stand, "remove", "shop", "--yes")
    revoke(stand)
    if case == "deleted secret":
        stand.sandbox.vault.delete("apps/shop")
    assert not is_deleted_after(stand, key, 6.9)
    assert is_deleted_after(stand, key, 0.2)
    run(stand, "run", "--once")
    run(stand, "status")
    assert "$3" in run(stand, "spend").partition("shop")[2].partition("billing")[0]


def test_a_key_that_was_enabled_again_gets_a_new_quarantine(stand, key):
    revoke(stand)
    set_disabled(stand, key, False)
    assert not is_deleted_after(stand, key, 10)
    set_disabled(stand, key, True)
    assert not is_deleted_after(stand, key, 6.9)
    assert is_deleted_after(stand, key, 0.2)


@pytest.mark.parametrize("case", ["configured again", "shared", "shared later", "handed over"])
def test_a_needed_key_stays(stand, key, case):
    if case == "shared":
        stand.put(stand.value("shop"), "billing")
        run(stand, "run", "--once", code=3)
    revoke(stand)
    if case == "configured again":
        stand.write(["billing", "shop"], POLICY)
    elif case == "shared later":
        stand.put(stand.value("shop"), "billing")
    elif case == "handed over":
        set_disabled(stand, key, False)
        run(stand, "remove", "shop", "--yes")
    set_disabled(stand, key, True)
    assert not is_deleted_after(stand, key, 8, code=None)
    assert not is_deleted_after(stand, key, 8, code=None)


@pytest.mark.parametrize("undo", ["remove", "configure"])
def test_the_revocation_is_forgotten_after_a_plain_removal_or_a_return(stand, key, undo):
    revoke(stand)
    if undo == "remove":
        run(stand, "remove", "shop", "--yes")
    else:
        stand.write(["billing", "shop"], POLICY)
        run(stand, "run", "--once", code=3)
        stand.write(["billing"], POLICY)
    assert not is_deleted_after(stand, key, 8)


@pytest.mark.parametrize("returns", [False, True])
def test_a_daemon_that_reloads_late_does_not_mistake_the_target_for_one_that_returned(
    stand, key, monkeypatch, returns
):
    def resync():
        daemon._jobs[Job.RESYNC].start()
        daemon._jobs[Job.RESYNC].join(60)

    def reload(*names):
        stand.write(names, POLICY)
        daemon.reload()
        eventually(lambda: len(daemon.state.registry.targets()) == len(names), "it has reloaded")
        resync()

    monkeypatch.setattr(Daemon, "_schedule_periodic_jobs", lambda _: None)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        stand.write(["billing"], POLICY)
        revoke(stand)
        resync()
        reload("billing")
        if returns:
            reload("billing", "shop")
    stand.write(["billing"], POLICY)
    assert is_deleted_after(stand, key, 8) is not returns


@pytest.mark.parametrize(("how", "days"), [("add", 1), ("add", 8), ("edit", 8)])
def test_the_service_returns_with_its_limit_and_without_a_warning(stand, key, how, days):
    revoke(stand)
    assert is_deleted_after(stand, key, days) is (days > 7)
    if how == "add":
        output = run(stand, "add", "secret/apps/shop", "--yes")
        assert "shop: created the key" in output
        assert "gets no target" not in output
    else:
        stand.write(["billing", "shop"], POLICY)
    run(stand, "run", "--once")
    assert stand.sandbox.account.works(stand.served("shop"))
    assert stand.issued()[stand.served("shop")]["limit"] == 20
    assert stand.document("status")["incidents"] == []


def test_a_daemon_deletes_the_key_of_a_target_that_was_removed_before_its_revocation(
    stand, key, monkeypatch
):
    monkeypatch.setattr(Daemon, "_schedule_periodic_jobs", lambda _: None)
    run(stand, "remove", "shop", "--yes")
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        revoke(stand)
        stand.times.advance(timedelta(days=8))
        daemon._jobs[Job.RESYNC].start()
        eventually(lambda: stand.issued()[key]["deleted"], "the key is deleted")
