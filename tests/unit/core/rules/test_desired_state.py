"""What a key should be, asked of all that know it."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from rotator.core.ledger.model import RetiringKey, ServedKey
from rotator.core.model.actions import Disable, Enable, Rotate
from rotator.core.model.request import Before, Demand
from rotator.core.model.snapshot import Snapshot, Word
from rotator.core.planner.plan import plan
from rotator.core.reasons import Reason
from rotator.core.rules.desired_state import is_leaked, wish
from rotator.core.rules.drain import Should
from rotator.core.target import Access
from tests.unit.core.builders import (
    DAY,
    HOUR,
    NOW,
    A,
    B,
    C,
    issued,
    ledger,
    looks,
    retiring,
    served,
    snapshot,
    target,
)
from tests.unit.core.rules.desired_states import wishes

OFF = snapshot(ledger(served=served(disable_claimed=True)), looks=looks(issued(A, disabled=True)))


def heard(told: Snapshot, key: ServedKey | RetiringKey) -> Snapshot:
    """Return what is seen once the ledger of another target says something of a key."""
    return replace(told, words={key.hash: (Word(target(name="search"), key, told.ledger.policy),)})


@pytest.mark.parametrize(
    ("told", "leaked"),
    [
        (OFF, set()),
        (snapshot(ledger(served=served(compromised=True))), {A}),
        (snapshot(ledger(retiring=(retiring(B, Reason.COMPROMISED),))), {B}),
        (heard(OFF, retiring(A, Reason.COMPROMISED)), {A}),
        (heard(OFF, retiring(A)), set()),
        (replace(OFF, demand=Demand(compromised=True, before=Before(A))), {A, B}),
        (replace(OFF, demand=Demand(compromised=True, elsewhere=True, before=Before(B))), {B}),
        (replace(OFF, demand=Demand(before=Before(A))), set()),
    ],
)
def test_whoever_calls_a_key_leaked_is_believed(told: Snapshot, leaked: set[str]) -> None:
    assert {each for each in (A, B) if is_leaked(told, each)} == leaked


def test_the_table_says_what_a_key_should_be() -> None:
    page = Path(__file__).with_name("desired_states.md").read_text(encoding="utf-8")
    assert page.endswith(f"\n\n{wishes()}"), (
        "python -m tests.unit.core.rules.desired_states prints it"
    )


def test_after_an_emergency_the_new_key_has_not_leaked() -> None:
    new = served(C, claimed_at=NOW)
    demand = Demand(compromised=True, before=Before(A))
    assert not is_leaked(snapshot(ledger(served=new), demand=demand), C)


def test_rotator_enables_what_it_disabled_unless_it_leaked_or_its_target_is_off() -> None:
    assert wish(OFF, OFF.ledger.known_keys()[0]).should is Should.ON
    assert isinstance(plan(OFF).change, Enable)
    suspended = replace(OFF, target=target(access=Access.SUSPENDED))
    leaked = heard(OFF, retiring(A, Reason.COMPROMISED))
    assert not isinstance(plan(suspended).change, Enable)
    assert isinstance(plan(leaked).change, Rotate)


def test_an_old_key_goes_after_the_last_grace_of_all_ledgers_that_know_it() -> None:
    old = snapshot(
        ledger(retiring=(retiring(B, since=NOW - 9 * DAY),)),
        looks=looks(issued(B, last_used_at=NOW - 8 * DAY)),
    )
    assert isinstance(plan(old).change, Disable)
    assert plan(heard(old, retiring(B, since=NOW - HOUR))).change is None
    assert isinstance(plan(heard(old, retiring(B, since=NOW - 8 * DAY))).change, Disable)
    assert plan(heard(old, retiring(B, since=NOW - HOUR))).wake_at == (
        NOW - HOUR + old.ledger.policy.grace + timedelta(seconds=1)
    )
