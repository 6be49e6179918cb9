"""Rollback to an older key: from each retirement stage, and under faults and races."""

from collections.abc import Callable
from datetime import timedelta

import pytest

from rotator.core.keys.model import IssuedKey, NewKeySpec, SpendCounters
from rotator.core.ledger.model import Ledger, RetiringKey, ServedKey
from rotator.core.model.outcome import ResultCode
from rotator.core.model.request import OperatorRequest, RollbackSelection
from rotator.core.reasons import Reason
from rotator.core.target import KeySettings
from rotator.engine.operations.hold import place_hold
from rotator.engine.operations.outcome import confirm_published
from rotator.engine.operations.retire import retire_keys
from rotator.engine.operations.rollback import roll_back_key
from rotator.engine.reconcile import ReconcileReport
from rotator.errors import CheckAndSetConflictError, OutcomeUnknownError
from rotator.events import KeyEnable, KeyVerify, Phase, SecretPublish
from rotator.ports import WrittenVersion
from rotator.secret import SecretFields
from tests.support.engine.faults import changes_a_key
from tests.support.engine.harness import CLAIM_TIMEOUT, PATH, EngineHarness, operation, target
from tests.support.engine.invariants import FIELD
from tests.support.fakes.faults import Kind, nth


def rotate_once(harness: EngineHarness) -> tuple[str, str]:
    """Rotate the target once, and return the hashes of the old and the new key."""
    harness.run()
    old = harness.served_hash()
    harness.clock.advance(timedelta(hours=12))
    harness.run()
    new = harness.served_hash()
    assert old is not None
    assert new not in (None, old)
    return old, new or ""


def quarantined(harness: EngineHarness) -> tuple[str, str]:
    """Like `rotate_once`, but continue until the old key is disabled."""
    old, new = rotate_once(harness)
    while not harness.account.keys[old].disabled:
        harness.run_for(timedelta(minutes=10))
    return old, new


def roll_back(harness: EngineHarness, key: str) -> ReconcileReport:
    """Reconcile once with an operator's rollback request."""
    return harness.run(request=OperatorRequest(rollback=RollbackSelection(key)))


def current_ledger(harness: EngineHarness) -> Ledger:
    """Return the current ledger, which must exist."""
    ledger = harness.ledger()
    assert ledger is not None
    return ledger


def served_by(harness: EngineHarness) -> ServedKey:
    """Return the ledger's record of the served key."""
    served = current_ledger(harness).served
    assert served is not None
    return served


def entry_of(harness: EngineHarness, key: str) -> RetiringKey:
    """Return the ledger's record of a retiring key."""
    entry = current_ledger(harness).find_retiring_key(key)
    assert entry is not None
    return entry


def publishes(harness: EngineHarness) -> int:
    """Return the number of publish intents in the audit trail."""
    return sum(
        isinstance(event, SecretPublish) and event.phase is Phase.INTENT
        for _, event in harness.trail.lines
    )


def assert_rolled_back(harness: EngineHarness, old: str, new: str) -> None:
    """Assert that `old` is served on a restarted schedule, and `new` has a full grace period."""
    assert harness.served_hash() == old
    assert harness.account.accepts(old)
    assert served_by(harness).hash == old
    assert harness.clock.now() - served_by(harness).due_from < CLAIM_TIMEOUT
    newer = entry_of(harness, new)
    assert newer.why is Reason.PUT_ASIDE
    assert timedelta() <= newer.since - served_by(harness).published_at < timedelta(seconds=1)
    assert newer.disabled_at is None
    assert current_ledger(harness).claim is None


def test_a_rollback_in_grace_serves_the_old_key_again_and_the_newer_one_retires() -> None:
    harness = EngineHarness()
    old, new = rotate_once(harness)
    report = roll_back(harness, old)
    assert report.failure is None
    assert report.plan is not None
    assert report.plan.reason is Reason.ROLLED_BACK
    assert_rolled_back(harness, old, new)
    harness.run_for(timedelta(hours=9))
    assert harness.served_hash() == old
    assert new in harness.account.deleted
    harness.check_steady_state()


