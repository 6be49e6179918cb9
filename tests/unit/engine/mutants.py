"""Bugs that a test of ours must see, as a list: what is broken, and the life that shows it.

Each scenario is the smallest life in which the bug does harm, and passes where nothing is
planted. `tests.unit.engine.test_mutants` runs them, and keeps the table beside it true.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any

import httpx
import pytest

from rotator.adapters.openrouter import (
    OpenRouterIssuer,
    OpenRouterSettings,
    errors,
    listing,
)
from rotator.core.keys.marker import KeyMarker, parse_marker
from rotator.core.keys.model import IssuedKey, NewKeySpec
from rotator.core.ledger import edits
from rotator.core.ledger.model import ClaimKind, Ledger, ServedKey
from rotator.core.model import snapshot as snapshots
from rotator.core.model.actions import DeleteOldKey, DisableOldKey, Plan
from rotator.core.model.request import OperatorRequest, RollbackSelection
from rotator.core.model.snapshot import KeyLookupResult, ObservedLedger, ObservedSecret, Snapshot
from rotator.core.planner import drift, rotation
from rotator.core.planner import plan as planning
from rotator.core.rules import desired_state, drain
from rotator.core.target import AccessState, DeadlineAction, DrainPolicy, KeySettings
from rotator.engine import reconcile
from rotator.engine.actions import attempt as attempts
from rotator.engine.actions import recover, retire, rotate
from rotator.engine.actions.attempt import ActionAttempt, ActionFailedError
from rotator.engine.context import Context
from rotator.engine.fleet.key_index import KeyIndex
from rotator.engine.observation import key_listing, observe, resolve_plan
from rotator.engine.observation.observe import Observation
from rotator.engine.storage import audit
from rotator.errors import OutcomeUnknownError, RejectedError, TransientError
from rotator.ports import MintedKey, WrittenVersion
from rotator.secret import Secret, SecretFields
from tests.integration.adapters.openrouter.raw_server import RawServer, truncated
from tests.integration.adapters.openrouter.test_listing import Account, hash_of
from tests.support.fakes.clock import FakeClock
from tests.support.fakes.faults import Kind, nth
from tests.support.fakes.issuer import FakeIssuer
from tests.support.fakes.vault import FakeLedgers, FakeSecrets
from tests.unit.engine import harness
from tests.unit.engine.crash import calls
from tests.unit.engine.faults import TROUBLES, ledger_removed, rest
from tests.unit.engine.harness import INSTALLATION, PATH, POLICY, Lab, target
from tests.unit.engine.invariants import FIELD, BrokenPromiseError

HOUR = timedelta(hours=1)

Patch = pytest.MonkeyPatch


# Scenarios: each lives a life in which at most one thing goes wrong, or one hand acts.


def undisturbed() -> None:
    lab = Lab(cache=HOUR / 2)
    lab.live(19 * HOUR)
    lab.check_at_rest()


def an_end_for_old_keys() -> None:
    """Nothing goes wrong, and the policy disables old keys that are still used."""
    drain = replace(POLICY.drain, then=DeadlineAction.DISABLE)
    lab = Lab(targets=(target(policy=replace(POLICY, drain=drain)),))
    lab.live(19 * HOUR)
    lab.check_at_rest()


def named(name: str, scenario: Callable[[], None]) -> Callable[[], None]:
    """Give a scenario the name that stands in the table."""
    scenario.__name__ = name
    return scenario


def fault(
    call: str,
    number: int,
    kind: Kind,
    *,
    late_by: timedelta = timedelta(minutes=15),
    slow_by: timedelta = timedelta(minutes=10),
) -> Callable[[], None]:
    """Return the life in which one fault befalls the given call, the given time it is made."""

    def scenario() -> None:
        lab = Lab(cache=HOUR / 2)
        lab.faults.very_late_by, lab.faults.slow_by = late_by, slow_by
        lab.faults.choose = nth(call, number, kind)
        lab.live(28 * HOUR)
        assert lab.faults.hit
        lab.come_to_rest()

    return named(f"{kind} at {call} {number}", scenario)


def a_slow_trail_before(call: str) -> Callable[[], None]:
    """Return the life in which the intent of the first such call takes long to write."""
    before = calls()[: calls().index(call)]
    return fault("audit.append", before.count("audit.append"), Kind.SLOW)


def paused(call: str, number: int, pause: timedelta, kind: Kind) -> Callable[[], None]:
    """Return the life in which the process is paused at one call while another one lives."""

    def scenario() -> None:
        lab = Lab()
        lab.let_another_live_in_pauses()
        lab.faults.slow_by = pause
        lab.faults.choose = nth(call, number, kind)
        lab.live(28 * HOUR)
        assert lab.faults.hit
        lab.come_to_rest()

    return named(f"{kind} at {call} {number} while another lives", scenario)


def troubled(name: str, call: str, number: int) -> Callable[[], None]:
    """Return the life with a row of the crash table at the given call, the given time it is made."""
    trouble = next(each for each in TROUBLES if each.name == name)

    def scenario() -> None:
        found = [at for at, each in enumerate(calls(), start=1) if each == call]
        lab = Lab()
        trouble.begin(lab, found[number - 1])
        lab.live(28 * HOUR)
        rest(lab)

    return named(f"{name} at {call} {number}", scenario)


def published_late(number: int) -> Callable[[str, str, bool], Kind | None]:
    """A process dies while its write to the secret is under way, which lands a while later."""
    late = nth("vault.write", number, Kind.VERY_LATE)
    sent = list[Kind]()

    def choose(service: str, name: str, acts: bool) -> Kind | None:
        if sent:
            return sent.pop()
        kind = late(service, name, acts)
        if kind is not None:
            sent.append(Kind.DIE_BEFORE)
        return kind

    return choose


def a_publish_lands_late() -> None:
    """A command dies, and its key is found and removed before its write lands."""
    lab = Lab()
    lab.run()
    lab.clock.advance(HOUR)
    lab.faults.choose = published_late(1)
    lab.faults.very_late_by = 3 * HOUR
    lab.run(demand=OperatorRequest())
    lab.live(5 * HOUR)
    assert lab.faults.hit
    lab.come_to_rest()


def an_orphan_whose_publish_lands_late() -> None:
    """The ledger is lost while a publish is under way that lands a quarter of an hour later."""
    minute = timedelta(minutes=1)
    drain = DrainPolicy(quiet_for=minute, deadline=minute, then=DeadlineAction.DISABLE)
    quick = replace(POLICY, grace=minute, drain=drain, quarantine=minute)
    lab = Lab(targets=(target(policy=quick),), cache=minute / 2)
    lab.faults.choose = published_late(2)
    lab.live(12 * HOUR + minute / 2)
    assert lab.faults.hit
    ledger_removed(lab)
    lab.process.boot()
    lab.live(2 * HOUR)


def paste_back_when_a_disable_is_claimed() -> None:
    lab = Lab()
    lab.run()
    old = (lab.vault.current(PATH) or {})[FIELD]
    check = lab.faults.after_each
    pasted: list[WrittenVersion] = []

    def claimed() -> None:
        check()
        book = lab.ledger()
        claim = book.claim if book is not None else None
        if claim is not None and claim.kind is ClaimKind.DISABLE and not pasted:
            pasted.append(lab.vault.put(PATH, {**(lab.vault.current(PATH) or {}), FIELD: old}))

    lab.faults.after_each = claimed
    lab.live(30 * HOUR)
    assert pasted
    lab.come_to_rest()


def paste_back_while_the_trail_is_slow() -> None:
    """The intent of the disable takes long to write; meanwhile the old value is put back."""
    lab = Lab()
    lab.run()
    old = (lab.vault.current(PATH) or {})[FIELD]
    pasted: list[WrittenVersion] = []

    def meanwhile(seconds: float) -> None:
        pasted.append(lab.vault.put(PATH, {**(lab.vault.current(PATH) or {}), FIELD: old}))
        lab.clock.sleep(seconds)

    def choose(service: str, name: str, acts: bool) -> Kind | None:
        book = lab.ledger()
        claim = book.claim if book is not None else None
        claimed = claim is not None and claim.kind is ClaimKind.DISABLE
        read = lab.faults.calls[-2:-1] == ["vault.read"]
        return Kind.SLOW if claimed and service == "audit" and read and not pasted else None

    lab.faults.choose, lab.faults.sleep = choose, meanwhile
    lab.faults.slow_by = timedelta(minutes=2)
    lab.live(30 * HOUR)
    assert pasted
    lab.come_to_rest()


def enabled_by_hand_in_quarantine() -> None:
    lab = Lab()
    lab.run()
    old = lab.served_hash() or ""
    while not lab.account.keys[old].disabled:
        lab.live(timedelta(minutes=10))
    lab.account.set_disabled(old, disabled=False)
    lab.live(9 * HOUR)
    assert lab.account.accepts(old)


def ledger_lost_after_a_rotation() -> None:
    lab = Lab()
    lab.live(timedelta(hours=12, minutes=5))
    lab.vault.forget("state/targets/app")
    lab.live(9 * HOUR)
    lab.check_at_rest()


def claims_beside_each_other() -> None:
    """While the process is about to claim, another one claims and dies."""
    lab = Lab()
    lab.run()
    lab.clock.advance(12 * HOUR)
    rival = lab.another()
    rival.faults.choose = nth("openrouter.create", 1, Kind.DIE_BEFORE)

    def meanwhile(seconds: float) -> None:
        rival.run()

    lab.faults.sleep = meanwhile
    lab.faults.choose = nth("vault.write_ledger", 1, Kind.SLOW)
    lab.live(9 * HOUR)
    assert rival.faults.hit
    lab.come_to_rest()


def nothing_left_of_a_key_made_by_hand() -> None:
    lab = Lab(targets=(target(key=KeySettings()),))
    made = lab.account.make(NewKeySpec("made by hand", limit=10.0))
    lab.account.change(made.key.hash, limit_remaining=0.0)
    lab.vault.put(PATH, {"OTHER": "stays", FIELD: made.secret.reveal()})
    lab.live(13 * HOUR)
    served = lab.account.keys[lab.served_hash() or ""]
    assert (served.hash != made.key.hash, served.limit) == (True, 0.0)


def new_keys_lag() -> None:
    """A fresh key is accepted only half a minute after it was made."""
    lab = Lab()
    make, waiting = lab.account.make, {}

    def made(new: NewKeySpec) -> MintedKey:
        minted = make(new)
        lab.account.refuses.add(minted.key.hash)
        waiting[minted.key.hash] = lab.clock.now() + timedelta(seconds=30)
        return minted

    def passed() -> None:
        lab.account.refuses -= {each for each, at in waiting.items() if at <= lab.clock.now()}
        lab._time_passed()

    lab.account.make = made  # type: ignore[method-assign]
    lab.clock.on_advance = passed
    lab.live(19 * HOUR)
    lab.check_at_rest()


def paste_back_in_grace() -> None:
    lab = Lab()
    lab.run()
    old = (lab.vault.current(PATH) or {})[FIELD]
    lab.clock.advance(12 * HOUR)
    lab.run()
    lab.vault.put(PATH, {**(lab.vault.current(PATH) or {}), FIELD: old})
    lab.live(9 * HOUR)
    lab.check_at_rest()


def paste_back_after_the_delete() -> None:
    lab = Lab()
    lab.run()
    data = lab.vault.current(PATH) or {}
    lab.live(19 * HOUR)
    lab.excused.add(hashlib.sha256(data[FIELD].encode()).hexdigest())
    lab.vault.put(PATH, data)
    lab.live(2 * HOUR)
    lab.excused.clear()
    lab.live(9 * HOUR)
    lab.check_at_rest()


def two_rotations_within_one_grace() -> None:
    lab = Lab()
    lab.run()
    for _ in range(2):
        lab.clock.advance(timedelta(minutes=20))
        lab.run(demand=OperatorRequest())
    lab.live(9 * HOUR)
    lab.check_at_rest()


def nobody_tells_of_use() -> None:
    """OpenRouter does not say when a key was last used: the old one is kept, and reported."""
    lab = Lab()
    lab.clock.on_advance = lambda: lab.late.land(lab.clock.now())
    lab.live(18 * HOUR)
    book = lab.ledger()
    assert book is not None
    assert [lab.account.accepts(each.hash) for each in book.retiring] == [True]


def rollback_while_a_delete_is_under_way() -> None:
    """A delete is claimed and lands late; an operator goes back to its key meanwhile."""
    lab = Lab()
    lab.run()
    old = lab.served_hash() or ""
    lab.faults.very_late_by = 2 * HOUR
    lab.faults.choose = nth("openrouter.delete", 1, Kind.VERY_LATE)
    lab.clock.advance(12 * HOUR)
    while not lab.faults.hit:
        lab.run()
        lab.clock.advance(timedelta(minutes=1))
    lab.clock.advance(timedelta(minutes=6))
    lab.run(demand=OperatorRequest(rollback=RollbackSelection(old)))
    lab.live(9 * HOUR)
    lab.come_to_rest()


def somebody_elses_key(name: str) -> Callable[[], None]:
    """Return the life beside a key that bears nearly our mark."""

    def scenario() -> None:
        lab = Lab()
        lab.run()
        made = lab.account.make(NewKeySpec(name))
        lab.account.use(made.key.hash)
        lab.live(18 * HOUR)
        if not lab.account.accepts(made.key.hash):
            raise BrokenPromiseError("a foreign key was changed")

    return named(f"a key called {name} beside ours", scenario)


@dataclass
class LeapingClock:
    """A process's own clock, which may be wrong."""

    true: FakeClock
    ahead: timedelta = timedelta()

    def now(self) -> datetime:
        return self.true.now() + self.ahead

    def monotonic(self) -> float:
        return self.true.monotonic()

    def sleep(self, seconds: float) -> None:
        self.true.sleep(seconds)


