"""Choosing the least disruptive way to stop a leaked key."""

from copy import replace

import pytest

from rotator.core.keys.leak_response import (
    DisableStrategy,
    LeakAssessment,
    ManualStrategy,
    NoActionStrategy,
    OtherInstallationStrategy,
    ReplaceStrategy,
    RetireStrategy,
    StopStrategy,
    choose_stop_strategy,
    describe_leak,
)
from rotator.core.keys.owner import UNKNOWN_OWNER, KeyOwner, KeyRole
from rotator.core.ledger.edits import MarkKeyCompromised
from rotator.core.ledger.model import RemovalMode
from tests.support.samples.builders import A, B, C, ledger, retiring, served

SERVED, OLD = KeyOwner(KeyRole.SERVED, "chat"), KeyOwner(KeyRole.OLD, "chat")
LOST, ANOTHER = KeyOwner(KeyRole.LEFT_BEHIND, "chat"), KeyOwner(KeyRole.OF_ANOTHER, "chat")


@pytest.mark.parametrize(
    ("leak", "way"),
    [
        (LeakAssessment(works=True, is_listed=True, owner=SERVED), ReplaceStrategy("chat")),
        (LeakAssessment(works=False, is_listed=True, owner=SERVED), ReplaceStrategy("chat")),
        (LeakAssessment(works=False, is_listed=False, owner=SERVED), ReplaceStrategy("chat")),
        (LeakAssessment(works=True, is_listed=True, owner=OLD), RetireStrategy("chat")),
        (LeakAssessment(works=False, is_listed=True, owner=OLD), RetireStrategy("chat")),
        (LeakAssessment(works=True, is_listed=True, owner=LOST), DisableStrategy()),
        (
            LeakAssessment(
                works=True, is_listed=True, owner=LOST, unreadable_targets=("a", "chat")
            ),
            DisableStrategy(("chat",)),
        ),
        (
            LeakAssessment(works=True, is_listed=True, owner=LOST, unreadable_targets=("a", "b")),
            DisableStrategy(("a", "b")),
        ),
        (
            LeakAssessment(
                works=True, is_listed=True, owner=UNKNOWN_OWNER, unreadable_targets=("a",)
            ),
            DisableStrategy(("a",)),
        ),
        (LeakAssessment(works=True, is_listed=True, owner=UNKNOWN_OWNER), DisableStrategy()),
        (LeakAssessment(works=False, is_listed=True, owner=UNKNOWN_OWNER), NoActionStrategy()),
        (LeakAssessment(works=False, is_listed=False, owner=UNKNOWN_OWNER), NoActionStrategy()),
        # Its target may be suspended, and would enable the key again when it is resumed.
        (
            LeakAssessment(
                works=False, is_listed=True, owner=UNKNOWN_OWNER, has_configuration=False
            ),
            DisableStrategy(deletes=True),
        ),
        (
            LeakAssessment(
                works=False, is_listed=False, owner=UNKNOWN_OWNER, has_configuration=False
            ),
            NoActionStrategy(),
        ),
        (
            LeakAssessment(works=True, is_listed=True, owner=ANOTHER),
            OtherInstallationStrategy("chat"),
        ),
        (LeakAssessment(works=False, is_listed=True, owner=ANOTHER), NoActionStrategy()),
        (
            LeakAssessment(works=False, is_listed=True, owner=LOST, unreadable_targets=("chat",)),
            DisableStrategy(("chat",)),
        ),
    ],
)
def test_the_least_disruptive_strategy_depends_on_who_uses_the_key(
    leak: LeakAssessment, way: StopStrategy
) -> None:
    assert choose_stop_strategy(leak) == way


@pytest.mark.parametrize(
    ("leak", "told"),
    [
        (
            LeakAssessment(
                works=True, is_listed=False, owner=UNKNOWN_OWNER, is_management_key=True
            ),
            "delete it at https://",
        ),
        (
            LeakAssessment(
                works=True,
                is_listed=False,
                owner=UNKNOWN_OWNER,
                is_management_key=True,
                management_key_source="file k",
            ),
            "store it in the location that file k specifies. Then delete the old key",
        ),
        (
            LeakAssessment(works=True, is_listed=False, owner=SERVED, is_missing=True),
            "see `rotator status chat`",
        ),
    ],
)
def test_a_leak_that_needs_manual_action_describes_that_action(
    leak: LeakAssessment, told: str
) -> None:
    way = choose_stop_strategy(leak)
    assert isinstance(way, ManualStrategy)
    assert told in way.description


def test_a_customer_is_named_as_one() -> None:
    leak = LeakAssessment(
        works=True, is_listed=True, owner=KeyOwner(KeyRole.SERVED, "customers/acme")
    )
    assert describe_leak(leak) == "The key works. customers/acme (a customer) uses it."


def test_only_the_leaked_old_key_is_marked_for_immediate_removal() -> None:
    before = ledger(served=served(A), retiring=(retiring(B), retiring(C)))
    after = MarkKeyCompromised(B).apply(before)
    leaked, other = after.retiring
    assert (leaked.removal, leaked.compromised) == (RemovalMode.AT_ONCE, True)
    assert (after.served, other) == (before.served, before.retiring[1])
    served_one = MarkKeyCompromised(A).apply(before)
    assert served_one == replace(before, served=served(A, compromised=True)), "it is replaced"
