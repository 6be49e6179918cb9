"""Ledgers that a newer rotator wrote: they are left alone, unless a key has leaked."""

from __future__ import annotations

import copy
from datetime import timedelta
from typing import Any

import pytest

from rotator.core.ledger.codec import encode_ledger
from rotator.core.model.outcome import Outcome, ResultCode
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason
from rotator.engine.operations.rotate import rotate_key
from tests.support.fakes.vault import FakeLedgers
from tests.unit.core.builders import claim as a_claim
from tests.unit.core.builders import ledger
from tests.unit.engine.harness import Lab, operation, target

LEDGER = f"{FakeLedgers.prefix}targets/app"
LEAKED = OperatorRequest(compromised=True)


@pytest.fixture
def lab() -> Lab:
    """A target with an old key in its grace period."""
    made = Lab()
    made.run(full=True)
    made.run(demand=OperatorRequest())
    made.excused.update(made.account.keys)
    return made


def document(lab: Lab) -> dict[str, Any]:
    found = lab.vault.current(LEDGER)
    assert found is not None
    return copy.deepcopy(found)


def write(lab: Lab, **changes: Any) -> dict[str, Any]:
    """Let a newer rotator write the target's ledger, with changes to today's."""
    written = {**document(lab), "told": ["leak"], **changes}
    written["served"]["region"] = written["retiring"][0]["region"] = "eu"
    written["policy"]["pace"] = {"daily": 1}
    lab.vault.put(LEDGER, written)
    return written


def rotate(lab: Lab, demand: OperatorRequest = LEAKED, *, reads_newer: bool = True) -> Outcome:
    return rotate_key(
        operation(lab.context, lab.targets[0]), demand, allow_newer_ledgers=reads_newer
    )


def test_a_target_with_a_newer_ledger_is_left_alone(lab: Lab) -> None:
    before = write(lab)
    outcome = rotate(lab, reads_newer=False)
    assert (outcome.verdict, outcome.reason) == (ResultCode.ATTENTION, Reason.LEDGER_NEWER)
    assert document(lab) == before


@pytest.mark.parametrize("schema", [2, 3])
def test_an_emergency_replaces_the_key_and_preserves_unknown_fields(lab: Lab, schema: int) -> None:
    old = set(lab.account.keys)
    write(lab, schema=schema, hold=None)
    outcome = rotate(lab)
    assert outcome.verdict is ResultCode.ROTATED, outcome
    assert not any(lab.account.accepts(each) for each in old)
    assert lab.account.accepts(lab.served_hash() or "")
    found = document(lab)
    assert found["schema"] == schema
    assert (found["told"], found["policy"]["pace"]) == (["leak"], {"daily": 1})
    assert "region" not in found["served"], "it said that of another key"
    assert sorted("region" in each for each in found["retiring"]) == [False, True]


def test_an_emergency_preserves_unknown_fields_that_are_written_concurrently(lab: Lab) -> None:
    write(lab)

    def meanwhile() -> None:
        if lab.vault.current(LEDGER)["claim"] and "later" not in document(lab):  # type: ignore[index]
            lab.vault.put(LEDGER, {**document(lab), "later": 1})

    lab.faults.after_each = meanwhile
    assert rotate(lab).verdict is ResultCode.ROTATED
    assert {"told", "later"} <= document(lab).keys()


def test_a_key_that_a_newer_target_uses_too_is_replaced_there_as_well(lab: Lab) -> None:
    lab.targets = (target("first", path="secret/first"), *lab.targets)
    lab.vault.put("secret/first", {"OTHER": "stays", **(lab.vault.current("secret/app") or {})})
    lab.run(full=True)
    write(lab)
    leaked = lab.served_hash()
    assert rotate(lab).verdict is ResultCode.ROTATED
    assert not lab.account.accepts(leaked or "")


def test_an_emergency_waits_for_a_claim_of_an_unknown_kind(lab: Lab) -> None:
    claim = {**encode_ledger(ledger(claim=a_claim()))["claim"], "kind": "merge"}
    write(lab, claim=claim)
    ends = lab.clock.now() + timedelta(seconds=20)

    def time_passes() -> None:
        if document(lab)["claim"] == claim:
            assert lab.served_hash() == leaked
            if lab.clock.now() > ends:
                write(lab, claim=None)

    leaked = lab.served_hash()
    lab.clock.on_advance = time_passes
    assert rotate(lab).verdict is ResultCode.ROTATED
    assert lab.clock.now() - ends < timedelta(seconds=10)


def test_a_target_that_is_deactivated_for_an_unknown_reason_gets_no_new_key(lab: Lab) -> None:
    paused = {"why": "on_trial", "at": "2026-03-02T12:00:00Z"}
    keys = set(lab.account.keys)
    write(lab, paused=paused)
    assert rotate(lab).reason is Reason.LEDGER_NEWER
    assert lab.account.keys.keys() == keys
    assert not any(lab.account.accepts(each) for each in keys)
    assert document(lab)["paused"]["why"] == "on_trial"
