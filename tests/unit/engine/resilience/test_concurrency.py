"""Concurrent processes on the same targets: claims, races, and emergencies that do not wait."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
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
from tests.support.fakes.faults import Kind, ProcessDeath, nth
from tests.support.fakes.vault import FakeSecrets
from tests.unit.engine.faults import new_keys_rejected
from tests.unit.engine.harness import CLAIM_TIMEOUT, PATH, Lab, Process, operation, target
from tests.unit.engine.invariants import FIELD

OTHER = "secret/other"
COMPROMISED = OperatorRequest(compromised=True)
WANTED = InstallationConfig("test", None, "secret/rotator", frozenset())


def serving() -> Lab:
    """A target that serves a key, an hour old."""
    lab = Lab()
    lab.run()
    lab.clock.advance(timedelta(hours=1))
    return lab


def claim_in(lab: Lab) -> Claim | None:
    ledger = lab.ledger()
    return ledger.claim if ledger is not None else None


def dies_in_a_rotation(lab: Lab, call: str = "openrouter.create") -> Process:
    """Another process claims the target for a rotation and dies right after a call."""
    rival = lab.another()
    rival.faults.choose = nth(call, 1, Kind.DIE_AFTER)
    rival.run(demand=OperatorRequest())
    assert rival.faults.hit
    assert claim_in(lab) is not None
    return rival


def leaked(lab: Lab) -> str:
    """The served key, which may be disabled at once from now on."""
    served = lab.served_hash()
    assert served is not None
    lab.excused.add(served)
    return served


# A claim's age.


def test_a_repeated_hold_does_not_extend_the_claim_of_a_crashed_process() -> None:
    lab = serving()
    dies_in_a_rotation(lab)
    died = lab.clock.now()
    while claim_in(lab) is not None and lab.clock.now() < died + 2 * CLAIM_TIMEOUT:
        place_hold(operation(lab.context, lab.targets[0], timeout=1.0), "repeated by cron")
        lab.clock.advance(timedelta(seconds=55))
        lab.run()
    assert lab.clock.now() - died < CLAIM_TIMEOUT + timedelta(minutes=2)
    assert lab.account.accepts(lab.served_hash() or "")


def test_only_a_ledger_write_by_the_holder_renews_its_claim() -> None:
    lab = serving()
    seen: list[Claim | None] = []
    wrote = lab.faults.after_each

    def meddle() -> None:
        wrote()
        if lab.faults.calls[-1] == "openrouter.whoami" and not seen:
            lab.clock.advance(timedelta(seconds=30))
            place_hold(operation(lab.another().context, lab.targets[0], timeout=1.0), "meanwhile")
            seen.append(claim_in(lab))
            lab.vault.put(PATH, {**(lab.vault.current(PATH) or {}), "THEIRS": "new"})
        elif lab.faults.calls[-1] == "vault.write_ledger" and len(seen) == 1:
            seen.append(claim_in(lab))  # renewed, since the secret has another version

    lab.faults.after_each = meddle
    lab.run(demand=OperatorRequest())
    by_another, by_holder = seen
    assert by_another is not None
    assert by_another.written_at is not None
    assert by_holder is not None
    assert by_holder.written_at is None


def test_a_claim_expires_after_its_holders_timeout_and_not_the_readers() -> None:
    lab = serving()
    rival = lab.another()
    limits = replace(rival.context.settings, claim_timeout=timedelta(minutes=30))
    rival.context = replace(rival.context, settings=limits)
    rival.faults.choose = nth("openrouter.create", 1, Kind.DIE_BEFORE)
    reconcile_until_death(rival)
    lab.clock.advance(timedelta(minutes=20))
    report = lab.run()
    assert report.plan is not None
    assert report.plan.reason is Reason.CLAIMED
    lab.clock.advance(timedelta(minutes=11))
    lab.run(full=True)
    assert claim_in(lab) is None


def reconcile_until_death(rival: Process) -> None:
    rival.run(demand=OperatorRequest())
    assert rival.faults.hit


# An emergency.


@pytest.mark.parametrize("call", ["vault.write_ledger", "openrouter.create", "vault.write"])
def test_a_leaked_key_is_rejected_within_seconds_despite_a_crashed_claim_holder(
    call: str,
) -> None:
    lab = serving()
    old = leaked(lab)
    dies_in_a_rotation(lab, call)
    lab.excused.add(lab.served_hash() or "")
    lab.checker._may_replace_claim = lambda *_: True  # type: ignore[method-assign]
    began = lab.clock.now()
    outcome = rotate_key(operation(lab.context, lab.targets[0]), COMPROMISED)
    assert outcome.verdict is ResultCode.ROTATED
    assert old in outcome.keys
    assert not lab.account.accepts(old)
    assert lab.clock.now() - began < timedelta(seconds=10)
    lab.live(timedelta(hours=9))
    lab.come_to_rest()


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
    lab = serving()
    older = leaked(lab)
    lab.run(demand=OperatorRequest())
    old, rival = leaked(lab), lab.another()
    if held:
        place_hold(operation(lab.context, lab.targets[0]), "audit week")
    rival.faults.choose = nth(call, number, Kind.DIE_AFTER)
    with pytest.raises(ProcessDeath):
        rotate_key(operation(rival.context, lab.targets[0]), COMPROMISED)
    lab.live(timedelta(minutes=2))
    assert lab.served_hash() not in (old, older)
    assert lab.account.accepts(lab.served_hash() or "")
    assert not lab.account.accepts(old)
    assert not lab.account.accepts(older)


def test_an_emergency_creates_only_one_extra_key_if_new_keys_take_a_minute_to_work() -> None:
    lab = serving()
    older = leaked(lab)
    lab.run(demand=OperatorRequest())
    old, made = leaked(lab), lab.account.minted
    slow = new_keys_rejected(timedelta(seconds=60))
    lab.faults.intercept = lambda service, name, acts, effect: slow(
        lab, f"{service}.{name}", acts, effect
    )
    began = lab.clock.now()
    assert (
        rotate_key(operation(lab.context, lab.targets[0]), COMPROMISED).verdict
        is ResultCode.ROTATED
    )
    assert lab.account.minted == made + 2, "the first one was given up too early"
    assert lab.clock.now() - began < timedelta(minutes=3)
    assert not lab.account.accepts(old)
    assert not lab.account.accepts(older)


def together(lab: Lab, *commands: Callable[[], Outcome]) -> list[Outcome]:
    """Give several commands, one second after the other: while one waits, the others go on."""
    here, done, clock = getcurrent(), list[Outcome](), lab.clock
    clock.sleep = here.switch  # type: ignore[method-assign]
    turns = {greenlet(lambda each=each: done.append(each())): n for n, each in enumerate(commands)}
    began = clock.monotonic()
    while turns:
        one = min(turns, key=turns.__getitem__)
        clock.advance(timedelta(seconds=turns.pop(one) - (clock.monotonic() - began)))
        seconds = one.switch()
        if not one.dead:
            turns[one] = clock.monotonic() - began + max(seconds, 0.01)
    return done


@pytest.mark.parametrize("works_after", [2, 40])
def test_three_concurrent_reports_of_one_leak_return_the_same_new_key(works_after: int) -> None:
    lab = serving()
    old, slow = leaked(lab), new_keys_rejected(timedelta(seconds=works_after))
    lab.checker._may_replace_claim = lambda *_: True  # type: ignore[method-assign]
    people = [lab.another(name) for name in ("ann", "bob", "eve")]
    for each in people:
        each.faults.intercept = lambda service, name, acts, effect: slow(
            lab, f"{service}.{name}", acts, effect
        )
    commands = [operation(each.context, lab.targets[0]) for each in people]
    outcomes = together(lab, *(partial(rotate_key, each, COMPROMISED) for each in commands))
    assert {each.verdict for each in outcomes} == {ResultCode.ROTATED}
    assert {each.new for each in outcomes} == {lab.served_hash()}
    assert not lab.account.accepts(old)


def test_a_leak_reported_after_the_new_key_was_published_causes_another_rotation() -> None:
    lab = serving()
    leaked(lab)
    first = rotate_key(operation(lab.context, lab.targets[0]), COMPROMISED).new
    lab.excused.add(first or "")
    assert rotate_key(operation(lab.another().context, lab.targets[0]), COMPROMISED).old == first
    assert lab.served_hash() != first


def test_a_rollback_that_hangs_is_waited_for_since_it_could_revive_the_leaked_key() -> None:
    lab = serving()
    lab.run(demand=OperatorRequest())
    lab.clock.advance(timedelta(minutes=1))
    rival = lab.another()
    rival.faults.choose = nth("vault.write_ledger", 1, Kind.DIE_AFTER)
    ledger = lab.ledger()
    assert ledger is not None
    with pytest.raises(ProcessDeath):
        roll_back_key(operation(rival.context, lab.targets[0]), ledger.retiring[0].hash)
    claim = claim_in(lab)
    assert claim is not None
    assert claim.kind is ClaimKind.ROLLBACK
    lab.excused.update(lab.account.keys)
    began = lab.clock.now()
    outcome = rotate_key(operation(lab.context, lab.targets[0]), COMPROMISED)
    assert outcome.verdict is ResultCode.ROTATED
    assert lab.clock.now() - began > timedelta(minutes=4)


class Silent(FakeSecrets):
    """Secrets of which one path is not answered, after a long time."""

    def metadata(self, path: str) -> SecretMetadata:
        if path == OTHER:
            self._faults.sleep(10.0)
            raise TransientError("vault", f"read {path}", "no answer in time")
        return super().metadata(path)


def test_an_emergency_publishes_first_and_names_the_targets_that_it_could_not_read() -> None:
    names = [target(), target("other", path=OTHER), target("third", path="secret/third")]
    lab = Lab(targets=tuple(names))
    lab.run(full=True)
    lab.clock.advance(timedelta(hours=3))
    lab.process.boot()  # it knows nothing of the others
    lab.process.context = replace(lab.context, secrets=Silent(lab.vault, lab.faults))
    old, calls = leaked(lab), len(lab.faults.calls)
    outcome = rotate_key(operation(lab.context, lab.targets[0]), COMPROMISED)
    assert outcome.verdict is ResultCode.ROTATED
    assert not lab.account.accepts(old)
    assert "could not check other" in outcome.detail
    made = lab.faults.calls[calls:]
    assert "vault.write" in made[: made.index("openrouter.disable")]
    assert made[: made.index("vault.write")].count("vault.metadata") == 1, "only its own"


def test_a_leaked_key_is_replaced_in_other_targets_though_one_of_them_cannot_be_read() -> None:
    third = "secret/third"
    lab = Lab(targets=(target(), target("third", path=third), target("other", path=OTHER)))
    lab.vault.put(OTHER, {"OTHER": "stays"})
    lab.vault.put(third, {"OTHER": "stays"})
    lab.run(full=True)
    lab.excused.update(lab.account.keys)
    old, value = leaked(lab), dict(lab.vault.current(PATH) or {})
    lab.vault.put(OTHER, value)
    lab.vault.put(third, value)
    lab.run(full=True)
    lab.process.boot()
    lab.process.context = replace(lab.context, secrets=Silent(lab.vault, lab.faults))
    outcome = rotate_key(operation(lab.context, lab.targets[0], timeout=120.0), COMPROMISED)
    assert outcome.verdict is ResultCode.FAILED
    assert f"{old[:12]} still works, because other uses it: not done" in outcome.detail
    assert outcome.new == lab.served_hash() != old
    assert [each.verdict for each in outcome.elsewhere] == [ResultCode.FAILED, ResultCode.ROTATED]
    assert lab.served_hash(third) != old


# Races.


def raced(lab: Lab, call: str, meanwhile: Callable[[], object]) -> None:
    """Let something happen right before the first such call."""
    before, done = lab.faults.before_each, list[str]()

    def first(service: str, name: str, acts: bool) -> None:
        if f"{service}.{name}" == call and not done:
            done.append(name)
            meanwhile()
        before(service, name, acts)

    lab.faults.before_each = first


def test_the_loser_of_a_race_for_a_claim_leaves_the_rotation_to_the_winner() -> None:
    lab = serving()
    lab.clock.advance(timedelta(hours=12))
    rival = lab.another()
    raced(lab, "vault.write_ledger", rival.run)
    report = lab.run()
    assert report.failure is None
    assert lab.account.minted == 2


def test_the_loser_of_a_race_for_the_first_ledger_creates_no_second_key() -> None:
    lab = Lab()
    rival = lab.another()
    raced(lab, "vault.write_ledger", rival.run)
    report = lab.run()
    assert report.failure is None
    assert lab.account.minted == 1


def test_a_key_restored_just_before_its_disable_is_enabled_again_despite_a_failed_try() -> None:
    lab = serving()
    old, value = leaked(lab), dict(lab.vault.current(PATH) or {})
    lab.run(demand=OperatorRequest())
    leaked(lab)
    raced(lab, "openrouter.disable", lambda: lab.vault.put(PATH, value))
    lab.faults.choose = nth("openrouter.enable", 1, Kind.ERROR)
    began = lab.clock.now()
    retire_keys(operation(lab.context, lab.targets[0]), None)
    assert lab.faults.hit
    assert lab.served_hash() == old
    assert lab.account.accepts(old)
    assert lab.clock.now() - began < timedelta(minutes=1)


def test_the_loser_of_a_race_for_the_installation_uses_the_winners_id() -> None:
    lab = Lab()
    theirs = replace(lab.another().context, new_id=lambda: "b" * 16)
    found: list[Installation] = []
    raced(lab, "vault.write_ledger", lambda: found.append(open_installation(theirs, WANTED)))
    lab.checker.before_call = lambda *_: None  # type: ignore[method-assign]
    ours = open_installation(replace(lab.context, new_id=lambda: "a" * 16), WANTED)
    assert found == [ours] == [Installation("b" * 16, "test")]


def test_a_leaked_key_is_disabled_even_if_an_ordinary_rotation_wins_the_race() -> None:
    lab = serving()
    old = leaked(lab)
    rival = lab.another()
    raced(lab, "vault.write_ledger", lambda: lab.excused.add(served_after_a_rotation(rival)))
    outcome = rotate_key(operation(lab.context, lab.targets[0]), COMPROMISED)
    assert outcome.verdict is ResultCode.ROTATED
    assert not lab.account.accepts(old)


def served_after_a_rotation(process: Process) -> str:
    process.run(demand=OperatorRequest())
    return process.lab.served_hash() or ""


def test_a_leaked_key_is_disabled_even_if_a_delayed_publish_wins_the_race() -> None:
    lab = serving()
    old = leaked(lab)
    rival = lab.another()
    rival.faults.choose = nth("vault.write", 1, Kind.VERY_LATE)
    rival.run(demand=OperatorRequest())
    lab.excused.update(lab.account.keys)
    lab.checker._may_replace_claim = lambda *_: True  # type: ignore[method-assign]
    landed = lab.clock.now() + timedelta(hours=1)
    raced(lab, "vault.write", lambda: lab.late.land(landed))  # after the take-over
    outcome = rotate_key(operation(lab.context, lab.targets[0]), COMPROMISED)
    assert outcome.verdict is ResultCode.ROTATED
    assert not lab.account.accepts(old)


# What is known of others.


def test_peer_state_older_than_the_resync_interval_is_read_again_before_a_removal() -> None:
    lab = Lab(targets=(target(), target("other", path=OTHER)))
    lab.vault.put(OTHER, {"OTHER": "stays"})
    lab.run(full=True)
    old = lab.served_hash() or ""
    value = (lab.vault.current(PATH) or {})[FIELD]
    lab.run(demand=OperatorRequest())
    lab.clock.advance(timedelta(hours=3))
    lab.excused.update({lab.served_hash(OTHER) or "", old})
    lab.vault.put(OTHER, {"OTHER": "stays", FIELD: value})  # a person, an hour after the last look
    reconcile(lab.context, lab.targets[0])
    assert lab.account.accepts(old)


def test_a_key_is_kept_if_a_target_that_serves_it_was_left_out_of_the_configuration() -> None:
    lab = Lab(targets=(target(), target("other", path=OTHER)))
    lab.vault.put(OTHER, {"OTHER": "stays"})
    lab.run(full=True)
    shared, value = lab.served_hash() or "", (lab.vault.current(PATH) or {})[FIELD]
    lab.run(demand=OperatorRequest())
    lab.excused.add(lab.served_hash(OTHER) or "")
    lab.vault.put(OTHER, {"OTHER": "stays", FIELD: value})
    seeing = lab.another().context
    assert (
        retire_keys(operation(seeing, lab.targets[0], timeout=5.0), None).verdict
        is ResultCode.FAILED
    )
    fleet = Fleet.for_targets(
        lab.targets[:1], complete=False
    )  # there is a mistake in the other one
    blind = replace(lab.another().context, fleet=fleet)
    assert (
        rotate_key(operation(blind, lab.targets[0]), OperatorRequest()).verdict
        is ResultCode.ROTATED
    )
    assert lab.account.accepts(shared)
    lab.excused.update(lab.account.keys)
    outcome = rotate_key(operation(blind, lab.targets[0]), COMPROMISED)
    assert outcome.verdict is ResultCode.ROTATED
    assert not lab.account.accepts(shared)
    assert "left out may still use an old key" in outcome.detail


def test_a_command_eventually_fails_if_vault_stays_unavailable() -> None:
    lab = serving()
    lab.faults.choose = lambda service, *_: Kind.ERROR if service == "vault" else None
    with pytest.raises(ServiceError):
        place_hold(operation(lab.context, lab.targets[0], timeout=5.0), "audit week")
