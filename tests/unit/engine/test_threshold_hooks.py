"""The delivery of threshold events: batches, reservations, retries and the stored document."""

from copy import replace
from datetime import timedelta
from types import SimpleNamespace

import pytest

from rotator.core.keys.model import get_limit_period_end
from rotator.core.secret_size import MAX_SECRET_BYTES, measure_json_bytes
from rotator.core.spending.budget_usage import BudgetUsage
from rotator.core.spending.threshold_events import ThresholdRecord
from rotator.core.target import AccessState, HookEvent, HookInfo, ThresholdHook
from rotator.engine.storage.documents import write_document
from rotator.engine.storage.threshold_records import read_thresholds
from rotator.engine.threshold_hooks import ThresholdDispatcher, report_failing_hooks
from rotator.errors import STORE, AuditUnavailableError, CommandFailedError, TransientError
from tests.support.engine.harness import EngineHarness
from tests.support.fakes.faults import Kind

DOCUMENT = "spend/thresholds"


class Backend:
    """A hook that records its events, and the spending of the targets, each with a limit of $2."""

    def __init__(self, *names, reset="monthly"):
        self.harness = EngineHarness()
        self.clock = self.harness.clock
        self.context = replace(self.harness.context, hooks=self, refresh_target=self.refresh_target)
        self.dispatcher = ThresholdDispatcher()
        info = HookInfo(id="0123456789abcdef", on=HookEvent.THRESHOLD)
        self.hooks = (ThresholdHook(info, (80, 100), timedelta(minutes=10), bool),)
        self.spent = dict.fromkeys(names, 2.0)
        self.reset = reset
        self.limit = 2.0
        self.refreshes = 0
        self.refresh_error = None
        self.suspended = set()
        self.rejected = set()
        self.attempts = []
        self.during_event = lambda: None

    def list_threshold_hooks(self):
        return self.hooks

    def refresh_target(self, _):
        self.refreshes += 1
        if self.refresh_error:
            raise self.refresh_error
        return SimpleNamespace(key=SimpleNamespace(limit=self.limit))

    def run(self, hook, facts):
        self.attempts.append(facts["target"])
        self.during_event()
        if facts["target"] in self.rejected:
            raise CommandFailedError("curl", "exit code 22", "token hunter2")

    def poll(self, minutes=0, *, is_other_process=False, listed_at=None, known_limit=None):
        """Return the targets about which the hook was called."""
        self.clock.advance(timedelta(minutes=minutes))
        at = listed_at or self.clock.now()
        end = get_limit_period_end(self.reset, at)
        limit = known_limit or self.limit
        usages = {
            name: BudgetUsage(0.0, spent, limit, self.reset, resets_at=end, configured_limit=limit)
            for name, spent in self.spent.items()
        }
        snapshots = [
            SimpleNamespace(
                target=SimpleNamespace(name=name),
                access=AccessState.SUSPENDED if name in self.suspended else AccessState.ACTIVE,
            )
            for name in (*usages, "without a ledger")
        ]
        count = len(self.attempts)
        dispatcher = ThresholdDispatcher() if is_other_process else self.dispatcher
        self.has_more = dispatcher.run(self.context, snapshots, usages, at)
        return self.attempts[count:]

    def problems(self):
        return [
            found.text for found in report_failing_hooks(self.context, self.clock.now()).problems
        ]


def test_a_suspended_target_gets_its_event_after_the_resume():
    backend = Backend("a", "b")
    backend.suspended = {"b"}
    assert backend.poll() == ["a"]
    backend.suspended = set()
    assert backend.poll() == ["b"]
    assert not backend.has_more
    assert backend.poll(is_other_process=True) == []


def test_without_a_hook_the_store_is_not_asked():
    backend = Backend("a")
    backend.hooks = ()
    calls = len(backend.harness.faults.calls)
    assert backend.poll() == backend.problems() == []
    assert len(backend.harness.faults.calls) == calls


def test_without_an_event_only_a_new_limit_is_written():
    backend = Backend("a", "b")
    for limit, version in ((20.0, 1), (20.0, 1), (30.0, 2), (30.0, 2)):
        backend.limit = limit
        backend.spent["a"] += 1
        assert backend.poll(1) == []
        assert read_thresholds(backend.context).version == version
    assert backend.problems() == []
    assert backend.refreshes == 2


