"""Each row of the manual's table on whether an application has switched."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from rotator.core.ledger.model import Deactivation, RetirementPolicy
from rotator.core.model.actions import DisableOldKey, Finding, Plan
from rotator.core.planner.status import build_target_status
from rotator.core.reasons import Reason, TargetState
from rotator.core.target import AccessState
from rotator.daemon.target_outages import collect_target_outages
from tests.support.paths import ROOT
from tests.support.samples.builders import (
    DAY,
    HOUR,
    NOW,
    A,
    B,
    issued,
    key_lookups,
    ledger,
    plan,
    policy,
    retiring,
    snapshot,
    target,
    with_ledger,
)

POLICY = policy(grace=4 * DAY)


def observe(used_after, idle, *, spent=1.0, new_spent=0.0, is_lost=False):
    """Observe an old key that was last used some time after its replacement, and is idle since."""
    used_at = NOW - idle
    entry = retiring(B, since=used_at - used_after, last_used_at=used_at, usage=spent)
    old = issued(B, last_used_at=used_at, usage=spent, disabled=is_lost)
    return snapshot(
        ledger(retiring=(entry,), policy=RetirementPolicy.from_policy(POLICY)),
        target=target(policy=POLICY),
        lookups=key_lookups(issued(A, usage=new_spent), old),
    )


def list_alert_types(observed, *findings):
    status = build_target_status(observed, Plan(Reason.NOT_DUE, findings=findings))
    alert_sets = collect_target_outages(observed, status.outages, NOW).values()
    return [alert.severity.notification_type.name for found in alert_sets for alert in found.alerts]


SCENARIOS = {
    "A newer key has spent": {"used_after": 5 * DAY, "idle": HOUR, "new_spent": 0.01},
    "The old key was used late": {"used_after": 5 * DAY, "idle": 2 * DAY},
    "The old key has never spent": {"used_after": DAY, "idle": HOUR, "spent": 0.0},
    "The old key was kept, and used within three hours": {"used_after": DAY, "idle": 3 * HOUR},
    "The old key was kept, and used within two days": {"used_after": DAY, "idle": 2 * DAY},
    "Otherwise": {"used_after": DAY, "idle": 2 * DAY + 4 * HOUR},
}
IS_DISABLED_AFTER_FIVE_AND_NINE_DAYS = {
    "None": [True, True],
    "Limited": [False, True],
    "Unlimited": [False, False],
}
ALERT_TYPES = {"Nothing": [], "Warning": ["WARNING"], "Outage": ["FAILURE"]}


def read_rows():
    """Return the first word of the other cells, by each row's first cell."""
    page = (ROOT / "docs/old-keys.md").read_text()
    table = page.partition("| Evidence |")[2].partition("\n\n")[0]
    rows = re.findall(r"(?m)^\| (.+) \| (\w+).* \| (\w+).* \|$", table)
    return {evidence: results for evidence, *results in rows}


def test_every_row_has_a_scenario():
    assert list(read_rows()) == list(SCENARIOS)


@pytest.mark.parametrize("row", SCENARIOS)
def test_an_idle_key_waits_as_the_manual_says(row):
    plans = (plan(observe(**SCENARIOS[row] | {"idle": days * DAY})) for days in (5, 9))
    is_disabled = [isinstance(planned.action, DisableOldKey) for planned in plans]
    assert is_disabled == IS_DISABLED_AFTER_FIVE_AND_NINE_DAYS[read_rows()[row][0]]


@pytest.mark.parametrize("row", SCENARIOS)
def test_a_lost_key_is_reported_as_the_manual_says(row):
    assert list_alert_types(observe(**SCENARIOS[row])) == []
    lost = observe(**SCENARIOS[row], is_lost=True)
    assert list_alert_types(lost) == ALERT_TYPES[read_rows()[row][1]]


PAUSED = observe(DAY, DAY, is_lost=True)


def test_the_warning_changes_no_status():
    status = build_target_status(PAUSED, Plan(Reason.NOT_DUE))
    assert (status.state, status.findings, status.outages) == (TargetState.OK, (), ())


def test_there_is_no_warning_if_loading_the_new_key_would_not_help():
    assert not list_alert_types(PAUSED, Finding(Reason.DISABLED_BY_HAND))
    assert not list_alert_types(with_ledger(PAUSED, paused=Deactivation(Reason.OVER_LIMIT, NOW)))
    for settings in ({"access": AccessState.ENDED}, {"is_configured": False}):
        assert not list_alert_types(replace(PAUSED, target=target(policy=POLICY, **settings)))
