"""Races of a delivery with other processes and with deployments."""

from __future__ import annotations

from datetime import timedelta

import pytest

from tests.support.fakes.applications import RESTART, hash_key
from tests.support.fakes.faults import Kind
from tests.unit.engine.delivery_harness import (
    FILES,
    DeliveryHarness,
    deploy_imported_key,
    roll_back,
    rotate,
)
from tests.unit.engine.faults import HOUR, intercept_calls, later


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


def test_a_restart_that_a_rotation_overtakes_is_not_repeated() -> None:
    harness = started(hooks=(RESTART,))
    before_first(harness, "hook.restart", rotate)
    harness.run()
    assert harness.faults.calls.count("hook.restart") == 1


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
