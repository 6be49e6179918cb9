"""A new key gets the old key's guardrail and allowlist entries before it is published."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from functools import partial

import pytest

from rotator.core.keys.attachments import LISTABLE_KINDS, Attachment, AttachmentKind
from rotator.core.keys.model import NewKeySpec
from rotator.core.ledger.codec import encode_ledger
from rotator.core.model.request import OperatorRequest, RollbackSelection
from rotator.core.planner.plan import plan_target
from rotator.core.reasons import Reason
from rotator.core.target import KeySettings
from rotator.engine.observation.attachments import describe_missing_permissions
from rotator.engine.observation.observe import observe
from rotator.wait_budget import EMERGENCY_WAIT_SECONDS
from tests.support.fakes.faults import Kind, nth
from tests.unit.engine.harness import PATH, POLICY, Lab, target
from tests.unit.engine.invariants import FIELD

STRICT, OTHER = "2c5b0b8e-7d3c-4f0e-9a51-6d1f5a0c7e42", "7b3b1c9e-4c2f-4a5e-9a53-0d7d5a1f9f10"
LOOSE = "a99d4cbb-52e5-4b66-9f57-0b1f2f1d6f01"
GUARDRAIL = Attachment(AttachmentKind.GUARDRAIL, STRICT)
LISTS = {Attachment(kind, f"{kind}-1") for kind in AttachmentKind if kind.is_allowlist}
ALL: set[Attachment] = {GUARDRAIL, *LISTS}
HOUR = timedelta(hours=1)
NOW, LEAKED = OperatorRequest(), OperatorRequest(compromised=True)


def adopted(*places: Attachment) -> Lab:
    """Return a target whose key a person made and attached to some things; rotator knows the key."""
    lab = Lab()
    made = lab.account.make(NewKeySpec("made long ago", limit=50.0, limit_reset="daily"))
    lab.account.lists = {each: frozenset() for each in LISTS}
    put(lab, made.key.hash, *places)
    lab.vault.put(PATH, {"OTHER": "stays", FIELD: made.secret.reveal()})
    lab.run()
    return lab


def put(lab: Lab, key: str, *places: Attachment) -> None:
    """Let a person attach a key to some things, and to no others."""
    take_out(lab, key)
    for each in places:
        if each.kind.is_allowlist:
            lab.account.lists[each] |= {key}
        elif each.kind.is_policy:
            lab.account.policies[each] = lab.account.policies.get(each, frozenset()) | {key}
        else:
            lab.account.guardrails[key] = each.id


def take_out(lab: Lab, key: str) -> None:
    lab.account.guardrails.pop(key, None)
    for place, listed in lab.account.lists.items():
        lab.account.lists[place] = listed - {key}
    for policy, assigned in lab.account.policies.items():
        lab.account.policies[policy] = assigned - {key}


def served(lab: Lab) -> str:
    found = lab.served_hash()
    assert found is not None
    return found


def attached(lab: Lab, key: str | None = None) -> set[Attachment]:
    """Return what a key is attached to, or else the served one."""
    key, guardrails = key or served(lab), lab.account.guardrails
    found = {Attachment(AttachmentKind.GUARDRAIL, guardrails[key])} if key in guardrails else set()
    found |= lab.account.policies_of(key)
    return found | {place for place, listed in lab.account.lists.items() if key in listed}


def leak(lab: Lab) -> None:
    """Let an operator say that the target's keys leaked."""
    lab.excused.update(lab.account.keys)
    lab.run(demand=LEAKED)


def findings(lab: Lab) -> set[Reason]:
    """Return what `status` says of the target, in a process of its own."""
    seen = observe(lab.another("status").context, lab.targets[0], may_read_values=False)
    return {each.reason for each in plan_target(seen.snapshot).findings if each.attention}


READS = (*(f"{kind}s" for kind in LISTABLE_KINDS), "policies", "assignment")


def fail(lab: Lab, *calls: str, kind: Kind = Kind.ERROR) -> None:
    lab.faults.choose = lambda _, name, __: kind if name in calls else None


def rotated() -> Lab:
    """Return a target whose ledger knows what its key is attached to."""
    lab = adopted(*ALL)
    lab.run(demand=NOW)
    lab.clock.advance(HOUR / 10)
    return lab