def the_clock_leaps_after_a_rotation() -> None:
    """By four minutes: so little that nobody need call the clocks at odds."""
    lab = Lab()
    clock = LeapingClock(lab.clock)
    lab.process.context = replace(lab.context, clock=clock)
    lab.live(12 * HOUR + timedelta(minutes=5))
    clock.ahead = timedelta(minutes=4)
    for _ in range(60):
        lab.live(timedelta(minutes=1))
    lab.live(9 * HOUR)
    lab.come_to_rest()


def every_key_is_gone_at_once() -> None:
    """Five targets, three dead are believed: something larger is wrong, and no key is made."""
    names = ("app", "two", "three", "four", "five")
    lab = Lab(targets=tuple(target(each, path=f"secret/{each}") for each in names))
    lab.run(full=True)
    for each in names:
        lab.excused.add(lab.served_hash(f"secret/{each}") or "")
    lab.account.keys.clear()
    lab.live(3 * HOUR)
    if lab.account.minted > len(names):
        raise BrokenPromiseError(f"{lab.account.minted - len(names)} keys made in a larger trouble")


def another_target_serves_the_key() -> None:
    """The old key is served by a second target, whose secret a person fills with it."""
    drain = replace(POLICY.drain, then=DeadlineAction.DISABLE)
    policy = replace(POLICY, drain=drain)
    lab = Lab(targets=(target(policy=policy), target("two", path="secret/two")))
    lab.run(full=True)
    old = (lab.vault.current(PATH) or {})[FIELD]
    lab.clock.advance(12 * HOUR)
    lab.run(full=True)
    lab.excused.add(lab.served_hash("secret/two") or "")
    lab.vault.put("secret/two", {FIELD: old})
    lab.excused.clear()
    lab.live(9 * HOUR)
    assert lab.account.accepts(hashlib.sha256(old.encode()).hexdigest())


