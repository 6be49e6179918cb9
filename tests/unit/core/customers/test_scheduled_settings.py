"""Scheduled settings, such as `pro until 2027-02-01 then free`, are validated when written."""

from copy import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from rotator.core.customers.group import CustomerPlan
from rotator.core.customers.roster import (
    Roster,
    SyncResult,
    decode_roster,
    encode_roster,
    next_scheduled_change,
)
from rotator.core.customers.scheduled_settings import (
    append_schedule_step,
    parse_schedule,
    upcoming_changes,
)
from rotator.core.customers.settings import InvalidSettingError
from rotator.core.customers.stale_writes import replay_list_versions
from rotator.core.customers.sync import may_lower_limits, sync_roster
from rotator.core.keys.model import SpendCounters
from rotator.core.ledger.model import SpendingReading
from rotator.core.target import AccessState
from tests.support.samples.builders import DAY, HOUR, NOW
from tests.support.samples.customers import GROUP, MANY

PLANS = replace(GROUP, plans={"free": CustomerPlan(limit=2.0), "pro": CustomerPlan(limit=50.0)})
RENEWS = datetime.combine((NOW + 20 * DAY).date(), datetime.min.time(), UTC)
NO_MORE_PRO = append_schedule_step("pro", RENEWS, "free")
TRIAL = append_schedule_step("active", RENEWS, "ended")


def at(
    result: SyncResult, value: Any, when: datetime, group: Any = PLANS, **how: Any
) -> SyncResult:
    return sync_roster(group, result.roster, {"acme": value}, when, **how)


def test_a_scheduled_downgrade_takes_effect_on_its_day() -> None:
    result = at(SyncResult(Roster()), {"plan": "pro"}, NOW)
    spent = SpendingReading(
        NOW, SpendCounters(30.0, 30.0, 30.0, 30.0), SpendCounters(0.0, 0.0, 0.0, 0.0)
    )
    result = at(result, {"plan": NO_MORE_PRO}, NOW + HOUR, spent={"acme": spent})
    member = result.roster.customers["acme"]
    assert (member.plan, member.limit, result.errors, result.deferred_stops) == (
        "pro",
        50.0,
        {},
        (),
    )
    assert upcoming_changes(member.schedules, NOW) == [(RENEWS, "plan", "free")]
    assert next_scheduled_change(result.roster, NOW + HOUR) == RENEWS
    assert at(result, {"plan": NO_MORE_PRO}, RENEWS - HOUR).roster == result.roster
    after = at(result, {"plan": NO_MORE_PRO}, RENEWS)
    member = after.roster.customers["acme"]
    assert (member.plan, member.limit) == ("free", 2.0)
    assert next_scheduled_change(after.roster, RENEWS) is None
    assert at(after, {"plan": NO_MORE_PRO}, RENEWS + DAY).roster == after.roster


def test_a_trial_ends_on_its_day_unless_the_customer_is_made_active_before() -> None:
    result = at(SyncResult(Roster()), {"state": TRIAL}, NOW)
    assert result.roster.customers["acme"].access is AccessState.ACTIVE
    paid = at(result, {"state": "active"}, RENEWS - HOUR)
    assert (paid.roster.customers["acme"].access, paid.roster.customers["acme"].schedules) == (
        "active",
        {},
    )
    assert (
        at(paid, {"state": "active"}, RENEWS).roster.customers["acme"].access is AccessState.ACTIVE
    )
    ended = at(result, {"state": TRIAL}, RENEWS)
    assert ended.roster.customers["acme"].access is AccessState.ENDED
    absent = sync_roster(PLANS, result.roster, {}, RENEWS)
    assert absent.roster.customers["acme"].access is AccessState.ENDED, "it was accepted"


def test_a_limit_can_be_scheduled_in_several_steps() -> None:
    schedule = append_schedule_step(
        "20", RENEWS, append_schedule_step(400, RENEWS + DAY, "default")
    )
    result, limits = at(SyncResult(Roster()), {"limit": schedule}, NOW, GROUP), []
    for when in (NOW, RENEWS, RENEWS + DAY):
        result = at(result, {"limit": schedule}, when, GROUP)
        limits.append(GROUP.resolve_key_settings(result.roster.customers["acme"]).limit)
    assert limits == [20.0, 400.0, 20.0]


def test_scheduled_stops_count_toward_max_ended_when_written_and_not_when_due() -> None:
    result = sync_roster(GROUP, Roster(), MANY, NOW)
    trials = {name: {"state": TRIAL} for name in MANY}
    scheduled = sync_roster(GROUP, result.roster, trials, NOW + HOUR)
    assert len(scheduled.deferred_stops) == len(MANY), (
        "too many at once: a person has to say so now"
    )
    assert not any(customer.schedules for customer in scheduled.roster.customers.values())
    agreed = sync_roster(GROUP, result.roster, trials, NOW + HOUR, release_deferred=True)
    assert not agreed.deferred_stops
    over = sync_roster(GROUP, agreed.roster, trials, RENEWS)
    assert not over.deferred_stops
    assert {customer.access for customer in over.roster.customers.values()} == {AccessState.ENDED}


def test_shortening_a_trial_counts_as_a_stop_and_extending_it_does_not() -> None:
    result = sync_roster(GROUP, Roster(), {name: {"state": TRIAL} for name in MANY}, NOW)
    for days, waiting in ((7, 0), (-7, len(MANY))):
        schedule = append_schedule_step("active", RENEWS + days * DAY, "ended")
        scheduled = sync_roster(
            GROUP, result.roster, {name: {"state": schedule} for name in MANY}, NOW + HOUR
        )
        assert len(scheduled.deferred_stops) == waiting


