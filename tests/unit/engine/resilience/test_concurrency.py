"""Concurrent processes on the same targets: claims, races, and emergencies that do not wait."""

from collections.abc import Callable
from copy import replace
from datetime import timedelta
from functools import partial

import pytest
from greenlet import getcurrent, greenlet

from rotator.core.keys.installation import Installation, InstallationConfig
from rotator.core.ledger.model import Claim, ClaimKind
from rotator.core.model.outcome import Outcome, ResultCode
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason
from rotator.engine.fleet import Fleet
from rotator.engine.installation import open_installation
from rotator.engine.operations.hold import place_hold
from rotator.engine.operations.retire import retire_keys
from rotator.engine.operations.rollback import roll_back_key
from rotator.engine.operations.rotate import rotate_key
from rotator.engine.reconcile import reconcile
from rotator.errors import ServiceError, TransientError
from rotator.ports import SecretMetadata
from tests.support.engine.faults import new_keys_rejected
from tests.support.engine.harness import (
    CLAIM_TIMEOUT,
    PATH,
    EngineHarness,
    Process,
    operation,
    target,
)
from tests.support.engine.invariants import FIELD
from tests.support.fakes.faults import Kind, ProcessDeath, nth
from tests.support.fakes.vault import FakeSecrets

OTHER = "secret/other"
COMPROMISED = OperatorRequest(compromised=True)
WANTED = InstallationConfig("test", None, "secret/rotator", frozenset())


def serving_harness() -> EngineHarness:
    """Return a harness whose target has served a key for an hour."""
    harness = EngineHarness()
    harness.run()
    harness.clock.advance(timedelta(hours=1))
    return harness


def claim_in(harness: EngineHarness) -> Claim | None:
    ledger = harness.ledger()
    return ledger.claim if ledger is not None else None


def crash_during_rotation(harness: EngineHarness, call: str = "openrouter.create") -> Process:
    """Start a rotation in another process, which crashes right after the given call."""
    rival = harness.start_process()
    rival.faults.choose = nth(call, 1, Kind.DIE_AFTER)
    rival.run(request=OperatorRequest())
    assert rival.faults.hit
    assert claim_in(harness) is not None
    return rival


def expect_leak(harness: EngineHarness) -> str:
    """Return the served key's hash, and permit disabling that key immediately."""
    served = harness.served_hash()
    assert served is not None
    harness.exempt_keys.add(served)
    return served


# A claim's age.


def test_a_repeated_hold_does_not_extend_the_claim_of_a_crashed_process() -> None:
    harness = serving_harness()
    crash_during_rotation(harness)
    died = harness.clock.now()
    while claim_in(harness) is not None and harness.clock.now() < died + 2 * CLAIM_TIMEOUT:
        place_hold(operation(harness.context, harness.targets[0], timeout=1.0), "repeated by cron")
        harness.clock.advance(timedelta(seconds=55))
        harness.run()
    assert harness.clock.now() - died < CLAIM_TIMEOUT + timedelta(minutes=2)
    assert harness.account.accepts(harness.served_hash() or "")


def test_only_a_ledger_write_by_the_holder_renews_its_claim() -> None:
    harness = serving_harness()
    claims: list[Claim | None] = []
    wrote = harness.faults.after_each

    def meddle() -> None:
        wrote()
        if harness.faults.calls[-1] == "openrouter.whoami" and not claims:
            harness.clock.advance(timedelta(seconds=30))
            place_hold(
                operation(harness.start_process().context, harness.targets[0], timeout=1.0),
                "meanwhile",
            )
            claims.append(claim_in(harness))
            harness.vault.put(PATH, {**(harness.vault.current(PATH) or {}), "THEIRS": "new"})
        elif harness.faults.calls[-1] == "vault.write_ledger" and len(claims) == 1:
            claims.append(claim_in(harness))  # renewed, since the secret has another version

    harness.faults.after_each = meddle
    harness.run(request=OperatorRequest())
    by_another, by_holder = claims
    assert by_another is not None
    assert by_another.written_at is not None
    assert by_holder is not None
    assert by_holder.written_at is None


