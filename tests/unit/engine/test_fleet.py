"""What a process knows of all its targets together."""

from __future__ import annotations

from rotator.engine.context import Fleet
from tests.unit.engine.harness import target

ONE, TWO = "1" * 64, "2" * 64
A, B = target("a", path="secret/a"), target("b", path="secret/b")


def test_who_serves_a_key_follows_each_target() -> None:
    fleet = Fleet((A, B))
    fleet.serves("a", ONE, looked_at=0.0)
    fleet.serves("b", ONE, looked_at=0.0)
    assert fleet.others_serving(ONE, "c") == {"a", "b"}
    assert fleet.others_serving(ONE, "a") == {"b"}
    fleet.serves("a", TWO, looked_at=1.0)
    assert fleet.shared("a", (ONE, TWO)) == {ONE: {"b"}}
    assert fleet.witnesses("a") == (ONE,)
    fleet.serves("b", None, looked_at=1.0)
    assert not fleet.others_serving(ONE, "a")
    assert fleet.witnesses("a") == ()


def test_a_target_counts_as_looked_at_only_if_its_secret_was() -> None:
    fleet = Fleet((A, B))
    assert fleet.not_looked_at_since(0.0, but="a") == (B,)
    fleet.serves("b", ONE, looked_at=None)
    assert fleet.not_looked_at_since(0.0, but="a") == (B,)
    assert fleet.others_serving(ONE, "a") == {"b"}, "what is only written down keeps a key as well"
    fleet.serves("b", ONE, looked_at=10.0)
    assert fleet.not_looked_at_since(10.0, but="a") == ()
    assert fleet.not_looked_at_since(10.1, but="a") == (B,)


def test_only_configured_targets_count_and_only_at_the_path_where_they_are_now() -> None:
    fleet = Fleet((A, B))
    fleet.serves("a", ONE, looked_at=0.0)
    fleet.serves("b", ONE, looked_at=0.0)
    moved = target("b", path="secret/elsewhere")
    fleet.configure((moved,))
    fleet.serves("a", ONE, looked_at=1.0)
    assert not fleet.others_serving(ONE, "c")
    assert fleet.not_looked_at_since(0.0, but="a") == (moved,)


def test_the_dead_are_counted_afresh_by_a_listing() -> None:
    fleet = Fleet()
    fleet.died("a")
    fleet.died("b")
    fleet.lives("a")
    assert fleet.dead() == {"b"}
    fleet.listed({"c", "d"})
    assert fleet.dead() == {"c", "d"}
    assert (fleet.dead_besides("c"), fleet.dead_besides("a")) == (1, 2)


def test_a_finding_is_news_until_it_is_over() -> None:
    fleet = Fleet()
    blocked, gone = ("blocked", ONE), ("gone", None)
    assert fleet.news("a", frozenset({blocked})) == {blocked}
    assert fleet.news("a", frozenset({blocked, gone})) == {gone}
    assert fleet.news("a", frozenset(), complete=False) == frozenset()
    assert fleet.news("a", frozenset({blocked})) == frozenset()
    assert fleet.news("b", frozenset({blocked})) == {blocked}
    assert fleet.news("a", frozenset()) == frozenset()
    assert fleet.news("a", frozenset({blocked})) == {blocked}
