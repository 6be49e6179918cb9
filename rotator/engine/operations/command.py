"""One command for one target."""

from __future__ import annotations

from datetime import datetime

from rotator.core.ledger import edits
from rotator.core.ledger.model import Hold
from rotator.core.model.request import Demand
from rotator.core.reasons import Reason
from rotator.core.target import Access
from rotator.engine.observation.observe import observe
from rotator.engine.operations.base import CLAIM_POLL, HOPELESS
from rotator.engine.operations.customers import Customers
from rotator.engine.operations.outcome import Outcome, Verdict
from rotator.engine.operations.rollback_retire import OldKeys
from rotator.engine.reconcile import Report, reconcile


class Command(OldKeys, Customers):
    """One command for one target."""

    def adopt(self) -> Outcome:
        """Take the key that is served under management as it is."""
        self._note("adopt")
        return self._until(Demand(adopt=True), self._adopted)

    def _adopted(self, report: Report) -> Outcome | None:
        chosen, ledger, failure = report.plan, report.ledger, report.failure
        old_failure = ledger.failure if ledger is not None else None
        if failure is not None and failure != old_failure:
            return self._failed(report) if failure.reason in HOPELESS else None
        if chosen is None or ledger is None or chosen.change is not None:
            return None
        if chosen.reason is Reason.CLAIMED:
            return None
        if chosen.findings:
            return self._refused(chosen.findings[0])
        assert ledger.served is not None  # else there is a finding
        ours = ledger.served.minted_by_us
        verdict = Verdict.UNCHANGED if ours else Verdict.ADOPTED
        return self._proved(report, ledger, ledger.served.hash, verdict)

    def hold(self, why: str, until: datetime | None = None) -> Outcome:
        """Stop scheduled rotation, disable and delete; return once no change is in progress.

        Args:
            why: the operator's words.
            until: when the hold ends by itself, or None.

        Raises:
            Refused: the target's ledger cannot be changed.
            ServiceError: Vault could not be asked.
        """
        self._note("hold", why)
        at = self._context.clock.now()
        self._write(edits.set_hold(Hold(Reason.HELD, why, self._by, at, until)))
        while True:
            snapshot = observe(self._context, self._target).snapshot
            if snapshot.claim is None or snapshot.claim_is_over():
                return Outcome(self._target.name, Verdict.DONE)
            busy = f"{snapshot.claim.holder} is still finishing a {snapshot.claim.kind}"
            if (over := self._over(CLAIM_POLL)) is not None:
                detail = f"It is on hold, but {busy}: {over}"
                return self._not_done(Verdict.FAILED, Reason.CLAIMED, detail)
            self._tell(f"{self._target.name}: waiting: {busy}")
            self._sleep(CLAIM_POLL)

    def release(self, *, follow: bool = False) -> Outcome:
        """End a hold, forget past failures, and make one pass.

        For a customer who is off, and with `follow`, return once all is as the settings say.

        Raises:
            Refused: the target's ledger cannot be changed.
            ServiceError: Vault could not be asked.
        """
        self._note("release")
        self._write(edits.RELEASE)
        if follow or self._target.access is not Access.ACTIVE:
            return self.follow_settings()
        reconcile(self._context, self._target)
        return Outcome(self._target.name, Verdict.DONE)

    def only_failed(self) -> bool:
        """Tell whether the target waits for its next try, and not for a person who holds it."""
        snapshot = observe(self._context, self._target).snapshot
        ledger = snapshot.stored.ledger
        return ledger is not None and ledger.failure is not None and snapshot.hold is None
