"""Another writer puts an invalid key back into the secret, once or continually."""

from copy import replace
from datetime import timedelta

import pytest

from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason, TargetState
from rotator.core.target import KeySettings
from rotator.engine.observation.key_listing import list_account_keys
from rotator.engine.observation.key_watch import observe_with_listing
from rotator.engine.reconcile import reconcile
from rotator.engine.storage.incidents import read_incidents
from tests.support.engine.delivery_harness import DeliveryHarness
from tests.support.engine.harness import PATH, POLICY, target
from tests.support.engine.invariants import FIELD
from tests.support.fakes.applications import PUSH, RESTART
from tests.support.fakes.faults import Kind

MINUTE = timedelta(minutes=1)
KEPT_VERSIONS = 10


class Contest(DeliveryHarness):
    """A target with only a restart hook, and a pipeline that has a copy of its previous key."""

    def __init__(self, fate: str, *, hooks=(RESTART,), **settings) -> None:
        super().__init__(targets=(target(**settings),), hooks=hooks)
        self.run()
        self.run(request=OperatorRequest())
        self.old = self.served_hash()
        self.copy = self.vault.current(PATH)
        self.exempt_keys.update(self.account.keys)
        self.clock.advance(MINUTE)
        self.run(request=OperatorRequest(compromised=fate == "revoked"))
        self.run()
        if fate == "deleted":
            del self.account.keys[self.old]
        self.clock.advance(MINUTE)
        self.restarts = []
        self.applications.on_restart = lambda _: self.restarts.append(self.served_hash())

    def put_back(self, times: int = KEPT_VERSIONS) -> None:
        """Write the copy, by default until Vault has dropped the working key's version."""
        for _ in range(times):
            self.vault.put(PATH, self.copy)
        for version in self.vault.paths[PATH][:-KEPT_VERSIONS]:
            version.data = None

    def repair_first_put_back(self) -> None:
        self.put_back()
        self.run()
        assert self.served_hash() != self.old

    def works(self) -> bool:
        return self.account.accepts(self.served_hash())


@pytest.fixture(params=["revoked", "deleted"])
def contest(request) -> Contest:
    return Contest(request.param)


def test_the_search_through_many_versions_ends_in_a_new_key(contest: Contest) -> None:
    contest.put_back(150)
    assert contest.run().failure is None
    assert contest.works()


def test_the_displaced_key_is_found_in_the_oldest_version_that_is_searched(contest) -> None:
    displaced = contest.served_hash()
    for _ in range(99):
        contest.vault.put(PATH, contest.copy)
    contest.run()
    assert contest.restarts == [displaced]


@pytest.mark.parametrize("has_older_listing", [False, True])
def test_no_hook_runs_for_a_key_that_was_deleted_in_the_console(has_older_listing: bool) -> None:
    contest = Contest("working")
    displaced = contest.served_hash()
    listing = list_account_keys(contest.context, frozenset())
    del contest.account.keys[contest.old]
    contest.put_back(1)
    observation = observe_with_listing(contest.context, target(), None, listing)
    reconcile(contest.context, target(), observation=observation if has_older_listing else None)
    assert contest.restarts == [displaced]


@pytest.mark.parametrize(
    ("hooks", "advice"),
    [
        ((), "Restart any application that still uses that key. A Vault Agent"),
        ((RESTART,), "hooks do not restart"),
    ],
)
def test_the_incident_says_that_the_key_was_deleted_and_what_to_restart(hooks, advice) -> None:
    contest = Contest("deleted", hooks=hooks)
    contest.put_back(1)
    contest.run(full=True)
    incident = str(read_incidents(contest.context.ledgers)[-1])
    assert "no longer exists" in incident
    assert advice in incident


def test_a_contested_target_gets_one_key_and_one_restart_in_15_minutes(contest: Contest) -> None:
    contest.repair_first_put_back()
    created_at = contest.clock.now()
    minted = contest.account.minted
    for _ in range(2):
        contest.clock.advance(7 * MINUTE)
        contest.put_back()
        report = contest.run()
        assert (contest.account.minted, report.failure) == (minted, None)
    assert report.status.state is TargetState.REFUSED
    reasons = [finding.reason for finding in report.plan.findings]
    assert reasons == [report.plan.reason, Reason.CONTESTED]
    assert [finding.reason for finding in report.status.findings].count(reasons[0]) == 1
    assert "`rotator rotate app`" in report.plan.findings[0].detail
    assert abs(report.wake_at - created_at - 15 * MINUTE) <= timedelta(seconds=2)
    contest.clock.advance(report.wake_at - contest.clock.now())
    contest.run()
    assert contest.works()
    assert (contest.account.minted, len(contest.restarts)) == (minted + 1, 2)


