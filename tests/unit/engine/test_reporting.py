"""The log explains each wait and each problem once, with fields that join it to the audit trail."""

import io
import json
import logging
from copy import replace
from datetime import datetime, timedelta

import pytest

from rotator.adapters.logs import configure_logging
from rotator.core.model.request import OperatorRequest, RollbackSelection
from rotator.core.target import Blackout, DrainPolicy, KeySettings, RotationPolicy
from rotator.engine.operations.hold import place_hold
from rotator.engine.reconcile import reconcile
from rotator.engine.storage.audit import run_audited
from rotator.errors import TransientError
from rotator.events import KeyLimitSet, Phase
from rotator.web.audit_recorder import AuditRecorder
from tests.support.engine.delivery_harness import DeliveryHarness, deploy_imported_key
from tests.support.engine.harness import EngineHarness, operation, target
from tests.support.fakes.faults import Kind, ProcessDeath

MINUTE = timedelta(minutes=1)
HOUR = timedelta(hours=1)
POLICY = RotationPolicy(grace=10 * MINUTE, drain=DrainPolicy(quiet_for=HOUR), quarantine=HOUR)


class LoggedEngine(EngineHarness):
    """A target whose first key, `old`, has just been used."""

    def __post_init__(self):
        super().__post_init__()
        self.clock.on_advance = lambda: None
        self.stream = io.StringIO()
        configure_logging("info", "json", self.stream)
        self.run()
        self.old = self.served_hash()
        self.account.use(self.old)
        self.clock.advance(MINUTE)

    def lines(self, text="", **fields):
        lines = map(json.loads, self.stream.getvalue().splitlines())
        return [line for line in lines if text in line["event"] and fields.items() <= line.items()]

    def events(self, op):
        return [event for _, event in self.trail.lines if event.op == op]

    def rotate(self):
        return self.run(request=OperatorRequest())

    def run_once_every(self, interval, times):
        for _ in range(times):
            self.clock.advance(interval)
            self.process.boot()
            self.run()

    def fail(self, call, kind):
        self.faults.choose = lambda _, name, __: kind if name == call else None


@pytest.fixture
def engine():
    return LoggedEngine((target(policy=POLICY),))


def assert_until(line, expected):
    assert line["until"] in line["event"]
    assert abs(datetime.fromisoformat(line["until"]) - expected) < timedelta(seconds=3)


def test_a_rotation_logs_its_cause_and_its_secret(engine):
    engine.rotate()
    new = engine.served_hash()
    first, second = engine.lines("created key")
    assert first["event"].endswith(f"{engine.old[:12]} because the field is empty (`first_key`)")
    assert second["event"].endswith(f"{new[:12]} on request (`requested`)")
    assert "reason" not in second, "users' alerts about problems match on this field"
    (published,) = engine.lines("now serves", key_hash=new)
    assert published["event"].endswith(f"{new[:12]} at {target().secret}")
    engine.exempt_keys.update(engine.account.keys)
    engine.run(request=OperatorRequest(compromised=True))
    engine.run_once_every(POLICY.every + HOUR, 1)
    *_, leak, scheduled = engine.lines("created key")
    assert leak["event"].endswith("after a leak (`compromised`)")
    assert scheduled["event"].endswith("on schedule (`every`)")


def test_the_grace_period_is_logged_and_audited_once_with_its_end(engine):
    engine.rotate()
    ends_at = engine.clock.now() + POLICY.grace
    engine.run_once_every(4 * MINUTE, 3)

    (line,) = engine.lines("is in its grace period", key_hash=engine.old)
    assert_until(line, ends_at)
    assert line["op"] == engine.lines("now serves")[-1]["op"].replace("/publish", "/grace")
    assert [(e.name, e.phase, e.key_hash, e.change) for e in engine.events(line["op"])] == [
        ("ledger.change", phase, engine.old, f"grace until {line['until']}") for phase in Phase
    ]


def test_the_grace_period_is_not_counted_as_a_write(engine):
    recorder = AuditRecorder(engine.context.audit, engine.clock)
    engine.process.context = replace(engine.context, audit=recorder)
    engine.rotate()
    assert (recorder.steps["ledger.change", "done"], recorder.rotations) == (2, 1)