def suspended_and_another_process_has_not_heard_of_it() -> None:
    lab = Lab()
    lab.run(full=True)
    before = lab.targets[0]
    lab.targets = (replace(before, access=AccessState.SUSPENDED),)
    lab.run()
    reconcile.reconcile(lab.another().context, before)
    lab.check_at_rest()


def many_keys_in_the_account() -> None:
    """The adapter lists two hundred and fifty keys, a hundred a page."""
    account = Account({"": list(range(250))})
    issuer = OpenRouterIssuer(
        OpenRouterSettings(base_url="https://openrouter.invalid/api/v1"),
        lambda: Secret("sk-or-mgmt-made-up"),
        FakeClock(),
        transport=httpx.MockTransport(account.handle),
    )
    found = {each.hash for each in issuer.list_keys(None)}
    issuer.close()
    missed = {hash_of(number) for number in range(250)} - found
    if missed:
        raise BrokenPromiseError(f"the listing misses {len(missed)} keys")


def a_refusal_cut_half_way() -> None:
    """The adapter's create is answered by a 403 of which only a part arrives."""
    with RawServer() as server:
        server.will(truncated(403, {"error": {"code": 403, "message": "No."}}))
        issuer = OpenRouterIssuer(
            OpenRouterSettings(base_url=server.url, timeout=timedelta(seconds=10)),
            lambda: Secret("sk-or-mgmt-made-up"),
            FakeClock(),
        )
        try:
            issuer.create(NewKeySpec("a key"))
        except OutcomeUnknownError:
            return
        except (RejectedError, TransientError):  # both say that no key was created
            raise BrokenPromiseError("an answer that was cut is taken for a definite no") from None
        finally:
            issuer.close()