def test_a_process_that_has_missed_a_payment_does_not_take_it_back():
    backend = Backend("a", reset=None)
    assert backend.poll() == ["a"]
    backend.limit = 12.0
    assert backend.poll(1) == []
    assert backend.poll(1, is_other_process=True, known_limit=2.0) == []
    backend.spent["a"] = 9.9
    assert backend.poll(1, is_other_process=True) == []
    assert backend.refreshes == 3
    backend.limit = 2.0  # a refund
    assert backend.poll(1, is_other_process=True) == ["a"]


def test_a_customer_who_has_just_paid_gets_no_event_about_the_former_limit():
    backend = Backend("a")
    backend.spent["a"] = 1.0
    assert backend.poll() == []
    backend.limit, backend.spent["a"] = 20.0, 3.0
    assert backend.poll(1, known_limit=2.0) == []
    assert not backend.has_more
    assert backend.poll(1) == []
    backend.spent["a"] = 19.0
    assert backend.poll(1) == ["a"]


def test_a_payment_during_a_batch_cancels_the_events_that_follow():
    backend = Backend("a", "b")
    backend.during_event = lambda: setattr(backend, "limit", 20.0)
    assert backend.poll() == ["a"]


@pytest.mark.parametrize(
    "error", [TransientError(STORE, "read a list", "timed out"), AuditUnavailableError("disk full")]
)
def test_an_event_is_delivered_once_although_the_limit_cannot_be_reread(error):
    backend = Backend("a", "b")
    backend.refresh_error = error
    assert backend.poll() == ["a", "b"]
    assert backend.poll(60) == []


def test_a_process_that_has_missed_a_downgrade_does_not_take_it_for_a_raise():
    backend = Backend("a")
    backend.limit = 2.8
    assert backend.poll() == backend.poll(1, is_other_process=True, known_limit=50.0) == []
    backend.spent["a"] = 2.3
    assert backend.poll(1, is_other_process=True) == ["a"]


def test_a_second_entry_from_another_period_is_ignored():
    backend = Backend("a")
    key = f"{backend.hooks[0].info.id} a"
    entries = {key: [7, 2**40, 0, 2.0, 0], f"+{key}": [0, 2**40, 3, 1.5, 0]}
    write_document(backend.context, DOCUMENT, {"targets": entries}, 0, "left by 0.22.0")
    records = read_thresholds(backend.context).records
    assert records == {backend.hooks[0].info.id: {"a": ThresholdRecord(7, 2**40, 0, 2.0)}}


def test_10000_customers_fit_and_a_poll_without_an_event_costs_one_request():
    backend = Backend(*(f"customers/{number:064}" for number in range(10_000)))
    assert len(backend.poll()) == 10_000
    parts = [backend.context.ledgers.read(name).document for name in (DOCUMENT, f"{DOCUMENT}.2")]
    assert all(part and measure_json_bytes(part) < MAX_SECRET_BYTES for part in parts)
    calls = len(backend.harness.faults.calls)
    assert backend.poll(1) == backend.problems() == []
    assert len(backend.harness.faults.calls) == calls + 1
    assert backend.poll(is_other_process=True) == []


def test_a_slow_event_is_reserved_for_its_whole_timeout():
    backend = Backend("a")

    def hang():
        backend.during_event = lambda: None
        assert backend.poll(11, is_other_process=True) == []
        assert backend.context.fleet.shutdown.has_active_changes()

    backend.during_event = hang
    assert backend.poll() == ["a"]


def test_the_process_that_loses_the_reservation_sends_nothing(monkeypatch):
    backend = Backend("a")
    stale = read_thresholds(backend.context)
    backend.poll(is_other_process=True)
    monkeypatch.setattr("rotator.engine.threshold_hooks.read_thresholds", lambda _: stale)
    assert backend.poll() == []


def test_a_write_during_a_batch_loses_no_result():
    backend = Backend("a")
    ledgers = backend.context.ledgers

    def rewrite():
        stored = ledgers.read(DOCUMENT)
        write_document(backend.context, DOCUMENT, stored.document, stored.version, "again")

    backend.during_event = rewrite
    assert (backend.poll(), backend.poll(60)) == (["a"], [])


def test_an_event_is_repeated_after_a_crash():
    backend = Backend("a")

    def crash():
        raise SystemExit

    backend.during_event = crash
    with pytest.raises(SystemExit):
        backend.poll()
    backend.during_event = lambda: None
    assert backend.poll(16, is_other_process=True) == ["a"]


