"""Which keys `rotator remove` retires, leaves to the operator or forgets."""

import pytest

from rotator.core.model.application_files import DeliveryRecord
from rotator.core.reasons import Reason
from rotator.core.rules.desired_state import compute_desired_state
from rotator.core.rules.drain import KeyState
from rotator.core.rules.removal import (
    RecordRemoval,
    RecordRevocation,
    is_failed_addition,
    is_kept_by_removal,
    is_retired_by_removal,
)
from tests.support.samples.builders import (
    NO_SECRET,
    NOW,
    A,
    B,
    claim,
    issued,
    ledger,
    retiring,
    snapshot,
    target,
)

CONFIGURED = target()
REMOVED = target(is_configured=False)
KEEPS_B = DeliveryRecord(kept=frozenset({B}))
NAMED = retiring(B, Reason.REQUESTED, created_by_rotator=False)
"""The key that `rotator add --replaces` named."""


def serving_nothing(*old_keys, **changes):
    return ledger(served=None, retiring=old_keys, **changes)


def remove(stored, kept=()):
    revocation = RecordRevocation(frozenset(), NOW)
    return RecordRemoval(frozenset(kept), revocation, keeps_hold=False).apply(stored)


@pytest.mark.parametrize(
    ("entry", "kept", "retired"),
    [
        pytest.param(retiring(B), {A}, [B], id="the application has switched"),
        pytest.param(retiring(B), {A, B}, [], id="the application may have the old key"),
        pytest.param(retiring(B, Reason.LEFT_BEHIND), {A}, [], id="a former secret has it"),
    ],
)
def test_a_removal_retires_only_the_old_keys_that_no_application_can_have(entry, kept, retired):
    keys = remove(ledger(retiring=(entry,)), kept).list_tracked_keys()
    assert [key.hash for key in keys if is_retired_by_removal(REMOVED, key)] == retired


def test_the_usual_waits_apply_again_once_a_removed_target_is_configured():
    (entry,) = remove(ledger(retiring=(retiring(B),))).retiring
    assert not is_retired_by_removal(CONFIGURED, entry)


@pytest.mark.parametrize(
    ("owner", "why", "record", "state"),
    [
        pytest.param(REMOVED, Reason.SUPERSEDED, KEEPS_B, KeyState.UNCHANGED, id="kept"),
        pytest.param(
            REMOVED, Reason.SUPERSEDED, DeliveryRecord(), KeyState.DISABLED, id="not kept"
        ),
        pytest.param(REMOVED, Reason.COMPROMISED, KEEPS_B, KeyState.DISABLED, id="leaked"),
        pytest.param(CONFIGURED, Reason.SUPERSEDED, KEEPS_B, KeyState.DISABLED, id="added again"),
    ],
)
def test_a_kept_key_stays_enabled_until_it_leaks_or_its_target_is_added_again(
    owner, why, record, state
):
    entry = retiring(B, why)
    observed = snapshot(ledger(retiring=(entry,)), target=owner, delivery_record=record)
    assert compute_desired_state(observed, entry, issued(B)).state is state


def test_a_key_named_by_replaces_is_kept_if_it_got_no_successor():
    assert is_kept_by_removal(snapshot(serving_nothing(NAMED), target=REMOVED), NAMED)
    assert not is_kept_by_removal(snapshot(ledger(retiring=(NAMED,)), target=REMOVED), NAMED)


@pytest.mark.parametrize(
    ("stored", "is_tracked"),
    [
        pytest.param(serving_nothing(NAMED), False, id="no successor"),
        pytest.param(serving_nothing(NAMED, claim=claim()), True, id="a rotation is in progress"),
        pytest.param(ledger(retiring=(NAMED,)), True, id="a successor is served"),
    ],
)
def test_a_removal_forgets_a_key_named_by_replaces_unless_it_may_have_a_successor(
    stored, is_tracked
):
    assert remove(stored).tracks_key(B) is is_tracked


@pytest.mark.parametrize(
    ("stored", "has_failed"),
    [
        pytest.param(serving_nothing(), True, id="no key"),
        pytest.param(serving_nothing(NAMED), True, id="only the key to replace"),
        pytest.param(serving_nothing(retiring(B, Reason.NEVER_SERVED)), True, id="failed publish"),
        pytest.param(serving_nothing(retiring(B, Reason.ORPHANED)), True, id="lost response"),
        pytest.param(serving_nothing(retiring(B, Reason.WITHDRAWN)), False, id="once served a key"),
    ],
)
def test_a_target_that_never_published_a_key_is_a_failed_addition_even_after_its_removal(
    stored, has_failed
):
    for state in (stored, remove(stored)):
        assert is_failed_addition(snapshot(state, target=REMOVED, secret=NO_SECRET)) is has_failed


def test_a_target_that_is_configured_or_has_a_secret_is_no_failed_addition():
    assert not is_failed_addition(snapshot(serving_nothing(), target=CONFIGURED, secret=NO_SECRET))
    assert not is_failed_addition(snapshot(serving_nothing(), target=REMOVED))
