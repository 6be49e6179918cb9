"""How long the drain check waits for the activity to list a day."""

from datetime import timedelta

import pytest

from rotator.core.ledger.activity_reads import RecordActivityRead
from rotator.core.rules.drain import RetirementStage, compute_stage_with_peers
from rotator.core.rules.drain_activity import round_up_to_listed_days
from rotator.core.spending.activity import SETTLING_TIME
from rotator.core.target import DeadlineAction
from tests.support.samples.builders import (
    DAY,
    NOW,
    issued,
    ledger,
    policy,
    retiring,
    snapshot,
    target,
)


@pytest.mark.parametrize(("hours", "days"), [(1, 1), (24, 1), (25, 2)])
def test_the_wait_lasts_until_the_last_idle_day_has_settled(hours, days):
    wait = round_up_to_listed_days(timedelta(hours=hours))
    assert wait - timedelta(days=days) == SETTLING_TIME > timedelta()


@pytest.mark.parametrize(
    ("created_by_rotator", "stage"),
    [(True, RetirementStage.DISABLE), (False, RetirementStage.BLOCKED)],
)
def test_after_a_failed_read_the_deadline_disables_only_a_key_that_rotator_created(
    created_by_rotator, stage
):
    entry = retiring(since=NOW - 10 * DAY, created_by_rotator=created_by_rotator)
    failed = RecordActivityRead(entry, NOW, failing_since=NOW).apply(ledger(retiring=(entry,)))
    observed = snapshot(failed, target=target(policy=policy(then=DeadlineAction.DISABLE)))
    assert compute_stage_with_peers(observed, entry, issued(entry.hash)).stage is stage
