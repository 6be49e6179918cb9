"""A key whose activity has requests is in use, even if `last_used_at` ignores them."""

from datetime import UTC, datetime, time, timedelta
from itertools import pairwise

import pytest

from rotator.core.ledger import edits
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason
from rotator.core.target import DeadlineAction, DrainEvidence, DrainPolicy, RotationPolicy
from rotator.engine.operations.ledger_edits import edit_ledger
from rotator.engine.operations.retire import retire_keys
from rotator.errors import RejectedError, TransientError, UnauthorizedError
from tests.support.engine.harness import EngineHarness, operation, target
from tests.support.fakes.faults import Kind

HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
UNAVAILABLE = TransientError("openrouter", "get activity", "HTTP 503", status=503)


class FreeApplication:
    """A target whose key was replaced at 09:00. Each scheduled run is a new process."""

    def __init__(self, grace=DAY, **drain):
        policy = RotationPolicy(every=365 * DAY, grace=grace, drain=DrainPolicy(**drain))
        self.harness = harness = EngineHarness((target(policy=policy),))
        self.account = harness.account
        harness.clock.on_advance = lambda: None  # replaces the harness's applications
        harness.run()
        self.old = harness.served_hash()
        self.account.use(self.old, spent=0)
        self.replaced_at = datetime.combine(harness.clock.now() + 3 * DAY, time(9), UTC)
        harness.clock.advance(self.replaced_at - harness.clock.now())
        harness.run(request=OperatorRequest())
        harness.clock.advance(timedelta(minutes=1))
        self.reads = []
        self.error = None
        self._list_activity = self.account.list_activity
        self.account.list_activity = self._read_activity

    def _read_activity(self, key_hash):
        if key_hash == self.old:
            self.reads.append(self.harness.clock.now())
        if self.error is not None:
            raise self.error
        return self._list_activity(key_hash)

    def run_for(self, duration, *, every=3 * HOUR, uses_old_key=False):
        for _ in range(duration // every):
            if uses_old_key:
                assert self.works
                self.account.use_unreported(self.old)
            self.harness.clock.advance(every)
            self.harness.process.boot()
            self.harness.run()

    def end_of_day(self, days_after_replacement):
        return datetime.combine(self.replaced_at + days_after_replacement * DAY, time.max, UTC)

    @property
    def works(self):
        return self.account.accepts(self.old)

    @property
    def entry(self):
        return self.harness.ledger().find_retiring_key(self.old)

    @property
    def findings(self):
        return [finding.reason for finding in self.harness.reports["app"].status.findings]

    @property
    def reads_are_a_day_apart(self):
        return all(later - earlier >= DAY for earlier, later in pairwise(self.reads))


@pytest.mark.parametrize("evidence", list(DrainEvidence))
@pytest.mark.parametrize("grace", [HOUR, DAY, 4 * DAY])
def test_a_key_in_daily_use_stays_enabled_until_the_application_has_switched(grace, evidence):
    app = FreeApplication(grace, evidence=evidence, deadline=5 * DAY)
    app.account.free_request_days[app.old] = {app.end_of_day(-1).date()}
    app.run_for(10 * DAY, every=6 * HOUR, uses_old_key=True)
    assert Reason.BLOCKED in app.findings

    app.account.use(app.harness.served_hash())
    app.run_for(grace + 3 * DAY, every=6 * HOUR)
    assert not app.works
    assert app.reads_are_a_day_apart


def test_a_key_is_not_disabled_between_two_runs_of_a_job_that_the_grace_period_covers():
    app = FreeApplication(36 * HOUR)
    app.account.use(app.harness.served_hash())
    app.run_for(12 * HOUR)
    for _ in range(4):
        assert app.works
        app.account.use_unreported(app.old)
        app.run_for(36 * HOUR)


def test_requests_on_the_day_of_the_replacement_extend_the_wait_but_are_no_late_use():
    app = FreeApplication(18 * HOUR)
    app.account.use_unreported(app.old)
    app.run_for(36 * HOUR)
    assert app.works
    assert app.entry.last_used_at == app.end_of_day(0)
    assert app.findings == []

    app.run_for(9 * HOUR)
    assert not app.works, "although the new key has spent nothing"


def test_a_blocked_key_s_last_use_keeps_following_its_activity():
    app = FreeApplication()
    app.run_for(12 * DAY, every=12 * HOUR, uses_old_key=True)
    assert app.entry.last_used_at >= app.end_of_day(9)

    app.run_for(5 * DAY, every=6 * HOUR)
    assert app.works, "nothing shows that the application has switched"
    assert app.entry.last_used_at == app.end_of_day(11)
    assert app.reads_are_a_day_apart


def test_a_day_that_last_used_at_admits_changes_nothing():
    app = FreeApplication()
    app.account.use_unreported(app.old)
    used_at = app.account.use(app.old, spent=0).last_used_at
    app.run_for(3 * HOUR)
    app.account.use(app.harness.served_hash(), spent=0)
    app.run_for(24 * HOUR)
    assert not app.works
    assert app.entry.last_used_at == used_at
    assert len(app.reads) == 1


def test_a_use_that_is_long_enough_ago_does_not_delay_a_rare_run():
    app = FreeApplication()
    app.account.use_unreported(app.old)
    app.run_for(30 * DAY, every=30 * DAY)
    assert not app.works


def test_a_day_that_has_ended_only_at_openrouter_counts():
    app = FreeApplication()
    app.account.now = lambda: app.harness.clock.now() + DAY
    app.account.use_unreported(app.old)
    app.run_for(DAY)
    assert app.works


@pytest.mark.parametrize(
    "error",
    [
        None,
        RejectedError("openrouter", "get activity", "no permission", status=403),
        UnauthorizedError("openrouter", "get activity", "rejected", status=401),
        TransientError("openrouter", "get activity", "a page of a proxy", status=404),
    ],
)
def test_without_activity_an_idle_key_is_disabled_when_its_grace_period_ends(error):
    app = FreeApplication()
    app.error = error
    app.run_for(DAY)
    assert not app.works
    assert len(app.reads) == 1
    assert app.harness.ledger().extensions.keys() == {"schedule", "disable_in_flight_until"}


@pytest.mark.parametrize("status", [None, 429, 500])
def test_a_passing_error_postpones_the_disable_until_a_read_succeeds(status):
    app = FreeApplication()
    app.error = TransientError("openrouter", "get activity", "failed", status=status)
    app.run_for(DAY)
    app.run_for(2 * HOUR, every=HOUR / 4)
    assert app.works
    assert [later - earlier for earlier, later in pairwise(app.reads)] == [HOUR, HOUR]
    assert app.harness.next_wake() - app.reads[-1] < HOUR + timedelta(seconds=5)
    assert app.harness.ledger().failure is None
    assert "activity_read_at" not in app.harness.ledger().extensions

    app.error = None
    app.run_for(HOUR, every=HOUR)
    assert not app.works
    assert app.harness.ledger().extensions.keys() == {"schedule", "disable_in_flight_until"}


def test_after_a_day_of_failed_reads_an_idle_key_is_disabled_with_a_warning(caplog):
    app = FreeApplication()
    app.error = UNAVAILABLE
    app.run_for(DAY + 21 * HOUR)
    assert app.works

    app.run_for(3 * HOUR)
    assert not app.works
    assert [r.levelname for r in caplog.records if "for a day" in r.message] == ["WARNING"]


def test_a_failure_from_before_the_last_use_does_not_count():
    app = FreeApplication()
    app.account.use(app.harness.served_hash())
    app.error = UNAVAILABLE
    app.run_for(DAY)
    app.harness.clock.advance(HOUR)
    app.account.use(app.old, spent=0)
    app.run_for(30 * HOUR)
    assert len(app.reads) > 1
    assert app.works


@pytest.mark.parametrize("has_later_reported_use", [False, True])
def test_after_a_hidden_use_no_failed_read_disables_the_key(has_later_reported_use):
    app = FreeApplication()
    app.account.use(app.harness.served_hash())
    app.run_for(2 * DAY, uses_old_key=True)
    if has_later_reported_use:
        app.account.use(app.old, spent=0)
    app.error = UNAVAILABLE
    app.run_for(8 * DAY, every=12 * HOUR)
    assert app.works
    assert Reason.BLOCKED in app.findings

    retire_keys(operation(app.harness.context, app.harness.targets[0]), None)
    assert not app.works


@pytest.mark.parametrize("then", list(DeadlineAction))
def test_the_deadline_applies_while_the_activity_is_unavailable(then):
    app = FreeApplication(then=then, deadline=1.5 * HOUR)
    app.error = UNAVAILABLE
    app.run_for(DAY)
    app.run_for(HOUR, every=HOUR)
    assert (app.works, app.findings) == (True, [])

    app.run_for(HOUR / 2, every=HOUR / 2)
    is_kept = then is DeadlineAction.KEEP
    assert (app.works, Reason.BLOCKED in app.findings) == (is_kept, is_kept)


def test_a_disable_that_keeps_failing_reads_the_activity_once_a_day():
    app = FreeApplication()
    app.harness.faults.choose = lambda _, name, __: Kind.REFUSED if name == "disable" else None
    app.run_for(3 * DAY)
    assert app.works
    assert len(app.reads) == 3
    assert app.reads_are_a_day_apart


def test_the_policy_s_deadline_disables_a_key_whatever_its_activity():
    app = FreeApplication(then=DeadlineAction.DISABLE, deadline=2 * DAY + 3 * HOUR)
    app.run_for(3 * DAY + 3 * HOUR, uses_old_key=True)
    assert not app.works


def test_retire_reads_no_activity():
    app = FreeApplication()
    app.account.use_unreported(app.old)
    app.harness.clock.advance(2 * DAY)
    retire_keys(operation(app.harness.context, app.harness.targets[0]), None)
    assert not app.works
    assert app.reads == []


@pytest.mark.parametrize("single_key", [False, True])
def test_an_emergency_reads_no_activity_and_disables_only_leaked_keys(single_key):
    app = FreeApplication()
    leaked = app.harness.served_hash()
    app.harness.exempt_keys.update([leaked] if single_key else [leaked, app.old])
    app.account.use_unreported(app.old)
    app.harness.clock.advance(2 * DAY)
    request = OperatorRequest(compromised=True, single_key=single_key)
    for _ in range(3):
        request = app.harness.run(request=request).request
    assert not app.account.accepts(leaked)
    assert app.works is single_key
    assert app.reads == []


@pytest.mark.parametrize("damage", ["text", lambda key: {key: "yesterday"}])
def test_a_damaged_record_of_the_reads_is_replaced(damage):
    app = FreeApplication()
    stored = damage(app.old) if callable(damage) else damage
    edit = edits.SetFields("look", {"extensions": {"activity_read_at": stored, "other": 1}})
    edit_ledger(app.harness.context, app.harness.targets[0], edit)
    app.run_for(DAY)
    assert not app.works
    extensions = app.harness.ledger().extensions
    assert extensions.keys() == {"other", "schedule", "disable_in_flight_until"}
    assert extensions["other"] == 1
