"""An emergency acts on the key that Vault serves, even if the ledger still names another."""

from collections.abc import Callable
from datetime import timedelta
from functools import cache

import pytest

from rotator.core.keys.model import NewKeySpec
from rotator.core.keys.owner import KeyOwner, KeyRole
from rotator.core.model.outcome import ResultCode
from rotator.core.model.request import OperatorRequest
from rotator.engine.observation.key_owners import find_owners
from rotator.engine.operations.rotate import rotate_key
from tests.support.engine.harness import CLAIM_TIMEOUT, PATH, EngineHarness, operation, target
from tests.support.engine.invariants import FIELD
from tests.support.fakes.faults import Kind, nth
from tests.support.fakes.issuer import FakeIssuer
from tests.unit.engine.operations.emergencies import OTHER, WAYS


def running_harness(*, with_other: bool = False) -> EngineHarness:
    harness = EngineHarness(targets=(target(), target("other", path=OTHER))[: 1 + with_other])
    harness.vault.put(OTHER, {"OTHER": "stays"})
    harness.run(full=True)
    harness.clock.advance(timedelta(hours=1))
    return harness


def crash(harness: EngineHarness, call: int | str = "vault.write") -> list[str]:
    """Kill another process after one call of a rotation, and return the calls that it made."""
    rival = harness.start_process()
    rival.booted = True
    if isinstance(call, int):
        rival.faults.plan = {call: Kind.DIE_AFTER}
    else:
        rival.faults.choose = nth(call, 1, Kind.DIE_AFTER)
    rival.run(request=OperatorRequest())
    harness.clock.advance(timedelta(seconds=2))
    return rival.faults.calls


@cache
def calls_of_a_rotation() -> list[str]:
    return crash(running_harness(), "no such call")


def paste_new_key(harness: EngineHarness) -> None:
    """Create a key in the console, and write it to the secret."""
    issuer = FakeIssuer(harness.account, harness.faults)
    checks = harness.faults.before_each, harness.faults.after_each
    harness.faults.before_each, harness.faults.after_each = lambda *_: None, lambda: None
    minted = issuer.create(NewKeySpec("console", 50.0, "daily"))
    harness.faults.before_each, harness.faults.after_each = checks
    harness.exempt_keys.update(harness.account.keys)
    harness.vault.put(PATH, {"OTHER": "stays", FIELD: minted.secret.reveal()})
    harness.clock.advance(timedelta(seconds=2))


def paste_old_key(harness: EngineHarness) -> None:
    first = harness.vault.current(PATH) or {}
    harness.run(request=OperatorRequest())
    harness.vault.put(PATH, first)
    harness.clock.advance(timedelta(seconds=2))


def assert_stopped(harness: EngineHarness, way: str, leaked: str | None = None) -> None:
    leaked = leaked or harness.served_hash() or ""
    harness.exempt_keys.update(harness.account.keys)
    harness.process.boot()
    # Only the emergency may take over a claim that has not expired.
    harness.checker._may_replace_claim = lambda _path, _old, new: (
        new["holder"] == harness.context.identity.holder
    )  # type: ignore[method-assign]
    started = harness.clock.now()
    outcome = WAYS[way](operation(harness.context, harness.targets[0], timeout=15.0), leaked)
    assert outcome.verdict is ResultCode.ROTATED, outcome
    assert harness.clock.now() - started <= timedelta(seconds=10)
    assert not harness.account.accepts(leaked)
    assert (outcome.old, outcome.new) == (leaked, harness.served_hash())
    assert all(
        harness.account.accepts(harness.served_hash(t.secret.path) or "") for t in harness.targets
    )


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("claim", ["alive", "expired"])
def test_the_served_key_is_replaced_after_a_crash_at_any_call(claim: str, way: str) -> None:
    calls = calls_of_a_rotation()
    assert {"openrouter.create", "vault.write", "vault.write_ledger"} <= set(calls)
    for number in range(1, len(calls) + 1):
        harness = running_harness()
        crash(harness, number)
        if claim == "expired":
            harness.clock.advance(CLAIM_TIMEOUT)
        assert_stopped(harness, way)


def crash_before_publish_then_paste(harness: EngineHarness) -> None:
    crash(harness, "openrouter.create")
    paste_new_key(harness)


def crash_after_publish_then_paste(harness: EngineHarness) -> None:
    crash(harness)
    paste_new_key(harness)


def crash_in_the_retry_of_a_failed_rotation(harness: EngineHarness) -> None:
    harness.faults.choose = nth("openrouter.create", 1, Kind.REFUSED)
    harness.run(request=OperatorRequest())
    crash(harness)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    "arrange",
    [
        paste_new_key,
        paste_old_key,
        crash_before_publish_then_paste,
        crash_after_publish_then_paste,
        crash_in_the_retry_of_a_failed_rotation,
    ],
)
def test_a_served_key_that_no_rotator_has_recorded_is_replaced(
    arrange: Callable[[EngineHarness], None], way: str
) -> None:
    harness = running_harness()
    arrange(harness)
    assert_stopped(harness, way)


@pytest.mark.parametrize("arrange", [crash, paste_new_key])
def test_a_key_that_only_the_ledger_calls_served_is_an_old_key(
    arrange: Callable[[EngineHarness], object],
) -> None:
    harness = running_harness()
    leaked = harness.served_hash() or ""
    arrange(harness)
    served = harness.served_hash()
    assert find_owners(harness.context, harness.targets).known[leaked] == KeyOwner(
        KeyRole.OLD, "app"
    )
    assert_stopped(harness, "this key leaked", leaked)
    assert harness.served_hash() == served


@pytest.mark.parametrize("way", WAYS)
def test_another_target_with_an_abandoned_claim_gives_up_a_pasted_copy(way: str) -> None:
    harness = running_harness(with_other=True)
    harness.targets = harness.targets[::-1]
    crash(harness, "openrouter.create")
    harness.targets = harness.targets[::-1]
    harness.vault.put(OTHER, harness.vault.current(PATH) or {})
    assert_stopped(harness, way)


@pytest.mark.parametrize("arrange", [lambda _: None, crash, paste_new_key])
def test_without_a_replacement_the_message_begins_with_the_key_that_was_not_disabled(
    arrange: Callable[[EngineHarness], object],
) -> None:
    harness = running_harness()
    arrange(harness)
    leaked = harness.served_hash() or ""
    harness.exempt_keys.update(harness.account.keys)
    harness.faults.choose = lambda _service, name, _acts: Kind.REFUSED if name == "create" else None
    outcome = rotate_key(
        operation(harness.context, harness.targets[0]), OperatorRequest(compromised=True)
    )
    assert outcome.verdict is ResultCode.FAILED
    assert harness.account.accepts(leaked)
    assert outcome.detail.startswith("the leaked key was not disabled")
    named = outcome.detail.partition("`echo ")[2].partition(" | rotator leaked --yes`")[0]
    assert set(named.split()) == {
        key for key in harness.account.keys if harness.account.accepts(key)
    }
