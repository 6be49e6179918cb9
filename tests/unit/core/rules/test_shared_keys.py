"""When a ledger records the other fields that hold one of its keys."""

import pytest

from rotator.core.ledger import edits
from rotator.core.ledger.model import MAX_OTHER_REFS
from rotator.core.model.request import OperatorRequest
from rotator.core.rules.shared_keys import plan_record_other_refs
from rotator.core.target import SecretRef
from tests.support.samples.builders import OTHER_PATH, A, ledger, served, snapshot


def plan_record(elsewhere=(), **changes):
    """Plan for a served key that has just been seen at `OTHER_PATH` too."""
    stored = ledger(served=served(A, elsewhere=elsewhere))
    return plan_record_other_refs(
        snapshot(stored, known_refs={A: frozenset({OTHER_PATH})}, **changes)
    )


@pytest.mark.parametrize("command", [None, OperatorRequest()], ids=["run", "rotate"])
def test_another_field_that_holds_the_key_is_recorded(command):
    assert plan_record(request=command).action.edit == edits.RecordOtherRefs(A, (OTHER_PATH,))


def test_an_emergency_does_not_wait_for_the_record():
    assert plan_record(request=OperatorRequest(compromised=True)) is None


def test_a_read_only_command_plans_no_record():
    assert plan_record(may_read_values=False) is None


def test_a_full_record_is_not_written_again_for_a_field_that_does_not_fit():
    fields = tuple(SecretRef(f"secret/apps/{number}", "KEY") for number in range(MAX_OTHER_REFS))
    assert plan_record(elsewhere=fields) is None
