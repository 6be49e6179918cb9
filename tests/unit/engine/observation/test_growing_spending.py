"""A key whose spending grows is in use, regardless of its `last_used_at`."""

from datetime import timedelta

import pytest

from rotator.core.keys.model import NewKeySpec, SpendCounters
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason
from rotator.core.target import DrainEvidence, DrainPolicy, KeySettings, RotationPolicy
from tests.support.engine.harness import PATH, EngineHarness, target
from tests.support.engine.invariants import FIELD

MINUTE, HOUR, DAY = timedelta(minutes=1), timedelta(hours=1), timedelta(days=1)


class DrainScenario:
    """A just-rotated target with the default policy, whose old key's `last_used_at` is frozen."""

    def __init__(self, evidence=DrainEvidence.LAST_USED):
        policy = RotationPolicy(every=365 * DAY, drain=DrainPolicy(evidence=evidence))
        self.harness = harness = EngineHarness((target(policy=policy, key=KeySettings()),))
        harness.clock.on_advance = self._charge  # replaces the harness's applications
        self.requests = []
        harness.run()
        self.old = harness.served_hash()
        harness.account.use(self.old)
        harness.clock.advance(2 * DAY)
        harness.run(request=OperatorRequest())
        harness.clock.advance(timedelta(seconds=2))  # so that a run after one day is past the grace
        self.published = harness.clock.now()
        assert harness.served_hash() != self.old
        # Another application has switched. Otherwise, late use would keep the old key enabled.
        harness.account.use(harness.served_hash())

    def _charge(self):
        while self.requests and self.published + self.requests[0] <= self.harness.clock.now():
            at = self.requests.pop(0)
            assert not self.is_disabled, f"the request {at} after the publication was rejected"
            self.harness.account.change(
                self.old, usage=self.harness.account.keys[self.old].usage + 0.01
            )

    @property
    def is_disabled(self):
        key = self.harness.account.keys.get(self.old)
        return key is None or key.disabled

    def run_until(self, age, *, cron=None):
        """Run a daemon, or a new process every `cron`, until `age` after the publish."""
        harness, end = self.harness, self.published + age
        if cron is None:
            harness.run_for(end - harness.clock.now())
        while cron is not None and harness.clock.now() + cron <= end:
            harness.clock.advance(cron)
            harness.process.boot()
            harness.run()

    def findings(self):
        return [finding.reason for finding in self.harness.reports["app"].status.findings]


RUNNERS = pytest.mark.parametrize("cron", [None, 6 * HOUR, DAY], ids=["daemon", "6h", "daily"])


@pytest.mark.slow
@RUNNERS
@pytest.mark.parametrize("evidence", list(DrainEvidence))
@pytest.mark.parametrize(
    ("first", "pause"),
    [(MINUTE, 20 * MINUTE), (5 * MINUTE, DAY), (3 * HOUR, DAY), (23 * HOUR, DAY)],
    ids=["busy", "nightly just after", "nightly", "nightly just before"],
)
def test_a_key_in_paid_use_is_disabled_only_after_its_use_ends(first, pause, evidence, cron):
    drain = DrainScenario(evidence)
    drain.requests = [first + number * pause for number in range(3 * DAY // pause)]
    last = drain.requests[-1]
    drain.run_until(last + DAY, cron=cron)
    assert not drain.requests
    assert not drain.is_disabled
    drain.run_until(last * 9 / 8 + 25 * HOUR + 2 * (cron or HOUR), cron=cron)
    assert drain.is_disabled


@RUNNERS
def test_a_key_that_spent_nothing_since_the_rotation_is_disabled_when_grace_ends(cron):
    drain = DrainScenario()
    drain.run_until(DAY + MINUTE, cron=cron)
    assert drain.is_disabled


def test_late_settlement_of_the_last_requests_is_not_use_after_the_publication():
    drain = DrainScenario()
    drain.requests = [2 * MINUTE]
    drain.run_until(DAY + 11 * MINUTE)
    assert drain.is_disabled


def test_a_key_that_still_spends_at_the_deadline_is_blocked_and_its_use_is_shown():
    drain = DrainScenario()
    drain.requests = [HOUR + days * DAY for days in range(9)]
    drain.run_until(9 * DAY, cron=DAY)
    assert drain.findings() == [Reason.BLOCKED]
    (shown,) = drain.harness.reports["app"].status.retiring
    assert shown.key.last_used_at == drain.published + 8 * DAY - 15 * MINUTE


@pytest.mark.slow
def test_a_key_that_keeps_spending_is_recorded_less_and_less_often():
    drain = DrainScenario()
    drain.requests = [hours * HOUR for hours in range(1, 5 * 24)]
    drain.run_until(4 * DAY)
    recorded_at = set()
    for hours in range(24):
        drain.run_until(4 * DAY + hours * HOUR)
        recorded_at.add(drain.harness.ledger().retiring[0].checked_at)
    assert 2 <= len(recorded_at) <= 3


def test_a_monthly_cron_job_needs_no_attention_while_it_waits_for_the_second_reading():
    drain = DrainScenario()
    drain.requests = [HOUR]
    drain.run_until(30 * DAY, cron=30 * DAY)
    # The key is past its deadline, which is reported, but no schedule could have been faster.
    assert (drain.is_disabled, drain.findings()) == (False, [Reason.BLOCKED])
    assert not drain.harness.reports["app"].status.attention_findings
    drain.run_until(60 * DAY, cron=30 * DAY)
    assert drain.is_disabled


def test_a_key_that_was_replaced_manually_is_kept_while_it_spends():
    drain = DrainScenario()
    harness = drain.harness
    drain.old = harness.served_hash()
    harness.account.use(drain.old)
    harness.clock.advance(2 * HOUR)
    other = harness.account.make(NewKeySpec("made in the console"))
    harness.vault.put(PATH, {FIELD: other.secret.reveal(), "OTHER": "stays"})
    drain.published, drain.requests = (
        harness.clock.now(),
        [7 * HOUR + days * DAY for days in range(3)],
    )
    drain.run_until(3 * DAY, cron=DAY)
    assert not drain.is_disabled
    harness.account.use(harness.served_hash())
    # A pasted key may have spent before, so only its spending in a later period proves the switch.
    drain.run_until(9 * DAY, cron=DAY)
    assert not drain.is_disabled
    harness.account.change(harness.served_hash(), credits=SpendCounters(0.5, 0.25, 0.25, 0.25))
    drain.run_until(9 * DAY + 13 * HOUR, cron=HOUR)
    assert drain.is_disabled
