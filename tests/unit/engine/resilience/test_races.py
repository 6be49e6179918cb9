"""An action detects concurrent changes and slow calls, and stops or adapts."""

from collections.abc import Callable
from copy import replace
from datetime import timedelta

import pytest

from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason
from rotator.engine.reconcile import reconcile
from rotator.errors import CheckAndSetConflictError
from rotator.ports import WrittenVersion
from rotator.secret import SecretFields
from tests.support.clock import SkewedClock
from tests.support.engine.harness import CLAIM_TIMEOUT, PATH, EngineHarness, target
from tests.support.engine.invariants import FIELD
from tests.support.fakes.faults import Kind, nth

LEDGER = "state/targets/app"


def due_harness() -> EngineHarness:
    """Return a harness whose served key is due for rotation."""
    harness = EngineHarness()
    harness.run()
    harness.clock.advance(timedelta(hours=13))
    return harness


def retiring_harness() -> tuple[EngineHarness, str, str]:
    """Return a harness whose old key can be disabled now, and that key's hash and plaintext."""
    harness = EngineHarness()
    harness.run()
    text = str((harness.vault.current(PATH) or {})[FIELD])
    old = harness.served_hash()
    assert old is not None
    harness.clock.advance(timedelta(hours=13))
    harness.run()
    harness.clock.advance(timedelta(hours=1, minutes=1))
    return harness, old, text


def expired_harness() -> EngineHarness:
    """Return a harness with a rotation claim that expired before the key was created."""
    harness = due_harness()
    harness.faults.choose = nth("openrouter.create", 1, Kind.DIE_BEFORE)
    harness.run()
    harness.faults.choose = lambda *_: None
    harness.clock.advance(CLAIM_TIMEOUT + timedelta(seconds=2))
    return harness


def just_before(
    harness: EngineHarness,
    call: str,
    action: Callable[[], object],
    *,
    after: str = "",
    times: int = 1,
) -> list[str]:
    """Run `action` just before `call`, but only after the call `after` if that is given.

    Return a list that records the calls at which the action has run.
    """
    earlier, begins = harness.faults.before_each, len(harness.faults.calls)
    triggered: list[str] = []

    def before(service: str, name: str, is_write: bool) -> None:
        new_calls = harness.faults.calls[begins:]
        if (
            f"{service}.{name}" == call
            and (not after or after in new_calls)
            and len(triggered) < times
        ):
            triggered.append(call)
            action()
        earlier(service, name, is_write)

    harness.faults.before_each = before
    return triggered


def write_other_field(harness: EngineHarness) -> None:
    """Write a field of the secret that rotator does not manage."""
    harness.vault.put(PATH, {**(harness.vault.current(PATH) or {}), "THEIRS": "new"})


def test_an_old_value_pasted_back_while_its_key_is_being_disabled_works_again_immediately() -> None:
    harness, old, text = retiring_harness()
    harness.exempt_keys.add(old)
    triggered = just_before(
        harness,
        "vault.read",
        lambda: harness.vault.put(PATH, {**(harness.vault.current(PATH) or {}), FIELD: text}),
        after="openrouter.disable",
    )
    report = harness.run()
    assert triggered
    assert report.failure is None
    assert harness.served_hash() == old
    assert harness.account.accepts(old)
    ledger = harness.ledger()
    assert ledger is not None
    assert ledger.claim is None
    assert ledger.served is not None
    assert ledger.served.hash == old


def test_a_compromised_value_pasted_back_while_its_key_is_being_disabled_stays_disabled() -> None:
    harness = EngineHarness()
    harness.run()
    text, old = str((harness.vault.current(PATH) or {})[FIELD]), harness.served_hash()
    assert old is not None
    harness.clock.advance(timedelta(minutes=5))
    harness.exempt_keys.add(old)

    def paste() -> None:
        harness.exempt_keys.add(harness.served_hash() or "")  # it also gets no grace period
        harness.vault.put(PATH, {**(harness.vault.current(PATH) or {}), FIELD: text})

    triggered = just_before(harness, "vault.read", paste, after="openrouter.disable")
    before = len(harness.faults.calls)
    harness.run(request=OperatorRequest(compromised=True))
    assert triggered
    assert "openrouter.enable" not in harness.faults.calls[before:]
    assert not harness.account.accepts(old)
    assert harness.account.accepts(harness.served_hash() or "")


def test_a_key_that_another_target_begins_to_serve_meanwhile_is_not_disabled() -> None:
    harness, old, _ = retiring_harness()

    def other_serves_it() -> None:
        harness.context.fleet.configure((*harness.targets, target("other")))
        harness.context.fleet.index.record_served_key(
            "other", old, observed_at=harness.clock.monotonic()
        )

    triggered = just_before(harness, "vault.read", other_serves_it)
    before = len(harness.faults.calls)
    report = harness.run()
    assert triggered
    assert report.failure is None
    assert "openrouter.disable" not in harness.faults.calls[before:]
    assert harness.account.accepts(old)
    assert report.plan is not None
    assert Reason.STILL_SERVED in {finding.reason for finding in report.plan.findings}