def test_a_claim_expires_after_its_holders_timeout_and_not_the_readers() -> None:
    harness = serving_harness()
    rival = harness.start_process()
    limits = replace(rival.context.settings, claim_timeout=timedelta(minutes=30))
    rival.context = replace(rival.context, settings=limits)
    rival.faults.choose = nth("openrouter.create", 1, Kind.DIE_BEFORE)
    reconcile_until_death(rival)
    harness.clock.advance(timedelta(minutes=20))
    report = harness.run()
    assert report.plan is not None
    assert report.plan.reason is Reason.CLAIMED
    harness.clock.advance(timedelta(minutes=11))
    harness.run(full=True)
    assert claim_in(harness) is None


def reconcile_until_death(rival: Process) -> None:
    rival.run(request=OperatorRequest())
    assert rival.faults.hit


# An emergency.


@pytest.mark.parametrize("call", ["vault.write_ledger", "openrouter.create", "vault.write"])
def test_a_leaked_key_is_rejected_within_seconds_despite_a_crashed_claim_holder(
    call: str,
) -> None:
    harness = serving_harness()
    old = expect_leak(harness)
    crash_during_rotation(harness, call)
    harness.exempt_keys.add(harness.served_hash() or "")
    harness.checker._may_replace_claim = lambda *_: True  # type: ignore[method-assign]
    started = harness.clock.now()
    outcome = rotate_key(operation(harness.context, harness.targets[0]), COMPROMISED)
    assert outcome.verdict is ResultCode.ROTATED
    assert old in outcome.keys
    assert not harness.account.accepts(old)
    assert harness.clock.now() - started < timedelta(seconds=10)
    harness.run_for(timedelta(hours=9))
    harness.converge()


@pytest.mark.parametrize("held", [False, True], ids=["", "on hold"])
@pytest.mark.parametrize(
    ("call", "number"),
    [
        ("vault.write_ledger", 1),  # the claim
        ("openrouter.create", 1),
        ("vault.write", 1),  # the publish
        ("vault.write_ledger", 2),  # the record
        ("vault.write_ledger", 3),  # the claim of the first disable
        ("openrouter.disable", 1),
    ],
)
def test_leaked_keys_are_rejected_within_two_minutes_even_if_the_command_was_killed(
    call: str, number: int, held: bool
) -> None:
    harness = serving_harness()
    older = expect_leak(harness)
    harness.run(request=OperatorRequest())
    old, rival = expect_leak(harness), harness.start_process()
    if held:
        place_hold(operation(harness.context, harness.targets[0]), "audit week")
    rival.faults.choose = nth(call, number, Kind.DIE_AFTER)
    with pytest.raises(ProcessDeath):
        rotate_key(operation(rival.context, harness.targets[0]), COMPROMISED)
    harness.run_for(timedelta(minutes=2))
    assert harness.served_hash() not in (old, older)
    assert harness.account.accepts(harness.served_hash() or "")
    assert not harness.account.accepts(old)
    assert not harness.account.accepts(older)


def test_an_emergency_creates_only_one_extra_key_if_new_keys_take_a_minute_to_work() -> None:
    harness = serving_harness()
    older = expect_leak(harness)
    harness.run(request=OperatorRequest())
    old, minted_before = expect_leak(harness), harness.account.minted
    slow = new_keys_rejected(timedelta(seconds=60))
    harness.faults.intercept = lambda service, name, is_write, effect: slow(
        harness, f"{service}.{name}", is_write, effect
    )
    started = harness.clock.now()
    assert (
        rotate_key(operation(harness.context, harness.targets[0]), COMPROMISED).verdict
        is ResultCode.ROTATED
    )
    assert harness.account.minted == minted_before + 2, "the first one was given up too early"
    assert harness.clock.now() - started < timedelta(minutes=3)
    assert not harness.account.accepts(old)
    assert not harness.account.accepts(older)