# Bugs.


def nothing(*_: object) -> None:
    """Do what a line does that was left out."""


def publish_without_check_and_set(patch: Patch) -> None:
    def write(self: FakeSecrets, path: str, fields: SecretFields, cas: int) -> WrittenVersion:
        data = fields.reveal()
        return self._faults.call("vault", "write", lambda: self.vault.put(path, data), acts=True)

    patch.setattr(FakeSecrets, "write", write)


def ledger_without_check_and_set(patch: Patch) -> None:
    def write(self: FakeLedgers, name: str, document: dict[str, Any], cas: int) -> WrittenVersion:
        path = self.prefix + name
        return self._faults.call(
            "vault", "write_ledger", lambda: self.vault.put(path, document), acts=True
        )

    patch.setattr(FakeLedgers, "write", write)


def promote_before_publish(patch: Patch) -> None:
    publish, record = rotate._publish_key, rotate._record_promotion

    def as_if_published(attempt: ActionAttempt) -> Snapshot:
        now = attempt.context.clock.now()
        secret = ObservedSecret(attempt.held_claim.base_version + 1, now, live=True)
        return replace(attempt.snapshot, now=now, secret=secret)

    def record_and_publish(attempt: ActionAttempt, edit: edits.PromoteKey) -> None:
        record(attempt, edit)
        publish(attempt)

    patch.setattr(rotate, "_publish_key", as_if_published)
    patch.setattr(rotate, "_record_promotion", record_and_publish)