def test_no_key_is_created_while_the_old_keys_attachments_are_unknown() -> None:
    lab = adopted(*ALL)
    old = served(lab)
    fail(lab, *READS)
    report = lab.run(demand=NOW)
    assert report.failure is not None
    assert report.failure.reason is Reason.UNAVAILABLE
    assert (served(lab), lab.account.minted) == (old, 1)


def test_a_new_key_that_cannot_be_attached_is_abandoned_and_the_old_key_stays() -> None:
    lab = adopted(*ALL)
    old = served(lab)
    fail(lab, "attach", kind=Kind.REFUSED)
    lab.run(demand=NOW)
    lab.live(HOUR / 60)
    assert served(lab) == old
    ledger = lab.ledger()
    assert ledger is not None
    assert ledger.failure is not None
    assert ledger.failure.reason is Reason.NOT_GUARDED
    why, now = ledger.failure.detail, lab.clock.now()
    assert lab.context.rate_limiter.create_backoff_until(why, "another", now), "one tries for all"
    lab.live(4 * HOUR)
    assert not any(lab.account.accepts(each) for each in lab.account.keys if each != old)


def test_a_leaked_key_is_replaced_immediately_and_the_new_key_is_attached_later() -> None:
    lab = adopted(*ALL)
    lab.run(demand=NOW)
    old, began = served(lab), lab.clock.monotonic()
    fail(lab, *READS, "attach")
    leak(lab)
    assert served(lab) != old
    assert not lab.account.accepts(old)
    assert lab.clock.monotonic() - began < 5.0
    assert attached(lab) == set()
    assert Reason.UNGUARDED in findings(lab)
    lab.live(HOUR)
    assert Reason.UNGUARDED in findings(lab)
    lab.faults.choose = lambda *_: None
    lab.live(2 * HOUR)
    assert attached(lab) == ALL
    assert Reason.UNGUARDED not in findings(lab)


def test_a_restarted_process_schedules_the_retry_of_missing_attachments() -> None:
    lab = rotated()
    fail(lab, *READS, "attach")
    leak(lab)
    lab.run()
    lab.process.boot()
    lab.run()
    lab.faults.choose = lambda *_: None
    wake_at = lab.next_wake()
    assert wake_at is not None
    assert wake_at - lab.clock.now() < HOUR / 10
    lab.clock.advance(wake_at - lab.clock.now())
    lab.run()
    assert attached(lab) == ALL


def test_an_allowlist_that_was_deleted_in_the_meantime_is_not_retried() -> None:
    lab = rotated()
    fail(lab, *READS, "attach")
    leak(lab)
    gone = min(LISTS)
    del lab.account.lists[gone]
    lab.faults.choose = lambda *_: None
    lab.live(2 * HOUR)
    assert attached(lab) == ALL - {gone}
    assert Reason.UNGUARDED not in findings(lab)


def note(times: dict[str, float], lab: Lab, key: str) -> None:
    times[key] = lab.clock.monotonic()


def test_a_hanging_service_costs_an_emergency_three_seconds_and_no_other_call() -> None:
    took, others = list[float](), list[list[str]]()
    about = {"audit.append", *(f"openrouter.{each}" for each in (*READS, "attach"))}
    for hangs in (False, True):
        lab = rotated()
        lab.account.hangs, began = hangs, lab.clock.monotonic()
        old, before = served(lab), len(lab.faults.calls)
        off = dict[str, float]()
        lab.account.on_disable = partial(note, off, lab)
        leak(lab)
        took.append(off[old] - began)
        others.append([each for each in lab.faults.calls[before:] if each not in about])
    assert others[0] == others[1]
    assert took[1] - took[0] <= EMERGENCY_WAIT_SECONDS


@pytest.mark.parametrize("hangs", [False, True])
def test_an_attachment_outage_does_not_block_the_rotation_of_a_key_without_attachments(
    hangs: bool,
) -> None:
    lab = adopted()
    lab.run(demand=NOW)
    lab.live(3 * HOUR)
    old, began, lab.account.hangs = served(lab), lab.clock.monotonic(), hangs
    if not hangs:
        fail(lab, *READS)
    lab.run(demand=NOW)
    assert served(lab) != old
    assert lab.clock.monotonic() - began < 15.0
    put(lab, served(lab), *ALL)
    lab.account.hangs, lab.faults.choose = False, lambda *_: None
    lab.run(demand=NOW)
    lab.live(2 * HOUR)
    assert attached(lab) == ALL, "what came meanwhile is made up for"