def run_concurrently(harness: EngineHarness, *commands: Callable[[], Outcome]) -> list[Outcome]:
    """Run commands concurrently, starting one second apart. While one waits, the others run."""
    here, outcomes, clock = getcurrent(), list[Outcome](), harness.clock
    clock.sleep = here.switch  # type: ignore[method-assign]
    turns = {
        greenlet(lambda command=command: outcomes.append(command())): n
        for n, command in enumerate(commands)
    }
    started = clock.monotonic()
    while turns:
        next_thread = min(turns, key=turns.__getitem__)
        clock.advance(timedelta(seconds=turns.pop(next_thread) - (clock.monotonic() - started)))
        seconds = next_thread.switch()
        if not next_thread.dead:
            turns[next_thread] = clock.monotonic() - started + max(seconds, 0.01)
    return outcomes


@pytest.mark.parametrize("works_after", [2, 40])
def test_three_concurrent_reports_of_one_leak_return_the_same_new_key(works_after: int) -> None:
    harness = serving_harness()
    old, slow = expect_leak(harness), new_keys_rejected(timedelta(seconds=works_after))
    harness.checker._may_replace_claim = lambda *_: True  # type: ignore[method-assign]
    operators = [harness.start_process(name) for name in ("ann", "bob", "eve")]
    for process in operators:
        process.faults.intercept = lambda service, name, is_write, effect: slow(
            harness, f"{service}.{name}", is_write, effect
        )
    commands = [operation(operator.context, harness.targets[0]) for operator in operators]
    outcomes = run_concurrently(
        harness, *(partial(rotate_key, command, COMPROMISED) for command in commands)
    )
    assert {outcome.verdict for outcome in outcomes} == {ResultCode.ROTATED}
    assert {outcome.new for outcome in outcomes} == {harness.served_hash()}
    assert not harness.account.accepts(old)


def test_a_leak_reported_after_the_new_key_was_published_causes_another_rotation() -> None:
    harness = serving_harness()
    expect_leak(harness)
    first = rotate_key(operation(harness.context, harness.targets[0]), COMPROMISED).new
    harness.exempt_keys.add(first or "")
    assert (
        rotate_key(operation(harness.start_process().context, harness.targets[0]), COMPROMISED).old
        == first
    )
    assert harness.served_hash() != first


@pytest.mark.slow
def test_a_rollback_that_hangs_is_waited_for_since_it_could_revive_the_leaked_key() -> None:
    harness = serving_harness()
    harness.run(request=OperatorRequest())
    harness.clock.advance(timedelta(minutes=1))
    rival = harness.start_process()
    rival.faults.choose = nth("vault.write_ledger", 1, Kind.DIE_AFTER)
    ledger = harness.ledger()
    assert ledger is not None
    with pytest.raises(ProcessDeath):
        roll_back_key(operation(rival.context, harness.targets[0]), ledger.retiring[0].hash)
    claim = claim_in(harness)
    assert claim is not None
    assert claim.kind is ClaimKind.ROLLBACK
    harness.exempt_keys.update(harness.account.keys)
    started = harness.clock.now()
    outcome = rotate_key(operation(harness.context, harness.targets[0]), COMPROMISED)
    assert outcome.verdict is ResultCode.ROTATED
    assert harness.clock.now() - started > timedelta(minutes=4)


class UnresponsiveSecrets(FakeSecrets):
    """A secret store in which the reads of one path time out."""

    def metadata(self, path: str) -> SecretMetadata:
        if path == OTHER:
            self._faults.sleep(10.0)
            raise TransientError("vault", f"read {path}", "no answer in time")
        return super().metadata(path)


def test_an_emergency_publishes_first_and_names_the_targets_that_it_could_not_read() -> None:
    names = [target(), target("other", path=OTHER), target("third", path="secret/third")]
    harness = EngineHarness(targets=tuple(names))
    harness.run(full=True)
    harness.clock.advance(timedelta(hours=3))
    harness.process.boot()  # it knows nothing about the other targets
    harness.process.context = replace(
        harness.context, secrets=UnresponsiveSecrets(harness.vault, harness.faults)
    )
    old, calls = expect_leak(harness), len(harness.faults.calls)
    outcome = rotate_key(operation(harness.context, harness.targets[0]), COMPROMISED)
    assert outcome.verdict is ResultCode.ROTATED
    assert not harness.account.accepts(old)
    assert "could not check other" in outcome.detail
    new_calls = harness.faults.calls[calls:]
    assert "vault.write" in new_calls[: new_calls.index("openrouter.disable")]
    assert new_calls[: new_calls.index("vault.write")].count("vault.metadata") == 1, "only its own"