def delete_without_disable(patch: Patch) -> None:
    original = planning.plan_target

    def plan(snapshot: Snapshot) -> Plan:
        made = original(snapshot)
        if not isinstance(made.action, DisableOldKey):
            return made
        claim = replace(made.action.claim, kind=ClaimKind.DELETE)
        return replace(made, action=DeleteOldKey(claim, made.action.secret))

    patch.setattr(resolve_plan, "plan_target", plan)


def create_sent_again(patch: Patch) -> None:
    original = FakeIssuer.create

    def create(self: FakeIssuer, new: NewKeySpec) -> MintedKey:
        try:
            return original(self, new)
        except OutcomeUnknownError:
            return original(self, new)

    patch.setattr(FakeIssuer, "create", create)


def grace_from_the_mint(patch: Patch) -> None:
    original = edits._retire_served_key

    def retire_served(ledger: Ledger, **named: Any) -> Ledger:
        if isinstance(ledger.served, ServedKey):
            named["since"] = ledger.served.minted_at
        return original(ledger, **named)

    patch.setattr(edits, "_retire_served_key", retire_served)


def null_for_nothing_left(patch: Patch) -> None:
    original = rotation.build_new_key_spec

    def new_key(*args: Any) -> NewKeySpec | None:
        new = original(*args)
        return replace(new, limit=new.limit or None) if new is not None else None

    patch.setattr(planning, "build_new_key_spec", new_key)


def otherwise_audited(patch: Patch, audited: Callable[..., Any]) -> None:
    for module in (attempts, retire, rotate):
        patch.setattr(module, "run_audited", audited)


def intent_after_the_act(patch: Patch) -> None:
    def audited(context: Context, intent: Any, call: Callable[[], Any], **named: Any) -> Any:
        done = call()
        return audit.run_audited(context, intent, lambda: done, **named)

    otherwise_audited(patch, audited)


def guard_before_the_intent(patch: Patch) -> None:
    def audited(context: Context, intent: Any, call: Callable[[], Any], **named: Any) -> Any:
        named.pop("precondition", nothing)()
        return audit.run_audited(context, intent, call, **named)

    otherwise_audited(patch, audited)


def claim_expired_too_early(patch: Patch) -> None:
    original = ObservedLedger.claim_expires_at
    patch.setattr(
        ObservedLedger, "claim_expires_at", lambda self: original(self) - timedelta(minutes=4)
    )


def no_read_before_a_disable(patch: Patch) -> None:
    patch.setattr(
        retire, "_require_not_served", lambda attempt, *_: attempt.context.clock.monotonic()
    )


