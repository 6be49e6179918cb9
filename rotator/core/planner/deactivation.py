"""Targets whose keys may not work: a suspended customer, one that has left, or a spent limit.

The ledger says so before the first key is disabled, and from then on nothing enables, makes or
publishes one. Once the keys may work again, the served key is enabled as one that rotator itself
had disabled; old keys stay off. A spent limit is soon over, so old keys in their grace period are
not disabled for it: their limit stops them.
"""

from __future__ import annotations

from rotator.core.ledger import edits
from rotator.core.ledger.model import ClaimKind, Paused, Removal, RetiringKey, ServedKey
from rotator.core.model.actions import (
    Finding,
    NeedLook,
    NeedValue,
    Plan,
    Record,
    SwitchOff,
    Withdraw,
)
from rotator.core.model.snapshot import VAULT_SECOND, Snapshot
from rotator.core.planner.retirement import plan_removal
from rotator.core.planner.rotation import claim_for
from rotator.core.reasons import Reason
from rotator.core.rules.desired_state import pause, wish
from rotator.core.rules.drain import durations
from rotator.core.rules.shared_keys import used_elsewhere
from rotator.core.spending.limits import plan_limits


def plan_paused(snapshot: Snapshot) -> Plan | None:
    """Plan what a paused target needs, or the begin and end of that; None if its keys may work."""
    ledger, paused = snapshot.ledger, pause(snapshot)
    if paused != ledger.paused:
        why = paused.why if paused is not None else Reason.RESUMED
        return Plan(why, Record(edits.SetPaused(paused)), urgent=True)
    if ledger.paused is None:
        return None
    finding = Finding(ledger.paused.why, _who_says_so(snapshot, ledger.paused))
    if not snapshot.may_read_values:
        return Plan.stopped_by(finding)
    if (demand := snapshot.demand) is not None and demand.compromised:
        concerned, served = ledger.known_keys(), ledger.served
        if demand.elsewhere:  # one key leaked, and it may be an old one
            concerned = (served,) if served and not demand.is_rotated(ledger) else ()
        if any(not each.compromised and not _is_left_behind(each) for each in concerned):
            leaked = edits.Leaked(all_keys=not demand.elsewhere)
            return Plan(Reason.COMPROMISED, Record(leaked), urgent=True)
    findings = [finding]
    for key in ledger.known_keys():
        if wish(snapshot, key).why is ledger.paused.why:
            answer = _switch_off(snapshot, ledger.paused, key)
            if answer.change or answer.needs:
                return answer
            findings += answer.findings
    if ledger.paused.why is Reason.OVER_LIMIT and (limits := plan_limits(snapshot)):
        return limits
    return _clean_up(snapshot, ledger.paused, findings)


def _who_says_so(snapshot: Snapshot, paused: Paused) -> str:
    if paused.why is Reason.ENDED and snapshot.target.key.ends is not None:
        return "Its `ends` says so: a later day, or none, gives it a key again."
    if not paused.by:
        return ""
    ends = f"`rotator member resume {snapshot.target.name}` ends that."
    if paused.locked:
        return f"{paused.by} locked it, whatever its settings say: {ends}"
    return f"{paused.by} did it by hand, and its settings do not say so yet: {ends}"


def _is_left_behind(key: ServedKey | RetiringKey) -> bool:
    return isinstance(key, RetiringKey) and key.removal is Removal.NEVER


def _switch_off(snapshot: Snapshot, paused: Paused, key: ServedKey | RetiringKey) -> Plan:
    """Plan to disable one key, or to record that an old one is off, unless another target serves it."""
    look = snapshot.look(key.hash)
    if look is None:
        return Plan(paused.why, needs=(NeedLook(key.hash),))
    if snapshot.works(key.hash):
        if used := used_elsewhere(snapshot, key):
            return Plan.stopped_by(used)
        claim = claim_for(snapshot, ClaimKind.DISABLE, paused.why, key.hash)
        is_urgent = paused.why is not Reason.ENDED  # thousands may end at one midnight
        return Plan(paused.why, SwitchOff(claim), urgent=is_urgent)
    if look.key is None or isinstance(key, ServedKey):
        # The removal makes sure that an old one is gone. A served one may have been disabled by a person.
        return Plan(paused.why)
    return Plan(paused.why, Record(edits.KeyDisabled(key.hash, snapshot.late_now)))


def _clean_up(snapshot: Snapshot, paused: Paused, found: list[Finding]) -> Plan:
    """Plan the end of what is left: old keys, and after the quarantine also the served one."""
    removal = plan_removal(snapshot)
    if removal.change is not None or removal.needs:
        return removal
    wakes = [removal.wake_at] if removal.wake_at is not None else []
    if paused.why is Reason.ENDED and snapshot.ledger.served is not None:
        ends = paused.at + durations(snapshot).quarantine
        if snapshot.safe_now < ends:
            wakes.append(snapshot.now + (ends - snapshot.safe_now) + VAULT_SECOND)
        elif snapshot.secret.live and snapshot.target.configured:
            if (value := snapshot.secret.value) is None:
                return Plan(paused.why, needs=(NeedValue(),))
            if not value.in_text:  # else the text would be lost, and it is not ours
                return Plan(paused.why, Withdraw(claim_for(snapshot, ClaimKind.FENCE, paused.why)))
    findings = tuple(dict.fromkeys((*found, *removal.findings)))
    return Plan(paused.why, findings=findings, wake_at=min(wakes, default=None))
