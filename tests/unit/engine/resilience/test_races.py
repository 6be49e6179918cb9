"""An action detects concurrent changes and slow calls, and stops or adapts."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta

import pytest

from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason
from rotator.engine.reconcile import reconcile
from rotator.errors import CheckAndSetConflictError
from rotator.ports import WrittenVersion
from rotator.secret import SecretFields
from tests.support.fakes.faults import Kind, nth
from tests.unit.engine.harness import CLAIM_TIMEOUT, PATH, Lab, target
from tests.unit.engine.invariants import FIELD
from tests.unit.engine.mutants import OffsetClock

LEDGER = "state/targets/app"


def due_lab() -> Lab:
    """A target that serves a key, which is due."""
    lab = Lab()
    lab.run()
    lab.clock.advance(timedelta(hours=13))
    return lab


def removing() -> tuple[Lab, str, str]:
    """A target whose old key can be disabled now; that key's hash, and its plaintext."""
    lab = Lab()
    lab.run()
    text = str((lab.vault.current(PATH) or {})[FIELD])
    old = lab.served_hash()
    assert old is not None
    lab.clock.advance(timedelta(hours=13))
    lab.run()
    lab.clock.advance(timedelta(hours=1, minutes=1))
    return lab, old, text


def expired_lab() -> Lab:
    """A target whose claim expired before anything was made."""
    lab = due_lab()
    lab.faults.choose = nth("openrouter.create", 1, Kind.DIE_BEFORE)
    lab.run()
    lab.faults.choose = lambda *_: None
    lab.clock.advance(CLAIM_TIMEOUT + timedelta(seconds=2))
    return lab


def just_before(
    lab: Lab, call: str, deed: Callable[[], object], *, after: str = "", times: int = 1
) -> list[str]:
    """Let somebody do something just before a call; only once another was made, if one is named.

    Returns the calls that this came before, so far.
    """
    earlier, begins = lab.faults.before_each, len(lab.faults.calls)
    done: list[str] = []

    def before(service: str, name: str, acts: bool) -> None:
        made = lab.faults.calls[begins:]
        if f"{service}.{name}" == call and (not after or after in made) and len(done) < times:
            done.append(call)
            deed()
        earlier(service, name, acts)

    lab.faults.before_each = before
    return done


def write_other_field(lab: Lab) -> None:
    """Somebody writes a field of the secret that is none of ours."""
    lab.vault.put(PATH, {**(lab.vault.current(PATH) or {}), "THEIRS": "new"})


def test_an_old_value_pasted_back_while_its_key_is_being_disabled_works_again_immediately() -> None:
    lab, old, text = removing()
    lab.excused.add(old)
    done = just_before(
        lab,
        "vault.read",
        lambda: lab.vault.put(PATH, {**(lab.vault.current(PATH) or {}), FIELD: text}),
        after="openrouter.disable",
    )
    report = lab.run()
    assert done
    assert report.failure is None
    assert lab.served_hash() == old
    assert lab.account.accepts(old)
    book = lab.ledger()
    assert book is not None
    assert book.claim is None
    assert book.served is not None
    assert book.served.hash == old


def test_a_compromised_value_pasted_back_while_its_key_is_being_disabled_stays_disabled() -> None:
    lab = Lab()
    lab.run()
    text, old = str((lab.vault.current(PATH) or {})[FIELD]), lab.served_hash()
    assert old is not None
    lab.clock.advance(timedelta(minutes=5))
    lab.excused.add(old)

    def paste() -> None:
        lab.excused.add(lab.served_hash() or "")  # it goes without its grace as well
        lab.vault.put(PATH, {**(lab.vault.current(PATH) or {}), FIELD: text})

    done = just_before(lab, "vault.read", paste, after="openrouter.disable")
    before = len(lab.faults.calls)
    lab.run(demand=OperatorRequest(compromised=True))
    assert done
    assert "openrouter.enable" not in lab.faults.calls[before:]
    assert not lab.account.accepts(old)
    assert lab.account.accepts(lab.served_hash() or "")


def test_a_key_that_another_target_begins_to_serve_meanwhile_is_not_disabled() -> None:
    lab, old, _ = removing()

    def other_serves_it() -> None:
        lab.context.fleet.configure((*lab.targets, target("other")))
        lab.context.fleet.index.record_served_key("other", old, observed_at=lab.clock.monotonic())

    done = just_before(lab, "vault.read", other_serves_it)
    before = len(lab.faults.calls)
    report = lab.run()
    assert done
    assert report.failure is None
    assert "openrouter.disable" not in lab.faults.calls[before:]
    assert lab.account.accepts(old)
    assert report.plan is not None
    assert Reason.STILL_SERVED in {each.reason for each in report.plan.findings}


