"""Operator commands in the engine: what each does, how long it waits, and what it returns."""

import itertools
from copy import replace
from datetime import timedelta

import pytest

from rotator.cli.common.outcome_output import format_replacement
from rotator.core.keys.model import NewKeySpec
from rotator.core.ledger.edits import RecordKeyDisabled
from rotator.core.model.outcome import Outcome, ResultCode
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason
from rotator.core.target import SecretRef
from rotator.engine.operations.adopt import adopt_key
from rotator.engine.operations.hold import place_hold, release_hold
from rotator.engine.operations.ledger_edits import edit_ledger
from rotator.engine.operations.operation import Operation, UnknownKeyError, resolve_key_prefix
from rotator.engine.operations.outcome import describe_blocker
from rotator.engine.operations.retire import retire_keys
from rotator.engine.operations.rollback import roll_back_key
from rotator.engine.operations.rotate import rotate_key
from rotator.engine.reconcile import ReconcileReport
from tests.support.clock import SkewedClock
from tests.support.engine.harness import CLAIM_TIMEOUT, PATH, EngineHarness, operation, target
from tests.support.engine.invariants import FIELD
from tests.support.fakes.faults import Kind, nth

HOUR = timedelta(hours=1)


def serving_harness(*, rotated: bool = False) -> EngineHarness:
    """Return a harness whose target has served a key for an hour: its second if `rotated`."""
    harness = EngineHarness()
    harness.run()
    harness.clock.advance(HOUR)
    if rotated:
        rotate(harness)
        harness.clock.advance(timedelta(minutes=1))
    return harness


def harness_with_pasted_key() -> EngineHarness:
    """Return a harness with a console key that was pasted before rotator managed the target."""
    harness = EngineHarness()
    minted = harness.account.make(NewKeySpec("made by hand"))
    harness.vault.put(PATH, {"OTHER": "stays", FIELD: minted.secret.reveal()})
    return harness


def harness_with_moved_target() -> EngineHarness:
    """Return a harness whose target has moved to a new path, and left a key at the old one."""
    harness = serving_harness()
    harness.targets = (replace(harness.targets[0], secret=SecretRef("secret/new", FIELD)),)
    harness.vault.put("secret/new", {"OTHER": "stays"})
    harness.has_served.clear()  # at the new path, nothing was served yet
    harness.process.boot()
    harness.run()
    harness.clock.advance(timedelta(minutes=5))
    return harness


def harness_after_crash() -> EngineHarness:
    """Return a harness whose process crashed during a rotation, just after the create."""
    harness = serving_harness()
    harness.faults.choose = nth("openrouter.create", 1, Kind.DIE_AFTER)
    harness.run(request=OperatorRequest())
    harness.faults.choose = lambda *_: None
    harness.clock.advance(timedelta(seconds=5))
    return harness


def make_operation(harness: EngineHarness, limit: float = 600.0) -> Operation:
    """Return an operation on the first target."""
    return operation(harness.context, harness.targets[0], limit)


def rotate(harness: EngineHarness, *, named: bool = True, compromised: bool = False) -> Outcome:
    """Run the rotate operation."""
    return rotate_key(
        make_operation(harness), OperatorRequest(names_target=named, compromised=compromised)
    )


def reject_call(harness: EngineHarness, call: str) -> None:
    """Reject every further call with the given name."""
    harness.faults.choose = lambda _service, name, _acts: Kind.REFUSED if name == call else None


def start_vault_outage(harness: EngineHarness, span: timedelta = timedelta(days=1)) -> None:
    """Make all Vault calls fail for the given duration."""
    again = harness.clock.now() + span
    harness.faults.choose = lambda service, *_: (
        Kind.ERROR if service == "vault" and harness.clock.now() < again else None
    )


# rotate