def test_a_rollback_while_the_old_key_drains_finds_it_enabled_and_enables_nothing() -> None:
    harness = EngineHarness(cache=timedelta(hours=3))
    old, new = rotate_once(harness)
    harness.run_for(timedelta(minutes=90))
    assert entry_of(harness, old).checked_at is not None, "it drains"
    roll_back(harness, old)
    assert_rolled_back(harness, old, new)
    assert not [event for _, event in harness.trail.lines if isinstance(event, KeyEnable)]


def test_a_rollback_to_a_blocked_key_serves_it() -> None:
    harness = EngineHarness(cache=timedelta(days=30))
    old, new = rotate_once(harness)
    harness.run_for(timedelta(hours=7))
    assert harness.account.accepts(old)
    roll_back(harness, old)
    assert_rolled_back(harness, old, new)


def test_a_rollback_in_quarantine_enables_verifies_and_then_publishes_the_old_key() -> None:
    harness = EngineHarness()
    old, new = quarantined(harness)
    events_before = len(harness.trail.lines)
    assert roll_back(harness, old).failure is None
    assert_rolled_back(harness, old, new)
    steps = [
        (type(event), event.key_hash, event.reason)
        for _, event in harness.trail.lines[events_before:]
        if event.phase is Phase.INTENT and isinstance(event, KeyEnable | KeyVerify | SecretPublish)
    ]
    assert steps == [(kind, old, "rolled_back") for kind in (KeyEnable, KeyVerify, SecretPublish)]
    assert not served_by(harness).disable_claimed, "a disable in the console would be undone"
    harness.run_for(timedelta(hours=9))
    harness.check_steady_state()


def test_repeating_a_rollback_changes_nothing() -> None:
    harness = EngineHarness()
    old, _ = rotate_once(harness)
    roll_back(harness, old)
    written = len(harness.trail.lines)
    report = roll_back(harness, old)
    assert report.plan is not None
    assert report.plan.reason is Reason.ROLLED_BACK
    assert len(harness.trail.lines) == written


def test_a_rollback_can_be_rolled_back() -> None:
    harness = EngineHarness()
    old, new = rotate_once(harness)
    roll_back(harness, old)
    harness.run_for(timedelta(minutes=10))
    roll_back(harness, new)
    assert_rolled_back(harness, new, old)
    harness.run_for(timedelta(hours=9))
    assert harness.served_hash() == new
    harness.check_steady_state()


def test_a_rollback_preserves_the_current_values_of_other_fields() -> None:
    harness = EngineHarness()
    old, _ = rotate_once(harness)
    harness.vault.put(
        PATH, {**(harness.vault.current(PATH) or {}), "THEIRS": "newer than the old value"}
    )
    roll_back(harness, old)
    assert (harness.vault.current(PATH) or {})["THEIRS"] == "newer than the old value"
    assert harness.served_hash() == old


def test_a_hold_does_not_stop_a_rollback_and_stays() -> None:
    harness = EngineHarness()
    old, new = rotate_once(harness)
    place_hold(operation(harness.context, harness.targets[0]), "incident")
    roll_back(harness, old)
    assert_rolled_back(harness, old, new)
    assert current_ledger(harness).hold is not None


def test_a_rollback_takes_precedence_over_a_rotation_that_is_due() -> None:
    harness = EngineHarness(cache=timedelta(days=30))
    old, new = rotate_once(harness)
    harness.clock.advance(timedelta(hours=13))
    roll_back(harness, old)
    assert_rolled_back(harness, old, new)


def test_rollbacks_are_never_counted_as_paste_backs() -> None:
    harness = EngineHarness()
    old, new = rotate_once(harness)
    for key in (old, new, old):
        roll_back(harness, key)
    assert current_ledger(harness).put_back is None
    value = (harness.vault.paths[PATH][2].data or {})[FIELD]
    harness.vault.put(PATH, {**(harness.vault.current(PATH) or {}), FIELD: value})
    harness.run()
    assert harness.served_hash() == new
    assert current_ledger(harness).put_back is not None
    assert current_ledger(harness).hold is None, "the first paste-back by hand"
    roll_back(harness, old)
    assert current_ledger(harness).put_back is not None, "nor does a rollback forget one"
    harness.vault.put(PATH, {**(harness.vault.current(PATH) or {}), FIELD: value})
    harness.run()
    hold = current_ledger(harness).hold
    assert hold is not None
    assert hold.reason is Reason.CONTESTED


