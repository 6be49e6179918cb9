"""When an application counts as down. The deployment tests follow each outage into every channel."""

from copy import replace

import pytest

from rotator.core.ledger.model import Deactivation, LimitWarning, RemovalMode
from rotator.core.model.actions import Finding, NeedKeyLookup, Plan
from rotator.core.model.application_files import ObservedFile
from rotator.core.model.request import OperatorRequest
from rotator.core.model.snapshot import PeerEntry
from rotator.core.planner.delivery import request_old_key_lookups
from rotator.core.planner.retirement import plan_retirement
from rotator.core.reasons import Reason, TargetState
from rotator.core.rules.switching.losses import has_loss_ended
from rotator.core.status.outages import OutageKind, list_outages
from rotator.core.status.target_status import build_target_status
from rotator.core.target import AccessState, KeySettings
from tests.support.samples.builders import (
    DAY,
    FAILURE,
    FOREIGN,
    HELD,
    HOUR,
    MINUTE,
    NOW,
    OTHER_PATH,
    A,
    B,
    C,
    after,
    issued,
    key_lookups,
    ledger,
    listing,
    retiring,
    served,
    snapshot,
    target,
    with_ledger,
    without_ledger,
)
from tests.unit.core.spending.builders import key

UNUSED = issued(A, usage=0.0, last_used_at=None)
USED_LATE = retiring(B, since=NOW - 2 * DAY, last_used_at=NOW - HOUR, checked_at=NOW - HOUR)
OLD = issued(B, last_used_at=NOW - HOUR)


def list_kinds(observed, *findings):
    return [outage.kind for outage in list_outages(observed, findings)]


def status_of(observed):
    return build_target_status(observed, Plan(Reason.NOT_DUE))


def old_key(reported=None, *, new=UNUSED, **recorded):
    """Observe an old key that was used late. It is deleted, unless OpenRouter has `reported` it."""
    lookups = key_lookups(new, reported) if reported else key_lookups(new, gone=(B,))
    return snapshot(ledger(retiring=(replace(USED_LATE, **recorded),)), lookups=lookups)


def recorded_as_deleted(**recorded):
    return snapshot(ledger(deleted=(replace(USED_LATE, **recorded),)), listing=listing(UNUSED))


def with_peer(record):
    peer = PeerEntry(target(name="shop"), record, ledger().retirement_policy)
    return replace(old_key(), peer_entries={B: (peer,)})


def kept_key(idle, *, used_after=8 * HOUR, **changes):
    """Observe a deleted key that was last used in its grace period. Its reading can lag an hour."""
    return old_key(since=NOW - idle - used_after, last_used_at=NOW - idle, **changes)


AT_LIMIT = replace(OLD, limit=5.0, limit_remaining=0.0)
DISABLED_BY_ROTATOR = {"disable_claimed": True, "disabled_at": NOW - 2 * MINUTE}
OLD_KEY_OUTAGES = {
    "deleted in the console": (old_key(), "was deleted"),
    "disabled in the console": (old_key(replace(OLD, disabled=True)), "was disabled"),
    "expired": (old_key(replace(OLD, expires_at=NOW)), "expired"),
    "recorded as deleted since": (recorded_as_deleted(), "was deleted"),
    "recorded as disabled since": (old_key(replace(OLD, disabled=True), disabled_at=NOW), "was disabled"),
    "removed by rotator after its expiry": (recorded_as_deleted(expires_at=NOW - HOUR, **DISABLED_BY_ROTATOR), "expired"),
    "only OpenRouter knows the late use": (old_key(replace(OLD, disabled=True), last_used_at=None), "was disabled"),
    "the reading lags by an eighth of the wait": (old_key(since=NOW - 11 * DAY, last_used_at=NOW - 3 * DAY), "was deleted"),
    "kept, and used within three hours": (kept_key(4 * HOUR), "was deleted"),
    "it has spent its console limit": (old_key(AT_LIMIT), "reached its own limit"),
    "disabled at its console limit": (old_key(replace(AT_LIMIT, disabled=True)), "was disabled"),
    "another target retires it too": (with_peer(USED_LATE), "was deleted"),
    "a removed target's ledger serves it": (with_peer(served(B)), "was deleted"),
}  # fmt: skip