def test_a_rotation_ends_with_the_new_key_read_back() -> None:
    harness = serving_harness()
    old = harness.served_hash()
    outcome = rotate(harness)
    new = harness.served_hash()
    assert new != old
    assert (outcome.verdict, outcome.old, outcome.new) == (ResultCode.ROTATED, old, new)
    assert outcome.version == len(harness.vault.paths[PATH])
    assert harness.account.accepts(old or ""), "its grace is not over"


def test_a_rotation_names_the_old_key_even_if_the_same_command_has_adopted_it():
    harness = harness_with_pasted_key()
    pasted = harness.served_hash()
    assert rotate(harness).old == pasted


@pytest.mark.parametrize(
    ("named", "verdict"),
    [(False, ResultCode.HELD), (True, ResultCode.ROTATED)],
    ids=["all", "named"],
)
def test_a_target_on_hold_is_left_alone_by_a_rotation_of_all(
    named: bool, verdict: ResultCode
) -> None:
    harness = serving_harness()
    place_hold(make_operation(harness), "audit week")
    assert rotate(harness, named=named).verdict is verdict


@pytest.mark.parametrize("named", [False, True], ids=["all", "named"])
def test_a_foreign_value_needs_attention_whether_its_target_was_named_or_not(named: bool) -> None:
    harness = serving_harness()
    harness.vault.put(PATH, {"OTHER": "stays", FIELD: "what nobody knows"})
    harness.exempt_keys.add(harness.served_hash() or "")
    outcome = rotate(harness, named=named)
    assert (outcome.verdict, outcome.reason) == (ResultCode.ATTENTION, Reason.FOREIGN_VALUE)


def test_a_rejected_create_ends_the_command_immediately() -> None:
    harness = serving_harness()
    reject_call(harness, "create")
    started = harness.clock.now()
    outcome = rotate(harness)
    assert (outcome.verdict, outcome.reason) == (ResultCode.FAILED, Reason.MINT_REFUSED)
    assert (outcome.old, outcome.new) == (harness.served_hash(), None)
    assert outcome.detail.endswith("openrouter: create: refused")
    assert harness.clock.now() - started < timedelta(minutes=1)


def test_a_command_waits_out_a_short_vault_outage_and_reports_the_wait_once() -> None:
    harness = serving_harness()
    start_vault_outage(harness, timedelta(seconds=30))
    messages: list[str] = []
    waiting = Operation.start(
        harness.context,
        harness.targets[0],
        operator="me@here",
        timeout=600.0,
        on_progress=messages.append,
    )
    assert rotate_key(waiting, OperatorRequest()).verdict is ResultCode.ROTATED
    assert len(harness.faults.hit) > 1
    (line,) = messages
    assert line.startswith("app: waiting: ")


def test_a_command_that_times_out_says_what_it_waited_for() -> None:
    harness = serving_harness()
    start_vault_outage(harness)
    started, old = harness.clock.now(), harness.served_hash()
    outcome = rotate_key(make_operation(harness, 20.0), OperatorRequest())
    assert (outcome.verdict, outcome.reason) == (ResultCode.FAILED, Reason.UNAVAILABLE)
    assert outcome.detail.startswith("not done within 20 s: ")
    assert harness.clock.now() - started <= timedelta(seconds=20)
    assert harness.served_hash() == old


def test_a_command_that_is_asked_to_stop_ends_after_the_current_reconcile() -> None:
    harness = serving_harness()
    start_vault_outage(harness)
    harness.process.context = replace(harness.context, is_stopping=lambda: True)
    outcome = rotate(harness)
    assert outcome.verdict is ResultCode.FAILED
    assert outcome.detail.startswith("asked to stop: ")


def test_a_clock_that_is_set_back_before_the_claim_causes_only_one_rotation() -> None:
    harness = serving_harness()
    clock = SkewedClock(harness.clock, skew=timedelta(minutes=4))
    harness.process.context = replace(harness.context, clock=clock)

    def set_right() -> None:
        clock.skew = timedelta()

    harness.faults.after_each = set_right
    minted_before = harness.account.minted
    outcome = rotate(harness)
    assert (outcome.verdict, outcome.new) == (ResultCode.ROTATED, harness.served_hash())
    assert harness.account.minted == minted_before + 1


