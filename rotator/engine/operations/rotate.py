"""A new key because a person asks for one; and one home for an emergency."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from math import inf

from rotator.core.formatting import few, limited
from rotator.core.keys.leak_response import UNHEARD, replace_outside, stop_anyway
from rotator.core.ledger import edits
from rotator.core.ledger.model import Ledger, Removal, RetiringKey
from rotator.core.model.request import Before, Demand
from rotator.core.planner.emergency import (
    keys_not_disabled,
    ledger_is_stale,
    replaced_key,
    serves_own_replacement,
)
from rotator.core.reasons import Reason
from rotator.core.target import Target
from rotator.engine.context import Context
from rotator.engine.observation.observe import Observation, look_at, observe, with_others
from rotator.engine.observation.peer_ledgers import hear_other_ledgers, look_at_others
from rotator.engine.operations.base import HOPELESS, SHORTEST_WAIT, Passes, served_before
from rotator.engine.operations.outcome import Outcome, Verdict
from rotator.engine.reconcile import Report, reconcile
from rotator.engine.storage.usage_reports import open_books
from rotator.errors import RotatorError, ServiceError
from rotator.wait_budget import EMERGENCY, Patience

_HELD = frozenset(
    {
        Reason.HELD,
        Reason.DISABLED_BY_HAND,
        Reason.SUSPENDED,
        Reason.ENDED,
        Reason.OVER_LIMIT,
        Reason.ACCESS_OVER,
    }
)
"""What a person means to be left alone: a rotation of all targets passes by."""

_NO_LEAK_ADVICE = frozenset(
    {Reason.SUSPENDED, Reason.ENDED, Reason.OVER_LIMIT, Reason.LEDGER_NEWER}
)
"""A paused target's keys are disabled without a replacement. For a newer ledger, `rotate` asks."""

_MISSING = (
    "targets that were left out may still use an old key, which is refused now: "
    "correct the configuration, then run `rotator status`"
)