def test_a_long_batch_ends_and_the_next_continues():
    backend = Backend(*"abc")
    backend.during_event = lambda: backend.clock.advance(timedelta(seconds=40))
    assert (backend.poll(), backend.has_more) == (["a", "b"], True)
    assert (backend.poll(), backend.has_more) == (["c"], False)


def test_a_shutdown_ends_the_batch_and_repeats_nothing():
    backend = Backend(*"abc")
    running = backend.context
    backend.context = replace(running, is_stopping=lambda: bool(backend.attempts))
    assert backend.poll() == ["a"]
    backend.context = running
    assert backend.poll(is_other_process=True) == ["b", "c"]


def test_a_dead_receiver_gets_no_flood_and_is_reported_until_it_recovers():
    backend = Backend(*"abcdefgh")
    backend.rejected = set(backend.spent)
    assert sum(len(backend.poll(1)) for _ in range(15)) == 9
    assert backend.problems() == []
    backend.poll(1)
    assert not backend.has_more
    (problem,) = backend.problems()
    assert "exit code 22" in problem
    assert "hunter2" not in str(backend.context.ledgers.read(DOCUMENT).document)
    backend.rejected = set()
    assert sorted(backend.poll(5)) == sorted(backend.spent)
    assert backend.problems() == []


def test_one_rejected_event_does_not_pause_a_working_receiver():
    backend = Backend("a", "b")
    backend.rejected = {"a"}
    backend.poll()
    backend.spent["c"] = 2.0
    assert backend.poll(1) == ["c", "a"]


def test_a_failure_ends_when_no_event_is_due():
    backend = Backend("a")
    backend.rejected = {"a"}
    backend.poll()
    backend.poll(20)
    assert backend.problems()
    backend.suspended = {"a"}
    assert backend.poll(5) == backend.problems() == []


def test_figures_of_a_past_period_cause_no_event():
    backend = Backend("a", reset="daily")
    assert backend.poll(24 * 60, listed_at=backend.clock.now()) == []


def test_the_records_of_a_past_period_are_dropped():
    backend = Backend("yesterday", reset="daily")
    backend.poll()
    backend.spent = {"today": 2.0}
    backend.poll(24 * 60)
    assert list(read_thresholds(backend.context).select(backend.hooks[0])) == ["today"]


def test_only_records_that_nobody_renews_are_dropped():
    backend = Backend("stays", "leaves", reset=None)
    kept = backend.hooks[0]
    backend.hooks = (kept, replace(kept, info=replace(kept.info, id="removed")))
    backend.rejected = {"leaves"}
    backend.poll()
    backend.hooks = (kept,)
    del backend.spent["leaves"]
    assert [backend.poll(31 * 24 * 60) for _ in range(4)] == [[]] * 4
    stored = read_thresholds(backend.context)
    assert {hook: list(records) for hook, records in stored.records.items()} == {
        kept.info.id: ["stays"]
    }
    assert stored.hooks == {}


@pytest.mark.parametrize(
    "damage", [None, 7, "text", [], [1], ["a"] * 4, ["a"] * 5, [None] * 5, [2**40, "", 0, 0]]
)
@pytest.mark.parametrize("is_entry", [False, True])
def test_a_damaged_document_stops_no_event(damage, is_entry):
    backend = Backend("a")
    hook = backend.hooks[0].info.id
    entries = {hook: damage, f"{hook} a": damage} if is_entry else damage
    write_document(backend.context, DOCUMENT, {"hooks": entries, "targets": entries}, 0, "damage")
    assert backend.problems() == []
    assert (backend.poll(), backend.poll(60)) == (["a"], [])


def test_during_an_outage_of_the_store_events_wait():
    backend = Backend("a")
    backend.harness.faults.choose = lambda *_: Kind.ERROR
    assert backend.poll() == []
    assert report_failing_hooks(backend.context, backend.clock.now()) is None
    backend.harness.faults.choose = lambda *_: None
    assert backend.poll() == ["a"]


def test_a_receiver_that_rejects_some_events_gets_the_whole_batch():
    backend = Backend(*"abcdefghijkl")
    backend.rejected = set("abdeghj")
    assert backend.poll() == list("abcdefghijkl")