def test_a_rollback_to_a_destroyed_value_is_rejected_before_any_change() -> None:
    harness = EngineHarness()
    old, new = quarantined(harness)
    for version in range(1, len(harness.vault.paths[PATH])):
        harness.vault.destroy(PATH, version)
    written = len(harness.trail.lines)
    report = roll_back(harness, old)
    assert report.plan is not None
    assert report.plan.reason is Reason.VALUE_GONE
    assert len(harness.trail.lines) == written
    assert harness.served_hash() == new
    assert harness.account.keys[old].disabled


def test_a_rollback_to_a_value_destroyed_after_it_was_read_is_rejected_before_any_change() -> None:
    harness = EngineHarness()
    old, _ = quarantined(harness)
    read, read_versions = harness.context.secrets.read, list[int | None]()

    def destroying(path: str, version: int | None = None) -> object:
        secret_version = read(path, version)
        if version == 2 and not read_versions:
            harness.vault.destroy(PATH, version)
        read_versions.append(version)
        return secret_version

    harness.context.secrets.read = destroying  # type: ignore[method-assign, assignment]
    written = len(harness.trail.lines)
    report = roll_back(harness, old)
    assert report.plan is not None
    assert report.plan.reason is Reason.VALUE_GONE
    assert len(harness.trail.lines) == written


def test_a_rollback_to_a_key_that_was_deleted_in_the_console_is_rejected() -> None:
    harness = EngineHarness()
    old, new = rotate_once(harness)
    harness.account.keys.pop(old)
    report = roll_back(harness, old)
    assert report.plan is not None
    assert report.plan.reason is Reason.OLD_KEY_GONE
    assert harness.served_hash() == new


def test_an_old_key_that_does_not_work_is_not_published_and_gets_a_full_grace() -> None:
    harness = EngineHarness()
    old, new = quarantined(harness)
    accepts = harness.account.accepts
    harness.account.accepts = lambda key_hash: key_hash != old and accepts(key_hash)  # type: ignore[method-assign]
    report = roll_back(harness, old)
    assert report.failure is not None
    assert report.failure.reason is Reason.OLD_KEY_REFUSED
    assert harness.served_hash() == new
    entry = entry_of(harness, old)
    assert entry.disabled_at is None
    assert harness.clock.now() - entry.since < CLAIM_TIMEOUT
    harness.account.accepts = accepts  # type: ignore[method-assign]
    harness.run_for(timedelta(hours=9))
    assert old in harness.account.deleted
    harness.check_steady_state()


def test_a_rollback_reports_an_outage_and_keeps_the_newer_key_if_no_key_verifies() -> None:
    harness = EngineHarness()
    old, new = rotate_once(harness)
    accepts = harness.account.accepts
    harness.context.issuer.whoami = lambda secret: None  # type: ignore[method-assign]
    report = roll_back(harness, old)
    assert report.failure is not None
    assert report.failure.reason is Reason.OUTAGE
    assert harness.served_hash() == new
    assert accepts(new)


Write = Callable[[str, SecretFields, int], WrittenVersion]


def write_before_publish(harness: EngineHarness, fields: dict[str, str]) -> None:
    """Make another client write these fields just before rotator's first publish."""
    write, triggered = harness.context.secrets.write, list[bool]()

    def meddling(path: str, ours: SecretFields, cas: int) -> WrittenVersion:
        if not triggered:
            triggered.append(True)
            harness.vault.put(PATH, {**(harness.vault.current(PATH) or {}), **fields})
            raise CheckAndSetConflictError("vault", "write", "did not match", status=400)
        return write(path, ours, cas)

    harness.context.secrets.write = meddling  # type: ignore[method-assign, assignment]


def test_a_concurrent_write_to_another_field_causes_one_retry() -> None:
    harness = EngineHarness()
    old, new = quarantined(harness)
    write_before_publish(harness, {"THEIRS": "new"})
    assert roll_back(harness, old).failure is None
    assert_rolled_back(harness, old, new)
    assert (harness.vault.current(PATH) or {})["THEIRS"] == "new"


