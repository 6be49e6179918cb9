"""Which step of an old key each obstacle blocks, and what the operator is told."""

from copy import replace

import pytest

from rotator.core.model.actions import DeleteOldKey, DisableOldKey, NeedKeyLookup
from rotator.core.planner.retirement import plan_retirement
from rotator.core.reasons import Reason
from rotator.core.target import Blackout, HookEvent, HookInfo
from tests.support.samples.builders import (
    DAY,
    HELD,
    HOUR,
    MINUTE,
    NOW,
    A,
    B,
    issued,
    key_lookups,
    ledger,
    plan,
    policy,
    quarantined,
    retiring,
    snapshot,
    target,
    with_ledger,
)

IDLE = snapshot(ledger(retiring=(retiring(B),)), lookups=key_lookups(issued(A), issued(B)))
SHARED = replace(IDLE, served_by_peers={B: frozenset({"search"})})
PEER_UNREADABLE = replace(IDLE, unreadable_peers=("search",))
UNDELIVERED = replace(
    with_ledger(IDLE, delivered_key=B), hooks=(HookInfo(id="restart", on=HookEvent.PUBLISHED),)
)


@pytest.mark.parametrize(
    ("observed", "reason"),
    [
        pytest.param(SHARED, Reason.STILL_SERVED, id="another target serves it"),
        pytest.param(PEER_UNREADABLE, Reason.OTHERS_UNREAD, id="another target is unreadable"),
        pytest.param(UNDELIVERED, Reason.NOT_ANNOUNCED, id="a delivery is pending"),
    ],
)
def test_an_idle_key_that_an_application_may_still_load_is_checked_but_not_disabled(
    observed, reason
):
    assert plan_retirement(replace(observed, lookups={})).needs == (NeedKeyLookup(B),)
    planned = plan_retirement(observed)
    assert (planned.action, planned.needs) == (None, ())
    assert [finding.reason for finding in planned.findings] == [reason]


@pytest.mark.parametrize(
    ("why", "is_disabled"), [(Reason.COMPROMISED, True), (Reason.RETIRED, False)]
)
def test_only_a_leaked_key_is_disabled_while_another_target_is_unreadable(why, is_disabled):
    planned = plan_retirement(with_ledger(PEER_UNREADABLE, retiring=(retiring(B, why),)))
    assert isinstance(planned.action, DisableOldKey) is is_disabled


@pytest.mark.parametrize("why", [Reason.COMPROMISED, Reason.RETIRED])
def test_a_hold_prevents_the_deletion_of_even_a_leaked_or_retired_key(why):
    entry = quarantined(B, why=why, since=NOW - 4 * DAY, disabled_at=NOW - 4 * DAY)
    observed = snapshot(ledger(retiring=(entry,)), lookups=key_lookups(issued(B, disabled=True)))
    assert isinstance(plan_retirement(observed).action, DeleteOldKey)
    assert plan_retirement(with_ledger(observed, hold=HELD)).action is None


@pytest.mark.parametrize(("is_configured", "is_disabled"), [(True, False), (False, True)])
def test_a_blackout_postpones_a_disable_only_for_a_configured_target(is_configured, is_disabled):
    blackout = policy(blackouts=(Blackout(NOW.date(), NOW.date()),))
    planned = plan(replace(IDLE, target=target(policy=blackout, is_configured=is_configured)))
    assert isinstance(planned.action, DisableOldKey) is is_disabled


@pytest.mark.parametrize(
    ("observed", "changes"),
    [
        pytest.param(SHARED, {}, id="shared key"),
        pytest.param(
            IDLE, {"since": NOW - 2 * HOUR, "first_since": NOW - DAY}, id="restarted grace"
        ),
    ],
)
def test_a_manually_enabled_key_is_reported_as_such_whatever_else_applies(observed, changes):
    entry = quarantined(B, enabled_by_hand=True, **changes)
    (finding,) = plan_retirement(with_ledger(observed, retiring=(entry,))).findings
    assert finding.reason is Reason.ENABLED_BY_HAND


@pytest.mark.parametrize(
    ("since", "first_since", "is_blamed"),
    [
        pytest.param(NOW - DAY - 30 * MINUTE, NOW - 9 * DAY, True, id="restarted recently"),
        pytest.param(NOW - 3 * DAY, NOW - 9 * DAY, False, id="restarted long ago"),
        pytest.param(NOW - DAY - 30 * MINUTE, None, False, id="never restarted"),
    ],
)
def test_another_writer_is_blamed_for_a_blocked_key_only_after_a_recent_restart_of_its_grace(
    since, first_since, is_blamed
):
    observed = snapshot(
        ledger(retiring=(retiring(B, since=since, first_since=first_since),)),
        target=target(policy=policy(deadline=10 * MINUTE)),
        lookups=key_lookups(issued(B, last_used_at=NOW)),
    )
    (finding,) = plan_retirement(observed).findings
    assert finding.reason is Reason.BLOCKED
    assert ("another writer" in finding.detail) is is_blamed