def test_a_rotation_waits_for_the_claim_of_another_process() -> None:
    harness = harness_after_crash()
    old, started = harness.served_hash(), harness.clock.now()
    outcome = rotate(harness)
    assert outcome.verdict is ResultCode.ROTATED
    assert harness.clock.now() - started > timedelta(minutes=4), (
        "as long as the claim of the dead stood"
    )
    assert outcome.new == harness.served_hash() != old


def test_a_command_that_gives_up_says_what_was_served_before() -> None:
    harness = harness_after_crash()
    outcome = rotate_key(make_operation(harness, 20.0), OperatorRequest())
    assert (outcome.verdict, outcome.old) == (ResultCode.FAILED, harness.served_hash())


def test_a_rate_limited_command_reports_the_end_of_the_pause_once() -> None:
    harness = serving_harness()
    counter = itertools.count()

    def limited(_service: str, name: str, _acts: bool) -> Kind | None:
        return Kind.LIMITED if name == "create" and not next(counter) else None

    harness.faults.choose = limited
    harness.context.rate_limiter.throttle(60.0)
    messages: list[str] = []
    waiting = Operation.start(
        harness.context,
        harness.targets[0],
        operator="me@here",
        timeout=600.0,
        on_progress=messages.append,
    )
    ends = harness.clock.now() + timedelta(minutes=1)
    assert rotate_key(waiting, OperatorRequest()).verdict is ResultCode.ROTATED
    assert [f"{ends:%H:%M:%S} UTC" in message for message in messages] == [True, False]
    assert all("OpenRouter is rate limiting requests (HTTP 429)" in message for message in messages)


def test_a_rotation_that_cannot_be_read_back_is_reported_as_failed() -> None:
    harness = serving_harness()
    published: list[bool] = []

    def choose(service: str, name: str, is_write: bool) -> Kind | None:
        published.extend([is_write] * ((service, name) == ("vault", "write")))
        return Kind.ERROR if published and (service, name) == ("vault", "read") else None

    harness.faults.choose = choose
    outcome = rotate(harness)
    assert (outcome.verdict, outcome.reason) == (ResultCode.FAILED, Reason.UNAVAILABLE)
    assert outcome.new == harness.served_hash()
    assert outcome.detail.startswith("done, but the secret could not be read back: ")
    assert "version" not in format_replacement(outcome)


# rotate --compromised


@pytest.mark.parametrize("noticed", [True, False], ids=["noticed", "unnoticed"])
def test_an_emergency_disables_an_old_key_that_was_enabled_manually_in_quarantine(
    noticed: bool,
) -> None:
    harness = serving_harness()
    old = harness.served_hash()
    assert old is not None
    harness.run_for(timedelta(hours=12))
    while not harness.account.keys[old].disabled:
        harness.run_for(timedelta(minutes=10))
    harness.account.change(old, disabled=False)
    harness.exempt_keys.add(old)
    if noticed:
        harness.run_for(timedelta(hours=4))
        ledger = harness.ledger()
        entry = ledger.find_retiring_key(old) if ledger is not None else None
        assert entry is not None
        assert entry.enabled_by_hand
    harness.exempt_keys.add(harness.served_hash() or "")  # it is removed without a grace period
    assert rotate(harness, compromised=True).verdict is ResultCode.ROTATED
    assert not harness.account.accepts(old)


