"""How the engine responds to out-of-band changes in Vault and in OpenRouter's console."""

from __future__ import annotations

import copy
from dataclasses import replace
from datetime import timedelta

import pytest

from rotator.core.keys.model import NewKeySpec
from rotator.core.model.request import OperatorRequest, RollbackSelection
from rotator.core.reasons import Reason
from rotator.core.target import KeySettings, OnDisabledAction, SecretRef
from rotator.engine.operations.hold import place_hold, release_hold
from rotator.engine.operations.retire import retire_keys
from rotator.engine.operations.rotate import rotate_key
from rotator.events import KeyEnable, TargetAttention
from tests.support.fakes.faults import Kind, ProcessDeath, nth
from tests.unit.engine.harness import PATH, POLICY, Lab, operation, target
from tests.unit.engine.invariants import FIELD


def _value(lab: Lab, path: str = PATH) -> str:
    value = (lab.vault.current(path) or {})[FIELD]
    assert isinstance(value, str)
    return value


def _paste(lab: Lab, value: str, path: str = PATH) -> None:
    lab.vault.put(path, {**(lab.vault.current(path) or {}), FIELD: value})


def test_an_old_value_pasted_back_in_its_grace_is_served_and_the_newer_key_retires() -> None:
    lab = Lab()
    lab.run()
    old, old_hash = _value(lab), lab.served_hash()
    lab.clock.advance(timedelta(hours=12))
    lab.run()
    newer = lab.served_hash()
    _paste(lab, old)
    lab.run()
    book = lab.ledger()
    assert book is not None
    assert book.served is not None
    assert book.served.hash == old_hash
    assert book.served.due_from == lab.clock.now()
    assert [each.hash for each in book.retiring] == [newer]
    lab.live(timedelta(hours=8))
    assert lab.served_hash() == old_hash
    assert newer in lab.account.deleted
    lab.check_at_rest()


def test_an_old_value_pasted_back_in_quarantine_is_enabled_immediately() -> None:
    lab = Lab()
    lab.run()
    old, old_hash = _value(lab), lab.served_hash()
    assert old_hash is not None
    lab.clock.advance(timedelta(hours=12))
    lab.run()
    while not lab.account.keys[old_hash].disabled:
        lab.live(timedelta(minutes=10))
    lab.excused.add(old_hash)
    _paste(lab, old)
    lab.run(full=True)
    assert lab.account.accepts(old_hash)
    lab.excused.clear()
    lab.live(timedelta(hours=9))
    lab.check_at_rest()


def _compromised(lab: Lab) -> tuple[str, str]:
    """The value and the hash of a key that was called compromised, and is disabled for that."""
    lab.run()
    old, old_hash = _value(lab), lab.served_hash()
    assert old_hash is not None
    lab.clock.advance(timedelta(minutes=10))
    lab.excused.add(old_hash)
    lab.run(demand=OperatorRequest(compromised=True))
    assert lab.account.keys[old_hash].disabled
    return old, old_hash


def _deleted(lab: Lab) -> tuple[str, str]:
    """The value and the hash of an old key that is no more."""
    lab.run()
    old, old_hash = _value(lab), lab.served_hash()
    assert old_hash is not None
    lab.clock.advance(timedelta(hours=12))
    lab.run()
    while old_hash in lab.account.keys:
        lab.live(timedelta(minutes=30))
    lab.excused.add(old_hash)
    return old, old_hash


def _enabled(lab: Lab) -> list[str | None]:
    """The hashes of the keys that were enabled, as the trail tells."""
    return [each.key_hash for each in lab.trail.events(KeyEnable.name)]


def test_a_compromised_key_pasted_back_is_immediately_replaced_by_the_key_it_displaced() -> None:
    lab = Lab()
    old, old_hash = _compromised(lab)
    second = lab.served_hash()
    _paste(lab, old)
    lab.run(full=True)
    book = lab.ledger()
    assert book is not None
    assert book.served is not None
    assert book.served.hash == lab.served_hash() == second
    assert {each.hash: each.why for each in book.retiring} == {old_hash: Reason.COMPROMISED}
    told = [each.reason for each in lab.trail.events(TargetAttention.name)]
    assert told == [Reason.PUT_BACK_COMPROMISED]
    lab.live(timedelta(hours=9))
    assert _enabled(lab) == []
    lab.check_at_rest()


