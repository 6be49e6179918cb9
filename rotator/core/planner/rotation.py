"""When a target's key is replaced, and what its successor is asked for."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

from rotator.core.formatting import format_timestamp
from rotator.core.keys.marker import KeyMarker
from rotator.core.keys.model import IssuedKey, KeyLimit, NewKeySpec, clamp_limit
from rotator.core.ledger.edits import MarkCompromised
from rotator.core.ledger.model import ClaimKind, KeyTerms, ServedKey, TrackedKey
from rotator.core.model.actions import Finding, RotateKey
from rotator.core.model.expiry import compute_new_key_expiry, compute_renewal_time
from rotator.core.model.snapshot import VAULT_CLOCK_RESOLUTION, Snapshot
from rotator.core.planner.claims import build_claim
from rotator.core.planner.key_records import extract_key_terms
from rotator.core.planner.lost_limit import detect_lost_limit
from rotator.core.reasons import EMERGENCY_REASONS, Reason
from rotator.core.rules.desired_state import is_compromised
from rotator.core.scheduling.schedule import (
    RotationDue,
    compute_scheduled_rotation,
    get_min_rotation_age,
)
from rotator.core.spending.limits import (
    build_configured_budget,
    count_against_limit,
    get_key_remaining_limit,
)

_OVERDUE_AFTER = timedelta(days=2)
"""A cron job that rotates once a day may miss a day."""


def compute_rotation_due(snapshot: Snapshot) -> RotationDue | None:
    """Return when the target is due; its `at` is not after `now` exactly if it is due now.

    None if there is no such time: the target is paused, the field holds a foreign value, or access ends
    before. Judged by the earlier of the two clocks, so that a clock that leapt ahead starts no storm. An
    expiry does not wait for a clock that is behind, so it is judged by Vault's. Keys that OpenRouter no
    longer accepts are `rotator.core.planner.drift.diagnose_served_key`'s matter.
    """
    ledger, now, safe = snapshot.ledger, snapshot.now, snapshot.earliest_now
    if ledger.paused is not None:
        return None
    if asked := _find_requested_reason(snapshot):
        return RotationDue(now, asked)
    if ledger.foreign is not None:
        return None
    served = ledger.served
    if served is None:
        return RotationDue(now, Reason.FIRST_KEY)
    if is_compromised(snapshot, served.hash):
        return RotationDue(now, Reason.PUT_BACK_COMPROMISED)
    if served.borrowed and served.claimed_at is not None:
        return RotationDue(now, Reason.BORROWED)  # not one that a person keeps putting there
    scheduled = _compute_scheduled_due(snapshot, served, safe)
    wait, reason = max(scheduled.at - safe, _compute_min_age_wait(snapshot)), scheduled.reason
    if needed := compute_renewal_time(snapshot.target, served):
        left = needed - snapshot.vault_now
        if left < max(wait, timedelta()):  # also if the schedule's time came before and was missed
            wait, reason = left, Reason.EXPIRING
    if (ends := snapshot.target.key.ends) is not None and ends - safe <= wait:
        return None
    return RotationDue(now + max(wait, timedelta()), reason)


def _compute_scheduled_due(snapshot: Snapshot, served: ServedKey, now: datetime) -> RotationDue:
    """Return what the schedule says at some time."""
    return compute_scheduled_rotation(
        snapshot.target.policy,
        snapshot.target.name,
        now,
        due_from=served.due_from,
        # What was rotated here was not adopted, even if a wrong clock has it made before that.
        first_seen=snapshot.ledger.first_seen if served.claimed_at is None else None,
        adopt_over=snapshot.settings.adopt_over,
    )


def check_overdue(snapshot: Snapshot) -> tuple[Finding, ...]:
    """Report that a schedule should have replaced the served key days ago, and nothing holds it."""
    served = snapshot.served
    if served is None or not snapshot.target.is_configured or snapshot.hold is not None:
        return ()
    if compute_rotation_due(snapshot) is None:
        return ()
    late = (
        snapshot.earliest_now - _compute_scheduled_due(snapshot, served, served.due_from).at
        > _OVERDUE_AFTER
    )
    policy = snapshot.target.policy
    windows = f"rotator must run within the policy's `windows` ({policy.timezone}) for that."
    return (
        (Finding(Reason.OVERDUE, windows if policy.windows else "", served.hash),) if late else ()
    )


def check_access_ending(snapshot: Snapshot) -> Finding | None:
    """Access ends before any schedule replaces the served key."""
    ends = snapshot.target.key.ends
    if ends is None or compute_rotation_due(snapshot) is not None:
        return None
    return Finding(Reason.TEMPORARY, f"That is {format_timestamp(ends)}.")


def _compute_min_age_wait(snapshot: Snapshot) -> timedelta:
    """Return for how long no schedule may replace the served key, whatever the other clocks say.

    Only Vault's clock counts, because all processes share it. If it was set back, do not
    wait: the key might never be replaced.
    """
    served = snapshot.ledger.served
    if served is None or served.claimed_at is None:
        return timedelta()
    age = snapshot.vault_now - served.published_at
    was_set_back = age < -VAULT_CLOCK_RESOLUTION
    return timedelta() if was_set_back else get_min_rotation_age(snapshot.target.policy) - age


def _find_requested_reason(snapshot: Snapshot) -> Reason | None:
    """Return why an operator's request makes the target due, or None."""
    demand, ledger = snapshot.request, snapshot.ledger
    if demand is None or demand.adopt:
        return None
    if ledger.foreign is not None and not demand.overwrite_foreign:
        return None
    if ledger.foreign is not None and not demand.compromised:
        return Reason.OVERWRITE_FOREIGN
    if demand.is_rotation_done(ledger):
        return None
    if demand.compromised:
        return Reason.COMPROMISED_KEY if demand.single_key else Reason.COMPROMISED
    return Reason.REQUESTED