@pytest.mark.parametrize("call", ["vault.read", "vault.write"])
def test_a_fence_is_written_on_top_of_a_concurrent_write_to_the_secret(
    call: str,
) -> None:
    lab = expired_lab()
    done = just_before(lab, call, lambda: write_other_field(lab), after="vault.write_ledger")
    before = len(lab.vault.paths[PATH])
    report = lab.run()
    assert done
    assert report.failure is None or report.failure.reason is Reason.CLAIM_EXPIRED
    assert (lab.vault.current(PATH) or {})["THEIRS"] == "new"
    lab.live(timedelta(hours=1))
    assert len(lab.vault.paths[PATH]) > before + 1, "the fence came on top of theirs"
    assert (lab.vault.current(PATH) or {})["THEIRS"] == "new"
    lab.come_to_rest()


def test_a_ledger_that_changes_at_every_try_stops_the_step_and_its_claim_is_recovered() -> None:
    lab = due_lab()
    first = lab.served_hash()
    before = len(lab.faults.calls)
    done = just_before(
        lab,
        "vault.write_ledger",
        lambda: lab.vault.put(LEDGER, lab.vault.current(LEDGER) or {}),
        after="vault.write",
        times=5,
    )
    report = lab.run()
    assert len(done) == 5
    assert report.failure is None, "somebody else was first each time; nothing failed"
    assert lab.faults.calls[before:].count("openrouter.create") == 1
    lab.live(timedelta(hours=1))
    book = lab.ledger()
    assert book is not None
    assert book.served is not None
    assert book.served.hash == lab.served_hash() != first
    assert lab.account.minted == 2
    lab.come_to_rest()


def test_the_new_key_is_abandoned_if_the_secret_changes_at_every_try(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lab = due_lab()
    first = lab.served_hash()
    tries: list[int] = []

    def meddling(path: str, fields: SecretFields, cas: int) -> WrittenVersion:
        del path, fields
        tries.append(cas)
        write_other_field(lab)
        raise CheckAndSetConflictError("vault", "write", "did not match", status=400)

    monkeypatch.setattr(lab.context.secrets, "write", meddling)
    report = lab.run()
    assert report.failure is not None
    assert report.failure.reason is Reason.CONFLICT
    assert report.failure.detail == "vault: write: did not match"
    assert len(tries) == 4
    assert lab.served_hash() == first
    assert set(lab.account.keys) == {first}, "the key that was never published is gone"


def test_a_secret_that_is_deleted_just_before_its_value_is_read_gets_a_first_key() -> None:
    lab = Lab()
    lab.run()
    first = lab.served_hash()
    lab.vault.forget(LEDGER)  # so the value must be read

    def delete_it() -> None:
        lab.began.clear()
        lab.checker.other_field_value = None
        lab.vault.delete(PATH)

    done = just_before(lab, "vault.read", delete_it)
    lab.run(full=True)
    assert done
    lab.live(timedelta(minutes=10))
    served = lab.served_hash()
    assert served not in (None, first)
    assert lab.account.accepts(served or "")


def test_a_new_key_deleted_just_after_its_promotion_is_replaced_in_the_same_reconcile() -> None:
    lab = due_lab()
    gone: list[str] = []

    def delete_it() -> None:
        served = lab.served_hash()
        assert served is not None
        gone.append(served)
        lab.excused.add(served)
        del lab.account.keys[served]

    just_before(lab, "openrouter.get", delete_it, after="vault.write")
    report = lab.run(full=True)
    assert report.failure is None
    assert len(gone) == 1
    assert lab.served_hash() not in gone
    assert lab.account.accepts(lab.served_hash() or "")


def test_no_rotation_starts_while_the_management_key_is_rejected() -> None:
    lab = due_lab()
    lab.context.rate_limiter.block_writes("the management key is refused")
    report = lab.run()
    assert report.failure is not None
    assert report.failure.reason is Reason.UNAUTHORISED
    assert report.failure.detail == "the management key is refused"
    assert lab.account.minted == 1
    lab.live(timedelta(hours=1))
    assert lab.account.minted == 2


def test_the_quarantine_of_a_key_found_disabled_starts_when_the_response_arrives() -> None:
    """It may have been disabled while the request was on its way."""
    lab = Lab()
    lab.run(full=True)
    key = lab.served_hash() or ""
    lab.excused.add(key)
    lab.run(demand=OperatorRequest())
    lab.clock.advance(timedelta(minutes=90))

    def meanwhile(_seconds: float) -> None:
        lab.clock.sleep(30)
        lab.account.set_disabled(key, disabled=True)

    lab.faults.choose, lab.faults.sleep = nth("openrouter.get", 1, Kind.SLOW), meanwhile
    behind = OffsetClock(lab.clock, -timedelta(seconds=40))
    reconcile(replace(lab.context, clock=behind), lab.targets[0])
    book = lab.ledger()
    entry = book.find_retiring_key(key) if book is not None else None
    assert entry is not None
    assert entry.disabled_at is not None
    assert entry.disabled_at >= lab.clock.now()