def test_a_scheduled_plan_that_is_removed_is_reported_before_its_day() -> None:
    result = at(SyncResult(Roster()), {"plan": NO_MORE_PRO}, NOW)
    group = replace(PLANS, plans={"pro": PLANS.plans["pro"]})
    result = at(result, {"plan": NO_MORE_PRO}, NOW + HOUR, group)
    assert result.errors == {"acme": "plan must be one of pro"}
    assert group.resolve_key_settings(result.roster.customers["acme"]).limit == 50.0


def test_prepaid_credit_can_be_scheduled_together_with_its_plan() -> None:
    group = replace(PLANS, plans={**PLANS.plans, "credit": CustomerPlan(prepaid=True)})
    result = sync_roster(group, Roster(), {name: {"plan": "pro"} for name in MANY}, NOW)
    later = {"plan": append_schedule_step("pro", RENEWS, "credit"), "limit": 40}
    for when, limit in ((NOW + HOUR, 50.0), (RENEWS, 40.0)):
        result = sync_roster(group, result.roster, dict.fromkeys(MANY, later), when)
        assert (result.deferred_stops, result.overridden_by_plan, result.errors) == ((), (), {})
        assert {
            group.resolve_key_settings(customer).limit
            for customer in result.roster.customers.values()
        } == {limit}


@pytest.mark.parametrize(
    ("value", "told"),
    [
        ("pro until 2027-02-01", "must have the form"),
        ("pro until friday then free", "must have the form"),
        ("pro until 2027-02-31 then free", "2027-02-31 is not a valid date"),
        ("pro until 2027-02-02 then free until 2027-02-01 then pro", "must be later than"),
        ("pro until 2027-02-01 then gold", "plan must be one of free, pro"),
    ],
)
def test_an_invalid_schedule_is_rejected_when_it_is_written(value: str, told: str) -> None:
    known = at(SyncResult(Roster()), {"plan": "pro"}, NOW)
    result = at(known, {"plan": value}, NOW + HOUR)
    assert told in result.errors["acme"]
    assert result.roster == known.roster


def test_a_roster_stores_schedules_and_rejects_damaged_ones() -> None:
    roster = at(SyncResult(Roster()), {"plan": NO_MORE_PRO, "state": TRIAL}, NOW).roster
    document = encode_roster(roster)
    assert decode_roster(document) == roster
    document["members"]["acme"]["dated"]["plan"] = "pro until later"
    with pytest.raises(ValueError, match="damaged"):
        decode_roster(document)


def test_a_schedule_step_that_becomes_due_does_not_make_a_list_look_stale() -> None:
    """Many schedules advance over two midnights, and then the unchanged list is written again."""
    plain = {f"c{index}": {"state": "active"} for index in range(9)}
    some = {
        f"c{index}": {
            "state": append_schedule_step("active", RENEWS + (index % 2) * DAY, "suspended")
        }
        for index in range(4)
    }
    group = replace(GROUP, max_ended=replace(GROUP.max_ended, count=9))
    roster = replay_list_versions(group, Roster(), [plain, {**plain, **some}], NOW)[0]
    for day in range(3):
        roster = replay_list_versions(group, roster, [{**plain, **some}], RENEWS + day * DAY)[0]
    wrote = {**plain, **some, "c8": {"state": "ended"}}
    roster, restored, names = replay_list_versions(
        group, roster, [wrote], RENEWS + timedelta(days=4)
    )
    assert (restored, names) == (wrote, frozenset())
    assert roster.customers["c8"].access is AccessState.ENDED


def test_a_number_is_parsed_as_an_amount_only_in_a_limit_schedule() -> None:
    assert [
        value for _, value in parse_schedule("limit", append_schedule_step(20, RENEWS, 50.5))
    ] == [20.0, 50.5]
    assert [
        value for _, value in parse_schedule("plan", append_schedule_step("2027", RENEWS, "pro"))
    ] == ["2027", "pro"]
    with pytest.raises(InvalidSettingError):
        list(parse_schedule("plan", "pro until then"))


def test_a_scheduled_downgrade_counts_as_possibly_lowering_limits() -> None:
    before = sync_roster(PLANS, Roster(), {name: {"plan": "pro"} for name in MANY}, NOW).roster
    later = {name: {"plan": NO_MORE_PRO} for name in MANY}
    assert may_lower_limits(PLANS, before, sync_roster(PLANS, before, later, NOW).roster)


def test_an_upgrade_applies_immediately_while_its_scheduled_end_awaits_release() -> None:
    result = sync_roster(PLANS, Roster(), {name: {"plan": "free"} for name in MANY}, NOW)
    paid = {name: {"plan": "pro", "state": TRIAL} for name in MANY}
    for _ in range(2):
        result = sync_roster(PLANS, result.roster, paid, NOW + HOUR)
        assert len(result.deferred_stops) == len(MANY)
        assert {
            (customer.plan, len(customer.schedules))
            for customer in result.roster.customers.values()
        } == {("pro", 0)}
    agreed = sync_roster(PLANS, result.roster, paid, NOW + HOUR, release_deferred=True)
    assert all(
        customer.schedules == {"state": TRIAL} for customer in agreed.roster.customers.values()
    )