@pytest.mark.parametrize("end", ["deleted", "compromised"])
def test_an_invalid_key_that_is_written_repeatedly_is_rolled_back_each_time(end: str) -> None:
    """Terraform, for instance. No new key is made for it, or there would be one with each run."""
    lab = Lab()
    old, old_hash = _compromised(lab) if end == "compromised" else _deleted(lab)
    good, minted = lab.served_hash(), lab.account.minted
    for _ in range(12):
        _paste(lab, old)
        lab.run(full=True)
        assert lab.served_hash() == good
        lab.clock.advance(timedelta(minutes=15))
    assert (lab.account.minted, lab.account.accepts(old_hash)) == (minted, False)
    book = lab.ledger()
    assert book is not None
    assert book.hold is not None
    assert book.hold.reason is Reason.CONTESTED


def test_invalid_keys_restored_into_many_targets_do_not_count_as_an_outage() -> None:
    """A pipeline restores the old values of eight targets at once; `max_dead` allows three."""
    targets = tuple(target(f"t{each}", path=f"secret/t{each}") for each in range(8))
    lab = Lab(targets=targets)
    paths = [each.secret.path for each in targets]
    for path in paths:
        lab.vault.put(path, {"OTHER": "stays"})
    lab.run()
    old = {path: lab.vault.current(path) for path in paths}
    gone = {path: lab.served_hash(path) for path in paths}
    lab.live(timedelta(days=2))
    assert not any(lab.account.accepts(each or "") for each in gone.values())
    lab.excused.update(each for each in gone.values() if each is not None)
    for path in paths:
        lab.vault.put(path, old[path] or {})
    lab.run(full=True)
    lab.run(full=True)
    assert all(lab.account.accepts(lab.served_hash(path) or "") for path in paths)


def test_a_compromised_key_is_served_as_any_other_once_it_was_rolled_back_to_by_its_hash() -> None:
    lab = Lab()
    _, old_hash = _compromised(lab)
    lab.run(demand=OperatorRequest(rollback=RollbackSelection(old_hash)))
    lab.live(timedelta(hours=3))
    assert lab.served_hash() == old_hash
    assert lab.account.accepts(old_hash)


def test_a_second_paste_back_within_a_period_is_contested_until_a_release() -> None:
    lab = Lab()
    lab.run()
    first = _value(lab)
    lab.clock.advance(timedelta(hours=12))
    lab.run()
    second = _value(lab)
    _paste(lab, first)
    lab.run()
    _paste(lab, second)
    report = lab.run()
    assert report.plan is not None
    assert report.plan.reason is Reason.CONTESTED or any(
        each.reason is Reason.CONTESTED for each in report.plan.findings
    )
    served = lab.served_hash()
    lab.live(timedelta(hours=30))
    assert lab.served_hash() == served
    release_hold(operation(lab.context, lab.targets[0]))
    lab.run()
    assert lab.served_hash() != served


def test_restoring_the_served_key_over_a_foreign_value_is_not_contested() -> None:
    """`rotator status` advises it, and it undoes nothing that rotator wrote."""
    lab = Lab()
    lab.run()
    value, served = _value(lab), lab.served_hash()
    for _ in range(2):
        _paste(lab, "something-else")
        lab.excused.add(lab.served_hash() or "")
        lab.run()
        _paste(lab, value)
        lab.run()
    book = lab.ledger()
    assert book is not None
    assert book.served is not None
    assert (book.served.hash, book.hold) == (served, None)


def test_a_foreign_value_is_reported_and_never_overwritten_until_allowed() -> None:
    lab = Lab()
    lab.run()
    former = lab.served_hash()
    assert former is not None
    _paste(lab, "something-else")
    foreign = lab.served_hash()
    assert foreign is not None
    lab.excused.add(foreign)
    lab.live(timedelta(hours=30))
    assert lab.served_hash() == foreign
    assert lab.account.accepts(former)
    lab.run(demand=OperatorRequest(overwrite_foreign=True))
    assert lab.account.accepts(lab.served_hash() or "")
    lab.live(timedelta(hours=9))
    lab.check_at_rest()