@pytest.mark.parametrize("after_failure", [False, True])
def test_the_displaced_key_is_restored_without_that_wait(contest, after_failure: bool) -> None:
    contest.repair_first_put_back()
    displaced = contest.served_hash()
    contest.put_back(1)
    if after_failure:
        contest.faults.choose = lambda *call: Kind.ERROR if "openrouter" in call else None
        contest.clock.advance(contest.run().failure.next_try - contest.clock.now())
        contest.faults.choose = lambda *_: None
    contest.run()
    assert contest.served_hash() == displaced


@pytest.mark.parametrize("names_target", [False, True])
def test_an_operator_does_not_wait(contest: Contest, names_target: bool) -> None:
    contest.repair_first_put_back()
    contest.put_back()
    contest.run(request=OperatorRequest(names_target=names_target))
    assert contest.works()


def test_a_leaked_key_that_works_again_is_replaced_and_disabled_immediately() -> None:
    contest = Contest("revoked")
    contest.repair_first_put_back()
    contest.put_back()
    listing = list_account_keys(contest.context, frozenset())
    contest.account.change(contest.old, disabled=False)
    observation = observe_with_listing(contest.context, target(), None, listing)
    reconcile(contest.context, target(), observation=observation)
    assert contest.works()
    assert not contest.account.accepts(contest.old)


def test_an_emptied_field_is_refilled_immediately(contest: Contest) -> None:
    contest.repair_first_put_back()
    contest.put_back()
    contest.run()
    contest.has_served.clear()
    contest.vault.put(PATH, {"OTHER": "stays"})
    contest.run()
    assert contest.works()


def test_the_displaced_key_keeps_working_during_the_wait() -> None:
    drain = replace(POLICY.drain, quiet_for=MINUTE, deadline=2 * MINUTE)
    contest = Contest("revoked", hooks=(), policy=replace(POLICY, grace=MINUTE, drain=drain))
    contest.repair_first_put_back()
    displaced = contest.served_hash()
    contest.put_back()
    contest.run_for(14 * MINUTE)
    assert contest.account.accepts(displaced)


@pytest.mark.parametrize(("minutes_left", "waits"), [(30, True), (10, False)])
def test_the_renewal_of_a_key_that_is_put_back_waits_unless_it_would_expire(minutes_left, waits):
    contest = Contest("working", key=KeySettings(expires_in=timedelta(days=2)))
    expires_at = contest.account.keys[contest.old].expires_at
    contest.clock.advance(expires_at - contest.clock.now() - minutes_left * MINUTE)
    contest.repair_first_put_back()
    contest.put_back()
    contest.run()
    assert (contest.served_hash() == contest.old) is waits


@pytest.mark.parametrize("change", [{"minted_at": "2099-01-01T00:00:00Z"}, {"never_served": True}])
def test_a_misdated_or_abandoned_key_delays_no_repair(contest: Contest, change) -> None:
    contest.clock.advance(20 * MINUTE)
    contest.repair_first_put_back()
    newest = contest.served_hash()
    contest.exempt_keys.add(newest)
    contest.put_back()
    contest.run()
    ledger = contest.vault.current("state/targets/app")
    retiring = [key | change if key["hash"] == newest else key for key in ledger["retiring"]]
    contest.vault.put("state/targets/app", ledger | {"retiring": retiring})
    contest.run()
    assert contest.works()


def test_a_key_is_pushed_again_if_its_partly_delivered_successor_was_deleted() -> None:
    contest = Contest("working", hooks=(PUSH, RESTART))
    delivered = contest.vault.current(PATH)
    contest.faults.choose = lambda *call: Kind.ERROR if "restart" in call else None
    contest.run(request=OperatorRequest())
    contest.faults.choose = lambda *_: None
    successor = contest.served_hash()
    contest.clock.advance(MINUTE)
    contest.has_served.clear()
    contest.vault.put(PATH, {"OTHER": "stays", FIELD: "placeholder"})
    contest.exempt_keys.add(contest.served_hash())
    del contest.account.keys[successor]
    contest.run()
    ledger = contest.vault.current("state/targets/app")
    *retiring, deleted = ledger["retiring"]
    contest.vault.put("state/targets/app", ledger | {"retiring": retiring, "deleted": [deleted]})
    assert not contest.ledger().tracks_key(successor)
    contest.vault.put(PATH, delivered)
    contest.run()
    assert contest.applications.pushed["app"] == contest.served_hash()
