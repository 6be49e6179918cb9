"""What a person says of a customer: suspended, resumed, or as the settings say."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from rotator.core.ledger import edits
from rotator.core.ledger.model import Paused
from rotator.core.model.actions import Need, NeedListing, NeedLook
from rotator.core.model.request import Demand
from rotator.core.reasons import Reason
from rotator.core.spending.thresholds import refusal
from rotator.core.target import Access, OverLimit
from rotator.engine.actions.attempt import ChangeFailed
from rotator.engine.actions.deactivate import switch_off_by_name
from rotator.engine.context import ledger_name
from rotator.engine.observation.observe import ledger_seen, observe, satisfy
from rotator.engine.operations.base import HOPELESS, SHORTEST_WAIT
from rotator.engine.operations.outcome import Outcome, Verdict, may_work, why_of
from rotator.engine.operations.rotate import Rotation
from rotator.engine.reconcile import Report, reconcile
from rotator.errors import Refused, ServiceError
from rotator.wait_budget import EMERGENCY


class Customers(Rotation):
    """Bring a customer's keys to what a person or the settings say."""

    def follow_settings(self) -> Outcome:
        """Return once a customer's key is served, or all its keys are off, as its settings say.

        A daemon would set a changed limit with its next listing. Here each key is asked for. The
        outcome's detail says if the limit is spent already, or is not that of the served key.
        """
        done = self._until(None, self._followed)
        if done.verdict is not Verdict.DONE or self._target.access is not Access.ACTIVE:
            return done
        if self._target.key.limit is None:
            return done
        observation = observe(self._context, self._target)
        needs: tuple[Need, ...] = tuple(
            NeedLook(each.hash) for each in observation.snapshot.ledger.known_keys()
        )
        if self._target.key.over_limit is OverLimit.DISABLE:  # that goes by a listing
            needs = (NeedListing(),)
        satisfy(self._context, observation, needs)
        served, detail = observation.snapshot.ledger.served, refusal(observation.snapshot)
        if served is not None and served.limit_kept:
            detail = (
                f"its limit is that of the next key: `rotator rotate {self._target.name}` makes it"
            )
        report = reconcile(self._context, self._target, observation=observation)
        followed = self._followed(report)
        done = self._until(None, self._followed) if followed is None else followed
        return replace(done, detail=done.detail or detail)

    def suspend(self, *, listed: bool = True, lock: bool = False) -> Outcome:
        """Return once all keys of a customer are off, because a person says so.

        The ledger says it first, so that no process hands out another key, and any finishes this. If
        Vault or another process holds that up, keys are found by their names, and go off before.

        Args:
            listed: whether a list names the customer. If none can be read, only a key proves that there
                is one.
            lock: whether only `resume` ends it, whatever the settings say.

        Raises:
            AuditUnavailable: it could not be recorded.
        """
        clock = self._context.clock
        hurries_at = clock.monotonic() + min(EMERGENCY, self._context.patience.left)
        off = False
        paused, why = Paused(Reason.SUSPENDED, clock.now(), self._by, lock), ""
        ours = set[str]()

        def hurry(*, now: bool = False) -> None:
            nonlocal off, why
            if off or not (now or clock.monotonic() >= hurries_at):
                return
            try:
                off = switch_off_by_name(self._context, self._target, ours)
            except ServiceError as error:
                why = str(error)
            if off:
                self._tell(f"{self.name}: its keys are off; rotator keeps trying to record that")

        def followed(report: Report) -> Outcome | None:
            nonlocal why
            if (outcome := self._followed(report)) is None:
                why = why_of(report)
                hurry()
            return outcome

        if not listed:
            why = unread = "no list of customers could be read"
            hurry(now=True)
            if not off:
                told = f"found no key of this name: {why}" if why is unread else may_work(why)
                return self._not_done(Verdict.FAILED, None, told)
        while True:
            try:
                noted = frozenset(ours)
                self._write(edits.SetPaused(paused, noted))
                done = self._until(None, followed)
                if ours != noted:  # else they would stay off for good
                    self._write(edits.SetPaused(paused, frozenset(ours)))
                if done.verdict is not Verdict.FAILED:
                    return done
                if off:  # whoever holds it up will finish it
                    detail = f"its keys are off, and stay off: {done.detail}"
                    return replace(done, verdict=Verdict.ATTENTION, detail=detail)
                return replace(done, detail=may_work(done.detail))
            except (ChangeFailed, ServiceError) as error:
                why, refused = str(error), isinstance(error, Refused)
            hurry(now=refused)
            over = self._over(SHORTEST_WAIT)
            if over is not None or (off and refused):
                why = f"{over}: {why}" if over else why
                if not off:
                    return self._not_done(Verdict.FAILED, Reason.UNAVAILABLE, may_work(why))
                told = (
                    f"its keys are off, but that is not recorded, so it may get a new one: {why}. "
                    "Repeat the command once that is mended"
                )
                return self._not_done(Verdict.ATTENTION, Reason.UNAVAILABLE, told)
            self._sleep(SHORTEST_WAIT)

    def resume(self, beside: Iterable[str] = ()) -> Outcome:
        """End what `suspend` wrote, and do what the settings say.

        A key that is off, and of which no ledger says that rotator did it, is replaced: somebody may have
        had a reason.

        Args:
            beside: the same customer in other groups that serve the key in the same field.

        Raises:
            ChangeFailed: the ledger keeps changing.
            Refused: the target's ledger cannot be changed.
            ServiceError: Vault could not be asked.
        """
        self.let_settings_count(beside, resumes=True)
        done = self.follow_settings()
        if done.reason is not Reason.DISABLED_BY_HAND:
            return done
        replaced = self._rotate(Demand(named=True))
        return self.follow_settings() if replaced.verdict is Verdict.ROTATED else replaced

    def let_settings_count(self, beside: Iterable[str], *, resumes: bool = False) -> None:
        """End what `suspend` wrote: the settings say the same by now, or a person `resumes`.

        Only a person ends a lock.

        Raises:
            ChangeFailed, Refused, ServiceError: as `resume`.
        """
        # Its own comes last, since a lock beside it counts here, too.
        for name in (*beside, self.name):
            ledger = ledger_seen(self._context.ledgers.read(ledger_name(name))).ledger
            paused = ledger.paused if ledger is not None else None
            if paused is not None and paused.by and (resumes or not paused.locked):
                after = None if resumes else replace(paused, by="")
                self._write(edits.SetPaused(after), replace(self._target, name=name))

    def _followed(self, report: Report) -> Outcome | None:
        chosen, snapshot = report.plan, report.snapshot
        if report.failure is not None:
            return self._failed(report) if report.failure.reason in HOPELESS else None
        if chosen is None or snapshot is None or chosen.change is not None or chosen.needs:
            return None
        if chosen.reason in (Reason.CLAIMED, Reason.BACKING_OFF):
            return None
        if stop := next((each for each in chosen.findings if each.attention), None):
            return self._not_done(Verdict.ATTENTION, stop.reason, stop.sentence)
        ledger = snapshot.ledger
        if ledger.paused is not None:
            why, ends = ledger.paused.why, ledger.paused.at + self._target.policy.quarantine
            until = ends if why is Reason.ENDED else None
            return Outcome(self._target.name, Verdict.DONE, reason=why, until=until)
        return self._proved(report, ledger, None, Verdict.DONE) if ledger.served else None
