"""What to do about a claim whose holder died or hangs.

How far it came is not reconstructed. What is served is read from the secret, and which keys there
are is seen in the next listing, by the same rules as what people do (`rotator.core.planner.drift`,
`rotator.core.planner.plan`). Three things are left to do here:

* a key of the claim that the secret serves is recorded as such, since only the claim says when it
  was made;
* a write to the secret that may still land must fail, so the secret is written again unchanged (a
  *fence*), if it has a live version at the path that the claim is about;
* the nonce is remembered, by which a key that was made is recognised later. Only if the secret did
  not move, or in an emergency, that key gets no grace period: then it was never served, or may have
  leaked.
"""

from __future__ import annotations

from dataclasses import replace

from rotator.core.keys.model import IssuedKey
from rotator.core.ledger import edits
from rotator.core.ledger.model import (
    Claim,
    ClaimKind,
    ServedKey,
)
from rotator.core.model.actions import (
    NeedKeyLookup,
    NeedSecretValue,
    ObservationNeed,
    Plan,
    RecoverClaim,
)
from rotator.core.model.backoff import FailureCause, build_target_failure
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.key_records import (
    build_restored_key,
    build_served_key,
    keep_last_observed_version,
)
from rotator.core.reasons import Reason

MAX_VERSIONS_PER_POLL = 20
"""How many older versions of a secret are read at most; more count as unreadable."""


def plan_claim_recovery(snapshot: Snapshot) -> Plan:
    """Plan the end of the claim in the snapshot's ledger, which is over."""
    claim = snapshot.ledger.claim
    assert claim is not None
    if claim.kind in (ClaimKind.DISABLE, ClaimKind.DELETE):
        return _build_recovery_plan(
            claim, edits.ReleaseClaim()
        )  # the next look shows what was done
    if needs := request_value_if_unread(snapshot):
        return _build_needs_plan(*needs)
    if claim.kind is ClaimKind.ROTATE:
        return _plan_rotation_recovery(snapshot, claim)
    if claim.kind is ClaimKind.ROLLBACK:
        return _plan_rollback_recovery(snapshot, claim)
    return _build_recovery_plan(claim, edits.ReleaseClaim(), fence=_can_fence(snapshot))


def request_value_if_unread(snapshot: Snapshot) -> tuple[ObservationNeed, ...]:
    """Return the need to read the value, if there is one and it was not read."""
    if snapshot.secret.live and snapshot.secret.value is None:
        return (NeedSecretValue(),)
    return ()


def list_intermediate_versions(snapshot: Snapshot, version: int) -> tuple[int, ...] | None:
    """Return the versions between one and the current, or None if they cannot all be read.

    A current version that is not newer means that the secret was deleted and made again.
    """
    gap = range(version + 1, snapshot.secret.version)
    if snapshot.secret.version <= version or len(gap) > MAX_VERSIONS_PER_POLL:
        return None
    return tuple(gap)


def _build_recovery_plan(claim: Claim, then: edits.LedgerEdit, *, fence: bool = False) -> Plan:
    return Plan(Reason.CLAIM_EXPIRED, RecoverClaim(claim, then, fence))


def _build_needs_plan(*needs: ObservationNeed) -> Plan:
    return Plan(Reason.CLAIM_EXPIRED, needs=needs)


def _plan_rotation_recovery(snapshot: Snapshot, claim: Claim) -> Plan:
    """Record the claimed key if the secret serves it, else give the attempt up."""
    value, served = snapshot.secret.value, snapshot.ledger.served
    digest = value.sha256 if value is not None else None
    if digest is not None and (served is None or digest != served.value_sha256):
        candidate = claim.key if claim.key and digest == claim.value_sha256 else digest
        look = snapshot.find_lookup(candidate)
        if look is None:
            return _build_needs_plan(NeedKeyLookup(candidate))
        marker = snapshot.find_own_marker(look.key) if look.key is not None else None
        ours = candidate == claim.key or (marker is not None and marker.nonce == claim.nonce)
        if look.key is not None and ours:
            return _build_recovery_plan(
                claim, edits.PromoteKey(_build_promoted_key(snapshot, claim, look.key))
            )
    fence, demand = _can_fence(snapshot), snapshot.request
    unmoved = claim.is_based_on(snapshot.secret.version, snapshot.secret.created_time)
    lost = FailureCause(Reason.CLAIM_EXPIRED, f"It was {claim.holder} ({claim.kind}).")
    failure = build_target_failure(snapshot, lost)
    assert claim.nonce is not None
    if fence and (unmoved or (demand is not None and demand.compromised)):
        return _build_recovery_plan(
            claim, edits.AbandonAttempt(claim.nonce, failure=failure), fence=True
        )
    return _build_recovery_plan(claim, edits.ReleaseClaim(failure, claim.nonce), fence=fence)


def _build_promoted_key(snapshot: Snapshot, claim: Claim, key: IssuedKey) -> ServedKey:
    """Return the record of the claimed key."""
    record = build_served_key(
        snapshot, key, value_sha256=claim.value_sha256, claimed_at=claim.started_at
    )
    old = snapshot.ledger.served or record
    record = replace(record, attached=old.attached, guardrail=old.guardrail)
    record = replace(record, unguarded=bool(old.attached))  # nobody knows
    return keep_last_observed_version(snapshot.ledger, replace(record, minted_by_us=True))


def _can_fence(snapshot: Snapshot) -> bool:
    """Tell whether there is a live version to write again, at the path that the claim is about."""
    return snapshot.secret.live and snapshot.ledger.secret.path == snapshot.target.secret.path


def _plan_rollback_recovery(snapshot: Snapshot, claim: Claim) -> Plan:
    """Settle a claimed rollback: the secret decides which key is served."""
    ledger, value = snapshot.ledger, snapshot.secret.value
    entry = ledger.find_retiring_key(claim.key) if claim.key else None
    if entry is None:
        return _build_recovery_plan(claim, edits.ReleaseClaim(), fence=_can_fence(snapshot))
    if value is not None and value.sha256 == entry.value_sha256:
        served = keep_last_observed_version(ledger, build_restored_key(snapshot, entry))
        return _build_recovery_plan(claim, edits.PromoteKey(served, Reason.PUT_ASIDE))
    afresh = edits.RestartGrace(entry.hash, snapshot.latest_now)
    return _build_recovery_plan(claim, afresh, fence=_can_fence(snapshot))