def test_a_third_key_briefly_restored_during_a_rollback_gets_a_new_grace_period() -> None:
    harness = EngineHarness()
    third, old = rotate_once(harness)
    harness.clock.advance(timedelta(minutes=50))
    harness.run(request=OperatorRequest())
    values = [(version.data or {})[FIELD] for version in harness.vault.paths[PATH][1:]]
    write, triggered = harness.context.secrets.write, list[bool]()

    def meddling(path: str, ours: SecretFields, cas: int) -> WrittenVersion:
        if not triggered:
            triggered.append(True)
            for value in (values[0], values[-1]):
                harness.vault.put(PATH, {**(harness.vault.current(PATH) or {}), FIELD: value})
        return write(path, ours, cas)

    harness.context.secrets.write = meddling  # type: ignore[method-assign, assignment]
    started = harness.clock.now()
    assert roll_back(harness, old).failure is None
    harness.run()
    assert harness.served_hash() == old
    assert entry_of(harness, third).since >= started


def test_a_concurrent_write_to_our_field_is_kept_and_the_old_key_retires_again() -> None:
    harness = EngineHarness()
    old, _ = quarantined(harness)
    third = harness.account.make(NewKeySpec("made by hand"))
    write_before_publish(harness, {FIELD: third.secret.reveal()})
    report = roll_back(harness, old)
    assert report.failure is not None
    assert report.failure.reason is Reason.FIELD_CHANGED
    assert harness.served_hash() == third.key.hash
    entry = entry_of(harness, old)
    assert entry.disabled_at is None
    assert harness.clock.now() - entry.since < CLAIM_TIMEOUT
    harness.run_for(timedelta(hours=9))
    assert old in harness.account.deleted


def test_a_concurrent_write_of_the_old_value_completes_the_rollback() -> None:
    harness = EngineHarness()
    old, new = rotate_once(harness)
    value = (harness.vault.paths[PATH][1].data or {})[FIELD]
    write_before_publish(harness, {FIELD: value})
    assert roll_back(harness, old).failure is None
    assert_rolled_back(harness, old, new)
    assert current_ledger(harness).put_back is None


def test_the_old_key_retires_again_if_a_lost_response_is_followed_by_another_value() -> None:
    harness = EngineHarness()
    old, _ = quarantined(harness)
    third = harness.account.make(NewKeySpec("made by hand"))
    write = harness.context.secrets.write

    def lost(path: str, ours: SecretFields, cas: int) -> WrittenVersion:
        write(path, ours, cas)
        harness.vault.put(
            PATH, {**(harness.vault.current(PATH) or {}), FIELD: third.secret.reveal()}
        )
        raise OutcomeUnknownError("vault", "write", "no answer")

    harness.context.secrets.write = lost  # type: ignore[method-assign, assignment]
    report = roll_back(harness, old)
    assert report.failure is not None
    assert report.failure.reason is Reason.FIELD_CHANGED
    ledger = current_ledger(harness)
    assert (ledger.claim, ledger.failure) == (None, report.failure)
    entry = entry_of(harness, old)
    assert entry.disabled_at is None
    assert harness.clock.now() - entry.since < CLAIM_TIMEOUT


def test_a_version_that_was_recreated_with_another_value_is_not_published() -> None:
    harness = EngineHarness()
    old, new = quarantined(harness)
    read, read_versions = harness.context.secrets.read, list[int | None]()

    def remade(path: str, version: int | None = None) -> object:
        secret_version = read(path, version)
        if version == 2 and not read_versions:
            harness.vault.paths[PATH][1].data = {FIELD: "another"}
        read_versions.append(version)
        return secret_version

    harness.context.secrets.read = remade  # type: ignore[method-assign, assignment]
    report = roll_back(harness, old)
    assert report.plan is not None
    assert report.plan.reason is Reason.VALUE_GONE
    assert harness.served_hash() == new
    assert current_ledger(harness).claim is None


def test_a_rollback_records_the_old_keys_current_expiry_in_the_ledger() -> None:
    harness = EngineHarness()
    old, _ = rotate_once(harness)
    expires_at = harness.clock.now() + timedelta(days=90)
    harness.account.change(old, expires_at=expires_at)
    roll_back(harness, old)
    assert served_by(harness).expires_at == expires_at


