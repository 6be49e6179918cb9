"""Publishing a new key: concurrent writes to the secret, lost responses and unexpected keys."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta

import pytest

from rotator.core.keys.model import NewKeySpec
from rotator.core.ledger.model import KeyTerms, ServedKey
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason
from rotator.core.target import KeySettings
from rotator.errors import CheckAndSetConflictError
from rotator.events import KeyVerify, Result
from rotator.ports import MintedKey, WrittenVersion
from rotator.secret import Secret, SecretFields
from tests.support.fakes.faults import Kind, nth
from tests.unit.engine.harness import CLAIM_TIMEOUT, PATH, Lab, target
from tests.unit.engine.invariants import FIELD


def test_a_conflict_with_our_own_write_is_a_success(monkeypatch: pytest.MonkeyPatch) -> None:
    lab = Lab()
    lab.run()
    first = lab.served_hash()
    lab.clock.advance(timedelta(hours=13))
    write = lab.context.secrets.write

    def repeated(path: str, fields: SecretFields, cas: int) -> WrittenVersion:
        write(path, fields, cas)
        return write(path, fields, cas)

    monkeypatch.setattr(lab.context.secrets, "write", repeated)
    report = lab.run()
    assert report.failure is None
    assert lab.served_hash() not in (None, first)
    book = lab.ledger()
    assert book is not None
    assert book.served is not None
    assert book.served.hash == lab.served_hash()
    assert [each.why for each in book.retiring] == [Reason.SUPERSEDED]


def test_a_concurrent_write_to_another_field_causes_one_retry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lab = Lab()
    lab.run()
    first = lab.served_hash()
    lab.clock.advance(timedelta(hours=13))
    write = lab.context.secrets.write
    meddled: list[bool] = []

    def meddling(path: str, fields: SecretFields, cas: int) -> WrittenVersion:
        if not meddled:
            meddled.append(True)
            lab.vault.put(PATH, {**(lab.vault.current(PATH) or {}), "THEIRS": "new"})
            raise CheckAndSetConflictError("vault", "write", "did not match", status=400)
        return write(path, fields, cas)

    monkeypatch.setattr(lab.context.secrets, "write", meddling)
    assert lab.run().failure is None
    assert lab.served_hash() not in (None, first)
    assert (lab.vault.current(PATH) or {})["THEIRS"] == "new"


def test_a_concurrent_write_to_our_field_is_kept_and_the_new_key_is_abandoned(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lab = Lab()
    lab.run()
    lab.clock.advance(timedelta(hours=13))

    def meddling(path: str, fields: SecretFields, cas: int) -> WrittenVersion:
        if (lab.vault.current(PATH) or {})[FIELD] != "theirs":
            lab.vault.put(PATH, {**(lab.vault.current(PATH) or {}), FIELD: "theirs"})
            lab.excused.add(lab.served_hash() or "")
        raise CheckAndSetConflictError("vault", "write", "did not match", status=400)

    monkeypatch.setattr(lab.context.secrets, "write", meddling)
    report = lab.run()
    assert (lab.vault.current(PATH) or {})[FIELD] == "theirs"
    assert report.failure is not None
    assert report.failure.reason is Reason.FIELD_CHANGED
    assert report.failure.detail == f"{PATH}#{FIELD} was changed while its key was being replaced"
    book = lab.ledger()
    assert book is not None
    assert book.foreign is not None
    assert [each.why for each in book.retiring if each.why is Reason.NEVER_SERVED]


@pytest.mark.parametrize("call", ["vault.write", "vault.read"])
def test_a_definite_rejection_by_vault_abandons_the_new_key_immediately(call: str) -> None:
    """A policy that lost the right to the secret: the key can never have been served."""
    lab = Lab()
    lab.run()
    old = lab.served_hash()
    lab.clock.advance(timedelta(hours=12))
    refused: list[str] = []

    def choose(service: str, name: str, acts: bool) -> Kind | None:
        minted = "openrouter.create" in lab.faults.calls[-12:]
        if f"{service}.{name}" == call and minted and not refused:
            refused.append(call)
            return Kind.FORBIDDEN
        return None

    lab.faults.choose = choose
    lab.run()
    assert refused
    book = lab.ledger()
    assert book is not None
    assert (book.claim, book.retiring) == (None, ())
    assert book.failure is not None
    assert book.failure.reason is Reason.REFUSED
    assert lab.served_hash() == old
    assert lab.account.minted == 2
    assert len(lab.account.deleted) == 1
    lab.live(timedelta(hours=9))
    lab.come_to_rest()


def test_a_publish_that_is_repeatedly_rejected_leaves_no_key_behind() -> None:
    lab = Lab()
    lab.run()
    old = lab.served_hash()
    lab.faults.choose = lambda service, name, _: (
        Kind.FORBIDDEN if (service, name) == ("vault", "write") else None
    )
    lab.live(timedelta(hours=20))
    assert lab.account.minted > 2
    assert set(lab.account.keys) == {old}
    lab.faults.choose = lambda *_: None
    lab.live(timedelta(hours=9))
    lab.come_to_rest()


def due_lab() -> Lab:
    """A target that serves a key, which is due."""
    lab = Lab()
    lab.run()
    lab.clock.advance(timedelta(hours=13))
    return lab


def plaintext(number: int) -> Secret:
    """The plaintext of the key that the account makes as the first, the second…"""
    return Secret(f"sk-or-v1-{number:064x}")


def just_before(lab: Lab, call: str, deed: Callable[[], object], *, after: str) -> list[str]:
    """Let somebody do something once, just before a call that follows another one."""
    before_each, begins, done = lab.faults.before_each, len(lab.faults.calls), list[str]()

    def before(service: str, name: str, acts: bool) -> None:
        if f"{service}.{name}" == call and after in lab.faults.calls[begins:] and not done:
            done.append(call)
            deed()
        before_each(service, name, acts)

    lab.faults.before_each = before
    return done


def test_a_new_key_that_fails_verification_is_abandoned_and_audited() -> None:
    lab = due_lab()
    old, new = lab.served_hash(), plaintext(2).sha256()
    lab.account.rejected_keys.add(new)
    report = lab.run()
    assert report.failure is not None
    assert report.failure.reason is Reason.NEW_KEY_REFUSED
    assert report.failure.detail == "openrouter: verify the key: the key was rejected"
    event = lab.trail.events(KeyVerify.name)[-1]
    assert (event.key_hash, event.result) == (new, Result.REFUSED)
    assert event.error == report.failure.detail
    assert lab.served_hash() == old
    assert new in lab.account.deleted


def test_a_key_that_differs_from_the_request_is_abandoned_before_it_is_published() -> None:
    lab = due_lab()
    old = lab.served_hash()

    def instead(service: str, name: str, acts: bool, effect: Callable[[], object]) -> object:
        del service, acts
        done = effect()
        if name == "create":
            assert isinstance(done, MintedKey)
            del lab.account.keys[done.key.hash]
            lab.account.keys["f" * 64] = replace(done.key, hash="f" * 64, limit=5000.0)
            return MintedKey(lab.account.keys["f" * 64], done.secret)
        return done

    lab.faults.intercept = instead
    lab.faults.choose = nth("openrouter.disable", 1, Kind.DIE_BEFORE)
    lab.run()
    book = lab.ledger()
    assert book is not None
    assert book.failure is not None
    assert book.failure.reason is Reason.NOT_AS_ORDERED
    assert book.failure.detail == "requested limit $50/day, got $5,000/day"
    (entry,) = book.retiring
    assert (entry.hash, entry.why) == ("f" * 64, Reason.NEVER_SERVED)
    assert entry.value_sha256 == plaintext(2).sha256()
    noted = [each for each in lab.trail.events("key.verify") if each.key_hash == entry.hash]
    assert noted == [], "it is not even tried"
    assert lab.served_hash() == old


def test_a_create_response_that_describes_an_unrelated_key_does_not_harm_that_key() -> None:
    lab = due_lab()
    old, theirs = lab.served_hash(), lab.account.make(NewKeySpec("payroll, made by hand"))

    def instead(service: str, name: str, acts: bool, effect: Callable[[], object]) -> object:
        del service, acts
        done = effect()
        return replace(done, key=theirs.key) if isinstance(done, MintedKey) else done

    lab.faults.intercept = instead
    report = lab.run()
    assert report.failure is not None
    assert report.failure.reason is Reason.MINT_UNKNOWN
    lab.faults.intercept = lambda *call: call[-1]()
    lab.live(timedelta(hours=30))
    assert lab.served_hash() != old
    assert lab.account.accepts(theirs.key.hash)
    lab.check_at_rest()


def test_a_placeholder_gets_a_first_key() -> None:
    lab = Lab()
    lab.vault.put(PATH, {"OTHER": "stays", FIELD: ""})
    lab.run()
    assert lab.account.accepts(lab.served_hash() or "")


def test_a_non_string_value_written_during_a_rotation_is_not_overwritten() -> None:
    lab = Lab()
    odd = {"OTHER": "stays", FIELD: 4711}
    lab.excused.add(hashlib.sha256(b"4711").hexdigest())
    done = just_before(
        lab, "vault.read", lambda: lab.vault.put(PATH, odd), after="openrouter.create"
    )
    report = lab.run()
    assert done
    assert report.failure is not None
    assert report.failure.reason is Reason.FIELD_CHANGED
    assert lab.vault.current(PATH) == odd


def test_a_claim_is_rebased_on_a_version_written_concurrently_before_the_publish() -> None:
    lab = due_lab()
    theirs: dict[str, object] = {**(lab.vault.current(PATH) or {}), "THEIRS": "new"}
    just_before(lab, "vault.read", lambda: lab.vault.put(PATH, theirs), after="openrouter.create")
    lab.faults.choose = nth("vault.write", 1, Kind.DIE_BEFORE)
    lab.run()
    book, now = lab.ledger(), lab.context.secrets.metadata(PATH)
    assert book is not None
    assert book.claim is not None
    assert book.claim.is_based_on(now.version, now.created_time)


@pytest.mark.parametrize("dies", [False, True], ids=["lives", "dies before it promotes"])
def test_an_old_key_briefly_restored_during_a_rotation_gets_a_new_grace_period(
    dies: bool,
) -> None:
    lab = due_lab()
    old, value = lab.served_hash() or "", (lab.vault.current(PATH) or {})[FIELD]
    lab.run()
    served = (lab.vault.current(PATH) or {})[FIELD]
    lab.clock.advance(timedelta(minutes=50))

    def put_back_and_away() -> None:
        for each in (value, served):
            lab.vault.put(PATH, {**(lab.vault.current(PATH) or {}), FIELD: each})

    began = lab.clock.now()
    done = just_before(lab, "vault.read", put_back_and_away, after="openrouter.create")
    if dies:
        lab.faults.choose = nth("vault.write_ledger", 3, Kind.DIE_BEFORE)
    lab.run(demand=OperatorRequest())
    assert done
    if dies:
        lab.clock.advance(2 * CLAIM_TIMEOUT)
    lab.run()
    lab.run()
    assert lab.served_hash() == plaintext(3).sha256()
    book = lab.ledger()
    assert book is not None
    assert book.served is not None
    assert book.served.hash == lab.served_hash()
    entry = book.find_retiring_key(old)
    assert entry is not None
    assert entry.since >= began


def test_a_successful_publish_with_a_lost_response_is_read_back_and_then_confirmed() -> None:
    lab = due_lab()
    lab.faults.choose = nth("vault.write", 1, Kind.UNSETTLED)
    calls = len(lab.faults.calls)
    assert lab.run().failure is None
    assert lab.faults.calls[calls:].count("vault.read") == 3


def test_the_new_key_retires_if_a_lost_publish_response_is_followed_by_another_value() -> None:
    lab = due_lab()
    theirs: dict[str, object] = {**(lab.vault.current(PATH) or {}), FIELD: "theirs"}

    def overwrite() -> None:
        lab.vault.put(PATH, theirs)
        lab.excused.add(lab.served_hash() or "")

    lab.faults.choose = nth("vault.write", 1, Kind.UNSETTLED)
    done = just_before(lab, "vault.read", overwrite, after="vault.write")
    report = lab.run()
    assert done
    assert report.failure is not None
    assert report.failure.reason is Reason.FIELD_CHANGED
    book = lab.ledger()
    assert book is not None
    assert book.claim is None
    whys = {each.hash: each.why for each in book.retiring}
    assert whys[plaintext(2).sha256()] is Reason.MAYBE_SERVED


@pytest.mark.parametrize("written_again", [True, False])
def test_a_publish_is_promoted_after_a_newer_write_but_not_after_a_deletion(
    written_again: bool,
) -> None:
    lab = due_lab()

    def meddle() -> None:
        if written_again:
            lab.vault.put(PATH, {**(lab.vault.current(PATH) or {}), "THEIRS": "new"})
        else:
            lab.checker.began, lab.checker.other_field_value = set(), None  # a person deletes both
            lab.vault.delete(PATH)

    just_before(lab, "vault.read", meddle, after="vault.write")
    report = lab.run()
    if written_again:
        assert report.failure is None, "the write was acknowledged; theirs is newer"
    else:
        assert report.failure is not None
        assert report.failure.reason is Reason.PUBLISH_UNKNOWN
        assert "does not read back as it was written" in report.failure.detail


def test_the_ledger_records_every_detail_of_a_promoted_key() -> None:
    settings = KeySettings(
        limit=5.0, limit_reset="weekly", expires_in=timedelta(days=30), workspace_id="w1"
    )
    lab = Lab((target(key=settings),))
    began = lab.clock.now()
    lab.run()
    book, now = lab.ledger(), lab.context.secrets.metadata(PATH)
    assert book is not None
    (key,) = lab.account.keys.values()
    assert book.served == ServedKey(
        hash=plaintext(1).sha256(),
        value_sha256=plaintext(1).sha256(),
        minted_by_us=True,
        workspace="w1",
        minted_at=began,
        claimed_at=began,
        published_at=now.created_time or began,
        due_from=began,
        secret_version=now.version,
        secret_created_time=now.created_time,
        expires_at=key.expires_at,
        terms=KeyTerms(5.0, "weekly", key.include_byok_in_limit, key.creator_user_id),
    )
    assert key.expires_at is not None


def silent(lab: Lab, **left_out: None) -> None:
    """From now on OpenRouter's answer to a create leaves these fields out."""
    make = lab.account.make

    def told(new: NewKeySpec) -> MintedKey:
        minted = make(new)
        return replace(minted, key=replace(minted.key, **left_out))  # type: ignore[arg-type]

    lab.account.make = told  # type: ignore[method-assign]


