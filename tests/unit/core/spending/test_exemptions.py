"""Which exemptions from the spending limit end, and when."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from rotator.core.keys.marker import KeyMarker
from rotator.core.ledger.model import KeyTerms
from rotator.core.model.actions import NeedKeyLookup, UpdateLedger
from rotator.core.model.snapshot import KeyLookupResult
from rotator.core.spending.exemptions import EndExemptions, plan_exemption_end
from rotator.core.target import SecretRef
from tests.support.samples.builders import NOW, A, B, ledger, retiring, served
from tests.unit.core.spending.builders import key, listing_snapshot

EXEMPT = {"limit_kept": True, "minted_by_us": False}
OTHER_FIELD = SecretRef("secret/other", "KEY")


def observe(*keys, stored, name="customers/acme", now=NOW, **fields):
    snapshot = listing_snapshot(*keys, stored_ledger=stored, now=now)
    lookups = {issued.hash: KeyLookupResult(issued) for issued in keys}
    return replace(snapshot, target=replace(snapshot.target, name=name), lookups=lookups, **fields)


def with_served_key(spent=5.0, *, borrowed=False, elsewhere=(), **fields):
    stored = ledger(served=served(**EXEMPT, borrowed=borrowed, elsewhere=elsewhere))
    return observe(key(A, spent, 500.0, name="tenant"), stored=stored, **fields)


def with_old_key(spent=5.0, name="tenant", granted=0.0, **fields):
    old = key(B, spent, 500.0, name=name, **fields)
    new = served(terms=KeyTerms(granted, "monthly", False, None))
    return observe(key(A, 10.0), old, stored=ledger(served=new, retiring=(retiring(B, **EXEMPT),)))


def test_the_exemption_of_a_served_or_old_key_ends_below_the_limit():
    for snapshot, exempt in ((with_served_key(), A), (with_old_key(), B)):
        edit = EndExemptions(frozenset({exempt}))
        assert plan_exemption_end(snapshot).action == UpdateLedger(edit)


def test_a_key_that_has_stopped_working_needs_no_exemption():
    plan = plan_exemption_end(with_old_key(60.0, disabled=True))
    assert plan.action == UpdateLedger(EndExemptions(frozenset({B})))


def test_a_listing_alone_does_not_end_an_exemption():
    plan = plan_exemption_end(replace(with_served_key(), lookups={}))
    assert (plan.action, plan.needs) == (None, (NeedKeyLookup(A),))


STILL_EXEMPT = {
    "at the limit": with_served_key(20.0),
    "at the limit together with the new key": with_old_key(10.0),
    "unknown spending": with_served_key(None),
    "last month's figures": with_served_key(60.0, now=datetime(2026, 7, 1, 0, 5, tzinfo=UTC)),
    "an application's": with_served_key(name="billing-api"),
    "borrowed": with_served_key(borrowed=True),
    "borrowed and old": with_old_key(name=str(KeyMarker("other", "f" * 16, "api", "a" * 16))),
    "shared": with_served_key(served_by_peers={A: frozenset({"billing-api"})}),
    "shared, by the index": with_served_key(known_refs={A: frozenset({OTHER_FIELD})}),
    "shared, by the ledger": with_served_key(elsewhere=(OTHER_FIELD,)),
    "disabled, after 0.8.0 granted the limit again": with_old_key(disabled=True, granted=20.0),
}


@pytest.mark.parametrize("case", STILL_EXEMPT)
def test_other_keys_stay_exempt(case):
    assert plan_exemption_end(STILL_EXEMPT[case]) is None
