"""Targets whose keys may not work: a suspended customer, one that has left, or a spent limit.

The ledger says so before the first key is disabled, and from then on nothing enables, makes or
publishes one. Once the keys may work again, the served key is enabled as one that rotator itself
had disabled; old keys stay off. A spent limit is soon over, so old keys in their grace period are
not disabled for it: their limit stops them.
"""

from __future__ import annotations

from rotator.core.ledger import edits
from rotator.core.ledger.model import ClaimKind, Deactivation, RemovalMode, RetiringKey, ServedKey
from rotator.core.model.actions import (
    DeactivateKey,
    Finding,
    NeedKeyLookup,
    NeedSecretValue,
    Plan,
    UpdateLedger,
    WithdrawField,
)
from rotator.core.model.snapshot import VAULT_CLOCK_RESOLUTION, Snapshot
from rotator.core.planner.claims import build_claim
from rotator.core.planner.retirement import plan_retirement
from rotator.core.reasons import Reason
from rotator.core.rules.desired_state import compute_deactivation, compute_desired_state
from rotator.core.rules.drain import get_retirement_policy
from rotator.core.rules.shared_keys import check_key_used_elsewhere
from rotator.core.spending.limits import plan_limits


def plan_deactivation(snapshot: Snapshot) -> Plan | None:
    """Plan what a paused target needs, or the begin and end of that; None if its keys may work."""
    ledger, paused = snapshot.ledger, compute_deactivation(snapshot)
    if paused != ledger.paused:
        why = paused.why if paused is not None else Reason.RESUMED
        return Plan(why, UpdateLedger(edits.SetDeactivation(paused)), urgent=True)
    if ledger.paused is None:
        return None
    finding = Finding(ledger.paused.why, _describe_deactivation_source(snapshot, ledger.paused))
    if not snapshot.may_read_values:
        return Plan.from_blocker(finding)
    if (demand := snapshot.request) is not None and demand.compromised:
        concerned, served = ledger.list_tracked_keys(), ledger.served
        if demand.single_key:  # one key leaked, and it may be an old one
            concerned = (served,) if served and not demand.is_rotation_done(ledger) else ()
        if any(not each.compromised and not _is_left_behind(each) for each in concerned):
            leaked = edits.MarkCompromised(all_keys=not demand.single_key)
            return Plan(Reason.COMPROMISED, UpdateLedger(leaked), urgent=True)
    findings = [finding]
    for key in ledger.list_tracked_keys():
        if compute_desired_state(snapshot, key).why is ledger.paused.why:
            answer = _plan_key_deactivation(snapshot, ledger.paused, key)
            if answer.action or answer.needs:
                return answer
            findings += answer.findings
    if ledger.paused.why is Reason.OVER_LIMIT and (limits := plan_limits(snapshot)):
        return limits
    return _plan_cleanup(snapshot, ledger.paused, findings)


def _describe_deactivation_source(snapshot: Snapshot, paused: Deactivation) -> str:
    if paused.why is Reason.ENDED and snapshot.target.key.ends is not None:
        return "Its `ends` says so: a later day, or none, gives it a key again."
    if not paused.by:
        return ""
    ends = f"`rotator member resume {snapshot.target.name}` ends that."
    if paused.locked:
        return f"{paused.by} locked it, whatever its settings say: {ends}"
    return f"{paused.by} did it by hand, and its settings do not say so yet: {ends}"


def _is_left_behind(key: ServedKey | RetiringKey) -> bool:
    return isinstance(key, RetiringKey) and key.removal is RemovalMode.NEVER


def _plan_key_deactivation(
    snapshot: Snapshot, paused: Deactivation, key: ServedKey | RetiringKey
) -> Plan:
    """Plan to disable one key, or to record that an old one is off, unless another target serves it."""
    look = snapshot.find_lookup(key.hash)
    if look is None:
        return Plan(paused.why, needs=(NeedKeyLookup(key.hash),))
    if snapshot.is_key_valid(key.hash):
        if used := check_key_used_elsewhere(snapshot, key):
            return Plan.from_blocker(used)
        claim = build_claim(snapshot, ClaimKind.DISABLE, paused.why, key.hash)
        is_urgent = paused.why is not Reason.ENDED  # thousands may end at one midnight
        return Plan(paused.why, DeactivateKey(claim), urgent=is_urgent)
    if look.key is None or isinstance(key, ServedKey):
        # The removal makes sure that an old one is gone. A served one may have been disabled by a person.
        return Plan(paused.why)
    return Plan(paused.why, UpdateLedger(edits.RecordKeyDisabled(key.hash, snapshot.latest_now)))


def _plan_cleanup(snapshot: Snapshot, paused: Deactivation, found: list[Finding]) -> Plan:
    """Plan the end of what is left: old keys, and after the quarantine also the served one."""
    removal = plan_retirement(snapshot)
    if removal.action is not None or removal.needs:
        return removal
    wakes = [removal.wake_at] if removal.wake_at is not None else []
    if paused.why is Reason.ENDED and snapshot.ledger.served is not None:
        ends = paused.at + get_retirement_policy(snapshot).quarantine
        if snapshot.earliest_now < ends:
            wakes.append(snapshot.now + (ends - snapshot.earliest_now) + VAULT_CLOCK_RESOLUTION)
        elif snapshot.secret.live and snapshot.target.is_configured:
            if (value := snapshot.secret.value) is None:
                return Plan(paused.why, needs=(NeedSecretValue(),))
            if not value.has_surrounding_text:  # else the text would be lost, and it is not ours
                return Plan(
                    paused.why, WithdrawField(build_claim(snapshot, ClaimKind.FENCE, paused.why))
                )
    findings = tuple(dict.fromkeys((*found, *removal.findings)))
    return Plan(paused.why, findings=findings, wake_at=min(wakes, default=None))