def harness_with_shared_leak(*, rotated: bool = False) -> tuple[EngineHarness, str]:
    """Return a harness whose two targets share a leaked key. The first may have rotated since."""
    harness = serving_harness()
    leaked, value = harness.served_hash(), (harness.vault.current(PATH) or {})[FIELD]
    assert leaked is not None
    harness.exempt_keys.add(leaked)
    if rotated:
        rotate(harness)
        harness.exempt_keys.add(harness.served_hash() or "")
    harness.targets = (*harness.targets, target("search", path="secret/search"))
    harness.vault.put("secret/search", {FIELD: value})
    harness.run(full=True)
    return harness, leaked


@pytest.mark.parametrize("rotated", [False, True], ids=["served", "retiring"])
def test_a_leaked_key_is_replaced_in_every_target_that_serves_it(rotated: bool) -> None:
    harness, leaked = harness_with_shared_leak(rotated=rotated)
    outcome = rotate(harness, compromised=True)
    assert outcome.verdict is ResultCode.ROTATED, outcome
    assert leaked in outcome.keys
    assert [(related.name, related.verdict) for related in outcome.elsewhere] == [
        ("search", ResultCode.ROTATED)
    ]
    assert not harness.account.accepts(leaked)
    assert harness.account.accepts(harness.served_hash("secret/search") or "")
    assert harness.account.accepts(harness.served_hash() or "")


def test_only_the_leaked_key_skips_its_grace_period_in_the_other_targets() -> None:
    harness = serving_harness()
    leaked, value = harness.served_hash() or "", (harness.vault.current(PATH) or {})[FIELD]
    harness.exempt_keys.add(leaked)
    harness.targets = (*harness.targets, target("search", path="secret/search"))
    harness.vault.put("secret/search", {})
    harness.run(full=True)
    own = harness.served_hash("secret/search") or ""
    harness.vault.put("secret/search", {FIELD: value})  # an operator pastes the leaked key
    harness.run(full=True)
    assert rotate(harness, compromised=True).verdict is ResultCode.ROTATED
    assert not harness.account.accepts(leaked)
    assert harness.account.accepts(own), "consumers may use it until its grace is over"
    harness.run_for(timedelta(minutes=30))
    assert harness.account.accepts(own)


def test_an_emergency_does_not_ask_the_operator_to_replace_a_key_that_it_replaces_itself() -> None:
    harness, _ = harness_with_shared_leak()
    messages: list[str] = []
    command = Operation.start(
        harness.context,
        harness.targets[0],
        operator="me@here",
        timeout=600.0,
        on_progress=messages.append,
    )
    assert rotate_key(command, OperatorRequest(compromised=True)).verdict is ResultCode.ROTATED
    assert messages == []


def test_the_outcome_names_a_target_in_which_the_leaked_key_could_not_be_replaced() -> None:
    harness, leaked = harness_with_shared_leak()
    minted = itertools.count(1)
    harness.faults.choose = lambda _service, name, _acts: (
        Kind.REFUSED if name == "create" and next(minted) > 1 else None
    )
    outcome = rotate(harness, compromised=True)
    assert outcome.verdict is ResultCode.FAILED
    assert f"{leaked[:12]} still works, because search uses it" in outcome.detail
    assert outcome.new == harness.served_hash() != leaked


@pytest.mark.parametrize("kind", [Kind.REFUSED, Kind.ERROR], ids=["refused", "not in time"])
def test_a_leaked_key_that_cannot_be_disabled_is_reported_as_still_working(kind: Kind) -> None:
    harness = serving_harness()
    old = harness.served_hash() or ""
    harness.faults.choose = lambda _service, name, _acts: kind if name == "disable" else None
    outcome = rotate_key(make_operation(harness, 60.0), OperatorRequest(compromised=True))
    assert outcome.verdict is ResultCode.FAILED
    assert (outcome.old, outcome.new) == (old, harness.served_hash())
    assert outcome.detail.startswith(f"{old[:12]} still works (`rotator retire app` tries again): ")


