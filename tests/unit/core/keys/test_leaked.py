"""What stops a leaked key most gently."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rotator.core.keys.leak_response import (
    ByHand,
    Disable,
    Leak,
    Nothing,
    OfAnother,
    Replace,
    Retire,
    Way,
    way_to_stop,
    whose,
)
from rotator.core.keys.owner import NOBODY, Owner, Role
from rotator.core.ledger.edits import OldKeyLeaked
from rotator.core.ledger.model import Removal
from tests.unit.core.builders import A, B, C, ledger, retiring, served

SERVED, OLD = Owner(Role.SERVED, "chat"), Owner(Role.OLD, "chat")
LOST, ANOTHER = Owner(Role.LEFT_BEHIND, "chat"), Owner(Role.OF_ANOTHER, "chat")


@pytest.mark.parametrize(
    ("leak", "way"),
    [
        (Leak(works=True, listed=True, owner=SERVED), Replace("chat")),
        (Leak(works=False, listed=True, owner=SERVED), Replace("chat")),
        (Leak(works=False, listed=False, owner=SERVED), Replace("chat")),
        (Leak(works=True, listed=True, owner=OLD), Retire("chat")),
        (Leak(works=False, listed=True, owner=OLD), Retire("chat")),
        (Leak(works=True, listed=True, owner=LOST), Disable()),
        (Leak(works=True, listed=True, owner=LOST, unread=("a", "chat")), Disable(("chat",))),
        (Leak(works=True, listed=True, owner=LOST, unread=("a", "b")), Disable(("a", "b"))),
        (Leak(works=True, listed=True, owner=NOBODY, unread=("a",)), Disable(("a",))),
        (Leak(works=True, listed=True, owner=NOBODY), Disable()),
        (Leak(works=False, listed=True, owner=NOBODY), Nothing()),
        (Leak(works=False, listed=False, owner=NOBODY), Nothing()),
        # Its target may be suspended, and would get it back.
        (Leak(works=False, listed=True, owner=NOBODY, configured=False), Disable(configured=False)),
        (Leak(works=False, listed=False, owner=NOBODY, configured=False), Nothing()),
        (Leak(works=True, listed=True, owner=ANOTHER), OfAnother("chat")),
        (Leak(works=False, listed=True, owner=ANOTHER), Nothing()),
        (Leak(works=False, listed=True, owner=LOST, unread=("chat",)), Disable(("chat",))),
    ],
)
def test_the_gentlest_way_depends_on_who_needs_the_key(leak: Leak, way: Way) -> None:
    assert way_to_stop(leak) == way


@pytest.mark.parametrize(
    ("leak", "told"),
    [
        (Leak(works=True, listed=False, owner=NOBODY, manages=True), "delete it at https://"),
        (
            Leak(works=True, listed=False, owner=NOBODY, manages=True, setting="file k"),
            "put it where file k says. Then delete the old one",
        ),
        (Leak(works=True, listed=False, owner=SERVED), "see `rotator status chat`"),
    ],
)
def test_what_only_a_person_can_do_is_said(leak: Leak, told: str) -> None:
    way = way_to_stop(leak)
    assert isinstance(way, ByHand)
    assert told in way.sentence


def test_a_customer_is_named_as_one() -> None:
    leak = Leak(works=True, listed=True, owner=Owner(Role.SERVED, "customers/acme"))
    assert whose(leak) == "The key works. customers/acme (a customer) uses it."


def test_only_the_old_key_that_leaked_goes_at_once() -> None:
    before = ledger(served=served(A), retiring=(retiring(B), retiring(C)))
    after = OldKeyLeaked(B).apply(before)
    leaked, other = after.retiring
    assert (leaked.removal, leaked.compromised) == (Removal.AT_ONCE, True)
    assert (after.served, other) == (before.served, before.retiring[1])
    served_one = OldKeyLeaked(A).apply(before)
    assert served_one == replace(before, served=served(A, compromised=True)), "it is replaced"
