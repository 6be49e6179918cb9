"""The fault table for the rotation of a key that has every kind of attachment.

The key has a guardrail, the policy that mirrors it, its own policies, both allowlists, and tags. No
application may read a key with less protection than its predecessor, unless the predecessor was
invalid.
"""

from datetime import timedelta
from functools import cache

import pytest

from rotator.core.keys.marker import parse_marker
from rotator.core.target import KeyTag
from tests.support.engine.attachment_harness import ALL as LISTED
from tests.support.engine.attachment_harness import (
    BUDGET,
    HOUR,
    MIRROR,
    MODELS,
    ROTATE_NOW,
    TAGS,
    attachments_of,
    harness_with_all_attachments,
)
from tests.support.engine.baseline import run_and_check
from tests.support.engine.faults import FAULTS, Fault, changes_a_key
from tests.support.engine.harness import EngineHarness
from tests.support.engine.invariants import BrokenInvariantError

ALL = {*LISTED, BUDGET, MODELS, MIRROR}

DURATION = timedelta(hours=8)
"""Long enough for the rotation, the old key's deletion and a fault's delay."""


def due_harness() -> EngineHarness:
    """Return a harness whose ledger records the key's attachments, when the rotation is due."""
    harness = harness_with_all_attachments()
    harness.run(request=ROTATE_NOW)
    harness.run_for(timedelta(hours=11, minutes=50))
    harness.clock.advance(HOUR / 4)
    harness.faults.calls.clear()
    return harness


@cache
def calls() -> tuple[str, ...]:
    """Return the names of all calls of the fault-free rotation."""
    harness = due_harness()
    harness.run(full=True)  # as `EngineHarness.run_for` does, so that call numbers match
    return tuple(harness.faults.calls)


def watch_attachments(harness: EngineHarness) -> None:
    """Check after each call that the served key has lost no attachment, even across a rotation."""
    check, (key, has), known = (
        harness.faults.after_each,
        (harness.served_hash(), ALL),
        {*harness.account.keys},
    )
    tags: tuple[KeyTag, ...] = TAGS

    def check_after_call() -> None:
        nonlocal key, has, tags
        check()
        new = harness.served_hash()
        if not all(harness.account.lists.values()):
            raise BrokenInvariantError("a list is empty, which means all keys")
        if new not in harness.account.keys:
            return  # an operator wrote another value
        put_there = new in known or parse_marker(harness.account.keys[new].name) is None
        counts = new == key or (harness.account.accepts(key or "") and not put_there)
        if counts and not attachments_of(harness, new) >= has:
            raise BrokenInvariantError("an application reads a key with less protection")
        if counts and new != key and harness.account.keys[new].tags != tags:
            raise BrokenInvariantError("an application reads a key without the old key's tags")
        tags = harness.account.keys[new].tags
        key, has = new, attachments_of(harness, new)
        known.add(new)

    harness.faults.after_each = harness.late.after_each = check_after_call


def find_violation(fault: Fault, number: int) -> str | None:
    """Inject the fault at the given call, and return the violated invariant or None."""
    harness = due_harness()
    watch_attachments(harness)
    fault.inject(harness, number)
    error = run_and_check(harness, (DURATION + fault.extra_time,))
    by_hand = fault.name == "console key pasted"  # an operator chose its attachments
    return error or (
        None if by_hand or attachments_of(harness) == ALL else "it lacks some in the end"
    )


def cells(fault: Fault) -> list[tuple[int, str]]:
    """Return the numbered calls at which the fault can make a difference."""
    return [cell for cell in enumerate(calls(), start=1) if fault.applies_to(cell[1])]


def test_the_table_has_every_call_about_attachments() -> None:
    assert {
        "openrouter.guardrails",
        "openrouter.provider_keys",
        "openrouter.log_destinations",
        "openrouter.policies",
        "openrouter.assignment",
        "openrouter.attach",
    } <= {*calls()}
    assert sum(len(cells(fault)) for fault in FAULTS) >= 1181


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.name)
def test_no_application_reads_a_key_with_less_protection(fault: Fault, sample) -> None:
    tried = sample(cells(fault), one_in=32, always=changes_a_key)
    failures = {f"call {number} ({name})": find_violation(fault, number) for number, name in tried}
    assert not {call: error for call, error in failures.items() if error}
