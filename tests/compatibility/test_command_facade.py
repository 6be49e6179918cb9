"""0.4.1's `Command` class still performs every operation."""

from __future__ import annotations

from rotator.core.model.outcome import ResultCode
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason
from rotator.engine.commands import Command
from tests.support.engine.harness import EngineHarness


def test_every_method_of_0_4_1_performs_its_operation() -> None:
    harness = EngineHarness()
    harness.run()
    first = harness.served_hash()
    command = Command(harness.context, harness.targets[0], by="me@here", limit=600.0, tell=print)
    assert command.name == "app"
    assert command.adopt().verdict is ResultCode.UNCHANGED

    second = command.rotate(OperatorRequest(), reads_newer=False).new
    assert second == harness.served_hash() != first
    assert command.roll_back(prefix=None).new == harness.served_hash() == first
    harness.exempt_keys.update((first, second))  # both are disabled without a grace period
    assert command.retire(prefix=None).keys == (second,)
    assert command.stop_leak(key=first).keys == (first,)

    command.hold(why="audit", until=None)
    assert command.rotate(OperatorRequest(names_target=False)).verdict is ResultCode.HELD
    assert not command.only_failed()
    command.release(follow=True)
    assert command.rotate(OperatorRequest(names_target=False)).verdict is ResultCode.ROTATED

    assert command.suspend(listed=True, lock=True).reason is Reason.SUSPENDED
    command.let_settings_count(beside=(), resumes=True)
    assert command.follow_settings().new == harness.served_hash()
    command.suspend(lock=True)
    assert command.resume(beside=()).new == harness.served_hash()