class Rotation(Passes):
    """Replace the served key, or stop one that leaked."""

    def rotate(self, demand: Demand, *, reads_newer: bool = False) -> Outcome:
        """Replace the served key, and return once Vault serves the new one.

        If keys have leaked (`demand.compromised`), this happens, in this order:

        1. The claim says which keys leaked, so a daemon finishes the rest if this process dies. No
           hold, schedule or pause counts, and a claim of another process is waited for only as
           long as there is patience left.
        2. A new key is made, tested and published.
        3. Other targets that serve a leaked key get a new one, too (`_replace_elsewhere`).
        4. All leaked keys are disabled.
        5. The secret is read again, as a proof.

        Args:
            demand: what the operator asks for.
            reads_newer: whether to do it although a newer rotator wrote a ledger.
        """
        self._context = self._unhurried = replace(self._context, reads_newer=reads_newer)
        flags = {
            "--compromised": demand.compromised,
            "--overwrite-foreign": demand.overwrite_foreign,
        }
        self._note("rotate", " ".join(flag for flag, given in flags.items() if given))
        outcome = self._rotate(demand)
        return self._with_leak_advice(outcome) if demand.compromised else outcome

    def _with_leak_advice(self, outcome: Outcome) -> Outcome:
        """If a leaked key stays enabled for lack of a replacement, say so, and how to stop it anyway."""
        cause = outcome.detail.rstrip(".")
        if outcome.reason in _NO_LEAK_ADVICE or outcome.verdict is Verdict.ROTATED:
            return outcome
        if outcome.new is not None:
            stuck = (other for other in outcome.elsewhere if other.new is None)
            shared = [other.old for other in stuck if other.old and other.reason not in _HELD]
            advice = stop_anyway(tuple(dict.fromkeys(shared)))
            return replace(outcome, detail=f"{cause}. {advice}") if shared else outcome
        keys: tuple[str, ...] = ()
        why = "because it has no replacement"
        with suppress(ServiceError):  # the advice then asks for the key itself
            snapshot = look_at(self._context, self._target).snapshot
            keys = keys_not_disabled(snapshot)
            if serves_own_replacement(snapshot):
                why = "although Vault serves a replacement"
            if not keys:
                return outcome
        first = f"the leaked key was not disabled and may still work, {why}"
        return replace(outcome, detail=f"{first}: {cause}. {stop_anyway(keys)}")

    def stop_leak(self, key: str) -> Outcome:
        """Disable one key that leaked, served or old, and no other.

        Whoever serves it gets a new one first, as in `rotate`. A newer rotator's ledger is changed,
        too. If something fails and there is no patience left, this gives up: the caller disables the key.
        """
        self._gives_up = True
        self._context = self._unhurried = replace(self._context, reads_newer=True)
        self._note("leaked", "", key)
        return self._rotate(Demand(compromised=True, elsewhere=True, before=Before(served=key)))

    def _rotate(self, demand: Demand) -> Outcome:
        if demand.compromised:
            self._context = hurried(self._unhurried)
        first = None if demand.compromised else self._seen_with_sharers(demand)
        judge = self._leak_is_stopped if demand.compromised else self._replaced
        outcome = replace(self._until(demand, judge, first), elsewhere=self._elsewhere)
        if outcome.new is not None or self._published is None:
            return outcome
        return self._half_done(outcome, self._published, demand)

    def _half_done(self, outcome: Outcome, ledger: Ledger, demand: Demand) -> Outcome:
        """Return the outcome if a new key is served, but compromised ones could not be disabled."""
        served, name = ledger.served, self._target.name
        assert served is not None  # that is how far it came
        left = [each.hash[:12] for each in _compromised(ledger, demand) if each.disabled_at is None]
        again = f"{name} {left[0]}" if demand.elsewhere and left else name
        still = f"{', '.join(left)} still works (`rotator retire {again}` tries again)"
        detail = f"{still}: {outcome.detail}"
        return replace(outcome, new=served.hash, version=served.secret_version, detail=detail)

    def _replaced(self, report: Report) -> Outcome | None:
        """Return the outcome once a new key is served, or will not be."""
        if (ledger := _rotated(report)) is None:
            return self._hindered(report)
        if _may_serve_leaked_key(report):
            return self._await_ledger(report)
        outcome = self._proved(report, ledger, served_before(report.demand), Verdict.ROTATED)
        terms = ledger.served.terms if ledger.served is not None else None
        others = self._context.fleet.index.other_targets_serving(outcome.old or "", self.name)
        if not others or terms is None or terms.limit is None or outcome.detail:
            return outcome
        each = few(sorted({self.name, *others}))
        limit = limited(terms.limit, terms.limit_reset)
        return replace(outcome, detail=f"its limit of {limit} now holds for each of {each}")

    def _seen_with_sharers(self, demand: Demand) -> Observation | None:
        """Observe the target, and whoever serves its key as well, if rotator did not make that for it.

        A daemon knows them; a command learns from the books where to look.
        """
        context = self._context
        with suppress(ServiceError):
            found = observe(context, self._target, demand=demand)
            if found.snapshot.served is None or found.snapshot.served.minted_by_us:
                return found
            books = open_books(context)
            names = books.sharing_with(self.name) if books is not None else ()
            for target in context.fleet.index.find_targets(names):
                look_at(context, target)
            found.snapshot = with_others(context, found.snapshot)
            return found
        return None

    def _leak_is_stopped(self, report: Report) -> Outcome | None:
        """Return the outcome once steps 2 to 5 of an emergency are done."""
        if (ledger := _rotated(report)) is None:
            if report.ledger is not None and report.ledger.may_not_work():
                return self._leak_of_paused(report, report.ledger)
            return self._hindered(report)
        demand = report.demand
        assert demand is not None  # else not rotated
        stale, old_keys = _may_serve_leaked_key(report), _compromised(ledger, demand)
        self._published = None if stale else ledger
        keys = tuple(each.hash for each in old_keys)
        if spared := [x.hash for x in old_keys if not (x.compromised or x.never_served)]:
            # They were old already, or another process was faster with an ordinary rotation.
            for key in spared:
                self._write(edits.OldKeyLeaked(key))
            return self._leak_is_stopped(reconcile(self._context, self._target, demand=demand))
        if stale:
            return self._await_ledger(report)
        old = served_before(demand)
        old = old if demand.elsewhere else replaced_key(ledger, old)
        stopped = all(each.disabled_at is not None for each in old_keys)
        context = self._unhurried if stopped else self._context
        unread = look_at_others(context, self._target.name, EMERGENCY)
        if shared := self._context.fleet.index.find_shared_keys(self._target.name, keys):
            key, names = next(iter(shared.items()))
            blocked, served = self._replace_elsewhere(key, names), ledger.served
            if blocked is None or served is None:
                return blocked  # None: the next pass disables it
            new, version = served.hash, served.secret_version
            return replace(blocked, old=old, new=new, version=version)
        if not stopped:
            return self._hindered(report)
        self._tell_all(keys)
        outcome = self._proved(report, ledger, old, Verdict.ROTATED)
        leaked = ledger.entry(served_before(demand) or "")
        if leaked is not None and leaked.removal is Removal.NEVER:
            key = leaked.hash[:12]
            detail = (
                f"{key} still works, because {leaked.secret} has it, which is no longer configured: "
                f"remove it there, then run `rotator retire {self._target.name} {key}`"
            )
            return replace(
                outcome, verdict=Verdict.FAILED, reason=Reason.LEFT_BEHIND, detail=detail
            )
        left = "; ".join((*self._refused_elsewhere(old_keys), *_unread(unread)))
        return replace(outcome, keys=keys, detail=outcome.detail or left)

    def _await_ledger(self, report: Report) -> Outcome | None:
        """Make another pass, which records what Vault serves, unless something prevents that."""
        # A pass that changed something ended early, because the stale ledger looked rotated.
        return None if report.changed else self._hindered(report)

    def _refused_elsewhere(self, keys: Collection[RetiringKey]) -> Iterator[str]:
        """Say what to type for applications outside of the configuration that may use keys that are off."""
        fleet = self._context.fleet
        unheard = hear_other_ledgers(self._unhurried, EMERGENCY) is not None
        fields = {
            secret: fleet.index.unmanaged_references(key.hash).get(secret, "NAME")
            for key in keys
            for secret, name in fleet.index.other_references(self._target, key).items()
            if name is None
        }
        if fields:
            yield replace_outside(fields)
        elif unheard and not all(key.minted_by_us for key in keys):
            yield UNHEARD
        if not fleet.index.is_complete:
            yield _MISSING

    def _tell_all(self, leaked: Iterable[str]) -> None:
        """Write into every ledger that knows them that keys leaked, as far as that can be done."""
        hear_other_ledgers(self._unhurried, EMERGENCY)
        for key in leaked:
            # Whoever looks at this ledger knows it anyway.
            with suppress(RotatorError, ServiceError):
                self._tell_others(key, edits.OldKeyLeaked(key))

    def _tell_others(self, key: str, edit: edits.OldKeyLeaked | edits.OldKeyWanted) -> None:
        """Write what a person says of a key into the ledgers of all other targets that know it.

        One that is served is replaced there first, unless its target is paused.

        Raises:
            ChangeFailed, Refused, ServiceError: as `_write`.
        """
        leaked, fleet = isinstance(edit, edits.OldKeyLeaked), self._context.fleet
        for word in fleet.index.peer_entries(self.name, [key]).get(key, ()):
            if word.key.compromised is not leaked:
                other = Rotation(self._context, word.target, by=self._by, limit=self._limit)
                other._write(edit)
                other._observed()

    def _leak_of_paused(self, report: Report, ledger: Ledger) -> Outcome | None:
        """Return the outcome for a target that gets no new key: nobody else may use the leaked one."""
        leaked = tuple(each.hash for each in ledger.known_keys() if each.compromised)
        look_at_others(self._unhurried, self.name, EMERGENCY)
        if shared := self._context.fleet.index.find_shared_keys(self._target.name, leaked):
            return self._replace_elsewhere(*next(iter(shared.items())))
        if (outcome := self._hindered(report)) is not None:
            self._tell_all(leaked)
        return outcome

    def _hindered(self, report: Report) -> Outcome | None:
        """Return the outcome if it makes no sense to try again."""
        failure, chosen, old = report.failure, report.plan, served_before(report.demand)
        emergency = report.demand is not None and report.demand.compromised
        if emergency and chosen is not None and chosen.reason is Reason.CLAIMED:
            recorded = report.ledger.failure if report.ledger is not None else None
            if failure == recorded:
                return None  # an earlier process failed; this one has yet to take the claim over
        if failure is not None:
            over = self._gives_up and self._context.patience.left < SHORTEST_WAIT
            return self._failed(report, old) if over or failure.reason in HOPELESS else None
        if chosen is None or chosen.reason in (Reason.CLAIMED, Reason.BACKING_OFF):
            return None
        here = (each for each in chosen.findings if each.reason is not Reason.LEFT_BEHIND)
        stops = next((each for each in here if each.attention or each.reason in _HELD), None)
        if stops is None:
            return None
        held = stops.reason in _HELD and (report.demand is None or not report.demand.named)
        verdict = Verdict.HELD if held else Verdict.ATTENTION
        return self._not_done(verdict, stops.reason, stops.sentence, old)

    def _replace_elsewhere(self, key: str, names: frozenset[str]) -> Outcome | None:
        """Replace a leaked key in the other targets that serve it; return what prevents that.

        If one fails, the others are replaced all the same: each gets its share of the time.
        """
        demand = Demand(compromised=True, elsewhere=True, before=Before(served=key))
        failed: Outcome | None = None
        targets = self._context.fleet.index.find_targets(names)
        for index, target in enumerate(targets):
            left = max(0.0, self._give_up - self._context.clock.monotonic())
            share = left / (len(targets) - index)
            other = Rotation(self._context, target, by=self._by, limit=share, tell=self._tell)
            outcome = other._until(demand, other._replaced)
            self._elsewhere = (*self._elsewhere, outcome)
            off = outcome.reason in (Reason.SUSPENDED, Reason.ENDED)
            if outcome.verdict is not Verdict.ROTATED and not off and failed is None:
                failed = outcome
        if failed is None:
            return None
        detail = f"{key[:12]} still works, because {failed.name} uses it: {failed.detail}"
        return self._not_done(failed.verdict, failed.reason, detail)