def no_look_before_a_delete(patch: Patch) -> None:
    """A key that the ledger calls disabled is believed to be so."""
    original = observe.look_up_key

    def look(context: Context, observation: Observation, key: str) -> None:
        entry = observation.snapshot.ledger.find_retiring_key(key)
        if entry is None or entry.disabled_at is None:
            return original(context, observation, key)
        believed = IssuedKey(key, "", disabled=True, created_at=None)
        observation.lookup_times[key] = context.clock.monotonic()
        looks = {**observation.snapshot.lookups, key: KeyLookupResult(believed)}
        observation.snapshot = replace(observation.snapshot, lookups=looks, listing=None)
        return None

    patch.setattr(observe, "look_up_key", look)
    patch.setattr(retire, "look_up_key", look)


def no_adoption_of_orphans(patch: Patch) -> None:
    patch.setattr(planning, "_plan_orphaned_keys", nothing)


def abandoned_nonce_forgotten(patch: Patch) -> None:
    original = edits.AbandonAttempt.apply
    patch.setattr(
        edits.AbandonAttempt,
        "apply",
        lambda self, ledger: replace(original(self, ledger), abandoned=()),
    )


def no_quarantine(patch: Patch) -> None:
    original = drain.get_retirement_policy
    patch.setattr(
        drain,
        "get_retirement_policy",
        lambda each: replace(original(each), quarantine=timedelta(0)),
    )


def fence_before_takeover(patch: Patch) -> None:
    """Fence under the claim of the dead, and only then take it over."""
    fence, take_over = recover._rewrite_secret_unchanged, ActionAttempt.take_over_claim

    def fence_and_take_over(attempt: ActionAttempt) -> None:
        fence(attempt)
        take_over(attempt)

    # The holder's own check would stop it before the promise sees it.
    patch.setattr(ActionAttempt, "require_claim_time", nothing)
    patch.setattr(ActionAttempt, "take_over_claim", nothing)
    patch.setattr(recover, "_rewrite_secret_unchanged", fence_and_take_over)


def orphans_on_the_first_page_only(patch: Patch) -> None:
    patch.setattr(
        listing, "collect_key_pages", lambda page_at: {each.hash: each for each in page_at(0)}
    )


def cut_answer_is_definite(patch: Patch) -> None:
    def nothing_happened(exchange: Any) -> bool:
        return (exchange.status or 500) // 100 == 4

    patch.setattr(errors, "is_known_no_op", nothing_happened)


def ledger_believed(patch: Patch) -> None:
    """Whatever stands in the secret, what the ledger says is served is served."""
    patch.setattr(Snapshot, "has_version_changed", lambda _: False)


def claim_dropped_at_once(patch: Patch) -> None:
    """A create without an answer is forgotten instead of waited for."""
    original = rotate._create_new_key

    def create(attempt: ActionAttempt, new: NewKeySpec, *, emergency: bool) -> None:
        try:
            original(attempt, new, emergency=emergency)
        except ActionFailedError as error:
            error.closing_edit = edits.ReleaseClaim()
            raise

    patch.setattr(rotate, "_create_new_key", create)


def one_slot(patch: Patch) -> None:
    patch.setattr(Ledger, "with_retiring_key", lambda self, entry: replace(self, retiring=(entry,)))


def no_evidence_is_quiet(patch: Patch) -> None:
    original = drain.is_drained

    def is_quiet(entry: Any, look: IssuedKey, policy: Any, now: datetime) -> bool:
        return look.last_used_at is None or original(entry, look, policy, now)

    patch.setattr(drain, "is_drained", is_quiet)


def claimed_delete_forgotten(patch: Patch) -> None:
    original = edits.AcquireClaim.apply

    def apply(self: edits.AcquireClaim, ledger: Ledger) -> Ledger:
        book = original(self, ledger)
        kept = tuple(replace(each, delete_claimed=False) for each in book.retiring)
        return replace(book, retiring=kept)

    patch.setattr(edits.AcquireClaim, "apply", apply)


def quarantine_from_the_claim(patch: Patch) -> None:
    original = ActionAttempt.edit_ledger

    def write(self: ActionAttempt, edit: edits.LedgerEdit) -> None:
        if isinstance(edit, edits.RecordKeyDisabled):
            edit = replace(edit, at=self.held_claim.started_at)
        original(self, edit)

    patch.setattr(ActionAttempt, "edit_ledger", write)