@pytest.mark.parametrize("call", ["vault.read", "vault.write"])
def test_a_fence_is_written_on_top_of_a_concurrent_write_to_the_secret(
    call: str,
) -> None:
    harness = expired_harness()
    triggered = just_before(
        harness, call, lambda: write_other_field(harness), after="vault.write_ledger"
    )
    before = len(harness.vault.paths[PATH])
    report = harness.run()
    assert triggered
    assert report.failure is None or report.failure.reason is Reason.CLAIM_EXPIRED
    assert (harness.vault.current(PATH) or {})["THEIRS"] == "new"
    harness.run_for(timedelta(hours=1))
    assert len(harness.vault.paths[PATH]) > before + 1, "the fence came on top of theirs"
    assert (harness.vault.current(PATH) or {})["THEIRS"] == "new"
    harness.converge()


def test_a_ledger_that_changes_at_every_try_stops_the_step_and_its_claim_is_recovered() -> None:
    harness = due_harness()
    first = harness.served_hash()
    before = len(harness.faults.calls)
    triggered = just_before(
        harness,
        "vault.write_ledger",
        lambda: harness.vault.put(LEDGER, harness.vault.current(LEDGER) or {}),
        after="vault.write",
        times=5,
    )
    report = harness.run()
    assert len(triggered) == 5
    assert report.failure is None, "somebody else was first each time; nothing failed"
    assert harness.faults.calls[before:].count("openrouter.create") == 1
    harness.run_for(timedelta(hours=1))
    ledger = harness.ledger()
    assert ledger is not None
    assert ledger.served is not None
    assert ledger.served.hash == harness.served_hash() != first
    assert harness.account.minted == 2
    harness.converge()


def test_the_new_key_is_abandoned_if_the_secret_changes_at_every_try(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = due_harness()
    first = harness.served_hash()
    tries: list[int] = []

    def meddling(path: str, fields: SecretFields, cas: int) -> WrittenVersion:
        del path, fields
        tries.append(cas)
        write_other_field(harness)
        raise CheckAndSetConflictError("vault", "write", "did not match", status=400)

    monkeypatch.setattr(harness.context.secrets, "write", meddling)
    report = harness.run()
    assert report.failure is not None
    assert report.failure.reason is Reason.CONFLICT
    assert report.failure.detail == "vault: write: did not match"
    assert len(tries) == 4
    assert harness.served_hash() == first
    assert set(harness.account.keys) == {first}, "the key that was never published is gone"


def test_a_secret_that_is_deleted_just_before_its_value_is_read_gets_a_first_key() -> None:
    harness = EngineHarness()
    harness.run()
    first = harness.served_hash()
    harness.vault.forget(LEDGER)  # so the value must be read

    def delete_it() -> None:
        harness.has_served.clear()
        harness.checker.other_field_value = None
        harness.vault.delete(PATH)

    triggered = just_before(harness, "vault.read", delete_it)
    harness.run(full=True)
    assert triggered
    harness.run_for(timedelta(minutes=10))
    served = harness.served_hash()
    assert served not in (None, first)
    assert harness.account.accepts(served or "")


def test_a_new_key_deleted_just_after_its_promotion_is_replaced_in_the_same_reconcile() -> None:
    harness = due_harness()
    gone: list[str] = []

    def delete_it() -> None:
        served = harness.served_hash()
        assert served is not None
        gone.append(served)
        harness.exempt_keys.add(served)
        del harness.account.keys[served]

    just_before(harness, "openrouter.get", delete_it, after="vault.write")
    report = harness.run(full=True)
    assert report.failure is None
    assert len(gone) == 1
    assert harness.served_hash() not in gone
    assert harness.account.accepts(harness.served_hash() or "")


def test_no_rotation_starts_while_the_management_key_is_rejected() -> None:
    harness = due_harness()
    harness.context.rate_limiter.block_writes("the management key is refused")
    report = harness.run()
    assert report.failure is not None
    assert report.failure.reason is Reason.UNAUTHORISED
    assert report.failure.detail == "the management key is refused"
    assert harness.account.minted == 1
    harness.run_for(timedelta(hours=1))
    assert harness.account.minted == 2


def test_the_quarantine_of_a_key_found_disabled_starts_when_the_response_arrives() -> None:
    """The key may have been disabled while the request was in flight."""
    harness = EngineHarness()
    harness.run(full=True)
    key = harness.served_hash() or ""
    harness.exempt_keys.add(key)
    harness.run(request=OperatorRequest())
    harness.clock.advance(timedelta(minutes=90))

    def meanwhile(_seconds: float) -> None:
        harness.clock.sleep(30)
        harness.account.set_disabled(key, disabled=True)

    harness.faults.choose, harness.faults.sleep = nth("openrouter.get", 1, Kind.SLOW), meanwhile
    behind = SkewedClock(harness.clock, -timedelta(seconds=40))
    reconcile(replace(harness.context, clock=behind), harness.targets[0])
    ledger = harness.ledger()
    entry = ledger.find_retiring_key(key) if ledger is not None else None
    assert entry is not None
    assert entry.disabled_at is not None
    assert entry.disabled_at >= harness.clock.now()