def test_an_expiry_of_the_old_key_that_openrouter_leaves_out_now_is_not_forgotten() -> None:
    harness = EngineHarness((target(key=KeySettings(expires_in=timedelta(days=30))),))
    old, _ = rotate_once(harness)
    expires_at = harness.account.keys[old].expires_at
    harness.account.change(old, expires_at=None)
    roll_back(harness, old)
    assert expires_at is not None
    assert served_by(harness).expires_at == expires_at


def test_nothing_is_enabled_once_writing_the_intent_has_used_up_the_claim() -> None:
    names = calls(quarantined)
    harness = EngineHarness()
    old, new = quarantined(harness)
    calls_before = len(harness.faults.calls)
    intent = names.index("openrouter.enable")
    assert names[intent - 1] == "audit.append"
    harness.faults.plan = {calls_before + intent: Kind.SLOW_AFTER}
    report = roll_back(harness, old)
    assert report.failure is not None
    assert report.failure.reason is Reason.CLAIM_RUNNING_OUT
    assert "openrouter.enable" not in harness.faults.calls[calls_before:]
    assert harness.account.keys[old].disabled
    assert harness.served_hash() == new


def test_a_key_that_is_deleted_just_before_it_is_enabled_is_reported_as_gone() -> None:
    harness = EngineHarness()
    old, new = quarantined(harness)
    get = harness.context.issuer.get

    def deleting(key_hash: str) -> IssuedKey | None:
        key = get(key_hash)
        harness.account.keys.pop(old, None)
        return key

    harness.context.issuer.get = deleting  # type: ignore[method-assign]
    report = roll_back(harness, old)
    assert report.failure is not None
    assert report.failure.reason is Reason.OLD_KEY_GONE
    assert current_ledger(harness).claim is None
    assert harness.served_hash() == new


@pytest.mark.parametrize("kind", [Kind.REFUSED, Kind.ERROR, Kind.UNAUTHORISED])
def test_an_enable_that_definitely_failed_releases_the_claim(kind: Kind) -> None:
    harness = EngineHarness()
    old, _ = quarantined(harness)
    before = entry_of(harness, old)
    harness.faults.choose = nth("openrouter.enable", 1, kind)
    assert roll_back(harness, old).failure is not None
    assert current_ledger(harness).claim is None
    assert entry_of(harness, old) == before


def test_the_write_permit_is_acquired_before_the_claim() -> None:
    harness = EngineHarness()
    old, _ = quarantined(harness)
    claimed: list[bool] = []
    harness.context.rate_limiter.acquire = lambda *_, **__: claimed.append(  # type: ignore[method-assign]
        current_ledger(harness).claim is not None
    )
    roll_back(harness, old)
    assert claimed == [False]


def test_a_rollback_waits_for_the_claim_of_another_process() -> None:
    harness = EngineHarness()
    old, new = rotate_once(harness)
    harness.faults.choose = nth("vault.write", 1, Kind.DIE_BEFORE)
    roll_back(harness, old)
    harness.faults.choose = lambda *_: None
    assert current_ledger(harness).claim is not None
    report = roll_back(harness, old)
    assert report.plan is not None
    assert report.plan.reason is Reason.CLAIMED
    assert harness.served_hash() == new
    harness.clock.advance(CLAIM_TIMEOUT + timedelta(seconds=1))
    assert roll_back(harness, old).failure is None
    assert_rolled_back(harness, old, new)


def test_a_crash_after_the_publish_is_recovered_by_promoting_the_old_key() -> None:
    harness = EngineHarness()
    old, new = quarantined(harness)
    harness.faults.choose = nth("vault.write", 1, Kind.DIE_AFTER)
    roll_back(harness, old)
    harness.faults.choose = lambda *_: None
    assert harness.served_hash() == old
    harness.run_for(timedelta(minutes=7))
    assert served_by(harness).hash == old
    assert harness.clock.now() - served_by(harness).due_from < timedelta(minutes=7)
    assert entry_of(harness, new).why is Reason.PUT_ASIDE
    assert current_ledger(harness).put_back is None, "the rollback was our own"
    harness.run_for(timedelta(hours=9))
    assert harness.served_hash() == old
    harness.check_steady_state()