@pytest.mark.parametrize("case", OLD_KEY_OUTAGES)
def test_losing_an_old_key_in_use_is_an_outage(case):
    observed, cause = OLD_KEY_OUTAGES[case]
    (outage,) = list_outages(observed, ())
    assert outage.kind is OutageKind.OLD_KEY_INVALID
    assert outage.text.startswith(f"The old key {B[:12]} {cause} ")


def overwritten(*, old=USED_LATE, **foreign):
    value = replace(FOREIGN, **{"since": NOW - DAY + MINUTE, **foreign})
    return snapshot(ledger(served=None, foreign=value, retiring=(old,) if old else ()))


def spending(spent, *, share=90, limit=100.0, reset="monthly", **reported):
    start = NOW.replace(day=1, hour=0) if reset else None
    observed = key(A, spent, limit, **{"limit_remaining": limit - spent, **reported})
    settings = KeySettings(limit=limit, limit_reset=reset) if limit else KeySettings()
    return snapshot(
        ledger(limit_warning=LimitWarning(share, spent, limit, reset, start)),
        target=target(key=settings),
        listing=listing(replace(observed, limit_reset=reset)),
    )


def spending_by_old_key(by_served_key=0.0, **reported):
    """Observe $0.80 left of a limit of $100, two hours after a rotation."""
    spent = 99.2 - by_served_key
    old = key(B, spent, 100.0, limit_remaining=100 - spent, last_used_at=NOW)
    new = key(A, by_served_key, 100.0, limit_remaining=100 - by_served_key)
    observed = with_ledger(spending(99.2), retiring=(retiring(since=NOW - 2 * HOUR),))
    return replace(
        observed, listing=listing(replace(new, usage=by_served_key), replace(old, **reported))
    )


def failed_delivery(observed):
    failure = replace(FAILURE, reason=Reason.HOOK_FAILED)
    return replace(
        with_ledger(observed, delivered_key=B, failure=failure), target=target(files=("/a",))
    )