def test_attachments_that_were_unknown_in_an_emergency_are_added_later() -> None:
    lab = adopted(*ALL)
    fail(lab, *READS)
    leak(lab)
    assert attached(lab) == set()
    lab.process.boot()  # the command has ended, and the daemon was not there
    lab.faults.choose = lambda *_: None
    lab.live(HOUR)
    assert attached(lab) == ALL


def test_the_replacement_of_a_deleted_key_gets_its_attachments() -> None:
    lab = adopted(*ALL)
    lab.run(demand=NOW)
    gone = served(lab)
    lab.excused.add(gone)
    take_out(lab, gone)
    del lab.account.keys[gone]
    lab.live(HOUR)
    assert lab.account.accepts(served(lab))
    assert attached(lab) == ALL


def test_a_rollback_restores_the_attachments_of_the_old_key() -> None:
    lab = adopted()
    old = served(lab)
    put(lab, old, *ALL)
    lab.run(demand=NOW)
    take_out(lab, old)
    lab.run(demand=OperatorRequest(rollback=RollbackSelection(old)))
    assert (served(lab), attached(lab)) == (old, ALL)


def test_a_missing_permission_blocks_rotation_only_if_the_key_has_a_known_attachment() -> None:
    known, unknown = adopted(*ALL), adopted(*ALL)
    known.run(demand=NOW)
    for lab in (known, unknown):
        old = served(lab)
        lab.account.withheld.add(AttachmentKind.PROVIDER_KEY)
        lab.process.boot()
        lab.run(demand=NOW)
        assert (served(lab) == old) is (lab is known)
        assert "lacks a permission" in (describe_missing_permissions(lab.context) or "")


def test_a_key_that_reports_a_guardrail_is_not_replaced_by_a_key_without_it() -> None:
    lab = adopted(GUARDRAIL)
    old = served(lab)
    lab.account.withheld.add(AttachmentKind.GUARDRAIL)
    lab.run(demand=NOW)
    assert served(lab) == old
    lab.account.withheld.clear()
    lab.live(2 * HOUR)
    lab.run(demand=NOW)
    assert served(lab) != old
    assert attached(lab) == {GUARDRAIL}


def test_a_rotation_reads_attachments_once_before_and_once_after_the_publish() -> None:
    lab = rotated()
    lab.live(2 * HOUR)
    before = len(lab.faults.calls)
    lab.run(demand=NOW)
    assert findings(lab) == set()
    lab.clock.advance(HOUR / 60)
    lab.live(3 * HOUR)
    calls = lab.faults.calls[before:]
    assert calls.count("openrouter.attach") == len(ALL)
    assert calls.count("openrouter.guardrails") == 2


def test_an_allowlist_that_keeps_losing_the_key_is_written_once_per_read() -> None:
    lab = rotated()
    take_out(lab, served(lab))
    before, lab.account.attach = len(lab.faults.calls), lambda *_: None  # type: ignore[method-assign]
    lab.live(3 * HOUR)
    tries = lab.faults.calls[before:].count("openrouter.attach")
    assert 0 < tries <= 3 * len(LISTS)


def test_an_account_without_attachments_is_read_only_in_minutes_with_a_rotation() -> None:
    lab = adopted()
    lab.live(5 * HOUR)
    assert "openrouter.guardrails" not in lab.faults.calls
    for _ in range(3):
        lab.run(demand=NOW)
        lab.clock.advance(HOUR / 4)
    lab.live(5 * HOUR)
    assert lab.faults.calls.count("openrouter.guardrails") == 3
    ledger = lab.ledger()
    assert ledger is not None
    assert not {"attached", "unguarded"} & encode_ledger(ledger)["served"].keys()


def test_the_first_attachment_of_an_account_is_not_missed() -> None:
    lab = adopted()
    lab.run(demand=NOW)
    lab.clock.advance(HOUR / 20)
    put(lab, served(lab), *ALL)
    lab.run(demand=NOW)
    assert attached(lab) == ALL


