"""A new key gets the old key's guardrail policies and tags, by the same rules as its guardrail."""

from __future__ import annotations

from dataclasses import replace
from itertools import count

import pytest

from rotator.core.keys.attachments import Attachment, AttachmentKind
from rotator.core.keys.model import KeyTag, NewKeySpec
from rotator.core.ledger.codec import decode_ledger, encode_ledger
from rotator.core.model.request import OperatorRequest, RollbackSelection
from rotator.core.reasons import Reason
from rotator.engine.observation.attachments import describe_missing_permissions
from rotator.errors import RejectedError
from rotator.wait_budget import EMERGENCY_WAIT_SECONDS
from tests.support.fakes.faults import Kind, nth
from tests.unit.engine.actions.test_attachments import (
    ALL,
    GUARDRAIL,
    HOUR,
    NOW,
    OTHER,
    READS,
    STRICT,
    adopted,
    attached,
    configured,
    fail,
    findings,
    leak,
    put,
    served,
    take_out,
)
from tests.unit.engine.harness import PATH, Lab

BUDGET = Attachment(AttachmentKind.BUDGET_POLICY, "five-dollars")
MODELS = Attachment(AttachmentKind.MODEL_AVAILABILITY_POLICY, "approved-models")
MIRROR = Attachment(AttachmentKind.MODERATION_POLICY, "synced-filters")
REPLACED_MIRROR = Attachment(AttachmentKind.BUDGET_POLICY, "synced-budget")
TAGS = (KeyTag("team", "search"), KeyTag("production"))


def with_everything() -> Lab:
    """Return a target whose key has tags, lists, and a guardrail whose budget a policy replaces."""
    lab = adopted(*ALL, BUDGET, MODELS, MIRROR)
    lab.account.policies[REPLACED_MIRROR] = frozenset()
    lab.account.mirrors[STRICT] = frozenset({MIRROR, REPLACED_MIRROR})
    lab.account.change(served(lab), tags=TAGS)
    return lab


def stored(lab: Lab) -> dict:
    return encode_ledger(lab.ledger())["served"]


def recover(lab: Lab) -> None:
    lab.faults.choose = lambda *_: None
    lab.live(2 * HOUR)


def test_a_new_key_has_the_policies_and_tags_of_the_old_key() -> None:
    lab = with_everything()
    old = served(lab)
    lab.run(demand=NOW)
    assert served(lab) != old
    assert attached(lab) == {*ALL, BUDGET, MODELS, MIRROR}
    assert lab.account.keys[served(lab)].tags == TAGS


def test_policies_are_stored_apart_from_the_kinds_that_release_4_knows() -> None:
    lab = with_everything()
    lab.run(demand=NOW)
    assert {place["kind"] for place in stored(lab)["attached"]} == {place.kind for place in ALL}
    assert [place["id"] for place in stored(lab)["policies"]] == [BUDGET.id, MODELS.id]
    assert decode_ledger(encode_ledger(lab.ledger())) == lab.ledger()


def test_a_key_with_only_a_guardrail_needs_no_new_ledger_field() -> None:
    lab = adopted(GUARDRAIL, MIRROR)
    lab.account.mirrors[STRICT] = frozenset({MIRROR})
    lab.run(demand=NOW)
    assert attached(lab) == {GUARDRAIL, MIRROR}
    assert "policies" not in stored(lab)
    assert "tags" not in stored(lab)["terms"]


def test_a_mirror_that_was_assigned_without_its_guardrail_is_copied() -> None:
    lab = adopted(MIRROR)
    lab.account.mirrors[STRICT] = frozenset({MIRROR})
    lab.run(demand=NOW)
    assert attached(lab) == {MIRROR}


def test_a_newly_configured_guardrail_replaces_mirrors_but_not_the_keys_own_policy() -> None:
    lab = configured(STRICT)
    put(lab, served(lab), GUARDRAIL, MIRROR, BUDGET)
    filters = replace(MIRROR, id="other-filters")
    lab.account.policies |= {filters: frozenset(), REPLACED_MIRROR: frozenset()}
    lab.account.mirrors = {
        STRICT: frozenset({MIRROR}),
        OTHER: frozenset({filters, REPLACED_MIRROR}),
    }
    lab.clock.advance(HOUR / 20)
    configured(OTHER, lab)
    expected = {replace(GUARDRAIL, id=OTHER), filters, BUDGET}
    assert attached(lab) == expected
    lab.run(demand=NOW)
    assert attached(lab) == expected