SHARED = {"served_by_peers": {A: frozenset({"shop"})}, "listing": listing(key(A, 100, None))}
ROWS = {
    "an old key that works": (old_key(OLD), None),
    "an old key that was enabled again": (old_key(OLD, disabled_at=NOW - HOUR), None),
    "an old key that a listing merely lacks": (replace(old_key(), lookups={}, listing=listing(UNUSED)), None),
    "an old key that never spent": (old_key(usage=0.0), None),
    "an old key without a known use": (old_key(last_used_at=None), None),
    "a kept key that had paused": (kept_key(4 * HOUR + MINUTE), None),
    "an old key that was used only within quiet_for": (kept_key(MINUTE, used_after=HOUR), None),
    "an old key below its console limit": (old_key(replace(AT_LIMIT, limit_remaining=0.01)), None),
    "an old key with a limit of $0": (old_key(replace(AT_LIMIT, limit=0.0)), None),
    "an old key at a configured limit": (replace(old_key(AT_LIMIT), target=target(key=KeySettings(limit=50))), None),
    "an old key at a limit that notify_at exempts": (replace(old_key(AT_LIMIT), target=target(key=KeySettings(notify_at=(90,)))), None),
    "an old key that was idle for days": (old_key(since=NOW - 5 * DAY, last_used_at=NOW - 3 * DAY), None),
    "an old key that an operator retired": (old_key(removal=RemovalMode.AT_ONCE), None),
    "an old key that rotator disabled": (old_key(**DISABLED_BY_ROTATOR), None),
    "an old key that rotator is disabling": (old_key(disable_claimed=True, expires_at=NOW + DAY), None),
    "an old key that rotator disabled before its expiry": (old_key(expires_at=NOW, **DISABLED_BY_ROTATOR), None),
    "an old key that rotator disabled for another target": (with_peer(replace(USED_LATE, **DISABLED_BY_ROTATOR)), None),
    "an old key that another target serves": (replace(old_key(), served_by_peers={B: frozenset({"shop"})}), None),
    "a new key that has spent": (old_key(new=issued(A)), None),
    "a key in between that has spent": (with_ledger(old_key(), deleted=(retiring(C),)), None),
    "a new key that was not observed": (replace(old_key(), lookups=key_lookups(gone=(B,))), None),
    "an old key of a deactivated target": (with_ledger(old_key(), deactivation=Deactivation(Reason.OVER_LIMIT, NOW)), None),

    "a placeholder, for a day": (overwritten(), OutageKind.KEY_OVERWRITTEN),
    "a management key": (overwritten(manages=True), OutageKind.KEY_OVERWRITTEN),
    "a placeholder, after a day": (overwritten(since=NOW - DAY), None),
    "several keys": (overwritten(several=True), None),
    "a placeholder from the start": (overwritten(old=None), None),
    "a placeholder at a newly configured path": (overwritten(old=retiring(secret=OTHER_PATH)), None),
    "a placeholder that no file gets": (replace(overwritten(), target=target(files=("/a",))), None),
    "a placeholder after the end of access": (replace(overwritten(), target=target(access=AccessState.ENDED)), None),
    "a customer's placeholder": (replace(overwritten(), target=target(name="users/acme")), None),
    "a removed target's placeholder": (replace(overwritten(), target=target(is_configured=False)), None),
    "an old key that works again after rotator removed it as expired": (old_key(OLD, expires_at=NOW - HOUR, **DISABLED_BY_ROTATOR), None),
    "a target without a ledger": (without_ledger(), None),

    "a spent limit": (spending(100, share=100), OutageKind.LIMIT_SPENT),
    "a spent limit before its warning is recorded": (spending(100), None),
    "a spent limit that a shared key does not have": (replace(spending(100, share=100), **SHARED), None),
    "a lifetime limit with a remainder of $0": (spending(0, share=100, limit=0, reset=None), OutageKind.LIMIT_SPENT),
    "a monthly limit of $0": (spending(0, share=100, limit=0), None),
    "under $1 and 5% left": (spending(99.2), OutageKind.LIMIT_ALMOST_SPENT),
    "under $1 left before its warning is recorded": (spending(99.2, share=75), None),
    "under $1 left, but $1 on the served key": (spending(99.2, limit_remaining=1.0), None),
    "under $1 left on the old key in use": (spending_by_old_key(), OutageKind.LIMIT_ALMOST_SPENT),
    "under $1 left on the old key, after a partial switch": (spending_by_old_key(0.1), OutageKind.LIMIT_ALMOST_SPENT),
    "under $1 left on an idle old key": (spending_by_old_key(last_used_at=NOW - 2 * HOUR), None),
    "under $1 left on an old key without a known use": (spending_by_old_key(last_used_at=None), None),
    "under $1 left on a disabled old key": (spending_by_old_key(0.1, disabled=True), None),
    "an old key in use that has no limit": (spending_by_old_key(limit=None, limit_remaining=None), None),
    "under $1, but over 5% left": (spending(1.85, limit=2), None),
    "an unobserved key near its limit": (replace(spending(99.2), listing=None), None),

    "a failed delivery after a revocation": (failed_delivery(old_key()), OutageKind.DELIVERY_FAILED),
    "a failed delivery while the old key works": (failed_delivery(old_key(OLD)), None),
    "a delivery that has not failed yet": (with_ledger(failed_delivery(old_key()), failure=None), None),
}  # fmt: skip


@pytest.mark.parametrize("case", ROWS)
def test_what_is_an_outage(case):
    observed, kind = ROWS[case]
    assert list_kinds(observed) == ([kind] if kind else [])


@pytest.mark.parametrize("reason", [Reason.DISABLED_BY_HAND, Reason.TOO_MANY_DEAD])
def test_an_application_without_a_usable_key_has_no_second_outage(reason):
    assert list_kinds(old_key(), Finding(reason)) == [OutageKind.NO_USABLE_KEY]


def test_a_removed_target_has_no_outage_even_without_a_usable_key():
    removed = snapshot(target=target(is_configured=False))
    assert list_kinds(removed, Finding(Reason.DISABLED_BY_HAND)) == []


def test_an_outage_changes_no_state_but_does_not_look_healthy():
    status = status_of(recorded_as_deleted())
    assert status.state is TargetState.OK
    assert "no longer works" in status.consumer_impact


@pytest.mark.parametrize("case", [case for case, (_, kind) in ROWS.items() if kind])
def test_no_key_is_said_to_keep_working_during_an_outage(case):
    assert "keeps working" not in status_of(ROWS[case][0]).consumer_impact


