"""Ledgers that a newer rotator wrote: they are left alone, unless a key has leaked."""

import copy
from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from rotator.core.ledger.codec import encode_ledger
from rotator.core.model.outcome import Outcome, ResultCode
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason
from rotator.engine.observation.copied_ledgers import CopiedLedgerStore
from rotator.engine.operations.rotate import rotate_key
from tests.support.engine.harness import EngineHarness, operation, target
from tests.support.fakes.vault import FakeLedgers
from tests.support.samples.builders import claim as a_claim
from tests.support.samples.builders import ledger

LEDGER = f"{FakeLedgers.prefix}targets/app"
LEAKED = OperatorRequest(compromised=True)


@pytest.fixture
def harness() -> EngineHarness:
    """Return a harness with an old key in its grace period."""
    new_harness = EngineHarness()
    new_harness.run(full=True)
    new_harness.run(request=OperatorRequest())
    new_harness.exempt_keys.update(new_harness.account.keys)
    return new_harness


def document(harness: EngineHarness) -> dict[str, Any]:
    stored = harness.vault.current(LEDGER)
    assert stored is not None
    return copy.deepcopy(stored)


def write(harness: EngineHarness, **changes: Any) -> dict[str, Any]:
    """Write the target's ledger as a newer release would, with unknown fields and `changes`."""
    written = {**document(harness), "told": ["leak"], **changes}
    written["served"]["region"] = written["retiring"][0]["region"] = "eu"
    written["policy"]["pace"] = {"daily": 1}
    harness.vault.put(LEDGER, written)
    return written


def rotate(
    harness: EngineHarness, request: OperatorRequest = LEAKED, *, reads_newer: bool = True
) -> Outcome:
    return rotate_key(
        operation(harness.context, harness.targets[0]), request, allow_newer_ledgers=reads_newer
    )


def test_a_target_with_a_newer_ledger_is_left_alone(harness: EngineHarness) -> None:
    before = write(harness)
    outcome = rotate(harness, reads_newer=False)
    assert (outcome.verdict, outcome.reason) == (ResultCode.ATTENTION, Reason.LEDGER_NEWER)
    assert document(harness) == before


@pytest.mark.parametrize("schema", [2, 3])
def test_an_emergency_replaces_the_key_and_preserves_unknown_fields(
    harness: EngineHarness, schema: int
) -> None:
    old = set(harness.account.keys)
    write(harness, schema=schema, hold=None)
    outcome = rotate(harness)
    assert outcome.verdict is ResultCode.ROTATED, outcome
    assert not any(harness.account.accepts(key_hash) for key_hash in old)
    assert harness.account.accepts(harness.served_hash() or "")
    stored = document(harness)
    assert stored["schema"] == schema
    assert (stored["told"], stored["policy"]["pace"]) == (["leak"], {"daily": 1})
    assert "region" not in stored["served"], "it said that of another key"
    assert sorted("region" in entry for entry in stored["retiring"]) == [False, True]


def test_an_emergency_preserves_unknown_fields_that_are_written_concurrently(
    harness: EngineHarness,
) -> None:
    write(harness)

    def meanwhile() -> None:
        if harness.vault.current(LEDGER)["claim"] and "later" not in document(harness):  # type: ignore[index]
            harness.vault.put(LEDGER, {**document(harness), "later": 1})

    harness.faults.after_each = meanwhile
    assert rotate(harness).verdict is ResultCode.ROTATED
    assert {"told", "later"} <= document(harness).keys()


def test_a_key_that_a_newer_target_uses_too_is_replaced_there_as_well(
    harness: EngineHarness,
) -> None:
    harness.targets = (target("first", path="secret/first"), *harness.targets)
    harness.vault.put(
        "secret/first", {"OTHER": "stays", **(harness.vault.current("secret/app") or {})}
    )
    harness.run(full=True)
    write(harness)
    leaked = harness.served_hash()
    assert rotate(harness).verdict is ResultCode.ROTATED
    assert not harness.account.accepts(leaked or "")


def test_an_emergency_waits_for_a_claim_of_an_unknown_kind(harness: EngineHarness) -> None:
    claim = {**encode_ledger(ledger(claim=a_claim()))["claim"], "kind": "merge"}
    write(harness, claim=claim)
    ends = harness.clock.now() + timedelta(seconds=20)

    def time_passes() -> None:
        if document(harness)["claim"] == claim:
            assert harness.served_hash() == leaked
            if harness.clock.now() > ends:
                write(harness, claim=None)

    leaked = harness.served_hash()
    harness.clock.on_advance = time_passes
    assert rotate(harness).verdict is ResultCode.ROTATED
    assert harness.clock.now() - ends < timedelta(seconds=10)


def test_a_target_that_is_deactivated_for_an_unknown_reason_gets_no_new_key(
    harness: EngineHarness,
) -> None:
    paused = {"why": "on_trial", "at": "2026-03-02T12:00:00Z"}
    keys = set(harness.account.keys)
    write(harness, paused=paused)
    assert rotate(harness).reason is Reason.LEDGER_NEWER
    assert harness.account.keys.keys() == keys
    assert not any(harness.account.accepts(key_hash) for key_hash in keys)
    assert document(harness)["paused"]["why"] == "on_trial"


@pytest.mark.parametrize("schema", [2, 3])
def test_an_emergency_in_a_copy_leaves_the_old_keys_of_the_original_alone(
    harness: EngineHarness, schema: int
) -> None:
    old_key = write(harness, schema=schema)["retiring"][0]["hash"]
    context = replace(harness.context, ledgers=CopiedLedgerStore(harness.context.ledgers, "c" * 16))
    routine = rotate_key(operation(context, harness.targets[0]), OperatorRequest())
    assert routine.reason is Reason.LEDGER_NEWER
    outcome = rotate_key(operation(context, harness.targets[0]), LEAKED, allow_newer_ledgers=True)
    assert outcome.verdict is ResultCode.ROTATED, outcome
    assert harness.account.accepts(old_key)
    stored = document(harness)
    assert old_key not in [key["hash"] for key in stored["retiring"]]
    assert (stored["schema"], stored["told"]) == (schema, ["leak"])
