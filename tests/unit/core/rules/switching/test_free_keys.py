"""An old key that was used without spending waits until a newer key is used."""

from copy import replace
from datetime import UTC, datetime, time

import pytest

from rotator.core.ledger.model import RetirementPolicy
from rotator.core.model.actions import DisableOldKey, Plan
from rotator.core.model.snapshot import PeerEntry
from rotator.core.planner.retirement import plan_retirement
from rotator.core.reasons import Reason, TargetState
from rotator.core.rules.switching.proof_wait import is_awaiting_proof
from rotator.core.status.target_status import build_target_status
from tests.support.samples.builders import (
    DAY,
    HOUR,
    MINUTE,
    NOW,
    A,
    B,
    C,
    D,
    issued,
    key_lookups,
    ledger,
    plan,
    policy,
    retiring,
    served,
    snapshot,
    target,
)
from tests.support.tables import cases

POLICY = policy(grace=4 * DAY)
REPLACED = NOW - 20 * DAY
CREATED = REPLACED - 30 * DAY
BEFORE = REPLACED - DAY
LATE = REPLACED + 6 * DAY
EARLIER = retiring(C, since=CREATED, created_at=CREATED - 30 * DAY)


def observe(old_use, new_use=None, *, spent=0.0, name="billing", deleted=(EARLIER,), **recorded):
    """Observe a key that was replaced 20 days ago, and its successor, which has not spent."""
    entry = retiring(B, since=REPLACED, created_at=CREATED, usage=spent, quiet_since=REPLACED)
    keys = (
        issued(key, created_at=created, usage=usage, last_used_at=use, never_used=use is None)
        for key, created, usage, use in ((A, REPLACED, 0.0, new_use), (B, CREATED, spent, old_use))
    )
    return snapshot(
        ledger(
            served=served(created_at=REPLACED, due_from=NOW),
            retiring=(replace(entry, **recorded),),
            deleted=deleted,
            retirement_policy=RetirementPolicy.from_policy(POLICY),
        ),
        target=target(policy=POLICY, name=name),
        lookups=key_lookups(*keys),
    )


def successor(used_at):
    key = retiring(D, since=NOW - DAY, created_at=REPLACED, usage=0.0, last_used_at=used_at)
    return {"deleted": (EARLIER, key)}


BY_DAY = datetime.combine(BEFORE.date(), time.max, UTC)


@pytest.mark.parametrize("name", ["billing", "users/acme"])
@cases(
    "uses, changes, waits",
    {
        "the new key is unused": ((BEFORE,), {}, True),
        "the new key had only rotator's test": ((BEFORE, REPLACED + MINUTE), {}, True),
        "the old key was used last": ((REPLACED + DAY, REPLACED + HOUR), {}, True),
        "the old key was used late": ((LATE,), {}, True),
        "the old key's age is unknown": ((BEFORE,), {"created_at": None}, True),
        "the old key has spent": ((BEFORE, NOW), {"spent": 1.0}, True),
        "the new key was used": ((BEFORE, REPLACED + HOUR), {}, False),
        "the new key was used after a late use": ((LATE, LATE + HOUR), {"last_used_at": LATE}, False),
        "a successor was used and replaced": ((BEFORE,), successor(LATE), False),
        "a successor was only tested": ((BEFORE,), successor(REPLACED + MINUTE), True),
        "the old key was never used": ((None,), {}, False),
        "the old key had only rotator's test": ((CREATED + MINUTE,), {}, False),
        "only the activity shows the use": ((None,), {"last_used_at": BY_DAY}, False),
    },
)  # fmt: skip
def test_whether_a_free_key_waits(name, uses, changes, waits):
    observed = observe(*uses, name=name, **changes)
    assert is_awaiting_proof(observed, observed.ledger.retiring[0]) is waits
    assert isinstance(plan(observed).action, DisableOldKey) is not waits


def test_a_use_before_a_rollback_is_no_proof():
    observed = observe(BEFORE, REPLACED + HOUR, since=REPLACED + DAY)
    assert is_awaiting_proof(observed, observed.ledger.retiring[0])


@pytest.mark.parametrize(("peer_use", "waits"), [(None, True), (NOW, False)])
def test_a_shared_key_waits_until_each_target_has_used_its_new_key(peer_use, waits):
    observed = observe(BEFORE, NOW)
    entry = observed.ledger.retiring[0]
    stored = ledger(served=served(D), retiring=(entry,))
    peer = PeerEntry(target(name="shop"), entry, stored.retirement_policy, ledger=stored)
    peer_key = issued(D, usage=0.0, created_at=REPLACED, last_used_at=peer_use)
    lookups = {**observed.lookups, **key_lookups(peer_key)}
    observed = replace(observed, peer_entries={B: (peer,)}, lookups=lookups)
    assert is_awaiting_proof(observed, entry) is waits


def test_the_wait_is_explained_without_asking_for_a_paid_request():
    status = build_target_status(observe(BEFORE, checked_at=NOW), Plan(Reason.NOT_DUE))
    assert status.state is TargetState.OK
    assert "before the new key has made a request." in status.retiring[0].proof_wait


def test_an_idle_application_is_reported_after_35_days():
    since = NOW - 35 * DAY
    observed = observe(since - DAY, since=since, checked_at=NOW, last_used_at=since - DAY)
    (finding,) = plan_retirement(observed).findings
    assert finding.reason is Reason.BLOCKED
    assert "No newer key has been used since." in finding.detail