@pytest.mark.parametrize("last", ["openrouter.enable", "openrouter.whoami"])
def test_a_key_that_an_interrupted_rollback_enabled_is_graced_drained_and_deleted(
    last: str,
) -> None:
    harness = EngineHarness()
    old, new = quarantined(harness)
    harness.faults.choose = nth(last, 1, Kind.DIE_AFTER)
    roll_back(harness, old)
    harness.faults.choose = lambda *_: None
    assert harness.account.accepts(old)
    harness.run_for(timedelta(minutes=7))
    entry = entry_of(harness, old)
    assert (entry.disabled_at, entry.enabled_by_hand) == (None, False)
    assert harness.clock.now() - entry.since < timedelta(minutes=7)
    harness.run_for(timedelta(hours=9))
    assert harness.served_hash() == new
    assert old in harness.account.deleted
    harness.check_steady_state()


def test_an_enable_delayed_by_hours_is_recorded_and_an_operator_can_retire_the_key() -> None:
    """The process stalled between its last check and the call, until the key was disabled."""
    harness = EngineHarness()
    old, new = quarantined(harness)
    harness.start_rival_during_stalls()
    harness.faults.slow_by = timedelta(minutes=150)
    harness.faults.choose = nth("openrouter.enable", 1, Kind.SLOW)
    roll_back(harness, old)
    assert harness.account.accepts(old)
    harness.faults.choose = lambda *_: None
    harness.run_for(timedelta(hours=3))
    assert harness.served_hash() == new
    entry = entry_of(harness, old)
    assert entry.enabled_by_hand
    harness.exempt_keys.add(old)
    assert retire_keys(operation(harness.context, harness.targets[0]), old).keys == (old,)
    harness.run_for(timedelta(hours=3))
    harness.check_steady_state()


def calls(arrange: Callable[[EngineHarness], tuple[str, str]]) -> tuple[str, ...]:
    """Return the names of the port calls of a fault-free rollback."""
    harness = EngineHarness()
    old, _ = arrange(harness)
    calls_before = len(harness.faults.calls)
    roll_back(harness, old)
    return tuple(harness.faults.calls[calls_before:])


def test_a_fault_free_rollback_makes_every_kind_of_call() -> None:
    assert set(calls(quarantined)) >= {
        "audit.append",
        "openrouter.enable",
        "openrouter.get",
        "openrouter.whoami",
        "vault.metadata",
        "vault.read",
        "vault.read_ledger",
        "vault.write",
        "vault.write_ledger",
    }


@pytest.mark.slow
@pytest.mark.parametrize("arrange", [rotate_once, quarantined])
@pytest.mark.parametrize("again", [True, False], ids=["asked again", "given up"])
@pytest.mark.parametrize("kind", list(Kind))
def test_a_single_fault_at_any_call_of_a_rollback_violates_no_invariant(
    kind: Kind, again: bool, arrange: Callable[[EngineHarness], tuple[str, str]], sample
) -> None:
    """After the fault, the operator either repeats the request or never returns."""
    broken: list[str] = []
    for number, name in sample(enumerate(calls(arrange), start=1), one_in=24, always=changes_a_key):
        harness = EngineHarness()
        old, new = arrange(harness)
        harness.faults.plan = {len(harness.faults.calls) + number: kind}
        try:
            roll_back(harness, old)
            if again:
                harness.run_for(timedelta(minutes=20), request=rollback_request(harness, old))
                assert harness.served_hash() == old, "it is rolled back in the end"
            harness.run_for(timedelta(hours=6))
            assert harness.served_hash() in (old, new)
            harness.run_for(timedelta(hours=5))
            harness.converge()
        except AssertionError as error:
            broken.append(f"call {number} ({name}): {error}")
    assert not broken, "\n".join(broken)