def test_the_restored_value_of_a_deleted_key_is_replaced_immediately() -> None:
    lab = Lab()
    lab.run()
    old, old_hash = _value(lab), lab.served_hash()
    assert old_hash is not None
    lab.live(timedelta(hours=19))
    assert old_hash in lab.account.deleted
    lab.excused.add(old_hash)
    _paste(lab, old)
    lab.run()
    assert lab.account.accepts(lab.served_hash() or "")
    lab.live(timedelta(hours=9))
    lab.check_at_rest()


def test_a_foreign_value_is_adopted_at_the_next_resync_once_its_key_appears() -> None:
    lab = Lab()
    lab.run()
    minted = lab.account.make(NewKeySpec("made by hand"))
    lab.account.keys.pop(minted.key.hash)
    _paste(lab, minted.secret.reveal())
    lab.excused.add(minted.key.hash)
    lab.live(timedelta(hours=2))
    lab.account.keys[minted.key.hash] = minted.key
    lab.run(full=True)
    book = lab.ledger()
    assert book is not None
    assert book.served is not None
    assert book.served.hash == minted.key.hash
    assert not book.served.minted_by_us


def test_a_manually_disabled_served_key_is_left_alone_by_default() -> None:
    lab = Lab()
    lab.run()
    served = lab.served_hash()
    assert served is not None
    lab.excused.add(served)
    lab.account.set_disabled(served, disabled=True)
    lab.live(timedelta(hours=13))
    assert lab.served_hash() == served
    assert not lab.account.accepts(served)
    lab.run(demand=OperatorRequest())
    assert lab.account.accepts(lab.served_hash() or "")


def test_a_manually_disabled_served_key_is_replaced_if_the_policy_says_so() -> None:
    lab = Lab(targets=(target(policy=replace(POLICY, on_disabled=OnDisabledAction.ROTATE)),))
    lab.run()
    served = lab.served_hash()
    assert served is not None
    lab.excused.add(served)
    lab.account.set_disabled(served, disabled=True)
    lab.live(timedelta(hours=2))
    assert lab.account.accepts(lab.served_hash() or "")


def test_a_served_key_deleted_at_openrouter_is_replaced_at_the_next_resync() -> None:
    lab = Lab()
    lab.run()
    served = lab.served_hash()
    assert served is not None
    lab.excused.add(served)
    lab.account.keys.pop(served)
    lab.run(full=True)
    assert lab.account.accepts(lab.served_hash() or "")


def test_a_management_key_of_another_account_stops_everything() -> None:
    lab = Lab()
    lab.run()
    real = dict(lab.account.keys)
    lab.clock.advance(timedelta(hours=13))

    class Elsewhere(dict):  # type: ignore[type-arg]
        """An account that does not know our keys, while they keep working."""

    accepts = lab.account.accepts
    lab.account.keys = Elsewhere()
    lab.account.accepts = lambda key_hash: key_hash in real or accepts(key_hash)  # type: ignore[method-assign]
    before = lab.account.minted
    report = lab.run(full=True)
    assert report.plan is not None
    assert report.plan.reason is Reason.WRONG_ACCOUNT
    assert lab.account.minted == before


def test_a_lost_ledger_is_rebuilt_and_its_predecessors_get_a_full_grace() -> None:
    lab = Lab()
    lab.run()
    lab.clock.advance(timedelta(hours=12))
    old = lab.served_hash()
    lab.run()
    lab.vault.forget("state/targets/app")
    lab.run(full=True)
    book = lab.ledger()
    assert book is not None
    assert [each.hash for each in book.retiring] == [old]
    assert book.retiring[0].why is Reason.ORPHANED
    lab.live(timedelta(hours=9))
    lab.check_at_rest()


def test_a_deleted_secret_gets_a_first_key_again_and_the_former_key_retires() -> None:
    lab = Lab()
    lab.run()
    former = lab.served_hash()
    lab.began.clear()
    lab.checker.other_field_value = None
    lab.vault.delete(PATH)
    lab.run(full=True)
    served = lab.served_hash()
    assert served is not None
    assert served != former
    assert lab.account.accepts(served)