def test_a_rollback_begins_a_grace_period_and_a_leak_does_not(engine):
    engine.rotate()
    new = engine.served_hash()
    engine.run(request=OperatorRequest(rollback=RollbackSelection(engine.old)))
    engine.exempt_keys.update([engine.old, new])
    engine.exempt_keys.update(engine.account.keys)
    engine.run(request=OperatorRequest(compromised=True))
    assert [line["key_hash"] for line in engine.lines("grace period")] == [engine.old, new]


@pytest.mark.parametrize(
    ("is_used_again", "cause"),
    [(False, "1h (`drain.quiet_for`)"), (True, "(`grace` plus `drain.quiet_for`)")],
)
def test_scheduled_runs_explain_the_drain_once_and_announce_the_deletion(
    engine, is_used_again, cause
):
    engine.rotate()
    engine.clock.advance(MINUTE)
    if is_used_again:
        engine.account.use(engine.old)
    engine.run_once_every(10 * MINUTE, 10)

    (wait,) = engine.lines("stays enabled", key_hash=engine.old, reason="still_used")
    assert cause in wait["event"]
    disabled_at = engine.ledger().find_retiring_key(engine.old).disabled_at
    assert datetime.fromisoformat(wait["until"]) <= disabled_at
    (disabled,) = engine.lines("will be deleted", audit_event="key.disable")
    assert_until(disabled, disabled_at + POLICY.quarantine)


def test_a_blackout_is_named_once(engine):
    engine.rotate()
    today = engine.clock.now().date()
    blackout = Blackout(today, today + timedelta(days=1))
    engine.targets = (target(policy=replace(POLICY, blackouts=(blackout,))),)
    engine.run_for(3 * HOUR)
    (wait,) = engine.lines("stays enabled")
    assert "`blackouts`" in wait["event"]


def test_a_hold_is_named_once(engine):
    engine.rotate()
    place_hold(operation(engine.context, engine.targets[0]), "freeze")
    engine.run_for(3 * HOUR)
    assert len(engine.lines(reason="held")) == 1


def test_each_new_key_s_due_time_is_logged_once(engine):
    engine.rotate()
    due_at = engine.clock.now() + POLICY.every
    engine.run_once_every(HOUR, 2)
    _, line = engine.lines("is due for rotation")
    assert_until(line, due_at)


@pytest.mark.parametrize(
    ("call", "kind", "step", "service", "level"),
    [
        ("create", Kind.REFUSED, "mint", "openrouter", "error"),
        ("create", Kind.LIMITED, "mint", "openrouter", "warning"),
        ("write", Kind.REFUSED, "publish", "vault", "error"),
        ("write_ledger", Kind.REFUSED, "claim", "vault", "error"),
    ],
)
def test_a_failure_names_its_audit_event_and_its_end_is_logged_once(
    engine, call, kind, step, service, level
):
    engine.fail(call, kind)
    engine.rotate()
    (line,) = engine.lines("target app", level=level, service=service)
    _, outcome = engine.events(line["op"])
    assert outcome.op.endswith(step)
    assert line.get("key_hash") == outcome.key_hash
    assert "audit_event" not in line
    assert engine.lines("has ended") == []

    engine.fail(None, None)
    engine.clock.advance(2 * HOUR)
    engine.rotate()
    engine.run()
    assert [end["resolved"] for end in engine.lines("has ended")] == [line["reason"]]


def test_a_failed_delivery_names_its_step_and_begins_no_grace_period():
    class LoggedDelivery(LoggedEngine, DeliveryHarness):
        pass

    engine = LoggedDelivery()
    engine.faults.choose = lambda service, *_: Kind.ERROR if service == "hook" else None
    engine.rotate()
    (line,) = engine.lines(reason="hook_failed", service="hook", key_hash=engine.served_hash())
    assert engine.events(line["op"])[-1].name == "hook.run"
    assert engine.lines("is in its grace period") == []

    engine.fail(None, None)
    engine.run_for(10 * MINUTE)
    assert len(engine.lines("is in its grace period")) == 1


