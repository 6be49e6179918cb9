"""Races of a delivery with other processes and with deployments."""

from datetime import timedelta

import pytest
from greenlet import getcurrent, greenlet

from rotator.core.model.request import OperatorRequest
from rotator.engine.operations.hold import place_hold
from rotator.engine.operations.rollback import roll_back_key
from rotator.engine.operations.rotate import rotate_key
from rotator.errors import TransientError
from tests.support.engine.delivery_harness import (
    FILES,
    DeliveryHarness,
    deploy_imported_key,
    report_leak,
    roll_back,
    rotate,
)
from tests.support.engine.faults import HOUR, intercept_calls, later, ledger_removed
from tests.support.engine.harness import operation
from tests.support.fakes.applications import PUSH, RESTART, hash_key
from tests.support.fakes.faults import Kind


def started(**settings) -> DeliveryHarness:
    """Return a harness in which the imported key's rotation is due."""
    harness = DeliveryHarness(**settings)
    harness.run()
    harness.clock.advance(13 * HOUR)
    return harness


def before_first(harness: DeliveryHarness, name: str, action) -> None:
    """Run an action when the main process has begun its next call with a name."""
    pending = [action]

    def intercept(call: str, _is_write: bool, effect):
        if call == name and pending:
            pending.pop()(harness)
        return effect()

    intercept_calls(harness, intercept)


def test_a_file_update_that_a_rollback_overtakes_is_undone() -> None:
    harness = started(hooks=(RESTART,))
    before_first(harness, "files.replace", roll_back)
    harness.run()
    assert harness.served_hash() == hash_key(harness.imported_key)
    assert {harness.applications.keys_in(path) for path in FILES} == {
        frozenset({harness.served_hash()})
    }


def pause_at(harness: DeliveryHarness, is_due) -> greenlet:
    """Run a rival until `is_due(its calls)`. Switch to the result to run it until that holds again."""
    rival = harness.start_process()
    main = getcurrent()

    def intercept(*call):
        if is_due(rival.faults.calls):
            main.switch()
        return call[-1]()

    rival.faults.intercept = intercept
    paused = greenlet(rival.run)
    paused.switch()
    return paused


def test_a_rollback_updates_a_file_that_got_the_new_key_while_the_rollback_began() -> None:
    harness = started(hooks=())
    delivery = pause_at(
        harness, lambda calls: calls[-1] == "files.replace" and calls.count("files.replace") == 1
    )
    before_first(harness, "openrouter.whoami", lambda _: delivery.switch())
    roll_back_key(operation(harness.context, harness.targets[0]), None)
    assert delivery.dead
    assert {harness.applications.keys_in(path) for path in FILES} == {
        frozenset({hash_key(harness.imported_key)})
    }


def test_a_push_is_repeated_if_an_earlier_push_lands_before_the_delivery_is_recorded() -> None:
    harness = started(hooks=(PUSH, RESTART))
    pauses = [
        lambda calls: calls[-1] == "hook.push",
        # The rival has noticed that it was overtaken, and is about to observe the target again.
        lambda calls: calls[-3:] == ["vault.write_ledger", "audit.append", "vault.read_ledger"],
    ]
    delivery = pause_at(harness, lambda calls: pauses and pauses[0](calls) and pauses.pop(0))
    before_first(harness, "hook.restart", lambda _: delivery.switch())
    rotate_key(operation(harness.context, harness.targets[0]), OperatorRequest())
    assert not pauses
    delivery.switch()
    assert harness.applications.pushed["app"] == harness.served_hash()


def test_a_restart_that_fails_is_retried_although_another_process_recorded_the_delivery() -> None:
    harness = started(hooks=(RESTART,))
    delivery = pause_at(harness, lambda calls: calls[-1] == "hook.restart")
    deploy_imported_key(harness)

    def finish_rival_and_fail(_: DeliveryHarness) -> None:
        delivery.switch()
        raise TransientError("hook", "restart", "exit code 1")

    before_first(harness, "hook.restart", finish_rival_and_fail)
    harness.run_for(HOUR / 2)
    assert harness.faults.calls.count("hook.restart") == 2


def test_a_restart_that_a_rotation_overtakes_is_not_repeated() -> None:
    harness = started(hooks=(RESTART,))
    before_first(harness, "hook.restart", rotate)
    harness.run()
    assert harness.faults.calls.count("hook.restart") == 1


def test_no_restart_follows_if_the_key_leaked_while_its_files_were_updated() -> None:
    harness = started(hooks=(RESTART,))
    harness.faults.before_each = lambda service, name, _: (
        (service, name) == ("files", "replace")
        and harness.faults.calls.count("files.replace") == 1
        and report_leak(harness)
    )
    harness.run()
    assert harness.exempt_keys
    assert "hook.restart" not in harness.faults.calls


def test_a_rollback_does_not_undo_a_leak_response_that_ran_during_its_hook() -> None:
    harness = started()
    harness.run()
    leaked = hash_key(harness.imported_key)
    before_first(harness, "hook.push", report_leak)
    outcome = roll_back_key(operation(harness.context, harness.targets[0]), leaked)
    assert not harness.account.accepts(leaked)
    assert not outcome.is_success
    assert harness.applications.pushed["app"] == harness.served_hash()


def test_an_interrupt_during_an_overtaken_delivery_ends_the_process() -> None:
    harness = started()

    def rotate_and_interrupt(harness: DeliveryHarness) -> None:
        rotate(harness)
        raise KeyboardInterrupt

    before_first(harness, "hook.restart", rotate_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        harness.run()


def test_a_key_that_is_deployed_during_a_slow_read_before_its_disable_stays_enabled() -> None:
    harness = started()
    harness.run()
    harness.faults.slow_by = timedelta(minutes=2)

    def stall_first_read_under_the_claim(service: str, name: str, _is_write: bool) -> Kind | None:
        if (service, name) != ("vault", "read") or not harness.ledger().claim or harness.faults.hit:
            return None
        later(harness, timedelta(seconds=5), lambda: deploy_imported_key(harness))
        return Kind.SLOW

    harness.faults.choose = stall_first_read_under_the_claim
    harness.run_for(3 * HOUR)
    assert harness.faults.hit
    assert harness.account.accepts(hash_key(harness.imported_key))


def test_a_delivery_that_was_pending_in_a_lost_ledger_is_made_up_for() -> None:
    harness = started(hooks=(PUSH,))

    def fail(_: DeliveryHarness) -> None:
        raise TransientError("hook", "push", "exit code 1")

    before_first(harness, "hook.push", fail)
    harness.run()
    assert harness.applications.pushed["app"] != harness.served_hash()
    ledger_removed(harness)
    harness.run_for(HOUR)
    assert harness.applications.pushed["app"] == harness.served_hash()


def test_a_ledger_write_just_before_the_record_of_a_delivery_repeats_no_hook() -> None:
    harness = started()
    rival = operation(harness.start_process().context, harness.targets[0])

    def hold_before_record(harness: DeliveryHarness) -> None:
        before_first(harness, "vault.write_ledger", lambda _: place_hold(rival, "freeze"))

    before_first(harness, "hook.restart", hold_before_record)
    harness.faults.calls.clear()
    harness.run()
    assert harness.ledger().hold is not None
    assert not harness.ledger().is_delivery_pending
    assert harness.faults.calls.count("hook.restart") == 1