def test_a_ledger_with_a_newer_schema_blocks_its_target_and_is_not_overwritten() -> None:
    lab = Lab()
    lab.run()
    lab.vault.put("state/targets/app", {"schema": 99})
    lab.clock.advance(timedelta(hours=20))
    before = len(lab.vault.paths["state/targets/app"])
    minted = lab.account.minted
    report = lab.run(full=True)
    assert report.plan is not None
    assert report.plan.reason is Reason.LEDGER_NEWER
    assert len(lab.vault.paths["state/targets/app"]) == before
    assert lab.account.minted == minted


def test_two_targets_that_serve_one_key_are_both_left_alone() -> None:
    lab = Lab(targets=(target(), target("twin", path="secret/twin")))
    lab.vault.put("secret/twin", {"OTHER": "stays"})
    lab.run()
    _paste(lab, _value(lab), "secret/twin")
    lab.run(full=True)
    lab.run(full=True)
    served = lab.served_hash()
    minted = lab.account.minted
    lab.clock.advance(timedelta(hours=13))
    report = lab.run(full=True)
    assert report.plan is not None
    assert report.plan.reason is Reason.SERVED_TWICE
    assert lab.served_hash() == served
    assert lab.account.minted == minted


def test_a_removed_target_still_retires_its_old_keys() -> None:
    lab = Lab(targets=(target(), target("other", path="secret/other")))
    lab.vault.put("secret/other", {"OTHER": "stays"})
    lab.run()
    lab.clock.advance(timedelta(hours=12, minutes=1))
    lab.run(full=True)
    book = lab.ledger("other")
    assert book is not None
    old = book.retiring[0].hash
    lab.targets = lab.targets[:1]
    served = lab.served_hash("secret/other")
    lab.live(timedelta(hours=9))
    assert old in lab.account.deleted
    assert served is not None
    assert lab.account.accepts(served)
    assert lab.served_hash("secret/other") == served


def test_a_target_moved_to_another_path_starts_there_with_a_first_key() -> None:
    lab = Lab()
    lab.run()
    left = lab.served_hash()
    lab.vault.put("secret/new", {"OTHER": "stays"})
    lab.targets = (target(path="secret/new"),)
    lab.began.clear()
    lab.live(timedelta(hours=9))
    assert lab.account.accepts(lab.served_hash("secret/new") or "")
    assert left is not None
    assert lab.account.accepts(left)
    assert lab.served_hash(PATH) == left


def test_a_target_that_moves_takes_its_spending_cap_and_workspace_along() -> None:
    plain = target(key=KeySettings())
    lab = Lab((plain,))
    by_hand = NewKeySpec("by hand", 20.0, "monthly", workspace_id="w-1", creator_user_id="user-1")
    _paste(lab, lab.account.make(by_hand).secret.reveal())
    lab.run()
    lab.vault.put("secret/new", {"OTHER": "stays"})
    lab.targets = (replace(plain, secret=SecretRef("secret/new", FIELD)),)
    lab.began.clear()
    lab.run(full=True)
    new = lab.account.keys[lab.served_hash("secret/new") or ""]
    assert (new.limit, new.limit_reset) == (20.0, "monthly")
    assert (new.workspace_id, new.creator_user_id) == ("w-1", "user-1")


def test_a_target_that_moves_takes_along_what_is_left_of_a_lifetime_cap() -> None:
    lab = Lab((target(key=KeySettings(limit=50.0)),))
    lab.run()
    left = lab.served_hash() or ""
    lab.account.change(left, limit_remaining=2.0)
    lab.vault.put("secret/new", {"OTHER": "stays"})
    lab.targets = (target(path="secret/new", key=KeySettings(limit=50.0)),)
    lab.began.clear()
    lab.run(full=True)
    assert lab.account.keys[lab.served_hash("secret/new") or ""].limit == 2.0