@pytest.mark.slow
@pytest.mark.parametrize(
    "pause",
    [timedelta(minutes=2), timedelta(minutes=4), timedelta(minutes=10), timedelta(hours=5)],
    ids=str,
)
@pytest.mark.parametrize("kind", [Kind.SLOW, Kind.SLOW_AFTER])
def test_a_rollback_that_is_paused_at_any_call_while_another_process_lives_violates_no_invariant(
    kind: Kind, pause: timedelta, sample
) -> None:
    """The rollback resumes after the other process has fenced it and disabled the old key."""
    broken: list[str] = []
    for number, name in sample(
        enumerate(calls(quarantined), start=1), one_in=8, always=changes_a_key
    ):
        harness = EngineHarness()
        old, _ = quarantined(harness)
        harness.start_rival_during_stalls()
        harness.faults.slow_by = pause
        harness.faults.plan = {len(harness.faults.calls) + number: kind}
        try:
            roll_back(harness, old)
            harness.run_for(timedelta(hours=11))
            harness.converge()
        except AssertionError as error:
            broken.append(f"call {number} ({name}): {error}")
    assert not broken, "\n".join(broken)


def rollback_request(harness: EngineHarness, key: str) -> OperatorRequest:
    """Return a new request to roll back to `key`."""
    return OperatorRequest(rollback=RollbackSelection(key))


def spend(harness, key_hash, amount):
    remaining = harness.account.keys[key_hash].limit - amount
    harness.exempt_keys.add(key_hash)
    harness.account.change(
        key_hash, usage=amount, credits=SpendCounters(*[amount] * 4), limit_remaining=remaining
    )


@pytest.mark.parametrize(
    ("configured", "old_spent", "new_spent", "is_warned"),
    [
        (10.0, 4.0, 6.0, True),
        (10.0, 0.0, 10.0, True),
        (10.0, 4.0, 1.0, False),
        (None, 10.0, 1.0, True),
        (None, 4.0, 10.0, False),
    ],
)
@pytest.mark.parametrize("is_recorded", [True, False])
def test_a_rollback_warns_if_the_restored_key_has_spent_its_limit(
    configured, old_spent, new_spent, is_warned, is_recorded
):
    harness = EngineHarness((target(key=KeySettings(limit=10.0, limit_reset="monthly")),))
    old, new = rotate_once(harness)
    harness.targets = (target(key=KeySettings(limit=configured, limit_reset="monthly")),)
    spend(harness, old, old_spent)
    spend(harness, new, new_spent)
    if is_recorded:
        harness.run(full=True)
    harness.process.boot()
    outcome = roll_back_key(operation(harness.context, harness.targets[0]), None)
    assert outcome.new == old
    assert ("$10 limit reached" in outcome.detail) is is_warned


def test_a_rollback_that_an_earlier_reconcile_has_published_is_confirmed():
    harness = EngineHarness()
    old, new = rotate_once(harness)
    roll_back(harness, old)
    report = roll_back(harness, old)
    assert report.published_key is None
    command = operation(harness.context, harness.targets[0])
    outcome = confirm_published(command, report, report.ledger, new, ResultCode.ROLLED_BACK)
    assert (outcome.new, outcome.detail) == (old, "")


def test_a_key_that_another_process_has_just_published_is_confirmed_without_a_report():
    """A rollback names the key that a concurrent rotation publishes while the rollback waits."""
    harness = EngineHarness()
    old, new = rotate_once(harness)
    command = operation(harness.context, harness.targets[0])
    outcome = confirm_published(command, None, current_ledger(harness), old, ResultCode.UNCHANGED)
    assert (outcome.verdict, outcome.new, outcome.forecast) == (ResultCode.UNCHANGED, new, "")
    assert outcome.until == entry_of(harness, old).since + harness.targets[0].policy.grace


@pytest.mark.parametrize(
    ("limit", "had_key", "is_looked_up"),
    [(10.0, True, True), (None, True, False), (10.0, False, False)],
)
def test_a_rollback_looks_up_a_replaced_key_only_for_a_configured_limit(
    limit, had_key, is_looked_up
):
    harness = EngineHarness((target(key=KeySettings(limit=limit)),))
    old, new = rotate_once(harness)
    report = roll_back(harness, old)
    command = operation(harness.context, harness.targets[0])
    harness.faults.calls.clear()
    replaced = new if had_key else None
    confirm_published(command, report, report.ledger, replaced, ResultCode.ROLLED_BACK)
    assert ("openrouter.get" in harness.faults.calls) is is_looked_up