def test_compromised_keys_are_replaced_though_one_was_left_behind_at_an_old_path() -> None:
    harness = harness_with_moved_target()
    old = harness.served_hash("secret/new")
    harness.exempt_keys.add(old or "")
    outcome = rotate(harness, compromised=True)
    new = harness.served_hash("secret/new")
    assert (outcome.verdict, outcome.old, outcome.new) == (ResultCode.ROTATED, old, new)
    assert outcome.keys == (old,)
    assert new != old
    assert not harness.account.accepts(old or "")
    assert harness.account.accepts(harness.served_hash(PATH) or "")


def test_a_leaked_key_still_served_at_an_old_path_is_reported_as_still_working() -> None:
    harness = serving_harness()
    leaked = harness.served_hash() or ""
    harness.targets = (replace(harness.targets[0], secret=SecretRef("secret/new", FIELD)),)
    harness.vault.put("secret/new", {"OTHER": "stays"})
    harness.has_served.clear()
    outcome = rotate(harness, compromised=True)
    new = harness.served_hash("secret/new")
    assert (outcome.verdict, outcome.old, outcome.new) == (ResultCode.FAILED, leaked, new)
    assert outcome.detail.startswith(f"{leaked[:12]} still works, because secret/app#")
    harness.exempt_keys.add(leaked)
    harness.vault.delete(PATH)
    assert retire_keys(make_operation(harness), leaked[:12]).verdict is ResultCode.DONE
    assert not harness.account.accepts(leaked)


def test_retire_finishes_a_key_that_was_left_behind_after_it_was_disabled() -> None:
    harness = harness_with_moved_target()
    old = harness.served_hash() or ""
    harness.exempt_keys.add(old)
    harness.account.keys[old] = replace(harness.account.keys[old], disabled=True)
    edit_ledger(harness.context, harness.targets[0], RecordKeyDisabled(old, harness.clock.now()))
    harness.vault.delete(PATH)
    assert retire_keys(make_operation(harness), old[:12]).verdict is ResultCode.DONE
    harness.clock.advance(harness.targets[0].policy.quarantine + HOUR)
    harness.run(full=True)
    assert old not in harness.account.keys


def test_a_key_left_behind_in_a_deleted_secret_does_not_block_an_emergency() -> None:
    harness = serving_harness(rotated=True)  # the first key is in grace at the old path
    harness.targets = (replace(harness.targets[0], secret=SecretRef("secret/new", FIELD)),)
    harness.vault.put("secret/new", {"OTHER": "stays"})
    harness.has_served.clear()
    harness.run(full=True)
    harness.exempt_keys.update(harness.account.keys)
    harness.vault.delete(PATH)
    leaked = harness.served_hash("secret/new") or ""
    assert rotate(harness, compromised=True).verdict is ResultCode.ROTATED
    assert not harness.account.accepts(leaked)


@pytest.mark.slow
def test_retire_ends_an_emergency_although_a_group_cannot_be_read() -> None:
    harness = serving_harness()
    leaked = harness.served_hash() or ""
    harness.exempt_keys.add(leaked)
    harness.context.fleet.configure(harness.targets, complete=False)
    harness.faults.choose = lambda _, name, __: Kind.ERROR if name == "disable" else None
    assert (
        rotate_key(make_operation(harness, 60.0), OperatorRequest(compromised=True)).verdict
        is ResultCode.FAILED
    )
    harness.faults.choose = lambda *_: None
    assert retire_keys(make_operation(harness), None).verdict is ResultCode.DONE
    assert not harness.account.accepts(leaked)


def test_the_advice_for_a_leak_under_a_foreign_value_keeps_the_compromised_flag() -> None:
    harness = serving_harness()
    harness.exempt_keys.add(harness.served_hash() or "")
    harness.vault.put(PATH, {"OTHER": "stays", FIELD: "REVOKED"})
    harness.exempt_keys.add(harness.served_hash() or "")
    outcome = rotate(harness, compromised=True)
    assert "`rotator rotate app --compromised --overwrite-foreign`" in outcome.detail


