"""A copy of an installation serves the original's keys, until it has its own."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rotator.core.ledger.codec import decode_ledger, encode_ledger
from rotator.core.ledger.edits import MarkCompromised, PromoteKey, RecordSecretDrift
from rotator.core.ledger.model import Deactivation, Ledger
from rotator.core.model.actions import RotateKey
from rotator.core.reasons import Reason
from rotator.core.target import AccessState
from tests.unit.core.builders import (
    HELD,
    HOUR,
    IDENTITY,
    INSTALLATION,
    NOW,
    A,
    C,
    claim,
    issued,
    key_lookups,
    ledger,
    listing,
    marked,
    observed_secret,
    plan,
    quarantined,
    retiring,
    served,
    snapshot,
    target,
    the_action,
    the_edit,
)

OWN = "c" * 16
COPY = replace(IDENTITY, installation=OWN, copied_from=INSTALLATION)
ORIGINAL = ledger(
    claim=claim(),
    retiring=(retiring(), quarantined(C)),
    abandoned=("a" * 16,),
    unexplained=(C,),
    hold=HELD,
)
BORROWED = ORIGINAL.fork_for_copy(OWN)


def test_the_copy_takes_over_what_is_served_and_nothing_that_is_under_way() -> None:
    assert BORROWED.served is not None
    assert BORROWED.served.borrowed
    rest = replace(BORROWED, served=None, installation="")
    assert rest == Ledger(ORIGINAL.secret, ORIGINAL.policy, ORIGINAL.first_seen, None)
    assert decode_ledger(encode_ledger(BORROWED)) == BORROWED


@pytest.mark.parametrize("key", [issued(), issued(disabled=True)], ids=["works", "disabled"])
def test_it_is_replaced_at_once_whatever_the_original_did_with_it(key: object) -> None:
    chosen = plan(snapshot(BORROWED, identity=COPY, lookups=key_lookups(key)))  # type: ignore[arg-type]
    assert chosen.reason is Reason.BORROWED
    the_action(chosen, RotateKey)


def test_then_it_is_forgotten_and_not_removed() -> None:
    new = served(C)
    assert PromoteKey(new).apply(BORROWED).list_tracked_keys() == (new,)
    followed = RecordSecretDrift(None, None, Reason.WITHDRAWN, NOW)
    assert followed.apply(BORROWED).list_tracked_keys() == ()


def test_one_that_leaked_is_disabled_all_the_same() -> None:
    book = PromoteKey(served(C)).apply(MarkCompromised().apply(BORROWED))
    assert [each.hash for each in book.retiring] == [A]


def test_nothing_else_is_done_to_it() -> None:
    limited = replace(target(), key=replace(target().key, limit=1.0, limit_reset="daily"))
    suspended = target(access=AccessState.SUSPENDED)
    off = replace(BORROWED, paused=Deactivation(Reason.SUSPENDED, NOW - HOUR))
    key = issued(limit=50.0)
    seen_key = {"identity": COPY, "listing": listing(key), "lookups": key_lookups(key)}
    the_action(plan(snapshot(BORROWED, target=limited, **seen_key)), RotateKey)
    assert plan(snapshot(off, target=suspended, **seen_key)).action is None


def test_one_that_a_person_puts_there_again_waits_for_its_turn() -> None:
    """Otherwise each run of a pipeline that does so would have a key made."""
    book = ledger(installation=OWN, served=served(C))
    keys = key_lookups(issued(A, name=marked()), issued(C, usage=0.0))
    observed = snapshot(book, identity=COPY, secret=observed_secret(4, A), lookups=keys)
    followed = the_edit(plan(observed), RecordSecretDrift)
    assert followed.served is not None
    assert followed.served.borrowed
    again = snapshot(
        followed.apply(book), identity=COPY, secret=observed_secret(4, A), lookups=keys
    )
    assert plan(again).action is None