def test_attachments_cached_before_a_key_existed_do_not_apply_to_it() -> None:
    lab = adopted()
    lab.run(demand=NOW)
    made = lab.account.make(NewKeySpec("pasted", limit=5.0))
    put(lab, made.key.hash, *ALL)
    lab.vault.put(PATH, {"OTHER": "stays", FIELD: made.secret.reveal()})
    lab.run(demand=NOW)
    assert served(lab) != made.key.hash
    assert attached(lab) == ALL


def test_after_a_leak_the_new_key_replaces_the_old_key_on_a_full_allowlist() -> None:
    lab = rotated()
    lab.clock.advance(HOUR)
    others = {lab.account.make(NewKeySpec(f"by hand {number}")).key.hash for number in range(98)}
    for place, listed in lab.account.lists.items():
        lab.account.lists[place] = listed | others
    leak(lab)
    lab.clock.advance(timedelta(minutes=15))
    lab.run(full=True)
    lab.run()
    assert attached(lab) == ALL


def test_attachments_that_an_operator_added_or_removed_stay_that_way() -> None:
    lab = adopted(*ALL)
    old = served(lab)
    lab.run(demand=NOW)
    take_out(lab, served(lab))
    lab.live(3 * HOUR)
    assert attached(lab) == LISTS, "while the old key is on a list, the new one belongs there, too"
    for each in (old, served(lab)):
        take_out(lab, each)
    lab.live(3 * HOUR)
    lab.run(demand=NOW)
    assert attached(lab) == set()
    lab.account.guardrails[served(lab)] = OTHER
    lab.clock.advance(2 * HOUR)
    lab.run(demand=NOW)
    assert attached(lab) == {replace(GUARDRAIL, id=OTHER)}


def test_an_old_key_is_removed_from_its_allowlists_when_it_is_disabled() -> None:
    lab = adopted(*ALL)
    for _ in range(3):
        lab.run(demand=NOW)
        lab.live(12 * HOUR)
    on_lists = set().union(*lab.account.lists.values())
    assert served(lab) in on_lists
    assert all(lab.account.accepts(each) for each in on_lists)


def test_an_old_key_that_is_pasted_back_gets_its_attachments_again() -> None:
    lab = adopted(*ALL)
    lab.run(demand=NOW)
    old, before = served(lab), lab.vault.current(PATH)
    assert before is not None
    lab.run(demand=NOW)
    lab.live(2 * HOUR)
    assert attached(lab, old) == {GUARDRAIL}, "it is disabled, and waits to be deleted"
    lab.excused.add(old)
    lab.vault.put(PATH, before)
    lab.live(HOUR)
    assert (served(lab), attached(lab)) == (old, ALL)


def test_a_first_key_gets_the_configured_guardrail_and_a_later_key_the_operators_choice() -> None:
    lab = Lab(targets=(target(key=KeySettings(limit=5.0, limit_reset="daily", guardrail=STRICT)),))
    lab.vault.on_write = lambda _: None
    lab.run()
    assert attached(lab) == {GUARDRAIL}
    lab.account.guardrails[served(lab)] = OTHER
    lab.run(demand=NOW)
    assert attached(lab) == {replace(GUARDRAIL, id=OTHER)}


def configured(guardrail: str | None, lab: Lab | None = None) -> Lab:
    """Return a target for whose keys a guardrail is configured, or change that of one that is there."""
    key = KeySettings(limit=5.0, limit_reset="daily", guardrail=guardrail)
    soon = replace(POLICY, grace=HOUR / 10, quarantine=HOUR / 10)
    if lab is None:
        lab = Lab(targets=(target(key=key, policy=soon),))
        lab.vault.on_write = lambda _: None
    lab.targets = (target(key=key, policy=soon),)
    lab.run()
    return lab