def test_a_held_target_is_not_rotated_and_keeps_its_old_keys() -> None:
    lab = Lab()
    lab.run()
    lab.clock.advance(timedelta(hours=12))
    old = lab.served_hash()
    lab.run()
    place_hold(operation(lab.context, lab.targets[0]), "audit")
    served = lab.served_hash()
    lab.live(timedelta(hours=40))
    assert lab.served_hash() == served
    assert old is not None
    assert lab.account.accepts(old)
    release_hold(operation(lab.context, lab.targets[0]))
    lab.live(timedelta(hours=10))
    lab.check_at_rest()


def test_the_retire_command_disables_a_blocked_key_immediately() -> None:
    lab = Lab(cache=timedelta(days=30))
    lab.run()
    lab.clock.advance(timedelta(hours=12))
    old = lab.served_hash()
    assert old is not None
    lab.run()
    lab.live(timedelta(hours=7))
    assert lab.account.accepts(old)
    lab.excused.add(old)
    assert retire_keys(operation(lab.context, lab.targets[0]), None).keys == (old,)
    lab.run()
    assert not lab.account.accepts(old)


def test_a_retiring_key_that_is_served_at_a_path_left_behind_is_left_alone_and_reported() -> None:
    lab = Lab()
    lab.run()
    lab.clock.advance(timedelta(hours=12))
    old_value, old = _value(lab), lab.served_hash()
    lab.run()
    lab.vault.put("secret/new", {"OTHER": "stays"})
    lab.targets = (target(path="secret/new"),)
    lab.began.clear()
    lab.run(full=True)
    _paste(lab, old_value, PATH)
    writes = len(lab.vault.paths["state/targets/app"])
    lab.live(timedelta(hours=9))
    assert old is not None
    assert lab.account.accepts(old)
    book = lab.ledger()
    assert book is not None
    entry = book.find_retiring_key(old)
    assert entry is not None
    assert entry.why is Reason.LEFT_BEHIND
    assert len(lab.vault.paths["state/targets/app"]) - writes < 12, "it does not claim for ever"


@pytest.mark.parametrize("seen", [True, False], ids=["seen there", "not seen"])
def test_an_old_key_restored_for_a_removed_target_still_works_when_it_is_replaced_again(
    *, seen: bool
) -> None:
    """rotator does not watch that secret any more. The key may have been served until just now."""
    lab = Lab((target(), target("two", path="secret/two")))
    lab.run(full=True)
    lab.clock.advance(timedelta(hours=12, minutes=1))
    old_value, old = _value(lab, "secret/two"), lab.served_hash("secret/two") or ""
    lab.run(full=True)
    new_value = _value(lab, "secret/two")
    assert new_value != old_value
    lab.targets = lab.targets[:1]
    _paste(lab, old_value, "secret/two")
    if seen:
        lab.live(timedelta(hours=9))
    lab.clock.advance(timedelta(hours=9))
    _paste(lab, new_value, "secret/two")
    lab.run(full=True)
    assert lab.account.accepts(old)
    lab.live(timedelta(hours=30))
    assert old not in lab.account.keys


def test_a_restored_vault_that_serves_a_disabled_key_gets_a_new_key() -> None:
    lab = Lab()
    lab.run()
    old, backup = lab.served_hash() or "", copy.deepcopy(lab.vault.paths)
    lab.clock.advance(timedelta(hours=12))
    lab.run()
    newer = lab.served_hash()
    while not lab.account.keys[old].disabled:
        lab.live(timedelta(minutes=10))
    lab.excused.add(old)
    lab.vault.paths = backup
    lab.process.boot()
    lab.run()
    assert lab.served_hash() not in (old, newer)
    assert lab.account.accepts(lab.served_hash() or "")
    assert _enabled(lab) == [], "it may have leaked, and nobody knows that any more"
    lab.adopt_all()  # the backup does not know the newer key
    lab.live(timedelta(hours=9))
    lab.check_at_rest()


def test_a_manually_disabled_served_key_is_left_alone_even_if_it_displaced_a_newer_key() -> None:
    lab = Lab()
    lab.run()
    old, value = lab.served_hash() or "", _value(lab)
    lab.clock.advance(timedelta(hours=12))
    lab.run()
    _paste(lab, value)
    lab.run(full=True)
    lab.excused.add(old)
    lab.account.change(old, disabled=True)
    report = lab.run(full=True)
    assert report.plan is not None
    assert report.plan.reason is Reason.DISABLED_BY_HAND
    assert lab.served_hash() == old


