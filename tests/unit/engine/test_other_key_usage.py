"""What is stored about the keys that belong to no target: when, for how long, and how much."""

from datetime import timedelta

import pytest

from rotator.core.keys.model import SpendCounters
from rotator.core.secret_size import MAX_SECRET_BYTES, MAX_SECRET_ENTRIES, measure_json_bytes
from rotator.core.spending.usage import OtherKeySpend, SpendAmount, format_period_name
from rotator.engine.observation.key_listing import AccountListing
from rotator.engine.storage.usage_reports import read_period_usage
from rotator.engine.usage import save_usage
from tests.support.engine.harness import EngineHarness
from tests.support.samples.builders import h, issued

DAY = timedelta(days=1)
NAMES = "state/spend/key-names"


def key(name, total, current=None, **fields):
    """Return a key that has spent `current` today, by default its whole total."""
    current = total if current is None else current
    return issued(h(name), name=name, credits=SpendCounters(total, *[current] * 3), **fields)


def run(harness, *keys, after=timedelta(hours=1)):
    """Save the usage in a new process, and return its calls to the store."""
    harness.clock.advance(after)
    harness.process.boot()
    start = len(harness.faults.calls)
    listed = {key.hash: key for key in keys}
    save_usage(
        harness.context,
        (),
        AccountListing.from_keys(harness.clock.now(), listed, frozenset(), "0" * 16),
    )
    return harness.faults.calls[start:]


def test_the_names_are_written_only_if_they_change_and_never_read_by_an_idle_run():
    harness = EngineHarness()
    run(harness, key("chat", 1))
    assert run(harness, key("chat", 1)) == ["vault.read_ledger"], "only the usage"
    assert run(harness, key("chat", 2)).count("vault.write_ledger") == 1
    assert run(harness, key("chat", 2), key("new", 1)).count("vault.write_ledger") == 2


def test_a_deleted_keys_name_is_dropped_after_its_last_report():
    harness = EngineHarness()
    run(harness, key("chat", 1), key("gone", 1), key("unused", 0))
    run(harness, key("chat", 2, 1), after=31 * DAY)
    assert sorted(harness.vault.current(NAMES)["keys"].values()) == ["chat", "gone"]
    run(harness, key("chat", 3, 1), after=31 * DAY)
    assert harness.vault.current(NAMES) == {"keys": {h("chat"): "chat"}}


def test_an_old_key_that_is_first_listed_after_a_month_is_not_charged_with_its_past():
    harness = EngineHarness()
    now = harness.clock.now()
    run(harness, key("chat", 1))
    late = key("old", 900, 0, created_at=now - 400 * DAY), key("new", 5, 2, created_at=now + DAY)
    run(harness, key("chat", 1, 0), *late, after=31 * DAY)
    assert read_period_usage(harness.context.ledgers, "2026-03").keys == {
        h("chat"): OtherKeySpend("chat", SpendAmount(1)),
        h("new"): OtherKeySpend("new", SpendAmount(3)),
    }


def test_a_week_has_a_report_after_a_week_without_spending():
    harness = EngineHarness()
    for _ in range(3):
        run(harness, key("chat", 1, 0), after=7 * DAY)
    week = format_period_name("weekly", harness.clock.now())
    run(harness, key("chat", 3, 0), after=7 * DAY)
    assert read_period_usage(harness.context.ledgers, week).unmanaged_keys == SpendAmount(2)


@pytest.mark.slow
def test_each_part_of_a_report_of_ten_thousand_keys_fits_into_a_secret():
    harness, written = EngineHarness(), list[str]()
    harness.vault.on_write = written.append
    keys = [key(f"{number:05} {'ü' * 250}", 1234.123456) for number in range(10_000)]
    run(harness, *keys)
    run(harness, after=31 * DAY)
    month = read_period_usage(harness.context.ledgers, "2026-03")
    assert {row.name for row in month.keys.values()} == {key.name for key in keys}
    assert {"state/spend/2026-03.2", f"{NAMES}.2"} <= set(written)
    for document in map(harness.vault.current, written):
        assert measure_json_bytes(document) <= MAX_SECRET_BYTES
        assert len(document.get("keys", ())) <= MAX_SECRET_ENTRIES
