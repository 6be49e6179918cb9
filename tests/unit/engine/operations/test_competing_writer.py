"""Another writer puts the leaked key back as soon as rotator has replaced it."""

from datetime import timedelta
from math import inf

import pytest

from rotator.core.ledger.edits import CLEAR_FAILURE, MarkCompromised
from rotator.core.model.outcome import ResultCode
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason
from rotator.engine.operations.emergency import stop_leak
from rotator.engine.operations.hold import place_hold
from rotator.engine.operations.ledger_edits import edit_ledger
from rotator.engine.operations.rotate import rotate_key
from rotator.engine.reconcile import reconcile
from tests.support.engine.harness import PATH, EngineHarness, operation, target
from tests.support.fakes.faults import Kind, nth
from tests.unit.engine.operations.emergencies import OTHER


class Race(EngineHarness):
    """A target with two old keys, and a writer that acts before each call with a given name."""

    def __init__(self, before: str = "openrouter.get", put_backs: float = inf, peers=()) -> None:
        super().__init__(targets=(target(), *peers))
        self.vault.put(OTHER, {"OTHER": "stays"})
        self.run()
        self.oldest_copy = self.vault.current(PATH)
        for _ in range(2):
            self.run(request=OperatorRequest())
        self.clock.advance(timedelta(hours=1))
        self.old_keys = [key.hash for key in self.ledger().retiring]
        self.leaked = self.served_hash()
        self.copy = self.vault.current(PATH)
        self.put_backs = put_backs
        self.minted_before = self.account.minted
        self.exempt_keys.update(self.account.keys)

        check_call = self.faults.before_each

        def write(service, name, is_write):
            check_call(service, name, is_write)
            is_replaced = self.served_hash() not in (self.leaked, self.old_keys[0])
            if f"{service}.{name}" == before and is_replaced and self.put_backs:
                self.put_backs -= 1
                self.exempt_keys.add(self.served_hash())  # the next emergency rotation disables it
                self.vault.put(PATH, self.copy)

        self.faults.before_each = write

    def rotate_compromised(self):
        return rotate_key(operation(self.context, target(), 30), OperatorRequest(compromised=True))

    def stop_leak(self):
        return stop_leak(operation(self.context, target(), 30), self.leaked)

    def count_new_keys(self) -> int:
        return self.account.minted - self.minted_before

    def list_working_old_keys(self) -> list[str]:
        return [key for key in self.old_keys if self.account.accepts(key)]


COMMANDS = pytest.mark.parametrize("command", [Race.rotate_compromised, Race.stop_leak])
MOMENTS = pytest.mark.parametrize("before", ["vault.read", "openrouter.get", "openrouter.disable"])


@COMMANDS
@MOMENTS
def test_an_emergency_survives_one_put_back(command, before) -> None:
    race = Race(before, put_backs=1)
    assert command(race).verdict is ResultCode.ROTATED
    assert race.put_backs == 0
    assert race.account.accepts(race.served_hash())
    assert not race.account.accepts(race.leaked)


@COMMANDS
@pytest.mark.parametrize("before", ["vault.read", "openrouter.get"])
def test_an_emergency_gives_up_after_two_keys_and_blames_the_writer(command, before) -> None:
    race = Race(before)
    outcome = command(race)
    assert race.count_new_keys() == 2
    assert (outcome.verdict, outcome.reason) == (ResultCode.ATTENTION, Reason.CONTESTED)
    assert outcome.new is None
    assert "Stop it from writing" in outcome.detail
    assert "use a separate secret for the key" in outcome.detail
    race.put_backs = 0
    assert command(race).verdict is ResultCode.ROTATED
    assert not race.account.accepts(race.leaked)


@pytest.mark.parametrize("is_held", [False, True])
def test_before_it_gives_up_it_disables_the_other_keys(is_held) -> None:
    race = Race()
    if is_held:
        place_hold(operation(race.context, target()), "freeze")
    outcome = race.rotate_compromised()
    assert race.list_working_old_keys() == []
    assert outcome.detail.startswith("a leaked key is back in the secret")
    assert f"`echo {race.leaked} | rotator leaked --yes`" in outcome.detail


def interrupt_emergency() -> Race:
    """Return a race in which the keys are marked as leaked, but none is disabled."""
    race = Race(put_backs=0)
    race.faults.choose = nth("openrouter.get", 2, Kind.ERROR)
    report = reconcile(race.context, target(), request=OperatorRequest(compromised=True))
    race.clock.advance(report.wake_at - race.clock.now())
    assert (race.count_new_keys(), race.list_working_old_keys()) == (1, race.old_keys)
    race.vault.put(PATH, race.copy)
    return race