def test_a_scheduled_run_logs_the_end_of_an_earlier_run_s_failure(engine):
    engine.fail("create", Kind.REFUSED)
    engine.run_once_every(POLICY.every, 2)
    assert engine.lines("has ended") == []

    engine.fail(None, None)
    engine.run_once_every(HOUR, 2)
    assert len(engine.lines("has ended", resolved="mint_refused")) == 1


def test_a_failure_that_was_not_retried_is_not_called_a_recovery(engine):
    engine.fail("create", Kind.REFUSED)
    engine.rotate()
    engine.run_once_every(HOUR, 2)
    (line,) = engine.lines(resolved="mint_refused")
    assert "needs no retry" in line["event"]


def test_a_blocked_key_s_problems_end_only_with_its_disabling():
    policy = replace(POLICY, drain=DrainPolicy(quiet_for=HOUR, deadline=2 * HOUR))
    engine = LoggedEngine((target(policy=policy),))
    engine.rotate()
    for _ in range(8):
        engine.account.use(engine.old)
        engine.run_for(30 * MINUTE)
    today = engine.clock.now().date()
    engine.targets = (target(policy=replace(policy, blackouts=(Blackout(today, today),))),)
    engine.run_for(3 * HOUR)
    assert engine.lines("has ended") == []

    engine.account.use(engine.served_hash())
    engine.run_for(24 * HOUR)
    assert len(engine.lines(reason="blocked")) == len(engine.lines(resolved="blocked")) == 1


def test_a_key_that_was_never_used_waits_as_long_as_its_line_says(engine):
    engine.rotate()
    unused = engine.served_hash()
    engine.rotate()
    replaced_at = engine.clock.now()
    engine.run_for(HOUR)
    (wait,) = engine.lines("stays enabled", key_hash=unused)
    assert_until(wait, replaced_at + POLICY.grace + HOUR)


def test_a_rejected_served_key_is_an_error_whose_end_is_logged_once(engine):
    engine.exempt_keys.add(engine.old)
    for is_disabled in (True, True, False, False):
        engine.account.set_disabled(engine.old, is_disabled)
        engine.run(full=True)
        engine.run()  # without a key listing
        assert len(engine.lines(reason="disabled_by_hand", level="error")) == 1
        assert len(engine.lines(resolved="disabled_by_hand")) == (0 if is_disabled else 1)


def test_any_logged_error_adds_its_fields_unless_they_are_given(engine):
    error = TransientError("vault", "read", "no response")
    log = logging.getLogger("rotator.test")
    log.warning("%s: %s", "argument", error)
    log.warning("traceback", exc_info=error)
    log.warning("%s", error, extra={"reason": "explicit"})
    reasons = [line["reason"] for line in engine.lines(service="vault")]
    assert reasons == ["unavailable", "unavailable", "explicit"]


@pytest.mark.parametrize("is_restarted", [False, True])
def test_only_a_claim_that_predates_the_process_is_logged_and_only_once(engine, is_restarted):
    replica = engine.start_process()
    engine.clock.advance(MINUTE)
    engine.fail("create", Kind.DIE_AFTER)
    engine.rotate()
    engine.clock.advance(timedelta(seconds=5))
    if is_restarted:
        replica.boot()
    for _ in range(3):
        assert replica.run().plan.reason == "claimed"
    assert [line["level"] for line in engine.lines("every change waits")] == ["info"] * is_restarted


def test_a_key_that_fails_its_first_test_is_logged_once_with_the_deadline(engine):
    assert engine.lines("first test") == []
    engine.fail("whoami", Kind.ERROR)
    deadline = engine.clock.now() + engine.context.settings.claim_timeout / 2
    engine.rotate()
    (line,) = engine.lines("failed its first test", level="info")
    assert_until(line, deadline)
    assert "reason" not in line