@pytest.mark.parametrize("call", ["policies", "assignment"])
def test_no_key_is_created_while_the_old_keys_policies_are_unknown(call: str) -> None:
    lab = adopted(BUDGET)
    fail(lab, call)
    assert lab.run(demand=NOW).failure is not None
    assert lab.account.minted == 1


def test_a_key_that_cannot_get_a_policy_is_not_published() -> None:
    lab = adopted(BUDGET)
    old = served(lab)
    fail(lab, "attach", kind=Kind.REFUSED)
    lab.run(demand=NOW)
    assert served(lab) == old
    assert lab.ledger().failure.reason is Reason.NOT_GUARDED


@pytest.mark.parametrize("calls", [READS, ("policies",), ("assignment",), ("attach",)])
def test_an_emergency_does_not_wait_and_the_policy_follows(calls: tuple[str, ...]) -> None:
    lab = adopted(BUDGET)
    old, began = served(lab), lab.clock.monotonic()
    fail(lab, *calls)
    leak(lab)
    assert not lab.account.accepts(old)
    assert lab.clock.monotonic() - began <= EMERGENCY_WAIT_SECONDS
    assert attached(lab) == set()
    assert Reason.UNGUARDED in findings(lab)
    lab.process.boot()
    recover(lab)
    assert attached(lab) == {BUDGET}
    assert Reason.UNGUARDED not in findings(lab)


def test_an_emergency_that_cannot_read_policies_still_attaches_the_guardrail() -> None:
    lab = adopted(GUARDRAIL, BUDGET)
    fail(lab, "policies")
    leak(lab)
    assert attached(lab) == {GUARDRAIL}


def test_the_replacement_of_a_deleted_key_gets_its_policies_and_tags() -> None:
    lab = with_everything()
    lab.run(demand=NOW)
    gone = served(lab)
    lab.excused.add(gone)
    take_out(lab, gone)
    del lab.account.keys[gone]
    lab.live(HOUR)
    assert attached(lab) == {*ALL, BUDGET, MODELS, MIRROR}
    assert lab.account.keys[served(lab)].tags == TAGS


def test_a_rollback_serves_no_key_with_fewer_policies() -> None:
    lab = adopted(BUDGET)
    old = served(lab)
    lab.run(demand=NOW)
    take_out(lab, old)
    lab.run(demand=OperatorRequest(rollback=RollbackSelection(old)))
    assert (served(lab), attached(lab)) == (old, {BUDGET})


@pytest.mark.parametrize("chosen", [set(), {replace(BUDGET, id="ten-dollars")}])
def test_a_policy_that_an_operator_changed_or_removed_stays_so(chosen: set[Attachment]) -> None:
    lab = adopted(BUDGET)
    lab.run(demand=NOW)
    put(lab, served(lab), *chosen)
    lab.process.boot()
    lab.live(3 * HOUR)
    assert attached(lab) == chosen
    lab.run(demand=NOW)
    assert attached(lab) == chosen


def test_policies_are_listed_once_a_minute_and_an_overlooked_one_follows() -> None:
    lab = adopted()
    lab.run(demand=NOW)
    put(lab, served(lab), BUDGET)
    lab.run(demand=NOW)
    assert lab.faults.calls.count("openrouter.policies") == 1
    assert "openrouter.assignment" not in lab.faults.calls
    lab.live(2 * HOUR)
    assert attached(lab) == {BUDGET}


@pytest.mark.parametrize(
    ("policy", "known", "rotates"),
    [(BUDGET, False, False), (MODELS, True, False), (MODELS, False, True)],
)
def test_without_permission_a_key_that_is_known_to_have_a_policy_is_not_replaced(
    policy: Attachment, known: bool, rotates: bool
) -> None:
    lab = adopted(policy)
    if known:
        lab.run(demand=NOW)
    old = served(lab)
    lab.account.withheld.add(policy.kind)
    lab.run(demand=NOW)
    assert (served(lab) != old) is rotates
    assert describe_missing_permissions(lab.context) is not None


