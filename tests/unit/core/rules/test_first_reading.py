"""The spending that is recorded for a key at the moment of its retirement."""

from __future__ import annotations

from rotator.core.reasons import Reason
from rotator.core.rules.spending_readings import apply_first_reading
from tests.support.samples.builders import (
    DAY,
    NOW,
    A,
    B,
    issued,
    key_lookups,
    ledger,
    retiring,
    served,
    snapshot,
)
from tests.support.tables import cases


@cases(
    ("why", "since", "usage"),
    {
        "the grace period begins now": (Reason.SUPERSEDED, NOW, 7.0),
        "not if it began two days ago": (Reason.SUPERSEDED, NOW - 2 * DAY, None),
        "not if the key gets none": (Reason.COMPROMISED, NOW, None),
    },
)
def test_a_lookup_counts_as_the_spending_at_the_start_of_the_grace_period(why, since, usage):
    observed = snapshot(lookups=key_lookups(issued(A, usage=7.0)))
    rotated = ledger(served=served(B), retiring=(retiring(A, why, since=since, usage=None),))
    assert apply_first_reading(observed, observed.ledger, rotated).retiring[0].usage == usage