def test_a_leaked_key_is_replaced_in_other_targets_though_one_of_them_cannot_be_read() -> None:
    third = "secret/third"
    harness = EngineHarness(
        targets=(target(), target("third", path=third), target("other", path=OTHER))
    )
    harness.vault.put(OTHER, {"OTHER": "stays"})
    harness.vault.put(third, {"OTHER": "stays"})
    harness.run(full=True)
    harness.exempt_keys.update(harness.account.keys)
    old, value = expect_leak(harness), dict(harness.vault.current(PATH) or {})
    harness.vault.put(OTHER, value)
    harness.vault.put(third, value)
    harness.run(full=True)
    harness.process.boot()
    harness.process.context = replace(
        harness.context, secrets=UnresponsiveSecrets(harness.vault, harness.faults)
    )
    outcome = rotate_key(operation(harness.context, harness.targets[0], timeout=120.0), COMPROMISED)
    assert outcome.verdict is ResultCode.FAILED
    assert f"{old[:12]} still works, because other uses it: not done" in outcome.detail
    assert outcome.new == harness.served_hash() != old
    assert [related.verdict for related in outcome.elsewhere] == [
        ResultCode.FAILED,
        ResultCode.ROTATED,
    ]
    assert harness.served_hash(third) != old


# Races.


def inject_before(harness: EngineHarness, call: str, meanwhile: Callable[[], object]) -> None:
    """Run `meanwhile` just before the first call with the given name."""
    before, triggered = harness.faults.before_each, list[str]()

    def first(service: str, name: str, is_write: bool) -> None:
        if f"{service}.{name}" == call and not triggered:
            triggered.append(name)
            meanwhile()
        before(service, name, is_write)

    harness.faults.before_each = first


def test_the_loser_of_a_race_for_a_claim_leaves_the_rotation_to_the_winner() -> None:
    harness = serving_harness()
    harness.clock.advance(timedelta(hours=12))
    rival = harness.start_process()
    inject_before(harness, "vault.write_ledger", rival.run)
    report = harness.run()
    assert report.failure is None
    assert harness.account.minted == 2


def test_the_loser_of_a_race_for_the_first_ledger_creates_no_second_key() -> None:
    harness = EngineHarness()
    rival = harness.start_process()
    inject_before(harness, "vault.write_ledger", rival.run)
    report = harness.run()
    assert report.failure is None
    assert harness.account.minted == 1


def test_a_key_restored_just_before_its_disable_is_enabled_again_despite_a_failed_try() -> None:
    harness = serving_harness()
    old, value = expect_leak(harness), dict(harness.vault.current(PATH) or {})
    harness.run(request=OperatorRequest())
    expect_leak(harness)
    inject_before(harness, "openrouter.disable", lambda: harness.vault.put(PATH, value))
    harness.faults.choose = nth("openrouter.enable", 1, Kind.ERROR)
    started = harness.clock.now()
    retire_keys(operation(harness.context, harness.targets[0]), None)
    assert harness.faults.hit
    assert harness.served_hash() == old
    assert harness.account.accepts(old)
    assert harness.clock.now() - started < timedelta(minutes=1)


def test_the_loser_of_a_race_for_the_installation_uses_the_winners_id() -> None:
    harness = EngineHarness()
    theirs = replace(harness.start_process().context, new_id=lambda: "b" * 16)
    installations: list[Installation] = []
    inject_before(
        harness,
        "vault.write_ledger",
        lambda: installations.append(open_installation(theirs, WANTED)),
    )
    harness.checker.before_call = lambda *_: None  # type: ignore[method-assign]
    ours = open_installation(replace(harness.context, new_id=lambda: "a" * 16), WANTED)
    assert installations == [ours] == [Installation(id="b" * 16, instance="test")]