def test_an_emergency_waits_for_a_deferred_disable_even_if_a_key_was_left_behind() -> None:
    harness = harness_with_moved_target()
    old = harness.served_hash("secret/new")
    harness.exempt_keys.add(old or "")
    minted = harness.account.minted
    paused: list[str] = []

    def pause_once() -> None:
        if harness.account.minted > minted and not paused:
            paused.append("after the new key was made")
            harness.context.rate_limiter.throttle(120.0)

    harness.faults.after_each = pause_once
    assert rotate(harness, compromised=True).verdict is ResultCode.ROTATED
    assert paused
    assert not harness.account.accepts(old or "")


# rollback


def test_a_rollback_serves_the_previous_key() -> None:
    harness = serving_harness()
    first = harness.served_hash()
    rotate(harness)
    second = harness.served_hash()
    outcome = roll_back_key(make_operation(harness), None)
    assert (outcome.verdict, outcome.old, outcome.new) == (ResultCode.ROLLED_BACK, second, first)
    assert harness.served_hash() == first


def test_a_rollback_accepts_a_hash_prefix() -> None:
    harness = serving_harness()
    first = harness.served_hash()
    assert first is not None
    rotate(harness)
    assert roll_back_key(make_operation(harness), first[:8]).new == first
    again = roll_back_key(make_operation(harness), first[:8])
    assert (again.verdict, again.old, again.new) == (ResultCode.UNCHANGED, first, first)
    with pytest.raises(UnknownKeyError, match="no key whose hash begins with 'xyz'"):
        roll_back_key(make_operation(harness), "xyz")


def test_a_rollback_fails_without_an_older_key() -> None:
    outcome = roll_back_key(make_operation(serving_harness()), None)
    assert (outcome.verdict, outcome.reason) == (ResultCode.FAILED, Reason.NO_OLDER_KEY)


def test_a_rollback_needs_attention_if_the_served_key_changed_in_the_meantime() -> None:
    harness = serving_harness(rotated=True)
    value = harness.vault.paths[PATH][1].data
    assert value is not None
    harness.vault.put(PATH, value)  # an operator restores it first, which no process has recorded
    outcome = roll_back_key(make_operation(harness), None)
    assert (outcome.verdict, outcome.reason) == (ResultCode.ATTENTION, Reason.VALUE_MOVED)


def test_a_rollback_to_a_key_that_does_not_work_fails() -> None:
    harness = serving_harness()
    first = harness.served_hash()
    assert first is not None
    rotate(harness)
    harness.account.rejected_keys.add(first)
    outcome = roll_back_key(make_operation(harness), None)
    assert (outcome.verdict, outcome.reason) == (ResultCode.FAILED, Reason.OLD_KEY_REFUSED)
    assert harness.served_hash() != first


def test_a_rollback_fails_if_the_secret_was_deleted() -> None:
    harness = serving_harness(rotated=True)
    # An operator deletes both.
    harness.checker.has_served, harness.checker.other_field_value = set(), None
    harness.vault.delete(PATH)
    outcome = roll_back_key(make_operation(harness), None)
    assert (outcome.verdict, outcome.reason) == (ResultCode.FAILED, Reason.NO_LIVE_VERSION)
    assert harness.served_hash() is None


def test_an_earlier_failure_does_not_fail_a_rollback() -> None:
    harness = serving_harness(rotated=True)
    reject_call(harness, "create")
    assert rotate(harness).reason is Reason.MINT_REFUSED
    harness.faults.choose = lambda *_: None
    assert roll_back_key(make_operation(harness), None).verdict is ResultCode.ROLLED_BACK


# adopt


def test_adopting_a_managed_key_changes_nothing() -> None:
    harness = serving_harness()
    outcome = adopt_key(make_operation(harness))
    assert (outcome.verdict, outcome.new) == (ResultCode.UNCHANGED, harness.served_hash())
    assert outcome.old == outcome.new


