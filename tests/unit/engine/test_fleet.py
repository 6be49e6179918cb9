"""The indexes and caches that the workers of a process share."""

from rotator.core.keys.model import KeyLimit
from rotator.engine.fleet.caches import SingleFlight
from rotator.engine.fleet.key_index import KeyIndex
from rotator.engine.fleet.trackers import DeadKeyTracker, FindingDeduplicator, LimitHistory
from tests.support.engine.harness import target
from tests.support.samples.builders import ledger, retiring

ONE, TWO = "1" * 64, "2" * 64
A, B = target("a", path="secret/a"), target("b", path="secret/b")


def test_the_index_follows_the_served_key_of_each_target() -> None:
    index = KeyIndex((A, B))
    index.record_served_key("a", ONE, observed_at=0.0)
    index.record_served_key("b", ONE, observed_at=0.0)
    assert index.other_targets_serving(ONE, "c") == {"a", "b"}
    assert index.other_targets_serving(ONE, "a") == {"b"}
    index.record_served_key("a", TWO, observed_at=1.0)
    assert index.find_shared_keys("a", (ONE, TWO)) == {ONE: {"b"}}
    assert index.canary_keys("a") == (ONE,)
    index.record_served_key("b", None, observed_at=1.0)
    assert not index.other_targets_serving(ONE, "a")
    assert index.canary_keys("a") == ()


def test_a_target_counts_as_observed_only_if_its_secret_was() -> None:
    index = KeyIndex((A, B))
    assert index.targets_not_observed_since(0.0, excluding="a") == (B,)
    index.record_served_key("b", ONE, observed_at=None)
    assert index.targets_not_observed_since(0.0, excluding="a") == (B,)
    assert index.other_targets_serving(ONE, "a") == {"b"}, "a ledger alone protects a key, too"
    index.record_served_key("b", ONE, observed_at=10.0)
    assert index.targets_not_observed_since(10.0, excluding="a") == ()
    assert index.targets_not_observed_since(10.1, excluding="a") == (B,)


def test_former_keys_are_those_of_unconfigured_names_that_have_the_same_field() -> None:
    key = retiring(ONE)
    renamed, own = target("c", path="secret/a"), ledger(secret=A.secret)
    index = KeyIndex((A,))
    index.update_from_ledger("a", ledger(secret=A.secret, retiring=(key,)))
    index.configure((renamed,))
    assert index.list_former_keys(renamed, own) == (key,)
    assert index.list_former_keys(B, own) == ()
    index.configure((A,))
    assert index.list_former_keys(renamed, own) == ()
    index.configure((renamed,))
    index.update_from_ledger("a", ledger(secret=B.secret, retiring=(key,)))
    assert index.list_former_keys(renamed, own) == ()
    assert index.list_former_keys(B, own) == (key,)


def test_removed_and_moved_targets_no_longer_count_as_serving() -> None:
    index = KeyIndex((A, B))
    index.record_served_key("a", ONE, observed_at=0.0)
    index.record_served_key("b", ONE, observed_at=0.0)
    moved = target("b", path="secret/elsewhere")
    index.configure((moved,))
    index.record_served_key("a", ONE, observed_at=1.0)
    assert not index.other_targets_serving(ONE, "c")
    assert index.targets_not_observed_since(0.0, excluding="a") == (moved,)
    assert index.unmanaged_references(ONE) == {A.secret: "a"}


def test_an_index_stays_incomplete_until_it_is_declared_complete() -> None:
    index = KeyIndex((A,), complete=False)
    index.configure(())
    assert not index.is_complete
    index.configure((A, B), complete=True)
    assert index.is_complete


def test_a_listing_replaces_the_set_of_dead_targets() -> None:
    tracker = DeadKeyTracker()
    tracker.mark_dead("a")
    tracker.mark_dead("b", is_left_disabled=True)
    assert (tracker.dead_targets(), tracker.count_excluding("c")) == ({"a", "b"}, 1)
    tracker.record_listing({"c", "d"}, unknown_workspaces=())
    assert tracker.dead_targets() == {"c", "d"}
    assert (tracker.count_excluding("c"), tracker.count_excluding("a")) == (1, 2)


def test_a_finding_is_new_again_only_after_it_was_resolved() -> None:
    findings = FindingDeduplicator()
    blocked, gone = ("blocked", ONE), ("gone", None)
    assert findings.record("a", frozenset({blocked})) == {blocked}
    assert findings.record("a", frozenset({blocked, gone})) == {gone}
    assert findings.record("a", frozenset(), complete=False) == frozenset()
    assert findings.record("a", frozenset({blocked})) == frozenset()
    assert findings.record("b", frozenset({blocked})) == {blocked}
    assert findings.record("a", frozenset()) == frozenset()
    assert findings.record("a", frozenset({blocked})) == {blocked}


def test_limit_writes_count_for_a_day_and_until_another_limit_is_set() -> None:
    history, low, high = LimitHistory(), KeyLimit(5.0, None, False), KeyLimit(9.0, None, False)
    history.record_write(ONE, low, now=0.0)
    history.record_write(ONE, low, now=10.0)
    assert history.count_recent_writes(ONE, low, now=10.0) == 2
    assert history.count_recent_writes(ONE, low, now=86400.0) == 1
    history.record_write(ONE, high, now=20.0)
    assert history.count_recent_writes(ONE, low, now=20.0) == 0


def test_a_worker_that_times_out_does_not_release_the_holders_lock() -> None:
    single_flight = SingleFlight()
    with single_flight.acquire(None) as first:
        assert first
        for _ in range(2):
            with single_flight.acquire(0.0) as second:
                assert not second
    with single_flight.acquire(0.0) as third:
        assert third