def test_a_stopping_process_announces_no_retry_of_a_keys_test(engine):
    engine.fail("whoami", Kind.ERROR)
    engine.process.context = replace(
        engine.context, is_stopping=lambda: len(engine.account.keys) > 1
    )
    engine.rotate()
    assert engine.lines(level="error", reason="outage")
    assert engine.lines("first test") == []


@pytest.mark.parametrize(("limit", "text"), [(20.0, "$20/day"), (None, "none")])
def test_a_changed_limit_is_logged_with_its_amount(engine, limit, text):
    intent = KeyLimitSet(
        op="a1/limit",
        phase=Phase.INTENT,
        key_hash=engine.old,
        limit=limit,
        limit_reset="daily",
        include_byok_in_limit=False,
    )
    run_audited(engine.context, intent, lambda: None)
    assert engine.lines(f"account: changed the limit of key {engine.old[:12]} to {text}")


def test_the_log_explains_the_recovery_from_a_crash(engine):
    engine.fail("create", Kind.DIE_AFTER)
    with pytest.raises(ProcessDeath):
        reconcile(engine.context, engine.targets[0], request=OperatorRequest())
    engine.fail(None, None)
    successor = engine.start_process()
    successor.run()
    assert engine.lines("has recorded no outcome") == []
    for _ in range(2):
        report = successor.run(request=OperatorRequest())
    (wait,) = engine.lines("has recorded no outcome", level="info")
    assert report.status.findings[0].sentence in wait["event"]
    successor.run_for(2 * HOUR)
    (disabled,) = engine.lines("disabled key")
    (deleted,) = engine.lines("deleted old key")
    assert "(an orphan) because it was never served" in disabled["event"]
    assert deleted["event"].endswith("(an orphan)")


@pytest.mark.parametrize(
    ("fault", "expires_in", "is_advised"),
    [
        (None, None, True),
        (Kind.FORBIDDEN, None, True),
        (Kind.FORBIDDEN, timedelta(days=60), False),
        (Kind.ERROR, None, False),
        (Kind.LIMITED, None, False),
        (Kind.NO_EFFECT_LOST, None, False),
    ],
)
def test_only_the_rejection_of_a_key_without_an_expiry_suggests_a_maximum_lifetime(
    fault, expires_in, is_advised
):
    engine = LoggedEngine((target(policy=POLICY, key=KeySettings(expires_in=expires_in)),))
    if fault is None:
        engine.exempt_keys.add(engine.old)
        engine.account.max_lifetime = timedelta(days=90)
    engine.fail("whoami", fault)
    engine.rotate()
    (line,) = engine.lines(level="error", reason="outage")
    assert ("`key.expires_in`" in line["event"]) is is_advised


def test_a_failed_lookup_of_a_written_back_key_is_logged_and_fails_nothing(caplog):
    harness = DeliveryHarness()
    harness.run(full=True)
    harness.run(request=OperatorRequest())
    harness.run()
    deploy_imported_key(harness)
    harness.faults.choose = lambda _, name, __: Kind.ERROR if name == "get" else None
    assert harness.run().failure is None
    assert "failed to look up key" in caplog.text


@pytest.mark.parametrize(
    ("days", "problems"), [(1, ["not_switched"]), (8, ["not_switched", "blocked"])]
)
def test_a_lost_old_key_is_one_error_that_ends_only_when_the_new_key_spends(engine, days, problems):
    engine.rotate()
    engine.clock.advance(timedelta(days=days))
    engine.account.use(engine.old)
    engine.run(full=True)
    warnings = engine.lines(level="warning")
    assert [line["reason"] for line in warnings] == problems[-1:]

    engine.account.change(engine.old, disabled=True)
    for hours in (0, 1, 2, 90):
        engine.clock.advance(hours * HOUR)
        engine.run(full=True)
        engine.run()  # without lookups
    (error,) = engine.lines(level="error")
    assert (error["reason"], error["key_hash"]) == ("not_switched", engine.old)
    assert engine.lines(level="warning") == warnings
    assert not engine.lines("has ended")

    engine.account.use(engine.served_hash())
    engine.run(full=True)
    engine.run(full=True)
    assert [line["resolved"] for line in engine.lines("has ended")] == problems