def test_a_manually_created_key_is_adopted() -> None:
    harness = harness_with_pasted_key()
    outcome = adopt_key(make_operation(harness))
    assert (outcome.verdict, outcome.new) == (ResultCode.ADOPTED, harness.served_hash())


def test_an_adoption_fails_if_no_key_is_served() -> None:
    outcome = adopt_key(make_operation(EngineHarness()))
    assert (outcome.verdict, outcome.reason) == (ResultCode.FAILED, Reason.NOTHING_TO_ADOPT)


def test_an_earlier_failure_does_not_fail_an_adoption() -> None:
    harness = serving_harness()
    reject_call(harness, "create")
    assert rotate(harness).reason is Reason.MINT_REFUSED
    harness.faults.choose = lambda *_: None
    ledger = harness.ledger()
    assert ledger is not None
    assert ledger.failure is not None
    assert adopt_key(make_operation(harness)).verdict is ResultCode.UNCHANGED


def test_an_adoption_waits_for_the_claim_of_another_process() -> None:
    harness = harness_after_crash()
    started = harness.clock.now()
    assert adopt_key(make_operation(harness)).verdict is ResultCode.UNCHANGED
    assert harness.clock.now() - started > timedelta(minutes=4)


@pytest.mark.parametrize(
    ("service", "kind", "reason"),
    [
        ("vault", Kind.UNAUTHORISED, Reason.UNAUTHORISED),
        ("audit", Kind.ERROR, Reason.AUDIT_UNAVAILABLE),
    ],
)
def test_an_adoption_fails_on_a_non_retryable_error(
    service: str, kind: Kind, reason: Reason
) -> None:
    harness = serving_harness()
    harness.vault.put(PATH, {"OTHER": "stays", FIELD: "what nobody knows"})
    harness.exempt_keys.add(harness.served_hash() or "")
    requested: list[str] = []

    def choose(called_service: str, _name: str, _acts: bool) -> Kind | None:
        requested.append(called_service)
        # The requester is recorded.
        return kind if called_service == service and len(requested) > 1 else None

    harness.faults.choose = choose
    outcome = adopt_key(make_operation(harness))
    assert (outcome.verdict, outcome.reason) == (ResultCode.FAILED, reason)


@pytest.mark.parametrize("what", ["rotate", "roll back", "adopt"])
def test_a_command_waits_until_vault_is_available_again(what: str) -> None:
    harness = serving_harness(rotated=True)
    waiting = make_operation(harness)
    start_vault_outage(harness, timedelta(seconds=20))
    outcome = {
        "rotate": lambda: rotate_key(waiting, OperatorRequest()),
        "roll back": lambda: roll_back_key(waiting, None),
        "adopt": lambda: adopt_key(waiting),
    }[what]()
    assert outcome.verdict in (ResultCode.ROTATED, ResultCode.ROLLED_BACK, ResultCode.UNCHANGED)
    assert outcome.new == harness.served_hash()


# hold, release, retire


def test_a_hold_returns_once_no_change_is_in_progress() -> None:
    harness = harness_after_crash()
    started = harness.clock.now()
    assert place_hold(make_operation(harness), "audit week").verdict is ResultCode.DONE
    assert harness.clock.now() - started >= CLAIM_TIMEOUT - timedelta(seconds=10)
    ledger = harness.ledger()
    assert ledger is not None
    assert ledger.hold is not None
    assert (ledger.hold.why, ledger.hold.by) == ("audit week", "me@here")


def test_a_hold_can_end_by_itself() -> None:
    harness = serving_harness()
    first, ends = harness.served_hash(), harness.clock.now() + timedelta(hours=20)
    place_hold(make_operation(harness), "audit week", ends)
    harness.run_for(timedelta(hours=19))
    assert harness.served_hash() == first
    harness.run_for(timedelta(hours=2))
    assert harness.served_hash() != first