def field_overwritten(patch: Patch) -> None:
    """A field that somebody changed meanwhile is overwritten, on the version that is there now."""

    def check(attempt: ActionAttempt, secret: Any, read: Any) -> None:
        if not attempt.held_claim.is_based_on(read.version, read.created_time):
            attempt.edit_ledger(edits.RenewClaim(read.version, read.created_time))

    patch.setattr(rotate, "_rebase_claim_or_abandon", check)


def misread(patch: Patch, mistake: Callable[[KeyMarker], KeyMarker]) -> None:
    """Read every marker with a mistake."""

    def parse(name: str) -> KeyMarker | None:
        found = parse_marker(name)
        return mistake(found) if found is not None else None

    for module in (key_listing, snapshots):
        patch.setattr(module, "parse_marker", parse)


def marker_by_prefix(patch: Patch) -> None:
    misread(patch, lambda it: replace(it, target="app") if it.target.startswith("app") else it)


def any_installation_is_ours(patch: Patch) -> None:
    misread(patch, lambda it: replace(it, installation=INSTALLATION))


def local_clock_alone(patch: Patch) -> None:
    patch.setattr(Snapshot, "earliest_now", property(lambda self: self.now))


def all_dead_believed(patch: Patch) -> None:
    patch.setattr(drift, "check_too_many_invalid_keys", lambda *_: None)


def deleted_keys_forgotten(patch: Patch) -> None:
    original = edits.RecordKeyDeleted.apply
    patch.setattr(
        edits.RecordKeyDeleted,
        "apply",
        lambda self, ledger: replace(original(self, ledger), deleted=()),
    )


def other_targets_ignored(patch: Patch) -> None:
    patch.setattr(KeyIndex, "other_targets_serving", lambda *_: frozenset())


def nothing_settled(patch: Patch) -> None:
    patch.setattr(harness, "close_interrupted_intents", nothing)
    patch.setattr(recover, "append_audit_event", nothing)


def settings_ignored(patch: Patch) -> None:
    patch.setattr(reconcile._Reconciliation, "_refresh_target_settings", lambda _: False)


@dataclass(frozen=True)
class Bug:
    """A bug, and what shows it.

    Attributes:
        plant: puts it into the program.
        scenario: the life (or, for an adapter, the calls) in which it does harm.
        seen_as: what the broken promise says.
    """

    plant: Callable[[Patch], None]
    scenario: Callable[[], None]
    seen_as: str


def nobody_asked_whether_a_key_leaked(patch: Patch) -> None:
    for module in (desired_state, retire):
        patch.setattr(module, "is_compromised", lambda *_: False)


def a_leaked_key_is_put_back() -> None:
    """A pipeline writes the value of a key that leaked into the field again."""
    lab = Lab()
    lab.run(full=True)
    data = lab.vault.current(PATH) or {}
    lab.excused.add(lab.served_hash() or "")
    lab.run(demand=OperatorRequest(compromised=True))
    lab.run()
    lab.vault.put(PATH, data)
    lab.run(full=True)