def _rotated(report: Report) -> Ledger | None:
    """Return the ledger if it says that the rotation that was asked for is done."""
    ledger, demand = report.ledger, report.demand
    return ledger if demand and ledger and demand.is_rotated(ledger) else None


def _may_serve_leaked_key(report: Report) -> bool:
    """Return whether a named leaked key may be in the secret, although the ledger records another."""
    snapshot, demand = report.snapshot, report.demand
    return bool(snapshot and demand and demand.elsewhere and ledger_is_stale(snapshot))


def hurried(context: Context) -> Context:
    """Return the context for an emergency: looks at other targets take from its patience.

    Each step looks at those that it does not know yet, and thousands would delay it every time.
    """
    patience = context.patience
    if patience.left == inf:
        patience = Patience(context.clock.monotonic, EMERGENCY)
    looked = False

    def in_parallel(
        work: Callable[[Target], None], targets: Iterable[Target], seconds: float | None
    ) -> None:
        nonlocal looked
        targets = tuple(targets)
        if targets and (patience.left > 0 or not looked):  # a full disk may have taken all of it
            looked = True
            with patience.waiting():
                context.in_parallel(work, targets, patience.for_one(seconds or inf))

    return replace(context, in_parallel=in_parallel, patience=patience)


def _compromised(ledger: Ledger, demand: Demand) -> list[RetiringKey]:
    """Return the old keys that go in an emergency: all, unless it is known which one leaked.

    A key that was left behind serves at another path, which is not the command's matter.
    """
    old = [each for each in ledger.retiring if each.removal is not Removal.NEVER]
    return [each for each in old if not demand.elsewhere or each.hash == served_before(demand)]


def _unread(names: tuple[str, ...]) -> Iterator[str]:
    """Name the targets that an emergency could not look at."""
    if names:
        who = "`rotator check` says who is refused now"
        yield f"could not check {few(names)}, which may still use an old key: {who}"