def test_a_hold_that_times_out_waiting_for_a_claim_says_that_it_is_in_place() -> None:
    harness = harness_after_crash()
    outcome = place_hold(make_operation(harness, 20.0), "audit week")
    assert (outcome.verdict, outcome.reason) == (ResultCode.FAILED, Reason.CLAIMED)
    assert outcome.detail.startswith(
        "the hold is in place, but process-1 is still finishing a rotate"
    )


def test_a_release_ends_the_hold_and_reconciles_the_target() -> None:
    harness = serving_harness()
    first = harness.served_hash()
    place_hold(make_operation(harness), "audit week")
    harness.clock.advance(timedelta(hours=13))
    harness.run()
    assert harness.served_hash() == first
    assert release_hold(make_operation(harness)).verdict is ResultCode.DONE
    assert harness.served_hash() != first


def test_a_retired_key_is_disabled_once_the_command_returns_and_a_second_one_changes_nothing() -> (
    None
):
    harness = serving_harness()
    old = harness.served_hash() or ""
    rotate(harness)
    harness.exempt_keys.add(old)  # it is removed without a grace period
    outcome = retire_keys(make_operation(harness), old[:8])
    assert (outcome.verdict, outcome.keys) == (ResultCode.DONE, (old,))
    assert not harness.account.accepts(old)
    assert retire_keys(make_operation(harness), None).verdict is ResultCode.UNCHANGED


def test_retire_disables_a_manually_enabled_key_that_no_reconcile_has_noticed() -> None:
    harness = serving_harness()
    old = harness.served_hash() or ""
    harness.exempt_keys.add(old)
    rotate(harness)
    retire_keys(make_operation(harness), None)
    harness.account.change(old, disabled=False)
    outcome = retire_keys(make_operation(harness), None)
    assert (outcome.verdict, outcome.keys) == (ResultCode.DONE, (old,))
    assert not harness.account.accepts(old)


@pytest.mark.parametrize(
    ("kind", "reason"),
    [(Kind.REFUSED, Reason.REFUSED), (Kind.ERROR, Reason.UNAVAILABLE)],
    ids=["refused", "not in time"],
)
def test_a_key_that_cannot_be_retired_is_reported_as_still_working(
    kind: Kind, reason: Reason
) -> None:
    harness = serving_harness()
    old = harness.served_hash() or ""
    rotate(harness)
    harness.faults.choose = lambda _service, name, _acts: kind if name == "disable" else None
    outcome = retire_keys(make_operation(harness, 60.0), None)
    assert (outcome.verdict, outcome.reason) == (ResultCode.FAILED, reason)
    assert outcome.detail.startswith(f"{old[:12]} still works: ")
    assert harness.account.accepts(old)


# messages


def test_a_hash_prefix_must_match_exactly_one_key() -> None:
    harness = serving_harness(rotated=True)
    ledger, it = harness.ledger(), harness.targets[0]
    assert ledger is not None
    assert ledger.served is not None
    (old,) = ledger.retiring
    assert resolve_key_prefix(it, ledger, old.hash[:10].upper()) == old.hash
    with pytest.raises(UnknownKeyError, match="more than one key whose hash begins with ''"):
        resolve_key_prefix(it, ledger, "")
    with pytest.raises(UnknownKeyError, match="no old key"):
        resolve_key_prefix(it, ledger, ledger.served.hash, served=False)
    assert resolve_key_prefix(it, ledger, "", served=False) == old.hash
    with pytest.raises(UnknownKeyError, match="no key whose hash begins with"):
        resolve_key_prefix(it, replace(ledger, served=None), ledger.served.hash)


def test_a_report_without_a_plan_says_that_nothing_was_observed() -> None:
    harness = EngineHarness()
    assert (
        describe_blocker(
            ReconcileReport(
                target=harness.targets[0], finished_at=harness.clock.now(), plan=None, snapshot=None
            )
        )
        == "the target's state could not be read"
    )