BUGS = {
    "publish without check-and-set": Bug(
        publish_without_check_and_set,
        a_publish_lands_late,
        "serves a",
    ),
    "ledger write without check-and-set": Bug(
        ledger_without_check_and_set, claims_beside_each_other, "replaced the claim"
    ),
    "promote before publish": Bug(promote_before_publish, undisturbed, "without a claim"),
    "delete without disable": Bug(delete_without_disable, undisturbed, "deleted while enabled"),
    "no fence before an orphan is removed": Bug(
        lambda patch: patch.setattr(recover, "_rewrite_secret_unchanged", nothing),
        a_publish_lands_late,
        "serves a",
    ),
    "no fence before an orphan is adopted": Bug(
        lambda patch: patch.setattr(recover, "_rewrite_secret_unchanged", nothing),
        an_orphan_whose_publish_lands_late,
        "serves a",
    ),
    "create sent again on an unknown answer": Bug(
        create_sent_again, fault("openrouter.create", 2, Kind.ANSWER_LOST), "second time"
    ),
    "grace counted from the mint": Bug(grace_from_the_mint, an_end_for_old_keys, "grace period"),
    "null for nothing left": Bug(
        null_for_nothing_left, nothing_left_of_a_key_made_by_hand, "limit is None"
    ),
    "intent after the act": Bug(intent_after_the_act, undisturbed, "without an intent"),
    "claim asked for before the intent, not after": Bug(
        guard_before_the_intent,
        a_slow_trail_before("openrouter.create"),
        "without a claim",
    ),
    "claim expired too early": Bug(
        claim_expired_too_early,
        paused("openrouter.whoami", 2, timedelta(minutes=2), Kind.SLOW),
        "replaced the claim",
    ),
    "no read before a disable": Bug(
        no_read_before_a_disable, paste_back_when_a_disable_is_claimed, "disabled while served"
    ),
    "an old read before a disable": Bug(
        lambda patch: patch.setattr(retire, "_freshness_window_seconds", lambda _: 1e9),
        paste_back_while_the_trail_is_slow,
        "disabled while served",
    ),
    "no look before a delete": Bug(
        no_look_before_a_delete, enabled_by_hand_in_quarantine, "deleted while enabled"
    ),
    "no quarantine": Bug(no_quarantine, undisturbed, "within its quarantine"),
    "no adoption of orphans": Bug(
        no_adoption_of_orphans, ledger_lost_after_a_rotation, "left over"
    ),
    "abandoned nonce forgotten while its key may be born": Bug(
        abandoned_nonce_forgotten,
        fault("openrouter.create", 2, Kind.VERY_LATE),
        "did not come to rest",
    ),
    "no proof that a new key works": Bug(
        lambda patch: patch.setattr(rotate, "_verify_key", nothing), new_keys_lag, "dead key"
    ),
    "fence before the takeover": Bug(
        fence_before_takeover, fault("openrouter.create", 2, Kind.DIE_AFTER), "without a claim"
    ),
    "orphans looked for on the first page only": Bug(
        orphans_on_the_first_page_only, many_keys_in_the_account, "the listing misses 150 keys"
    ),
    "a refusal that was cut taken for a whole one": Bug(
        cut_answer_is_definite, a_refusal_cut_half_way, "taken for a definite no"
    ),
    "a ledger believed without checking": Bug(
        ledger_believed, paste_back_in_grace, "does not know the served key"
    ),
    "a claim dropped before its expiry": Bug(
        claim_dropped_at_once, fault("openrouter.create", 2, Kind.VERY_LATE), "did not come to rest"
    ),
    "one slot for predecessors": Bug(
        one_slot, two_rotations_within_one_grace, "come to rest|left over"
    ),
    "no evidence of use taken for quiet": Bug(
        no_evidence_is_quiet, nobody_tells_of_use, "without proof"
    ),
    "a claimed delete forgotten": Bug(
        claimed_delete_forgotten, rollback_while_a_delete_is_under_way, "deleted while enabled"
    ),
    "quarantine counted from the claim": Bug(
        quarantine_from_the_claim,
        fault("openrouter.disable", 1, Kind.SLOW, slow_by=timedelta(minutes=2)),
        "within its quarantine",
    ),
    "a foreign value overwritten": Bug(
        field_overwritten,
        troubled("foreign value pasted", "openrouter.whoami", 2),
        "a foreign value was overwritten",
    ),
    "a marker matched by its beginning": Bug(
        marker_by_prefix,
        somebody_elses_key("rotator/test/00112233445566aa/app-two/00000000000000ff"),
        "a foreign key",
    ),
    "another installation's marker taken for ours": Bug(
        any_installation_is_ours,
        somebody_elses_key("rotator/test/ffffffffffffffff/app/00000000000000ff"),
        "a foreign key",
    ),
    "the local clock alone": Bug(
        local_clock_alone, the_clock_leaps_after_a_rotation, "grace period"
    ),
    "any number of dead keys believed": Bug(
        all_dead_believed, every_key_is_gone_at_once, "in a larger trouble"
    ),
    "a deleted key's value taken for foreign": Bug(
        deleted_keys_forgotten, paste_back_after_the_delete, "dead key"
    ),
    "other targets' keys not looked at": Bug(
        other_targets_ignored, another_target_serves_the_key, "disabled while served"
    ),
    "a dead process's steps left open": Bug(
        nothing_settled, fault("openrouter.create", 2, Kind.DIE_AFTER), "without an outcome"
    ),
    "resumed without a look at the settings": Bug(
        settings_ignored, suspended_and_another_process_has_not_heard_of_it, "a key of it works"
    ),
    "nobody asked whether a key leaked": Bug(
        nobody_asked_whether_a_key_leaked,
        a_leaked_key_is_put_back,
        "leaked from app, and is enabled",
    ),
}
"""By what is broken, every bug that is planted."""