def test_a_customers_spent_key_is_not_said_to_keep_working():
    observed = spending(100, share=100)
    status = status_of(replace(observed, target=replace(observed.target, name="users/acme")))
    assert (status.outages, status.consumer_impact) == ((), Reason.LIMIT_SPENT.meaning)


def test_the_advice_for_an_overwritten_key_names_the_restart_and_the_removal():
    (outage,) = list_outages(overwritten(), ())
    assert "with a restart" in outage.text
    assert "another provider, run `rotator remove billing`" in outage.text


LOSS_ENDS = {
    "a newer key has spent": (old_key(new=issued(A)), True),
    "the key works again": (old_key(OLD), True),
    "the key has left the ledger": (snapshot(ledger(retiring=(retiring(C),))), True),
    "not while it is disabled": (old_key(replace(OLD, disabled=True)), False),
    "not at its limit": (old_key(AT_LIMIT), False),
    "not when its deletion is recorded": (recorded_as_deleted(), False),
    "not without lookups": (replace(old_key(), lookups={}), False),
    "not without a ledger": (without_ledger(), False),
}


@pytest.mark.parametrize("case", LOSS_ENDS)
def test_only_evidence_ends_the_loss_of_an_old_key(case):
    observed, has_ended = LOSS_ENDS[case]
    assert has_loss_ended(observed, B) is has_ended


def test_a_lost_key_is_not_described_as_enabled():
    status = status_of(old_key(since=NOW - 20 * DAY))
    assert status.state is TargetState.ATTENTION
    assert not status.displayed_findings


LATE_USE_STATES = {
    "a run keeps the warning": (old_key(), TargetState.ATTENTION),
    "plain status keeps it": (replace(old_key(), listing=listing(UNUSED), may_read_values=False), TargetState.ATTENTION),
    "status NAME keeps it": (replace(old_key(), may_read_values=False), TargetState.ATTENTION),
    "a key that stayed in its source file keeps it": (replace(old_key(), files=(ObservedFile("/a", digests=frozenset({B}), is_source=True),)), TargetState.ATTENTION),
    "a disabled key has none": (old_key(replace(OLD, disabled=True)), TargetState.OK),
    "a key that was deleted in quarantine has none": (old_key(disabled_at=NOW), TargetState.OK),
    "a key without a late use has none": (old_key(last_used_at=None), TargetState.OK),
}  # fmt: skip


@pytest.mark.parametrize("case", LATE_USE_STATES)
def test_every_view_reports_the_late_use_of_a_deleted_key(case):
    observed, state = LATE_USE_STATES[case]
    status = status_of(observed)
    assert status.state is state
    assert not any("still being used" in finding.detail for finding in status.findings)


LOOKUPS = {
    "it is missing from the listing": (old_key(), listing(UNUSED), True),
    "it may have been enabled again": (old_key(disabled_at=NOW), listing(UNUSED), True),
    "it is listed": (old_key(), listing(UNUSED, OLD), False),
    "it is past its grace period": (old_key(), listing(issued(A)), True),
    "it is in its grace period": (old_key(since=NOW), listing(issued(A)), True),
    "no key was observed": (old_key(), None, False),
    "its deletion is recorded": (recorded_as_deleted(), listing(UNUSED), False),
}


@pytest.mark.parametrize("case", LOOKUPS)
def test_an_old_key_is_looked_up_only_to_confirm_that_it_is_missing(case):
    observed, keys, is_looked_up = LOOKUPS[case]
    needs = request_old_key_lookups(replace(observed, lookups={}, listing=keys))
    assert needs == ((NeedKeyLookup(B, is_optional=True),) if is_looked_up else ())


def late_use(recorded_use=NOW - HOUR, new=UNUSED, usage=2.0):
    entry = retiring(
        since=NOW - DAY - 5 * MINUTE, last_used_at=recorded_use, checked_at=NOW - MINUTE
    )
    keys = listing(new, issued(B, usage=usage, last_used_at=NOW))
    return snapshot(ledger(retiring=(entry,)), listing=keys)