def test_fields_missing_from_the_create_response_are_recorded_as_requested() -> None:
    settings = KeySettings(expires_in=timedelta(days=30), workspace_id="w1")
    lab = Lab((target(key=settings),))
    silent(lab, expires_at=None, workspace_id=None)
    lab.run()
    book = lab.ledger()
    assert book is not None
    assert book.served is not None
    (key,) = lab.account.keys.values()
    assert key.expires_at is not None
    assert (book.served.expires_at, book.served.workspace) == (key.expires_at, "w1")


@pytest.mark.parametrize(
    ("otherwise", "told"),
    [
        ({"limit": 50.004}, "requested limit $50/day, got $50.004/day"),
        ({"workspace_id": "w2"}, "requested workspace_id w1, got w2"),
        ({"include_byok_in_limit": True}, "requested include_byok_in_limit False, got True"),
    ],
)
def test_keys_that_always_differ_from_the_request_are_retried_with_backoff(
    otherwise: dict[str, object], told: str
) -> None:
    lab = Lab((target(key=KeySettings(limit=50.0, limit_reset="daily", workspace_id="w1")),))
    lab.run()
    old, make = lab.served_hash(), lab.account.make
    lab.account.make = lambda new: make(replace(new, **otherwise))  # type: ignore[arg-type, method-assign]
    lab.clock.advance(timedelta(hours=12))
    report = lab.run()
    assert report.failure is not None
    assert (report.failure.reason, report.failure.detail) == (Reason.NOT_AS_ORDERED, told)
    for _ in range(60):
        lab.clock.advance(timedelta(minutes=1))
        lab.run()
    assert lab.account.minted < 15
    assert lab.served_hash() == old
    assert set(lab.account.keys) == {old}, "none of them is left"


def test_a_limit_that_openrouter_rounds_down_to_cents_is_accepted() -> None:
    lab = Lab((target(key=KeySettings(limit=500.0)),))
    lab.run()
    old, make = lab.served_hash() or "", lab.account.make
    lab.account.change(old, limit_remaining=454.542594979)
    lab.account.make = lambda new: make(replace(new, limit=454.54))  # type: ignore[method-assign]
    lab.clock.advance(timedelta(hours=12))
    assert lab.run().failure is None
    book = lab.ledger()
    assert book is not None
    assert book.served is not None
    assert book.served.hash == lab.served_hash() != old
    assert book.served.terms == KeyTerms(454.54, None, False, None)