@pytest.mark.parametrize(("old", "new"), [(STRICT, OTHER), (STRICT, ""), ("", OTHER)])
def test_a_changed_guardrail_setting_is_applied_to_the_served_key_once(old: str, new: str) -> None:
    lab = configured(old)
    key, before = served(lab), len(lab.faults.calls)
    configured(new, lab)
    wanted = {replace(GUARDRAIL, id=new)} if new else set()
    assert (served(lab), attached(lab)) == (key, wanted)
    lab.live(3 * HOUR)
    calls = lab.faults.calls[before:]
    assert calls.count("openrouter.attach") + calls.count("openrouter.detach") == 1
    lab.run(demand=NOW)
    assert served(lab) != key
    assert attached(lab) == wanted
    configured(old, lab)
    assert attached(lab) == ({replace(GUARDRAIL, id=old)} if old else set()), "and back"
    assert not [each for _, each in lab.trail.lines if each.name == "target.attention"]


def test_a_key_keeps_its_guardrail_while_the_setting_is_absent() -> None:
    lab = configured(STRICT)
    configured(None, lab)
    lab.run(demand=NOW)
    lab.live(3 * HOUR)
    assert attached(lab) == {GUARDRAIL}
    configured("", lab)
    lab.run(demand=NOW)
    assert attached(lab) == set()
    ledger = lab.ledger()
    assert ledger is not None
    assert "guardrail" not in encode_ledger(ledger)["served"], "older releases can read it"


@pytest.mark.parametrize(("by_hand", "after"), [("", OTHER), (LOOSE, LOOSE)])
def test_a_manual_change_overrides_the_configured_guardrail(by_hand: str, after: str) -> None:
    lab = configured(STRICT)
    wanted = {replace(GUARDRAIL, id=by_hand)} if by_hand else set()
    put(lab, served(lab), *wanted)
    lab.live(3 * HOUR)
    assert attached(lab) == wanted
    lab.run(demand=NOW)
    lab.live(3 * HOUR)
    ledger = lab.ledger()
    assert ledger is not None
    assert not ledger.retiring
    assert attached(lab) == wanted, "the next key is as the old one"
    configured(OTHER, lab)
    assert attached(lab) == {replace(GUARDRAIL, id=after)}


@pytest.mark.parametrize("kind", list(Kind))
def test_a_changed_guardrail_setting_is_applied_despite_a_fault_at_any_call(kind: Kind) -> None:
    lab = configured(STRICT)
    before = len(lab.faults.calls)
    configured(OTHER, lab)
    for number in range(1, len(lab.faults.calls) - before + 1):
        lab = configured(STRICT)
        key = served(lab)
        lab.faults.plan[len(lab.faults.calls) + number] = kind
        configured(OTHER, lab)
        lab.live(2 * HOUR)
        assert (served(lab), attached(lab)) == (key, {replace(GUARDRAIL, id=OTHER)}), number


def test_a_configured_guardrail_that_cannot_be_attached_is_reported_and_retried() -> None:
    lab = configured(STRICT)
    lab.account.withheld.add(AttachmentKind.GUARDRAIL)
    configured(OTHER, lab)
    assert attached(lab) == {GUARDRAIL}
    assert Reason.UNGUARDED in findings(lab)
    tries = lab.faults.calls.count("openrouter.guardrails")
    lab.live(HOUR / 2)
    assert lab.faults.calls.count("openrouter.guardrails") - tries < 10
    lab.account.withheld.clear()
    lab.live(3 * HOUR)
    assert attached(lab) == {replace(GUARDRAIL, id=OTHER)}
    assert Reason.UNGUARDED not in findings(lab)


def test_a_key_in_a_new_workspace_gets_the_configured_guardrail() -> None:
    lab = adopted(GUARDRAIL)
    lab.account.workspaces = {"there"}
    key = replace(lab.targets[0].key, workspace_id="there", guardrail=OTHER)
    lab.targets = (replace(lab.targets[0], key=key),)
    lab.run(demand=NOW)
    assert attached(lab) == {replace(GUARDRAIL, id=OTHER)}


def test_attachments_are_recorded_despite_a_crash_after_an_emergency_publish() -> None:
    lab = adopted(*ALL)
    lab.run(demand=NOW)
    lab.faults.choose = nth("vault.write", 1, Kind.DIE_AFTER)
    leak(lab)
    lab.faults.choose = lambda *_: None
    lab.live(HOUR)
    ledger = lab.ledger()
    assert ledger is not None
    assert ledger.served is not None
    assert (set(ledger.served.attached), ledger.served.unguarded) == (ALL, False)
    assert attached(lab) == ALL