READINGS = {
    "the first late use": (late_use(), True),
    "also during a hold": (with_ledger(late_use(), hold=HELD), True),
    "not a later one": (late_use(NOW - MINUTE), False),
    "not after the switch": (late_use(new=issued(A)), False),
    "not without new spending": (late_use(usage=1.0), False),
    "not by a command": (replace(late_use(), request=OperatorRequest()), False),
    "not for a removed target": (replace(late_use(), target=target(is_configured=False)), False),
    "not by status": (replace(late_use(), may_read_values=False), False),
    "not during a backoff": (with_ledger(late_use(), failure=FAILURE), False),
    "not with a wrong clock": (replace(late_use(), now=NOW + HOUR), False),
}


@pytest.mark.parametrize("case", READINGS)
def test_a_late_use_is_recorded_before_the_key_can_be_deleted(case):
    observed, is_recorded = READINGS[case]
    (entry,) = after(observed, plan_retirement(observed)).retiring
    assert (entry.last_used_at == NOW) is is_recorded


HELD_KEYS = {
    "kept": (retiring(since=NOW - 10 * HOUR), 2.0),
    "never read": (retiring(since=NOW - 20 * DAY), 2.0),
    "read only in its grace period": (retiring(since=NOW - 20 * DAY, checked_at=NOW - 20 * DAY), 2.0),
    "checked, long before the deadline": (retiring(since=NOW - 3 * DAY, checked_at=NOW - 2 * DAY), 2.0),
    "checked, so that a new total would block it": (retiring(since=NOW - 20 * DAY, checked_at=NOW - 9 * DAY), 1.0),
    "checked, but only a total shows the need": (retiring(since=NOW - 20 * DAY, checked_at=NOW - 9 * DAY, usage=0.0), 2.0),
}  # fmt: skip


@pytest.mark.parametrize("case", HELD_KEYS)
def test_recording_a_needed_keys_use_during_a_hold_is_no_drain_check(case):
    before, usage = HELD_KEYS[case]
    observed = with_ledger(late_use(), hold=HELD, retiring=(before,))
    (entry,) = after(observed, plan_retirement(observed)).retiring
    assert (entry.last_used_at, entry.checked_at, entry.usage) == (NOW, before.checked_at, usage)
    assert plan_retirement(with_ledger(observed, retiring=(entry,))).action is None


@pytest.mark.parametrize("warning", ["late use", "blocked", "in a file"])
@pytest.mark.parametrize("expires_at", [NOW + DAY, NOW - DAY, None])
def test_a_warning_about_an_old_key_names_its_coming_expiry(warning, expires_at):
    since = NOW - (20 if warning == "blocked" else 2) * DAY
    observed = old_key(OLD, since=since, expires_at=expires_at)
    if warning == "in a file":
        observed = replace(observed, peer_files=(ObservedFile("/a", digests=frozenset({B})),))
    (finding,) = status_of(observed).attention_findings
    assert ("expires on" in finding.detail) is (expires_at == NOW + DAY)
    assert ("2026-06-11 at 12:00 UTC" in finding.detail) is (expires_at == NOW + DAY)


@pytest.mark.parametrize(
    ("in_file", "disabled_at", "is_looked_up"),
    [(B, None, True), (A, None, False), (B, NOW, False)],
    ids=["an old key", "not the served key", "not a key that is known to be disabled"],
)
def test_a_key_in_a_file_is_looked_up(in_file, disabled_at, is_looked_up):
    observed = snapshot(
        ledger(retiring=(retiring(B, disabled_at=disabled_at),), delivered_key=A),
        target=target(files=("/a",)),
        files=(ObservedFile("/a", digests=frozenset({in_file})),),
    )
    assert bool(request_old_key_lookups(observed)) is is_looked_up


def test_a_failed_delivery_says_whether_requests_still_work():
    assert "may be rejected" in status_of(failed_delivery(old_key())).consumer_impact
    assert "still have its old key" in status_of(failed_delivery(old_key(OLD))).consumer_impact


def test_a_failure_is_not_displayed_again_as_a_backoff():
    backoff = Finding(Reason.BACKING_OFF)
    status = replace(status_of(failed_delivery(old_key())), findings=(backoff,))
    assert status.displayed_findings == ()
    assert replace(status, failure=None).displayed_findings == (backoff,)