def test_the_finding_for_a_pasted_old_key_of_another_target_advises_replacing_it() -> None:
    lab = Lab(targets=(target(), target("other", path="secret/other")))
    lab.vault.put("secret/other", {})
    lab.run(full=True)
    old, value = lab.served_hash() or "", _value(lab)
    rotate_key(operation(lab.context, lab.targets[0]), OperatorRequest())
    lab.live(timedelta(hours=1, minutes=30))
    assert not lab.account.accepts(old)
    lab.excused.update(lab.account.keys)
    _paste(lab, value, "secret/other")
    lab.run(full=True)
    (told,) = lab.trail.events(TargetAttention.name)
    assert isinstance(told, TargetAttention)
    assert (told.target, told.reason) == ("other", Reason.DISABLED_BY_HAND)
    assert "an old key of app and may have leaked: replace it" in (told.detail or "")


def test_a_leaked_key_that_is_pasted_into_another_target_is_replaced_there() -> None:
    lab = Lab(targets=(target(), target("other", path="secret/other")))
    lab.vault.put("secret/other", {})
    lab.run(full=True)
    leaked, value = lab.served_hash() or "", _value(lab)
    lab.excused.update(lab.account.keys)
    assert rotate_key(
        operation(lab.context, lab.targets[0]), OperatorRequest(compromised=True)
    ).keys == (leaked,)
    _paste(lab, value, "secret/other")
    lab.run(full=True)
    assert not lab.account.accepts(leaked)
    assert lab.account.accepts(lab.served_hash("secret/other") or "")


def test_a_shared_leaked_key_is_replaced_even_if_the_emergency_command_crashed() -> None:
    lab = Lab(targets=(target(), target("other", path="secret/other")))
    lab.vault.put("secret/other", {})
    lab.run(full=True)
    leaked = lab.served_hash() or ""
    lab.excused.update(lab.account.keys)
    _paste(lab, _value(lab), "secret/other")
    lab.run(full=True)
    operator = lab.another("operator")
    operator.faults.choose = nth("openrouter.create", 1, Kind.DIE_AFTER)
    with pytest.raises(ProcessDeath):
        rotate_key(operation(operator.context, lab.targets[0]), OperatorRequest(compromised=True))
    lab.live(timedelta(minutes=2))
    assert lab.served_hash() != leaked


def _empty(lab: Lab) -> None:
    """Take the key out of the secret, as `vault kv put` of another field does."""
    lab.began.clear()
    lab.vault.put(PATH, {"OTHER": "stays"})


def test_a_deployment_that_replaces_all_fields_each_day_does_not_keep_old_keys_for_ever() -> None:
    lab = Lab()
    lab.run()
    first = lab.served_hash()
    for _ in range(5):
        lab.live(POLICY.grace * 0.75)
        _empty(lab)
        lab.live(timedelta(minutes=1))
        assert lab.served_hash() is not None
    told = [each for _, each in lab.trail.lines if isinstance(each, TargetAttention)]
    assert [each.reason for each in told] == [Reason.WITHDRAWN] * 5
    assert "vault kv patch" in told[0].detail
    assert first in lab.account.deleted


def test_a_key_that_was_served_between_two_reconciles_gets_a_new_grace_period() -> None:
    """The field is empty before and after, and only Vault's older versions tell."""
    lab = Lab()
    lab.run()
    old, old_hash = _value(lab), lab.served_hash() or ""
    lab.live(timedelta(hours=12, minutes=40))
    _empty(lab)
    lab.faults.choose = nth("openrouter.create", 1, Kind.FORBIDDEN)
    lab.run()
    ledger = lab.ledger()
    assert ledger is not None
    assert ledger.served is None
    assert ledger.find_retiring_key(old_hash) is not None
    _paste(lab, old)
    _empty(lab)
    pasted = lab.clock.now()
    lab.live(timedelta(minutes=30))
    ledger = lab.ledger()
    assert ledger is not None
    assert ledger.served is not None
    entry = ledger.find_retiring_key(old_hash)
    assert entry is not None
    assert entry.since >= pasted