def find_predecessor(snapshot: Snapshot) -> TrackedKey | None:
    """Return the key whose terms the next one inherits, or None for a truly first key.

    That is the served key, else the one that was served last: if the field was emptied, holds a
    foreign value, or the configuration names another path by now. Otherwise deleting a version
    by accident, or a move, would lift a spending limit.
    """
    return snapshot.ledger.served or snapshot.ledger.find_last_retired_key()


def build_new_key_spec(snapshot: Snapshot, old: IssuedKey | None) -> NewKeySpec | None:
    """Return what the replacement is asked for, or None if its limit cannot be told.

    A configured limit is the target's (`rotator.core.spending.limits`). What the configuration leaves out is
    inherited from the predecessor. Without a reset period the limit is what the old key has left,
    since a limit that refills at every rotation is none; nothing left is 0. Of an old key that is
    gone it is what is remembered, if that is less than is configured.
    """
    settings, before = snapshot.target.key, find_predecessor(snapshot)
    terms = before.terms if before is not None else None
    if old is None and before is not None and terms is not None:
        old = _reconstruct_deleted_key(snapshot, before, terms)
    if old is not None and not old.limits_known:
        return None
    if old is not None:
        terms = extract_key_terms(old)
    elif before is not None and terms is None and settings.limit is None:
        return None
    terms = terms or KeyTerms(None, None, False, None)
    reset, byok = settings.resolve_limit_reset(terms.limit_reset), settings.include_byok_in_limit
    budget = build_configured_budget(snapshot, terms)
    limit = budget.compute_new_key_limit().amount if budget is not None else terms.limit
    all_seen = all(
        snapshot.find_lookup(each.hash) is not None for each in snapshot.ledger.list_tracked_keys()
    )
    all_known = budget is not None and old is not None and budget.is_spending_known() and all_seen
    if reset is None and before is not None and limit is not None and not all_known:
        limit = _cap_lifetime_limit(
            limit, old, terms, has_configured_limit=settings.limit is not None
        )
        if limit is None:
            return None
    workspace = settings.workspace_id
    if workspace is None and old is not None:
        workspace = old.workspace_id
    if workspace is None and before is not None:
        workspace = before.workspace
    identity = snapshot.identity
    marker = KeyMarker(
        identity.instance, identity.installation, snapshot.target.name, snapshot.claim_ids.nonce
    )
    return NewKeySpec(
        name=str(marker),
        limit=clamp_limit(limit),
        limit_reset=reset,
        include_byok_in_limit=terms.include_byok_in_limit if byok is None else byok,
        expires_at=compute_new_key_expiry(snapshot, before),
        workspace_id=workspace,
        creator_user_id=terms.creator_user_id if settings.inherit_creator else None,
        tags=terms.tags,
        # The ledger does not remember it: release 2 could then read no ledger of a partner's account.
        external_user=old.external_user if old is not None else None,
    )


def _reconstruct_deleted_key(
    snapshot: Snapshot, gone: TrackedKey, terms: KeyTerms
) -> IssuedKey | None:
    """Return what is remembered of a key that is gone, or None if nobody knows what it had spent."""
    spent = snapshot.last_spending.get(gone.hash)
    if spent is None:
        return None
    limit = KeyLimit(terms.limit, terms.limit_reset, terms.include_byok_in_limit)
    left = None if terms.limit is None else terms.limit - (count_against_limit(limit, spent) or 0.0)
    return IssuedKey(
        gone.hash,
        "",
        disabled=True,
        limit=terms.limit,
        limit_remaining=left,
        limit_reset=terms.limit_reset,
        include_byok_in_limit=terms.include_byok_in_limit,
        workspace_id=gone.workspace,
        creator_user_id=terms.creator_user_id,
        tags=terms.tags,
    )


def _cap_lifetime_limit(
    limit: float, old: IssuedKey | None, terms: KeyTerms, *, has_configured_limit: bool
) -> float | None:
    """Return a limit that is no more than the old key has left, or None if that is unknown.

    What a key had left that is gone is unknown. If a limit is configured, all of what is
    remembered is taken for it; otherwise no limit is handed on.
    """
    if terms.limit is None:
        return limit
    if old is None:
        return min(limit, terms.limit) if has_configured_limit else None
    left = get_key_remaining_limit(old)
    return None if left is None else min(limit, left)


def build_rotate_action(snapshot: Snapshot, new: NewKeySpec, reason: Reason) -> RotateKey:
    """Return the change that replaces the served key, or makes a first one."""
    claim = build_claim(snapshot, ClaimKind.ROTATE, reason)
    lost = detect_lost_limit(snapshot) if new.limit is None else None
    claim = replace(
        claim, nonce=snapshot.claim_ids.nonce, workspace=new.workspace_id, lost_limit=lost
    )
    # A key that only leaked from another target takes no old keys of this one with it.
    leaks = reason in EMERGENCY_REASONS or reason is Reason.PUT_BACK_COMPROMISED
    leaked = MarkCompromised(all_keys=reason is Reason.COMPROMISED) if leaks else None
    return RotateKey(claim, new, leaked)
