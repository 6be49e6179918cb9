"""A leaked key is never enabled again, even if it is shared or other operations are in progress.

`InvariantChecker.before_enable` checks this in every engine test and simulation run. These tests
cover the specific scenarios in which it is easy to get wrong.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from rotator.core.model.outcome import ResultCode
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason
from rotator.core.target import AccessState, DeadlineAction, SecretRef
from rotator.engine.operations.customers import apply_customer_settings
from rotator.engine.operations.emergency import stop_leak
from rotator.engine.operations.hold import place_hold
from rotator.engine.operations.rollback import roll_back_key
from rotator.engine.operations.rotate import rotate_key
from rotator.engine.reconcile import reconcile
from tests.support.fakes.faults import Kind, ProcessDeath, nth
from tests.unit.engine.harness import PATH, POLICY, Lab, operation, target
from tests.unit.engine.invariants import FIELD

SEARCH = "secret/search"
HOUR = timedelta(hours=1)


def sharing() -> tuple[Lab, str]:
    """Return two targets, app and search, that serve one key."""
    policy = replace(POLICY, drain=replace(POLICY.drain, then=DeadlineAction.DISABLE))
    lab = Lab(targets=(target(policy=policy),))
    lab.run(full=True)
    key = lab.served_hash() or ""
    lab.vault.put(SEARCH, {FIELD: value_in(lab)})
    lab.targets = (*lab.targets, target("search", path=SEARCH, policy=policy))
    lab.run(full=True)
    return lab, key


def value_in(lab: Lab) -> str:
    return str((lab.vault.current(PATH) or {})[FIELD])


def let(lab: Lab, name: str, access: AccessState) -> None:
    """Suspend or resume a target, and let the daemon see it."""
    lab.targets = tuple(
        replace(each, access=access) if each.name == name else each for each in lab.targets
    )
    lab.run(full=True)


def put_back() -> tuple[Lab, str]:
    """Return a life in which a deployment has put an old key back that rotator had disabled."""
    lab = Lab()
    lab.run(full=True)
    old, value = lab.served_hash() or "", value_in(lab)
    lab.run(demand=OperatorRequest())
    lab.live(1.5 * HOUR)
    assert not lab.account.accepts(old), "it is in quarantine"
    lab.excused.update(lab.account.keys)
    lab.vault.put(PATH, {"OTHER": "stays", FIELD: value})
    return lab, old


def test_an_emergency_does_not_enable_the_leaked_key() -> None:
    lab, leaked = put_back()
    enabled: list[str] = []
    lab.account.on_enable = enabled.append
    rotate_key(operation(lab.context, lab.targets[0]), OperatorRequest(compromised=True))
    assert leaked not in enabled


def test_a_key_that_leaked_from_one_target_is_not_enabled_for_another() -> None:
    lab, leaked = sharing()
    lab.excused.add(leaked)
    let(lab, "search", AccessState.SUSPENDED)
    lab.run(
        demand=OperatorRequest(compromised=True)
    )  # and the command ends here: it never comes to search
    lab.live(timedelta(minutes=10))
    assert not lab.account.accepts(leaked)
    let(lab, "search", AccessState.ACTIVE)
    assert not lab.account.accepts(leaked)
    assert lab.account.accepts(lab.served_hash(SEARCH) or "")


def test_a_leaked_key_stays_disabled_when_a_suspended_target_that_shares_it_resumes() -> None:
    lab, leaked = sharing()
    lab.excused.add(leaked)
    let(lab, "search", AccessState.SUSPENDED)
    rotate_key(operation(lab.context, lab.targets[0]), OperatorRequest(compromised=True))
    let(lab, "search", AccessState.ACTIVE)
    assert not lab.account.accepts(leaked)
    assert lab.account.accepts(lab.served_hash(SEARCH) or "")


def test_a_default_rollback_does_not_choose_a_key_that_leaked_from_another_target() -> None:
    lab, leaked = sharing()
    for number, each in enumerate(lab.targets):
        rotate_key(operation(lab.another(f"cli{number}").context, each), OperatorRequest())
    lab.excused.update(lab.account.keys)
    lab.live(1.5 * HOUR)
    assert not lab.account.accepts(leaked), "nobody used it any more"
    rotate_key(operation(lab.context, lab.targets[1]), OperatorRequest(compromised=True))
    roll_back_key(operation(lab.context, lab.targets[0]), None)
    assert not lab.account.accepts(leaked)


def test_a_manually_disabled_key_stays_disabled_after_a_suspension() -> None:
    lab = Lab()
    lab.run(full=True)
    key = lab.served_hash() or ""
    lab.excused.add(key)
    lab.account.set_disabled(key, disabled=True)  # in the console, because it leaked
    let(lab, "app", AccessState.SUSPENDED)
    lab.clock.advance(HOUR)
    let(lab, "app", AccessState.ACTIVE)
    assert not lab.account.accepts(key)


def test_a_failed_rollback_leaves_no_leaked_key_enabled() -> None:
    lab = Lab()
    lab.run(full=True)
    leaked = lab.served_hash() or ""
    lab.excused.add(leaked)
    rotate_key(operation(lab.context, lab.targets[0]), OperatorRequest(compromised=True))
    lab.excused.update(lab.account.keys)
    lab.faults.choose = lambda service, name, _acts: (
        Kind.REFUSED if (service, name) == ("vault", "write") else None
    )
    roll_back_key(operation(lab.context, lab.targets[0], timeout=60.0), leaked)
    lab.faults.choose = lambda *_: None
    lab.live(timedelta(minutes=10))
    assert not lab.account.accepts(leaked), "no application ever got it back"


def test_a_delayed_enable_leaves_no_leaked_key_enabled() -> None:
    lab, leaked = put_back()
    lab.faults.choose = lambda _service, name, _acts: Kind.LATE if name == "enable" else None
    lab.run()  # the daemon enables the key, and the call is under way for five seconds
    lab.faults.choose = lambda *_: None
    rotate_key(
        operation(lab.another("cli").context, lab.targets[0]), OperatorRequest(compromised=True)
    )
    lab.excused.update(lab.account.keys)
    lab.live(12 * HOUR)
    assert not lab.account.accepts(leaked)


def test_a_manually_enabled_leaked_key_is_disabled_again_despite_a_crash() -> None:
    lab = Lab()
    lab.run(full=True)
    leaked = lab.served_hash() or ""
    lab.excused.add(leaked)
    rotate_key(operation(lab.context, lab.targets[0]), OperatorRequest(compromised=True))
    lab.account.change(leaked, disabled=False)
    lab.faults.choose = lambda _service, name, _acts: Kind.DIE_BEFORE if name == "disable" else None
    lab.run(full=True)
    lab.faults.choose = lambda *_: None
    lab.clock.sleep(lab.context.settings.claim_timeout.total_seconds() + 5)
    reconcile(lab.context, lab.targets[0])  # without a listing, it has only the ledger's word
    assert not lab.account.accepts(leaked)


@pytest.mark.parametrize("call", ["list_ledgers", "append"])
def test_a_stalled_process_does_not_enable_a_key_that_leaked_in_the_meantime(call: str) -> None:
    lab = Lab()
    lab.run(full=True)
    leaked = lab.served_hash() or ""
    lab.excused.add(leaked)
    let(lab, "app", AccessState.SUSPENDED)
    enabled: list[str] = []
    lab.account.on_enable = enabled.append

    def stands_still(_service: str, name: str, _acts: bool) -> Kind | None:
        is_next = call == "append" and lab.faults.calls[-2] != "vault.write_ledger"
        ledger = lab.ledger()
        if ledger and not ledger.paused and name == call and (is_next or call != "append"):
            lab.faults.choose = lambda *_: None
            return Kind.SLOW
        return None

    def meanwhile(seconds: float) -> None:
        rotate_key(
            operation(lab.another("cli").context, lab.targets[0]), OperatorRequest(compromised=True)
        )
        lab.clock.sleep(seconds)

    lab.faults.choose, lab.faults.sleep = stands_still, meanwhile
    let(lab, "app", AccessState.ACTIVE)
    assert lab.served_hash() != leaked, "the emergency came in between"
    assert not enabled


def test_a_key_is_not_enabled_for_a_moment_before_its_target_is_suspended_again() -> None:
    lab = Lab()
    lab.run(full=True)
    let(lab, "app", AccessState.SUSPENDED)
    lab.faults.choose = lambda _service, name, _acts: Kind.REFUSED if name == "enable" else None
    let(lab, "app", AccessState.ACTIVE)  # the ledger says so, but OpenRouter refuses
    lab.faults.choose = lambda *_: None
    enabled: list[str] = []
    lab.account.on_enable = enabled.append
    let(lab, "app", AccessState.SUSPENDED)
    assert not enabled


def test_an_old_key_keeps_the_grace_of_the_target_that_served_it_last() -> None:
    lab, key = sharing()
    rotate_key(operation(lab.another("first").context, lab.targets[0]), OperatorRequest())
    lab.live(5.5 * HOUR)
    assert lab.served_hash(SEARCH) == key
    rotate_key(operation(lab.another("second").context, lab.targets[1]), OperatorRequest())
    lab.live(timedelta(minutes=10))
    assert lab.account.accepts(key), "search's applications have an hour to take the new one"
    lab.live(12 * HOUR)
    assert not lab.account.accepts(key)


def leaked_from_search() -> tuple[Lab, str]:
    """Return a life in which a former key of both targets leaked, as a person said for search."""
    lab, leaked = sharing()
    for number, each in enumerate(lab.targets):
        rotate_key(operation(lab.another(f"cli{number}").context, each), OperatorRequest())
    lab.excused.update(lab.account.keys)
    rotate_key(
        operation(lab.another("emergency").context, lab.targets[1]),
        OperatorRequest(compromised=True),
    )
    return lab, leaked


def test_an_emergency_marks_the_key_as_compromised_in_every_ledger_that_tracks_it() -> None:
    lab, leaked = leaked_from_search()
    for name in ("app", "search"):
        book = lab.ledger(name)
        entry = book.find_retiring_key(leaked) if book is not None else None
        assert entry is not None
        assert entry.compromised


def test_an_explicit_rollback_restores_a_key_that_leaked_from_another_target() -> None:
    lab, leaked = leaked_from_search()
    assert not lab.account.accepts(leaked)
    outcome = roll_back_key(operation(lab.another("back").context, lab.targets[0]), leaked)
    assert outcome.verdict is ResultCode.ROLLED_BACK, outcome
    lab.live(2 * HOUR)
    assert lab.served_hash() == leaked
    assert lab.account.accepts(leaked)


def test_a_stale_cache_does_not_mark_a_key_as_compromised_again_after_a_rollback() -> None:
    lab = Lab(targets=(target(), target("search", path=SEARCH)))
    lab.vault.put(SEARCH, {"OTHER": "stays"})
    lab.run(full=True)
    key, value = lab.served_hash() or "", value_in(lab)
    lab.excused.add(key)
    rotate_key(operation(lab.context, lab.targets[0]), OperatorRequest(compromised=True))
    lab.run(full=True)
    roll_back_key(operation(lab.another("back").context, lab.targets[0]), key)
    lab.vault.put(SEARCH, {FIELD: value})
    reconcile(lab.context, lab.targets[1])  # it has not looked at app since
    assert lab.account.accepts(key)
    assert lab.served_hash(SEARCH) == key


def test_a_new_process_reads_peer_ledgers_before_it_enables_a_key() -> None:
    lab, leaked = sharing()
    lab.excused.add(leaked)
    let(lab, "search", AccessState.SUSPENDED)
    lab.run(demand=OperatorRequest(compromised=True))
    lab.live(timedelta(minutes=10))
    lab.targets = (lab.targets[0], replace(lab.targets[1], access=AccessState.ACTIVE))
    apply_customer_settings(operation(lab.another("cli").context, lab.targets[1]))
    assert not lab.account.accepts(leaked)
    assert lab.account.accepts(lab.served_hash(SEARCH) or "")


def test_an_emergency_for_a_suspended_target_also_marks_the_key_in_peer_ledgers() -> None:
    """app had the key before, and a daemon that knows only app cannot ask search."""
    lab, leaked = sharing()
    lab.excused.add(leaked)
    lab.run(demand=OperatorRequest())
    lab.live(timedelta(minutes=10))
    let(lab, "search", AccessState.SUSPENDED)
    done = rotate_key(
        operation(lab.another("cli").context, lab.targets[1]), OperatorRequest(compromised=True)
    )
    assert done.reason is Reason.SUSPENDED
    book = lab.ledger()
    entry = book.find_retiring_key(leaked) if book is not None else None
    assert entry is not None
    assert entry.compromised


def test_an_emergency_marks_the_served_key_of_a_suspended_peer_as_compromised() -> None:
    """Once it may work again, a daemon that knows only this target must not enable the key."""
    lab, leaked = sharing()
    lab.excused.add(leaked)
    let(lab, "app", AccessState.SUSPENDED)
    let(lab, "search", AccessState.SUSPENDED)
    rotate_key(
        operation(lab.another("cli").context, lab.targets[1]), OperatorRequest(compromised=True)
    )
    book = lab.ledger()
    assert book is not None
    assert book.served is not None
    assert book.served.compromised


def test_a_rollback_clears_the_compromised_flag_in_ledgers_of_other_configurations() -> None:
    """Their daemon would disable the key again, under the application that got it back."""
    lab, leaked = leaked_from_search()
    lab.targets = lab.targets[:1]
    outcome = roll_back_key(operation(lab.another("back").context, lab.targets[0]), leaked)
    assert outcome.verdict is ResultCode.ROLLED_BACK, outcome
    assert not lab.checker.leaked_from(leaked)


def in_quarantine() -> tuple[Lab, str]:
    """Return a life with an old key that is off, and has not leaked yet."""
    lab = Lab()
    lab.run(full=True)
    old = lab.served_hash() or ""
    lab.run(demand=OperatorRequest())
    lab.live(1.5 * HOUR)
    lab.excused.update(lab.account.keys)
    return lab, old


def test_a_rollback_fails_if_its_key_is_reported_as_leaked_while_it_runs() -> None:
    lab, key = in_quarantine()
    back, app = lab.another("back"), lab.targets[0]

    def meanwhile(_seconds: float) -> None:
        stop_leak(operation(lab.another("emergency").context, app, timeout=15), key)

    back.faults.choose, back.faults.sleep = nth("openrouter.enable", 1, Kind.SLOW), meanwhile
    outcome = roll_back_key(operation(back.context, app), None)
    assert (outcome.verdict, outcome.reason) == (ResultCode.FAILED, Reason.COMPROMISED)
    assert not lab.account.accepts(key)
    assert lab.account.accepts(lab.served_hash() or "")


def test_recovering_a_crashed_rollback_does_not_clear_a_later_leak_report() -> None:
    lab, key = in_quarantine()
    back, app = lab.another("back"), lab.targets[0]
    back.faults.choose = nth("vault.write", 1, Kind.DIE_AFTER)
    with pytest.raises(ProcessDeath):
        roll_back_key(operation(back.context, app), None)
    stop_leak(operation(lab.another("emergency").context, app, timeout=15), key)
    lab.live(HOUR)
    assert not lab.account.accepts(key)
    assert lab.account.accepts(lab.served_hash() or "")


def test_a_hold_does_not_keep_a_leaked_key_enabled() -> None:
    lab = Lab()
    lab.run(full=True)
    leaked, value = lab.served_hash() or "", value_in(lab)
    lab.excused.add(leaked)
    rotate_key(operation(lab.context, lab.targets[0]), OperatorRequest(compromised=True))
    place_hold(operation(lab.context, lab.targets[0]), "freeze")
    lab.vault.put(PATH, {"OTHER": "stays", FIELD: value})
    lab.run(full=True)
    lab.account.change(leaked, disabled=False)  # in the console, since applications are refused
    lab.run(full=True)
    assert not lab.account.accepts(leaked)
    assert lab.account.accepts(lab.served_hash() or "")


def test_a_rejected_rollback_leaves_the_compromised_flag_in_peer_ledgers() -> None:
    """The key was left behind at an earlier path, so app's own ledger cannot call it leaked."""
    lab, leaked = sharing()
    lab.excused.add(leaked)
    lab.vault.put("secret/new", {"OTHER": "stays"})
    lab.began.discard("app")
    lab.targets = (replace(lab.targets[0], secret=SecretRef("secret/new", FIELD)), lab.targets[1])
    lab.run(full=True)
    rotate_key(
        operation(lab.another("emergency").context, lab.targets[1]),
        OperatorRequest(compromised=True),
    )
    outcome = roll_back_key(operation(lab.another("back").context, lab.targets[0]), leaked)
    assert outcome.reason is Reason.NO_OLDER_KEY
    assert lab.checker.leaked_from(leaked) == ["search"]