def test_a_leaked_key_is_disabled_even_if_an_ordinary_rotation_wins_the_race() -> None:
    harness = serving_harness()
    old = expect_leak(harness)
    rival = harness.start_process()
    inject_before(
        harness,
        "vault.write_ledger",
        lambda: harness.exempt_keys.add(served_after_a_rotation(rival)),
    )
    outcome = rotate_key(operation(harness.context, harness.targets[0]), COMPROMISED)
    assert outcome.verdict is ResultCode.ROTATED
    assert not harness.account.accepts(old)


def served_after_a_rotation(process: Process) -> str:
    process.run(request=OperatorRequest())
    return process.harness.served_hash() or ""


def test_a_leaked_key_is_disabled_even_if_a_delayed_publish_wins_the_race() -> None:
    harness = serving_harness()
    old = expect_leak(harness)
    rival = harness.start_process()
    rival.faults.choose = nth("vault.write", 1, Kind.VERY_LATE)
    rival.run(request=OperatorRequest())
    harness.exempt_keys.update(harness.account.keys)
    harness.checker._may_replace_claim = lambda *_: True  # type: ignore[method-assign]
    landed = harness.clock.now() + timedelta(hours=1)
    inject_before(harness, "vault.write", lambda: harness.late.land(landed))  # after the take-over
    outcome = rotate_key(operation(harness.context, harness.targets[0]), COMPROMISED)
    assert outcome.verdict is ResultCode.ROTATED
    assert not harness.account.accepts(old)


# Knowledge of other targets.


def test_peer_state_older_than_the_resync_interval_is_read_again_before_a_removal() -> None:
    harness = EngineHarness(targets=(target(), target("other", path=OTHER)))
    harness.vault.put(OTHER, {"OTHER": "stays"})
    harness.run(full=True)
    old = harness.served_hash() or ""
    value = (harness.vault.current(PATH) or {})[FIELD]
    harness.run(request=OperatorRequest())
    harness.clock.advance(timedelta(hours=3))
    harness.exempt_keys.update({harness.served_hash(OTHER) or "", old})
    # Pasted an hour after the last reconcile.
    harness.vault.put(OTHER, {"OTHER": "stays", FIELD: value})
    reconcile(harness.context, harness.targets[0])
    assert harness.account.accepts(old)


def test_a_key_is_kept_if_a_target_that_serves_it_was_left_out_of_the_configuration() -> None:
    harness = EngineHarness(targets=(target(), target("other", path=OTHER)))
    harness.vault.put(OTHER, {"OTHER": "stays"})
    harness.run(full=True)
    shared, value = harness.served_hash() or "", (harness.vault.current(PATH) or {})[FIELD]
    harness.run(request=OperatorRequest())
    harness.exempt_keys.add(harness.served_hash(OTHER) or "")
    harness.vault.put(OTHER, {"OTHER": "stays", FIELD: value})
    seeing = harness.start_process().context
    assert (
        retire_keys(operation(seeing, harness.targets[0], timeout=5.0), None).verdict
        is ResultCode.FAILED
    )
    # The other target's configuration is invalid.
    fleet = Fleet.for_targets(harness.targets[:1], complete=False)
    blind = replace(harness.start_process().context, fleet=fleet)
    assert (
        rotate_key(operation(blind, harness.targets[0]), OperatorRequest()).verdict
        is ResultCode.ROTATED
    )
    assert harness.account.accepts(shared)
    harness.exempt_keys.update(harness.account.keys)
    outcome = rotate_key(operation(blind, harness.targets[0]), COMPROMISED)
    assert outcome.verdict is ResultCode.ROTATED
    assert not harness.account.accepts(shared)
    assert "left out may still use an old key" in outcome.detail


def test_a_command_eventually_fails_if_vault_stays_unavailable() -> None:
    harness = serving_harness()
    harness.faults.choose = lambda service, *_: Kind.ERROR if service == "vault" else None
    with pytest.raises(ServiceError):
        place_hold(operation(harness.context, harness.targets[0], timeout=5.0), "audit week")