def test_endless_repairs_keep_no_other_leaked_key_working() -> None:
    race = interrupt_emergency()
    race.put_backs = inf
    reconcile(race.context, target())
    assert race.list_working_old_keys() == []


def test_a_disabling_that_keeps_failing_does_not_prevent_the_repair() -> None:
    race = interrupt_emergency()
    race.faults.choose = lambda *call: Kind.ERROR if "disable" in call else None
    race.run_for(timedelta(minutes=10))
    assert race.served_hash() != race.leaked


@pytest.mark.parametrize("put_backs", [0, inf])
def test_an_emergency_of_a_contested_target_finishes_its_postponed_steps(
    put_backs, monkeypatch
) -> None:
    race = Race(put_backs=0)
    for _ in range(2):
        race.run(request=OperatorRequest())
        race.old_keys.append(race.served_hash())
        race.vault.put(PATH, race.copy)
        race.run()
    assert race.ledger().hold.reason is Reason.CONTESTED
    race.exempt_keys.update(race.old_keys)
    race.put_backs = put_backs
    monkeypatch.setattr("rotator.engine.reconcile._MAX_PLANS_PER_RECONCILE", 3)
    rotate_key(operation(race.context, target()), OperatorRequest(compromised=True))
    assert race.list_working_old_keys() == []


def test_a_new_key_that_is_displaced_during_a_retry_is_not_reported_as_served() -> None:
    race = Race(put_backs=0)

    def fail_once_and_start_writer(service, name, _):
        if name != "disable" or race.put_backs:
            return None
        race.put_backs = inf
        return Kind.ERROR

    race.faults.choose = fail_once_and_start_writer
    outcome = race.rotate_compromised()
    assert (outcome.reason, outcome.new) == (Reason.CONTESTED, None)


def test_without_a_put_back_an_interrupted_emergency_publishes_before_it_disables() -> None:
    race = Race(put_backs=0)
    edit_ledger(race.context, target(), MarkCompromised(all_keys=True))
    race.faults.calls.clear()
    race.run()
    calls = race.faults.calls
    assert calls.index("vault.write") < calls.index("openrouter.disable")


@COMMANDS
@pytest.mark.parametrize("put_backs", [1, inf])
@pytest.mark.parametrize("before", ["vault.read", "openrouter.get"])
def test_a_key_of_an_earlier_leak_is_not_reported_as_the_new_key(command, before, put_backs):
    race = Race(before, put_backs)
    race.copy = race.oldest_copy
    stop_leak(operation(race.context, target()), race.old_keys[0])
    outcome = command(race)
    assert outcome.is_success is race.account.accepts(race.served_hash()) is (put_backs == 1)
    assert outcome.reason is (None if put_backs == 1 else Reason.CONTESTED)
    assert not race.account.accepts(race.leaked)


def test_a_key_that_has_not_leaked_keeps_working_if_it_is_put_back() -> None:
    race = Race("vault.read", put_backs=1)
    race.copy = race.oldest_copy
    race.stop_leak()
    assert race.list_working_old_keys() == race.old_keys
    assert not race.account.accepts(race.leaked)


def test_the_revocation_of_an_old_key_also_repairs_a_put_back() -> None:
    race = interrupt_emergency()
    edit_ledger(race.context, target(), CLEAR_FAILURE)
    stop_leak(operation(race.context, target()), race.old_keys[0])
    assert race.served_hash() != race.leaked


def test_before_it_gives_up_it_replaces_a_shared_key_in_the_other_target() -> None:
    race = Race("vault.read", peers=(target("other", path=OTHER),))
    race.vault.put(OTHER, race.copy)
    race.run(full=True)
    race.copy = race.oldest_copy
    assert race.rotate_compromised().reason is Reason.CONTESTED
    assert race.account.accepts(race.served_hash(OTHER))
    assert not race.account.accepts(race.leaked)


@COMMANDS
def test_after_one_put_back_the_secret_is_read_again_before_a_success(command) -> None:
    race = Race("vault.list_ledgers", put_backs=0)
    race.run(request=OperatorRequest())
    race.exempt_keys.add(race.served_hash())
    race.vault.put(PATH, race.copy)
    race.put_backs = 1
    assert (command(race).reason, race.put_backs) == (Reason.FIELD_CHANGED, 0)
