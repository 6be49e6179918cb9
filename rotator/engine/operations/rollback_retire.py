"""Old keys: one is served again, or they go now."""

from __future__ import annotations

from dataclasses import replace

from rotator.core.ledger import edits
from rotator.core.ledger.model import Ledger, RetiringKey
from rotator.core.model.actions import Finding
from rotator.core.model.request import Demand, Rollback
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.rollback import choose, key_refuses
from rotator.core.reasons import Reason
from rotator.core.rules.desired_state import is_leaked
from rotator.core.target import Target
from rotator.engine.observation.peer_ledgers import hear_other_ledgers, look_at_others
from rotator.engine.operations.base import HOPELESS, served_before
from rotator.engine.operations.outcome import Outcome, Verdict
from rotator.engine.operations.rotate import Rotation
from rotator.engine.reconcile import Report, reconcile
from rotator.errors import RotatorError
from rotator.wait_budget import EMERGENCY

_NO_WAY_BACK = HOPELESS | {
    Reason.OLD_KEY_GONE,
    Reason.OLD_KEY_REFUSED,
    Reason.VALUE_GONE,
    Reason.FIELD_CHANGED,
}


class UnknownKey(RotatorError):
    """No key of the target has such a hash, or more than one."""


class OldKeys(Rotation):
    """The way back to an old key, and the end of old keys."""

    def roll_back(self, prefix: str | None) -> Outcome:
        """Serve an older key again, and return once Vault does.

        Args:
            prefix: how the key's hash begins, or None for the one that was served last.

        Raises:
            UnknownKey: no key's hash begins so, or more than one.
        """
        # A key that another target uses is refused.
        look_at_others(self._context, self._target.name)
        hear_other_ledgers(self._context, EMERGENCY)
        rest: Snapshot | Outcome = self._until(Demand(rollback=Rollback()), self._at_rest)
        if isinstance(rest, Outcome):
            return rest
        settled, old = rest.ledger, served_before(rest.demand)
        served = settled.served.hash if settled.served is not None else None
        if prefix is not None:
            key = whole_hash(self._target, settled, prefix)
            if key == served:
                return self._proved(None, settled, old, Verdict.UNCHANGED)
        elif served != old:
            detail = "The served key has changed since the command began: see `rotator status`."
            return self._not_done(Verdict.ATTENTION, Reason.VALUE_MOVED, detail, old)
        else:
            found = choose(rest)
            if isinstance(found, Finding):
                return replace(self._refused(found), old=old)
            key = found.hash
        self._note("rollback", key, key)
        if refused := key_refuses(rest, key):
            return replace(self._refused(refused), old=old)
        if prefix is not None and key in rest.words and is_leaked(rest, key):
            self._write(edits.OldKeyLeaked(key))  # until it is served again
            self._tell_others(key, edits.OldKeyWanted(key))

        def rolled_back(report: Report) -> Outcome | None:
            ledger = report.ledger
            if ledger is not None and ledger.served is not None and ledger.served.hash == key:
                if not ledger.served.compromised:
                    return self._proved(report, ledger, old, Verdict.ROLLED_BACK)
                reconcile(self._context, self._target)  # replaces it, as a daemon would
                see = f"`rotator status {self.name}` says what is served now"
                detail = f"{key[:12]} is called leaked, and does not stay: {see}."
                return self._not_done(Verdict.FAILED, Reason.COMPROMISED, detail)
            chosen = report.plan
            if chosen is not None and chosen.change is None and chosen.findings:
                stop = chosen.findings[0]
                return None if stop.reason is Reason.CLAIMED else self._refused(stop)
            failure = report.failure if report.failure != settled.failure else None
            if failure is not None and failure.reason in _NO_WAY_BACK:
                return self._failed(report, old)
            return None

        back = Rollback(key, chosen=prefix is None)
        return replace(self._until(Demand(rollback=back), rolled_back), old=old)

    def _at_rest(self, report: Report) -> Snapshot | Outcome | None:
        """Return what is there once nothing is half-done, or why no old key can be served."""
        chosen, snapshot = report.plan, report.snapshot
        if chosen is None or snapshot is None or chosen.change is not None:
            return None
        if chosen.reason is Reason.CLAIMED or chosen.needs:
            return None
        if not chosen.findings:
            return snapshot
        return replace(self._refused(chosen.findings[0]), old=served_before(snapshot.demand))

    def retire(self, prefix: str | None) -> Outcome:
        """Disable old keys now, used or not, and return once they are disabled.

        Args:
            prefix: how one retiring key's hash begins, or None for all of them.

        Raises:
            Refused: the target's ledger cannot be changed.
            ServiceError: Vault could not be asked.
            UnknownKey: no retiring key's hash begins so, or more than one.
        """
        ledger = self._observed().snapshot.ledger
        meant = {each.hash for each in ledger.retiring}
        if prefix is not None:
            meant = {whole_hash(self._target, ledger, prefix, served=False)}
        enabled = {
            each.hash for each in ledger.retiring if each.hash in meant and self._is_on(each)
        }
        if not enabled:
            return Outcome(self._target.name, Verdict.UNCHANGED)
        keys = tuple(sorted(enabled))
        self._note("retire", " ".join(keys), keys[0] if len(keys) == 1 else None)
        self._write(edits.RetireByHand(frozenset(keys)))

        left = keys

        def disabled(report: Report) -> Outcome | None:
            nonlocal left
            left = keys
            if report.ledger is not None:
                working = {each.hash for each in report.ledger.retiring if not each.disabled_at}
                left = tuple(each for each in keys if each in working)
            if not left:
                until = self._context.clock.now() + self._target.policy.quarantine
                return Outcome(self._target.name, Verdict.DONE, keys=keys, until=until)
            failure, chosen = report.failure, report.plan
            hopeless = failure is not None and failure.reason in HOPELESS
            stopped = chosen is not None and any(each.attention for each in chosen.findings)
            if report.put_off or (not hopeless and not stopped):
                return None
            return self._failed(report)

        outcome = self._until(None, disabled)
        if outcome.verdict is Verdict.DONE:
            return outcome
        names = ", ".join(each[:12] for each in left)
        return replace(outcome, detail=f"{names} still works: {outcome.detail}")

    def _is_on(self, entry: RetiringKey) -> bool:
        """Tell whether an old key works; a person may have enabled it since it was disabled.

        Raises:
            ServiceError: OpenRouter or Vault could not be asked.
        """
        if entry.disabled_at is None or entry.enabled_by_hand:
            return True
        key = self._context.issuer.get(entry.hash)
        if key is None or key.disabled:
            return False
        self._write(edits.enabled_by_hand(entry.hash))
        return True


def whole_hash(target: Target, ledger: Ledger, prefix: str, *, served: bool = True) -> str:
    """Return the one key of the target whose hash begins so.

    Args:
        ledger: its ledger.
        prefix: how the hash begins.
        served: whether the served key may be meant, too.

    Raises:
        UnknownKey: there is none, or more than one.
    """
    known = {entry.hash for entry in ledger.retiring}
    if served and ledger.served is not None:
        known.add(ledger.served.hash)
    found = [each for each in known if each.startswith(prefix.lower())]
    if len(found) != 1:
        kind = "key" if served else "old key"
        many = f"no {kind}" if not found else f"more than one {kind}"
        told = f"{target.name} has {many} whose hash begins with {prefix!r}"
        raise UnknownKey(f"{told}; `rotator status {target.name}` shows them")
    return found[0]
