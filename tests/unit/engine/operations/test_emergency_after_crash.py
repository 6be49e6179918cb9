"""An emergency acts on the key that Vault serves, even if the ledger still names another."""

from __future__ import annotations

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
from tests.support.fakes.faults import Kind, nth
from tests.support.fakes.issuer import FakeIssuer
from tests.unit.engine.harness import CLAIM_TIMEOUT, PATH, Lab, operation, target
from tests.unit.engine.invariants import FIELD
from tests.unit.engine.operations.test_emergency import OTHER, WAYS


def running(*, with_other: bool = False) -> Lab:
    lab = Lab(targets=(target(), target("other", path=OTHER))[: 1 + with_other])
    lab.vault.put(OTHER, {"OTHER": "stays"})
    lab.run(full=True)
    lab.clock.advance(timedelta(hours=1))
    return lab


def crash(lab: Lab, call: int | str = "vault.write") -> list[str]:
    """Kill another process after one call of a rotation, and return the calls that it made."""
    rival = lab.another()
    rival.booted = True
    if isinstance(call, int):
        rival.faults.plan = {call: Kind.DIE_AFTER}
    else:
        rival.faults.choose = nth(call, 1, Kind.DIE_AFTER)
    rival.run(demand=OperatorRequest())
    lab.clock.advance(timedelta(seconds=2))
    return rival.faults.calls


@cache
def calls_of_a_rotation() -> list[str]:
    return crash(running(), "no such call")


def paste_new_key(lab: Lab) -> None:
    """Create a key in the console, and write it to the secret."""
    issuer = FakeIssuer(lab.account, lab.faults)
    checks = lab.faults.before_each, lab.faults.after_each
    lab.faults.before_each, lab.faults.after_each = lambda *_: None, lambda: None
    minted = issuer.create(NewKeySpec("console", 50.0, "daily"))
    lab.faults.before_each, lab.faults.after_each = checks
    lab.excused.update(lab.account.keys)
    lab.vault.put(PATH, {"OTHER": "stays", FIELD: minted.secret.reveal()})
    lab.clock.advance(timedelta(seconds=2))


def paste_old_key(lab: Lab) -> None:
    first = lab.vault.current(PATH) or {}
    lab.run(demand=OperatorRequest())
    lab.vault.put(PATH, first)
    lab.clock.advance(timedelta(seconds=2))


def assert_stopped(lab: Lab, way: str, leaked: str | None = None) -> None:
    leaked = leaked or lab.served_hash() or ""
    lab.excused.update(lab.account.keys)
    lab.process.boot()
    # Only the emergency may take over a claim that has not expired.
    lab.checker._may_replace_claim = lambda _path, _old, new: (
        new["holder"] == lab.context.identity.holder
    )  # type: ignore[method-assign]
    began = lab.clock.now()
    outcome = WAYS[way](operation(lab.context, lab.targets[0], timeout=15.0), leaked)
    assert outcome.verdict is ResultCode.ROTATED, outcome
    assert lab.clock.now() - began <= timedelta(seconds=10)
    assert not lab.account.accepts(leaked)
    assert (outcome.old, outcome.new) == (leaked, lab.served_hash())
    assert all(lab.account.accepts(lab.served_hash(t.secret.path) or "") for t in lab.targets)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("claim", ["alive", "expired"])
def test_the_served_key_is_replaced_after_a_crash_at_any_call(claim: str, way: str) -> None:
    calls = calls_of_a_rotation()
    assert {"openrouter.create", "vault.write", "vault.write_ledger"} <= set(calls)
    for number in range(1, len(calls) + 1):
        lab = running()
        crash(lab, number)
        if claim == "expired":
            lab.clock.advance(CLAIM_TIMEOUT)
        assert_stopped(lab, way)


def crash_before_publish_then_paste(lab: Lab) -> None:
    crash(lab, "openrouter.create")
    paste_new_key(lab)


def crash_after_publish_then_paste(lab: Lab) -> None:
    crash(lab)
    paste_new_key(lab)


def crash_in_the_retry_of_a_failed_rotation(lab: Lab) -> None:
    lab.faults.choose = nth("openrouter.create", 1, Kind.REFUSED)
    lab.run(demand=OperatorRequest())
    crash(lab)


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
    arrange: Callable[[Lab], None], way: str
) -> None:
    lab = running()
    arrange(lab)
    assert_stopped(lab, way)


@pytest.mark.parametrize("arrange", [crash, paste_new_key])
def test_a_key_that_only_the_ledger_calls_served_is_an_old_key(
    arrange: Callable[[Lab], object],
) -> None:
    lab = running()
    leaked = lab.served_hash() or ""
    arrange(lab)
    served = lab.served_hash()
    assert find_owners(lab.context, lab.targets).known[leaked] == KeyOwner(KeyRole.OLD, "app")
    assert_stopped(lab, "this key leaked", leaked)
    assert lab.served_hash() == served


@pytest.mark.parametrize("way", WAYS)
def test_another_target_with_an_abandoned_claim_gives_up_a_pasted_copy(way: str) -> None:
    lab = running(with_other=True)
    lab.targets = lab.targets[::-1]
    crash(lab, "openrouter.create")
    lab.targets = lab.targets[::-1]
    lab.vault.put(OTHER, lab.vault.current(PATH) or {})
    assert_stopped(lab, way)


@pytest.mark.parametrize("arrange", [lambda _: None, crash, paste_new_key])
def test_without_a_replacement_the_message_begins_with_the_key_that_was_not_disabled(
    arrange: Callable[[Lab], object],
) -> None:
    lab = running()
    arrange(lab)
    leaked = lab.served_hash() or ""
    lab.excused.update(lab.account.keys)
    lab.faults.choose = lambda _service, name, _acts: Kind.REFUSED if name == "create" else None
    outcome = rotate_key(operation(lab.context, lab.targets[0]), OperatorRequest(compromised=True))
    assert outcome.verdict is ResultCode.FAILED
    assert lab.account.accepts(leaked)
    assert outcome.detail.startswith("the leaked key was not disabled")
    named = outcome.detail.partition("`echo ")[2].partition(" | rotator leaked --yes`")[0]
    assert set(named.split()) == {key for key in lab.account.keys if lab.account.accepts(key)}
