"""An application's original key waits for proof that the delivery works."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rotator.core.ledger.model import RetirementPolicy
from rotator.core.model.actions import DisableOldKey, NeedKeyActivity, NeedKeyLookup, Plan
from rotator.core.model.request import OperatorRequest
from rotator.core.planner.retirement import plan_retirement
from rotator.core.planner.status import build_target_status
from rotator.core.reasons import Reason, TargetState
from rotator.core.rules.switching.findings import explain_late_use
from rotator.core.rules.switching.proof_wait import find_proof_deadline
from rotator.core.target import AccessState
from tests.support.samples.builders import (
    DAY,
    HOUR,
    NOW,
    A,
    B,
    C,
    issued,
    key_lookups,
    ledger,
    plan,
    policy,
    retirement_fields,
    retiring,
    snapshot,
    target,
    the_action,
    with_ledger,
)

REPLACED = NOW - 5 * DAY
UNUSED = issued(A, usage=0.0)
IDLE = issued(B)


def first_rotation(*, keys=(UNUSED, IDLE), waits=None, settings=None, **recorded):
    entry = replace(
        retiring(B, minted_by_us=False, since=REPLACED, quiet_since=REPLACED), **recorded
    )
    owner = target(files=("/app/.env",), policy=policy(**{"grace": 4 * DAY, **(waits or {})}))
    return snapshot(
        ledger(retiring=(entry,), announced=A, policy=RetirementPolicy.from_policy(owner.policy)),
        target=replace(owner, **settings or {}),
        lookups=key_lookups(*keys),
    )


DAYS_OF_WAIT = {
    "eight days after the replacement": (first_rotation(), 8),
    "a day before the drain deadline": (first_rotation(waits={"grace": DAY}), 7),
    "quiet_for before the drain deadline": (first_rotation(waits={"grace": DAY, "quiet_for": 2 * DAY}), 6),
    "not after those eight days": (first_rotation(since=NOW - 8 * DAY), None),
    "not after a newer key has spent": (first_rotation(keys=(issued(A), IDLE)), None),
    "not with a short grace period": (first_rotation(waits={"grace": 23 * HOUR}), None),
    "not without files": (first_rotation(settings={"files": ()}), None),
    "not for a removed target": (first_rotation(settings={"is_configured": False}), None),
    "not at a later rotation": (first_rotation(minted_by_us=True), None),
    "not if the key never spent": (first_rotation(usage=0.0), None),
    "not if an operator retired the key": (first_rotation(**retirement_fields(Reason.RETIRED)), None),
    "not if the key no longer works": (first_rotation(keys=(UNUSED, issued(B, expires_at=NOW))), None),
    "a late use waits without a limit instead": (first_rotation(last_used_at=NOW - DAY), None),
    "so does a pending delivery": (with_ledger(first_rotation(), announced=B), None),
}  # fmt: skip


@pytest.mark.parametrize("case", DAYS_OF_WAIT)
def test_until_when_the_original_key_waits(case):
    observed, days = DAYS_OF_WAIT[case]
    deadline = find_proof_deadline(observed, observed.ledger.retiring[0])
    assert deadline == (days and REPLACED + days * DAY)


def test_the_idle_key_is_disabled_only_once_a_lookup_shows_that_the_new_key_has_spent():
    assert plan(first_rotation(keys=(IDLE,))).needs == (NeedKeyLookup(A),)
    assert plan(first_rotation()).reason is Reason.STILL_USED
    the_action(plan(first_rotation(keys=(issued(A), IDLE))), DisableOldKey)


@pytest.mark.parametrize(
    ("observed", "is_checked"),
    [
        (first_rotation(keys=(), looked_at=NOW - 11 * HOUR), False),
        (first_rotation(keys=(), looked_at=NOW - 12 * HOUR), True),
        (first_rotation(keys=(issued(A),), looked_at=NOW - HOUR), True),
        (first_rotation(keys=(), since=NOW - 4 * DAY, looked_at=NOW - HOUR), True),
        (first_rotation(keys=(), looked_at=None), True),
    ],
    ids=[
        "not earlier",
        "after twelve hours",
        "after the proof",
        "at the end of the grace period",
        "without any check",
    ],
)
def test_the_waiting_key_is_checked_only_twice_a_day(observed, is_checked):
    assert bool(plan_retirement(observed).needs) is is_checked


def test_the_wait_hides_neither_free_requests_nor_a_shared_key():
    assert plan_retirement(first_rotation()).needs == (NeedKeyActivity(B),)
    shared = replace(first_rotation(), served_by_peers={B: frozenset({"shop"})})
    assert [finding.reason for finding in plan_retirement(shared).findings] == [Reason.STILL_SERVED]


def test_the_status_explains_the_wait_without_a_finding():
    status = build_target_status(first_rotation(), Plan(Reason.NOT_DUE))
    assert (status.state, status.findings, status.outages) == (TargetState.OK, (), ())
    assert "at most until 2026-06-13 at 12:00 UTC" in status.retiring[0].proof_wait


def test_no_check_of_the_waiting_key_precedes_a_revocation():
    observed = first_rotation(keys=())
    leaked = retiring(C, Reason.COMPROMISED)
    observed = with_ledger(observed, retiring=(*observed.ledger.retiring, leaked))
    emergency = replace(observed, request=OperatorRequest(compromised=True))
    assert plan_retirement(emergency).needs == (NeedKeyLookup(C),)


@pytest.mark.parametrize("request_", [None, OperatorRequest(compromised=True)])
def test_the_end_of_access_does_not_wait(request_):
    observed = first_rotation(settings={"access": AccessState.ENDED})
    the_action(plan_retirement(replace(observed, request=request_)), DisableOldKey)


def test_the_advice_to_restart_names_the_other_causes():
    advice = explain_late_use(first_rotation())
    assert advice.startswith("Restart billing")
    assert "shell, process manager" in advice