def test_an_emergency_omits_tags_that_are_rejected() -> None:
    lab = with_everything()
    old, check = served(lab), lab.account.on_make

    def refuse_tags(new: NewKeySpec) -> None:
        if new.tags:
            raise RejectedError("openrouter", "create key", "too many distinct tags", status=400)
        check(new)

    lab.account.on_make = refuse_tags
    assert "remove them from the old key" in lab.run(demand=NOW).failure.detail
    assert served(lab) == old
    leak(lab)
    assert served(lab) != old
    assert not lab.account.accepts(old)


@pytest.mark.parametrize("place", [GUARDRAIL, BUDGET])
def test_a_400_for_a_key_that_was_just_created_is_retried(place: Attachment) -> None:
    lab = adopted(place)
    method = "assign_policy" if place.kind.is_policy else "attach"
    attach, visible_at = getattr(lab.account, method), lab.clock.monotonic() + 5

    def lagging(key: str, to: Attachment) -> None:
        if lab.clock.monotonic() < visible_at:
            raise RejectedError("openrouter", "attach a key", "unknown key", status=400)
        attach(key, to)

    setattr(lab.account, method, lagging)
    old = served(lab)
    lab.run(demand=NOW)
    assert served(lab) != old
    assert (attached(lab), lab.account.minted) == ({place}, 2)


@pytest.mark.parametrize("fails", [False, True])
def test_an_old_key_leaves_its_guardrail_right_before_it_is_deleted(fails: bool) -> None:
    lab = adopted(GUARDRAIL)
    old, at_delete, check = served(lab), [], lab.account.on_delete
    lab.account.on_delete = lambda key: (at_delete.append(attached(lab, key)), check(key))
    lab.run(demand=NOW)
    fail(lab, *(["detach"] if fails else []))
    lab.live(8 * HOUR)
    assert lab.account.deleted == [old]
    assert at_delete == [{GUARDRAIL} if fails else set()]


def test_a_key_that_is_put_back_after_a_failed_delete_gets_its_guardrail_again() -> None:
    lab = adopted(GUARDRAIL)
    lab.run(demand=NOW)
    lab.live(8 * HOUR)
    old, fields = served(lab), lab.vault.current(PATH)
    lab.run(demand=NOW)
    fail(lab, "delete")
    lab.live(8 * HOUR)
    assert attached(lab, old) == set()
    lab.excused.add(old)
    lab.vault.put(PATH, fields)
    recover(lab)
    assert (served(lab), attached(lab)) == (old, {GUARDRAIL})


def test_a_crash_after_an_emergency_publish_does_not_lose_policies() -> None:
    lab = adopted(BUDGET)
    lab.faults.choose = nth("vault.write", 1, Kind.DIE_AFTER)
    leak(lab)
    recover(lab)
    lab.run(demand=NOW)
    assert attached(lab) == {BUDGET}


@pytest.mark.parametrize("calls", [READS, ("attach",)])
@pytest.mark.parametrize("emergency", [False, True])
def test_the_successor_of_an_unguarded_key_gets_what_that_key_should_have_had(calls, emergency):
    lab = adopted(GUARDRAIL, BUDGET)
    fail(lab, *calls)
    leak(lab)
    assert attached(lab) == set()
    lab.faults.choose = lambda *_: None
    lab.clock.advance(HOUR / 60)
    leak(lab) if emergency else lab.run(demand=NOW)
    assert lab.account.minted == 3
    assert attached(lab) == {GUARDRAIL, BUDGET}


@pytest.mark.parametrize("kind", [Kind.ERROR, Kind.DIE_AFTER])
def test_a_fault_during_a_change_of_the_guardrail_does_not_lose_the_keys_own_policy(kind):
    lab = configured(STRICT)
    put(lab, served(lab), GUARDRAIL, MIRROR, BUDGET)
    lab.account.policies |= {REPLACED_MIRROR: frozenset()}
    lab.account.mirrors = {STRICT: frozenset({MIRROR}), OTHER: frozenset({REPLACED_MIRROR})}
    lab.clock.advance(HOUR / 20)
    lab.run(demand=NOW)
    lab.live(8 * HOUR)
    attaches = count(1)

    def after_the_guardrail(_service, name, _number):
        if name != "attach":
            return None
        is_first = next(attaches) == 1
        return kind if is_first == (kind is Kind.DIE_AFTER) else None

    lab.faults.choose = after_the_guardrail
    configured(OTHER, lab)
    assert BUDGET not in attached(lab)
    recover(lab)
    assert BUDGET in attached(lab)
