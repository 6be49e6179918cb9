"""The order of the planner's steps."""

from rotator.core.ledger.edits import RecordAttachments
from rotator.core.model.actions import DisableOldKey
from tests.support.samples.builders import (
    A,
    B,
    issued,
    key_lookups,
    ledger,
    observed_secret,
    plan,
    retiring,
    served,
    snapshot,
    the_action,
    the_edit,
    with_ledger,
)


def test_a_pending_guardrail_repair_does_not_keep_an_old_key_enabled():
    observed = snapshot(
        ledger(served=served(unguarded=True)),
        secret=observed_secret(3, A),
        lookups=key_lookups(issued(A), issued(B)),
    )
    the_edit(plan(observed), RecordAttachments)
    the_action(plan(with_ledger(observed, retiring=(retiring(B),))), DisableOldKey)
