"""Every edit: what it changes, and that it can be applied again to a newer ledger."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest
from hypothesis import HealthCheck, given, settings

from rotator.core.keys.attachments import Attachable, Attachment
from rotator.core.keys.model import Spent
from rotator.core.ledger import edits
from rotator.core.ledger.edits import Edit
from rotator.core.ledger.model import ClaimKind, Ledger, Paused, PutBack, Removal, Spending, Warned
from rotator.core.reasons import Reason
from rotator.core.target import SecretRef
from tests.unit.core.builders import (
    DAY,
    FAILURE,
    FOREIGN,
    HELD,
    HOUR,
    NONCE,
    NOW,
    OTHER_NONCE,
    OTHER_PATH,
    PATH,
    TERMS,
    WRITTEN,
    A,
    B,
    C,
    D,
    claim,
    ledger,
    quarantined,
    retiring,
    served,
)
from tests.unit.core.strategies import ledgers

ALL: tuple[Edit, ...] = (
    edits.TakeClaim(claim()),
    edits.TakeClaim(claim(reason=Reason.COMPROMISED), leaked=edits.Leaked()),
    edits.TakeClaim(claim(ClaimKind.DISABLE)),
    edits.TakeClaim(claim(ClaimKind.DELETE)),
    edits.RenewClaim(5, NOW, B, C),
    edits.TakeOver("replica-9", NOW),
    edits.DropClaim(FAILURE),
    edits.HeldElsewhere(A, (SecretRef("secret/search", "KEY"),)),
    edits.note_failure(FAILURE),
    edits.FAILURE_OVER,
    edits.set_unread(NOW),
    edits.Promote(served(B)),
    edits.Abandon(NONCE, retiring(B), FAILURE),
    edits.RetireKeys((retiring(B), retiring(C)), FAILURE),
    edits.KeyDisabled(B, NOW),
    edits.NoLongerThreatened(),
    edits.KeyRemoved(B),
    edits.look_recorded(retiring(B, last_used_at=NOW - DAY, quiet_since=NOW - HOUR), NOW),
    edits.enabled_by_hand(B),
    edits.expired_after_recreation(B),
    edits.ServedThere(B),
    edits.GraceAfresh(B, NOW),
    edits.FollowValue(
        served(B), None, Reason.PUT_ASIDE, NOW, frozenset({C}), PutBack(B, NOW), HELD, NONCE
    ),
    edits.FollowValue(None, FOREIGN, Reason.FOREIGN_REPLACED, NOW),
    edits.Moved(OTHER_PATH, NOW),
    edits.set_hold(HELD),
    edits.Announced(A),
    edits.SetPaused(Paused(Reason.SUSPENDED, NOW)),
    edits.Leaked(),
    edits.Guarded(A, (Attachment(Attachable.GUARDRAIL, "550e8400"),)),
    edits.OldKeyLeaked(B),
    edits.OldKeyWanted(B),
    edits.Warn(Warned(75, 15.5, 20.0, "monthly", NOW)),
    edits.WarnByok(Warned(100, 640.0, 5.0, "monthly", NOW)),
    edits.TermsSeen(A, TERMS),
    edits.ReportLostLimit(NOW),
    edits.FORGET_LOST_LIMIT,
    edits.RELEASE,
    edits.RetireByHand(frozenset({A, B, C})),
    edits.Adopt(A, NOW),
    edits.WRITE_AGAIN,
    edits.note_unexplained((D,)),
)


def test_every_edit_is_in_this_test_and_has_a_name_of_its_own() -> None:
    kinds = {
        each for each in vars(edits).values() if isinstance(each, type) and "apply" in vars(each)
    }
    assert {type(each) for each in ALL} | {edits.FirstLedger} == kinds - {Edit}
    named = {each.change: type(each) for each in ALL}
    notes = {each.change for each in ALL if isinstance(each, edits.Note)}
    assert len(named) == len(kinds - {Edit, edits.Note, edits.FirstLedger}) + len(notes)


@settings(max_examples=60, suppress_health_check=list(HealthCheck))
@given(book=ledgers())
def test_every_edit_applies_to_every_ledger_and_twice_is_once(book: Ledger) -> None:
    for edit in ALL:  # in one test, because generating a ledger costs far more than an edit
        once = edit.apply(book)
        assert edit.apply(once) == once, edit
        hashes = [key.hash for key in once.retiring]
        assert len(hashes) == len(set(hashes)), edit


@pytest.mark.parametrize("edit", ALL, ids=lambda edit: edit.change)
def test_a_hold_written_meanwhile_survives_every_edit_but_a_release(edit: Edit) -> None:
    held = edit.apply(ledger(hold=HELD, claim=claim(), retiring=(retiring(B),))).hold
    assert held == (None if edit is edits.RELEASE else HELD)


@pytest.mark.parametrize("edit", ALL, ids=lambda edit: edit.change)
def test_no_edit_forgets_a_key_but_one_that_is_gone(edit: Edit) -> None:
    book = ledger(claim=claim(), retiring=(retiring(B), retiring(C)))
    known = edit.apply(book)
    lost = {each for each in (A, B, C) if not known.knows(each)}
    assert lost == ({B} if isinstance(edit, edits.KeyRemoved) else set())


ENDING = (
    edits.DropClaim,
    edits.Promote,
    edits.Abandon,
    edits.RetireKeys,
    edits.KeyDisabled,
    edits.KeyRemoved,
    edits.GraceAfresh,
    edits.ServedThere,
)


@pytest.mark.parametrize("edit", ALL, ids=lambda edit: edit.change)
def test_the_write_of_an_outcome_ends_the_claim_and_nothing_else_does(edit: Edit) -> None:
    pending = edit.apply(ledger(claim=claim(), retiring=(retiring(B),))).claim
    assert (pending is None) == isinstance(edit, ENDING)


# One by one.


def test_a_first_ledger_is_written_over_nothing() -> None:
    assert edits.FirstLedger(ledger()).apply(None) == ledger()


@pytest.mark.parametrize("edit", ALL, ids=lambda edit: edit.change)
def test_an_edit_that_brings_a_failure_leaves_it_and_another_none_of_its_own(edit: Edit) -> None:
    brought = getattr(edit, "failure", None)
    if isinstance(edit, edits.Note):
        brought = edit.values.get("failure")
    left = edit.apply(ledger(claim=claim(), retiring=(retiring(B),))).failure
    assert left == brought
    if hasattr(edit, "failure"):
        mine = replace(FAILURE, count=9)
        bringing = replace(edit, failure=mine)  # type: ignore[type-var]
        assert bringing.apply(ledger(claim=claim(), failure=FAILURE)).failure == mine


def test_a_renewal_writes_down_the_odd_digest_that_it_names() -> None:
    book = edits.RenewClaim(5, NOW, B, C).apply(ledger(claim=claim()))
    assert book.claim == replace(
        claim(), base_version=5, base_created_time=NOW, key=B, value_sha256=C
    )


def test_a_grace_begun_afresh_forgets_since_when_the_spending_stood_still() -> None:
    quiet = retiring(B, quiet_since=NOW - DAY)
    book = ledger(served=None, retiring=(quiet,))
    afresh = retiring(B, since=NOW)
    assert edits.Promote(served(C, published_at=NOW)).apply(book).retiring == (afresh,)
    seen = edits.FollowValue(served(), None, Reason.VALUE_MOVED, NOW, frozenset({B}))
    restarted = retiring(B, since=NOW, first_since=quiet.since)
    assert seen.apply(ledger(retiring=(quiet,))).retiring == (restarted,)


def test_a_promotion_over_a_foreign_value_ends_its_being_foreign() -> None:
    book = edits.Promote(served(B)).apply(ledger(served=None, foreign=FOREIGN))
    assert (book.foreign, book.served) == (None, served(B))


def test_a_key_that_is_served_at_its_old_path_is_left_behind() -> None:
    book = ledger(retiring=(retiring(B, secret=OTHER_PATH), retiring(C)))
    left = retiring(B, secret=OTHER_PATH, why=Reason.LEFT_BEHIND)
    assert set(edits.ServedThere(B).apply(book).retiring) == {left, retiring(C)}


def test_a_hold_is_set_over_an_earlier_one() -> None:
    mine = replace(HELD, why="mine")
    assert edits.set_hold(mine).apply(ledger()).hold == mine
    assert edits.set_hold(mine).apply(ledger(hold=HELD)).hold == mine


def test_a_key_retired_by_hand_goes_although_a_person_enabled_it_again() -> None:
    back = quarantined(B, enabled_by_hand=True)
    book = edits.RetireByHand(frozenset({B})).apply(ledger(retiring=(back, retiring(C))))
    gone = quarantined(B, why=Reason.RETIRED, disabled_at=None)
    assert set(book.retiring) == {gone, retiring(C)}


def test_a_claimed_disable_or_delete_stays_with_its_key() -> None:
    book = ledger(retiring=(retiring(B), retiring(C)))
    book = edits.TakeClaim(claim(ClaimKind.DISABLE)).apply(book)
    book = edits.DropClaim().apply(book)
    book = edits.TakeClaim(claim(ClaimKind.DELETE, key=C)).apply(book)
    flags = {each.hash: (each.disable_claimed, each.delete_claimed) for each in book.retiring}
    assert flags == {B: (True, False), C: (False, True)}


def test_a_claimed_rotation_or_rollback_marks_no_key() -> None:
    book = ledger(retiring=(retiring(B),))
    for kind in (ClaimKind.ROTATE, ClaimKind.ROLLBACK, ClaimKind.FENCE):
        assert edits.TakeClaim(claim(kind, key=B)).apply(book).retiring == book.retiring


def test_a_take_over_keeps_kind_nonce_and_op_and_changes_holder_and_clock() -> None:
    book = edits.TakeOver("replica-9", NOW).apply(ledger(claim=claim()))
    assert book.claim == replace(claim(), holder="replica-9", started_at=NOW)


def test_a_renewal_keeps_what_it_does_not_name() -> None:
    odd = claim(key=B, value_sha256=C)
    book = edits.RenewClaim(5, NOW).apply(ledger(claim=odd))
    assert book.claim == replace(odd, base_version=5, base_created_time=NOW)
    assert edits.RenewClaim(5, NOW).apply(ledger()) == ledger()
    assert edits.TakeOver("replica-9", NOW).apply(ledger()) == ledger()


def test_a_promotion_retires_the_old_key_from_the_publish_and_forgets_the_failure() -> None:
    new = served(B, published_at=NOW - HOUR)
    book = ledger(failure=FAILURE, claim=claim(), served=served(disable_claimed=True))
    book = edits.Promote(new).apply(book)
    (old,) = book.retiring
    assert (book.served, book.failure, book.foreign) == (new, None, None)
    assert (old.since, old.why, old.disable_claimed) == (NOW - HOUR, Reason.SUPERSEDED, True)


def test_a_promotion_into_an_empty_field_gives_every_predecessor_its_grace_afresh() -> None:
    """A person may have put one back, and removed it again, while nothing was remembered."""
    lost = retiring(A, why=Reason.NEVER_SERVED)
    book = ledger(served=None, retiring=(retiring(C), lost))
    book = edits.Promote(served(B, published_at=NOW)).apply(book)
    assert book.retiring == (retiring(C, since=NOW), lost)


def test_a_promotion_of_the_served_key_itself_retires_nothing() -> None:
    book = edits.Promote(served(due_from=NOW)).apply(ledger())
    assert (book.retiring, book.served) == ((), served(due_from=NOW))


EMERGENCY = edits.TakeClaim(claim(reason=Reason.COMPROMISED), leaked=edits.Leaked())


def test_an_emergency_dooms_every_predecessor() -> None:
    book = ledger(retiring=(retiring(C, why=Reason.MAYBE_SERVED), quarantined(OTHER_NONCE)))
    book = edits.Promote(served(B)).apply(EMERGENCY.apply(book))
    assert {each.why for each in book.retiring} == {Reason.COMPROMISED}
    assert {each.hash for each in book.retiring} == {A, C, OTHER_NONCE}


def test_an_emergency_of_another_target_dooms_only_the_key_that_both_use() -> None:
    elsewhere = edits.TakeClaim(
        claim(reason=Reason.COMPROMISED_KEY), leaked=edits.Leaked(all_keys=False)
    )
    book = edits.Promote(served(B)).apply(elsewhere.apply(ledger(retiring=(retiring(C),))))
    assert {each.hash: each.compromised for each in book.retiring} == {A: True, C: False}


@pytest.mark.parametrize("noticed", [True, False])
def test_an_emergency_does_not_believe_that_a_key_is_disabled_still(
    noticed: bool,
) -> None:
    book = ledger(retiring=(replace(quarantined(C), enabled_by_hand=noticed),))
    entry = EMERGENCY.apply(book).entry(C)
    assert entry is not None
    assert (entry.disabled_at, entry.enabled_by_hand) == (None, False)


def test_an_emergency_leaves_a_key_of_another_path_alone() -> None:
    left = retiring(C, why=Reason.LEFT_BEHIND, secret=OTHER_PATH)
    book = EMERGENCY.apply(ledger(retiring=(left,)))
    assert book.entry(C) == left


def test_retired_keys_that_are_known_already_are_left_as_they_are() -> None:
    known = retiring(B, why=Reason.SUPERSEDED)
    book = edits.RetireKeys((retiring(B, why=Reason.ORPHANED), retiring(A))).apply(
        ledger(retiring=(known,))
    )
    assert book.retiring == (known,)  # and A is served


def test_a_hold_that_is_over_does_not_hide_that_the_field_is_contested() -> None:
    contested = replace(HELD, reason=Reason.CONTESTED)
    seen = edits.FollowValue(served(B), None, Reason.PUT_ASIDE, NOW, hold=contested)
    over = replace(HELD, until=NOW)
    assert seen.apply(ledger(hold=over)).hold == contested
    assert seen.apply(ledger(hold=replace(HELD, until=NOW + HOUR))).hold != contested


def test_a_failure_outlives_an_ending_that_brings_none() -> None:
    for edit in (edits.DropClaim(), edits.Abandon(NONCE), edits.RetireKeys(())):
        assert edit.apply(ledger(failure=FAILURE)).failure == FAILURE


def test_a_success_forgets_the_failure() -> None:
    for edit in (edits.KeyDisabled(B, NOW), edits.KeyRemoved(B), edits.FAILURE_OVER):
        assert edit.apply(ledger(failure=FAILURE, retiring=(retiring(B),))).failure is None


@pytest.mark.parametrize("edit", [edits.KeyDisabled(B, NOW), edits.KeyRemoved(B)])
def test_to_clean_up_after_a_failed_rotation_does_not_end_its_wait(edit: Edit) -> None:
    lost = ledger(retiring=(retiring(B, why=Reason.NEVER_SERVED),), failure=FAILURE)
    assert edit.apply(lost).failure == FAILURE
    old = ledger(retiring=(retiring(B, why=Reason.SUPERSEDED),), failure=FAILURE)
    assert edit.apply(old).failure is None


def test_the_last_five_predecessors_that_went_are_remembered_each_once() -> None:
    book = ledger()
    for name in ("1", "2", "3", "4", "5", "6", "3"):
        key = name * 64
        book = edits.KeyRemoved(key).apply(book.with_entry(retiring(key)))
    assert [each.hash[0] for each in book.deleted] == ["2", "4", "5", "6", "3"]


def test_what_a_key_spent_is_written_down_before_its_delete_and_outlives_it() -> None:
    spending = Spending(NOW, Spent(total=2.0, monthly=1.0), Spent())
    book = ledger(retiring=(quarantined(B), quarantined(C)))
    for key in (B, C):
        delete = claim(ClaimKind.DELETE, key=key)
        book = edits.TakeClaim(delete, spending).apply(book)
        assert book.entry(key) == quarantined(key, delete_claimed=True, spending=spending)
        book = edits.KeyRemoved(key).apply(book)
    assert book.deleted_spending is not None
    assert book.deleted_spending.credits == Spent(total=4.0, monthly=2.0)


@pytest.mark.parametrize(
    ("edit", "why"),
    [
        (edits.RetireByHand(frozenset({B})), Reason.RETIRED),
        (
            edits.TakeClaim(claim(reason=Reason.COMPROMISED), leaked=edits.Leaked()),
            Reason.COMPROMISED,
        ),
        (edits.ServedThere(B), Reason.LEFT_BEHIND),
    ],
    ids=["retired", "compromised", "served there"],
)
def test_a_never_served_key_goes_by_what_is_said_of_it_later(edit: Edit, why: Reason) -> None:
    book = edit.apply(ledger(retiring=(retiring(B, why=Reason.NEVER_SERVED),)))
    assert book.entry(B) == retiring(B, why=why)


def test_what_was_never_served_is_not_remembered_once_it_is_gone() -> None:
    book = ledger(retiring=(retiring(B, why=Reason.NEVER_SERVED),))
    assert edits.KeyRemoved(B).apply(book).deleted == ()


@pytest.mark.parametrize(
    "edit",
    [
        edits.KeyDisabled(C, NOW),
        edits.look_recorded(retiring(C), NOW),
        edits.enabled_by_hand(C),
        edits.GraceAfresh(C, NOW),
        edits.RetireByHand(frozenset({C})),
    ],
    ids=lambda edit: edit.change,
)
def test_an_edit_of_a_key_that_is_gone_changes_no_other(edit: Edit) -> None:
    book = ledger(retiring=(retiring(B),))
    assert edit.apply(book).retiring == book.retiring


def test_a_look_is_remembered_with_its_evidence() -> None:
    read = retiring(B, last_used_at=NOW - DAY, usage=2.5, quiet_since=NOW - HOUR)
    look = edits.look_recorded(read, NOW)
    (entry,) = look.apply(ledger(retiring=(retiring(B),))).retiring
    assert (entry.looked_at, entry.last_used_at) == (NOW, NOW - DAY)
    assert (entry.usage, entry.quiet_since) == (2.5, NOW - HOUR)


def test_a_disable_starts_the_quarantine_and_forgets_an_enabling_by_hand() -> None:
    book = ledger(retiring=(quarantined(B, enabled_by_hand=True),))
    (entry,) = edits.KeyDisabled(B, NOW).apply(book).retiring
    assert (entry.disabled_at, entry.enabled_by_hand) == (NOW, False)


def test_a_grace_afresh_takes_back_an_earlier_haste() -> None:
    for why in (Reason.RETIRED, Reason.NEVER_SERVED):
        book = ledger(retiring=(quarantined(B, why=why),))
        (entry,) = edits.GraceAfresh(B, NOW).apply(book).retiring
        assert (entry.why, entry.since, entry.disabled_at) == (Reason.MAYBE_SERVED, NOW, None)
    (entry,) = edits.GraceAfresh(B, NOW).apply(ledger(retiring=(retiring(B),))).retiring
    assert entry.why is Reason.SUPERSEDED


def test_a_key_that_leaked_goes_at_once_until_it_is_served_again() -> None:
    book = ledger(retiring=(quarantined(B, why=Reason.COMPROMISED),))
    (entry,) = edits.GraceAfresh(B, NOW).apply(book).retiring
    assert (entry.compromised, entry.removal, entry.disabled_at) == (True, Removal.AT_ONCE, None)


def test_a_key_that_another_target_wants_back_is_an_ordinary_old_one() -> None:
    book = ledger(retiring=(retiring(B, why=Reason.COMPROMISED),))
    (entry,) = edits.OldKeyWanted(B).apply(book).retiring
    assert (entry.compromised, entry.removal) == (False, Removal.AFTER_GRACE)


def test_a_move_leaves_the_served_key_behind_and_forgets_what_the_old_field_held() -> None:
    book = edits.Moved(OTHER_PATH, NOW).apply(ledger(put_back=PutBack(B, NOW)))
    (left,) = book.retiring
    assert (left.secret, left.why, left.since) == (PATH, Reason.LEFT_BEHIND, NOW)
    assert (book.secret, book.served, book.put_back) == (OTHER_PATH, None, None)
    foreign = ledger(served=None, foreign=FOREIGN)
    assert edits.Moved(OTHER_PATH, NOW).apply(foreign).foreign is None


def test_a_release_forgets_hold_put_back_and_failure() -> None:
    book = ledger(hold=HELD, put_back=PutBack(B, NOW), failure=FAILURE)
    assert edits.RELEASE.apply(book) == ledger()


def test_a_served_key_keeps_its_claims_terms_and_expiry_into_retirement() -> None:
    key = served(
        delete_claimed=True,
        expires_at=NOW + DAY,
        workspace="work-1",
        minted_by_us=False,
        limit_kept=True,
    )
    entry = edits.retire(key, PATH, since=NOW, why=Reason.SUPERSEDED)
    assert (entry.delete_claimed, entry.disable_claimed, entry.limit_kept) == (True, False, True)
    assert (entry.expires_at, entry.workspace, entry.terms) == (NOW + DAY, "work-1", key.terms)
    assert (entry.minted_by_us, entry.minted_at, entry.looked_at) == (False, WRITTEN, None)


def test_what_a_key_with_a_kept_limit_spent_is_apart_until_limits_begin_anew() -> None:
    spent = Spent(total=2.0, daily=2.0, weekly=2.0, monthly=2.0)

    def deleted(book: Ledger, key: str, day: int, *, limit_kept: bool = False) -> Ledger:
        spending = Spending(NOW + day * DAY, spent, Spent())
        entry = quarantined(key, limit_kept=limit_kept, spending=spending)
        return edits.KeyRemoved(key).apply(book.with_entry(entry))

    book = deleted(ledger(), B, 0, limit_kept=True)
    book = deleted(deleted(book, C, 20, limit_kept=True), D, 22)  # June has ended, the week has not
    assert book.deleted_spending is not None
    assert book.uncounted is not None
    assert (book.deleted_spending.credits.total, book.uncounted.credits.total) == (2.0, 4.0)
    assert not any(each.limit_kept for each in book.deleted)
    book = deleted(book, "e" * 64, 26)
    assert book.deleted_spending is not None
    assert book.uncounted is None
    assert book.deleted_spending.credits == replace(spent, total=8.0, monthly=4.0)


def test_a_served_key_that_was_called_compromised_retires_as_that_again() -> None:
    entry = edits.retire(served(compromised=True), PATH, since=NOW, why=Reason.SUPERSEDED)
    assert entry.why is Reason.COMPROMISED


def test_a_key_that_is_put_aside_during_a_suspension_is_not_off_until_a_look_shows_it() -> None:
    """Its disable may have been lost, and a ledger that a person restored tells of another time."""
    off = ledger(
        served=served(disable_claimed=True), paused=Paused(Reason.SUSPENDED, NOW - 9 * DAY)
    )
    entry = edits.FollowValue(served(B), None, Reason.SUPERSEDED, NOW).apply(off).entry(A)
    assert entry is not None
    assert (entry.since, entry.disabled_at) == (NOW, None)


def test_a_value_seen_twice_gives_no_second_grace() -> None:
    edit = edits.FollowValue(served(), None, Reason.VALUE_MOVED, NOW, frozenset({B}))
    book = edit.apply(ledger(retiring=(retiring(B, since=NOW - timedelta(days=9)),)))
    assert [each.since for each in book.retiring] == [NOW]


def test_an_adopted_key_ages_from_then_on_unless_another_one_is_served_by_now() -> None:
    book = edits.Adopt(A, NOW).apply(ledger(served=served(A)))
    assert book.served is not None
    assert book.served.due_from == NOW
    other = ledger(served=served(B))
    assert edits.Adopt(A, NOW).apply(other) == other
