"""Disable and delete old keys, and enable a served key that rotator had disabled.

Right before a disable or delete the secret is read once more, and every other target that was not
looked at for one resync: the key must not be served anywhere.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial

from rotator.core.keys.attachments import filter_guardrails
from rotator.core.ledger import edits
from rotator.core.ledger.model import ClaimKind, RemovalMode, RetiringKey, SpendingReading
from rotator.core.model.actions import DeleteOldKey, DisableOldKey, EnableServedKey
from rotator.core.model.snapshot import VAULT_CLOCK_RESOLUTION
from rotator.core.planner.retirement import build_unreadable_peers_finding
from rotator.core.reasons import Reason
from rotator.core.rules.desired_state import can_reenable_key, compute_desired_state, is_compromised
from rotator.core.rules.drain import KeyState, get_retirement_policy
from rotator.core.target import HookEvent, SecretRef
from rotator.engine.actions.attach import detach_from_allowlists, detach_from_guardrail
from rotator.engine.actions.attempt import (
    MAX_OBSERVATION_AGE_SECONDS,
    ActionAttempt,
    ActionFailedError,
    acquire_write_permit,
)
from rotator.engine.actions.hooks import run_hooks
from rotator.engine.context import log
from rotator.engine.observation.observe import (
    extract_key,
    field_contains_key,
    find_unmanaged_refs,
    look_up_key,
)
from rotator.engine.observation.peer_ledgers import (
    observe_stale_peers,
    refresh_peer_ledgers,
    scan_peer_ledgers,
)
from rotator.engine.storage.audit import run_audited
from rotator.engine.storage.propagation import record_propagation
from rotator.errors import ServiceError, TransientError
from rotator.events import KeyDelete, KeyDisable, KeyEnable
from rotator.ports import SecretVersion
from rotator.wait_budget import EMERGENCY_WAIT_SECONDS

_MAX_FRESHNESS_WINDOW = timedelta(seconds=10)
_MIN_FRESHNESS_WINDOW = timedelta(seconds=1)

_PEER_RETRY_SECONDS = 15.0


def disable_old_key(attempt: ActionAttempt, change: DisableOldKey) -> None:
    """Disable a key that no target serves; if it turns out to be served after all, enable it.

    A compromised key stays off: it is replaced, wherever its value went.

    Raises:
        ChangeFailed: the secret changed, or serves the key, or OpenRouter refused (the claim
            ends); or the answer was lost (the claim must expire).
    """
    entry = _claim_for_removal(attempt, change)
    read_at = _require_not_served(attempt, change, entry)
    intent = attempt.build_intent(KeyDisable, "disable", key_hash=entry.hash)
    disabled = attempt.change_key(
        intent,
        lambda: attempt.context.issuer.set_disabled(entry.hash, disabled=True),
        precondition=lambda: _require_fresh_read(attempt, read_at),
    )
    seconds, was_enabled = disabled.propagation_seconds, attempt.snapshot.is_key_valid(entry.hash)
    record_propagation(attempt.context, intent, seconds, was_enabled=was_enabled)
    read = attempt.context.secrets.read(change.secret.path)
    if _is_served_in_version(change.secret, entry, read) or _is_served_at_configured_path(
        attempt, change, entry, read
    ):
        if can_reenable_key(attempt.snapshot_with_current_peers(entry.hash), entry.hash):
            try:
                _reenable_key(attempt, entry.hash)
            except (ServiceError, ActionFailedError) as error:  # the next pass tries again at once
                log.error("target %s: %s", attempt.snapshot.target.name, error)
        raise ActionFailedError(
            Reason.STILL_SERVED, closing_edit=edits.ReleaseClaim(), is_expected=True
        )
    attempt.edit_ledger(edits.RecordKeyDisabled(entry.hash, attempt.latest_now()))
    if not entry.compromised:  # others that leaked may wait; it leaves them once it is deleted
        detach_from_allowlists(attempt, entry)


def delete_old_key(attempt: ActionAttempt, change: DeleteOldKey) -> None:
    """Delete a disabled key that no target serves.

    Raises:
        ChangeFailed: as `disable`.
    """
    entry = _claim_for_removal(attempt, change)
    if filter_guardrails(entry.attached):
        _require_not_served(
            attempt, change, entry
        )  # a key that is served again keeps its guardrail
        detach_from_guardrail(attempt, entry)
    read_at = _require_not_served(attempt, change, entry)
    attempt.change_key(
        attempt.build_intent(KeyDelete, "delete", key_hash=entry.hash),
        lambda: attempt.context.issuer.delete(entry.hash),
        precondition=lambda: _require_fresh_read(attempt, read_at),
    )
    attempt.edit_ledger(edits.RecordKeyDeleted(entry.hash))
    detach_from_allowlists(attempt, entry)


def enable_served_key(attempt: ActionAttempt, change: EnableServedKey) -> None:
    """Enable a served key; this needs no claim.

    Raises:
        ChangeFailed: it leaked from a target that this process had not looked at, or may have
            while this process stood still.
        ServiceError: as the call raised it.
    """
    observe_stale_peers(attempt.context, attempt.snapshot.target.name, EMERGENCY_WAIT_SECONDS)
    scan_peer_ledgers(attempt.context, EMERGENCY_WAIT_SECONDS)
    refresh_peer_ledgers(attempt.context, attempt.snapshot.target.name, change.key)
    if is_compromised(attempt.snapshot_with_current_peers(change.key), change.key):
        raise ActionFailedError(Reason.PUT_BACK_COMPROMISED, is_expected=True)
    acquire_write_permit(attempt)
    _reenable_key(attempt, change.key)


def _reenable_key(attempt: ActionAttempt, key: str) -> None:
    event = attempt.build_intent(KeyEnable, "enable", reason=Reason.DISABLED_BY_US, key_hash=key)
    attempt.changed_keys = (*attempt.changed_keys, key)
    context = attempt.context

    def assert_not_stalled() -> None:  # no claim keeps an emergency away meanwhile
        if (
            context.clock.now() - attempt.snapshot.now
        ).total_seconds() > MAX_OBSERVATION_AGE_SECONDS:
            raise ActionFailedError(Reason.READ_STALE, is_expected=True)

    call = partial(context.issuer.set_disabled, key, disabled=False)
    run_audited(context, event, call, precondition=assert_not_stalled)


def _claim_for_removal(attempt: ActionAttempt, change: DisableOldKey | DeleteOldKey) -> RetiringKey:
    """Make sure that the key may go, and claim the target.

    Raises:
        ChangeFailed: it may not go now, or another process was first.
    """
    key = change.claim.key
    entry = attempt.snapshot.ledger.find_retiring_key(key) if key is not None else None
    assert entry is not None  # the plan names a retiring key
    hurried = entry.compromised and isinstance(change, DisableOldKey)
    _require_peers_known(attempt, entry, emergency=hurried)
    if isinstance(change, DisableOldKey) and entry.removal is not RemovalMode.AT_ONCE:
        run_hooks(attempt, HookEvent.BEFORE_DISABLE, entry.hash, change.secret)
    acquire_write_permit(attempt)
    _recheck_key_if_stale(attempt, change, entry)
    attempt.acquire_claim(change.claim, spending=_get_final_spending(attempt, change, entry))
    if not hurried:
        abort_on_conflicting_claim(attempt, ClaimKind.ROLLBACK)
    seen = attempt.snapshot.lookups[entry.hash].key
    return replace(entry, last_used_at=seen.last_used_at) if seen is not None else entry


def _get_final_spending(
    attempt: ActionAttempt, change: DisableOldKey | DeleteOldKey, entry: RetiringKey
) -> SpendingReading | None:
    """Return what a key spent that is deleted now, by the look that allowed it."""
    key = attempt.snapshot.lookups[entry.hash].key
    if key is None or isinstance(change, DisableOldKey):
        return None
    return SpendingReading(attempt.context.clock.now(), key.credits, key.byok)


def _require_peers_known(attempt: ActionAttempt, entry: RetiringKey, *, emergency: bool) -> None:
    """Look at the other targets whose keys this process does not know, or no longer surely.

    A leaked key that works is hurried: it does not wait for them.

    Raises:
        ChangeFailed: some could not be read; the target's turn comes later.
    """
    if not (attempt.context.fleet.index.is_complete or emergency or entry.never_served):
        detail = "The configuration has a mistake or a group cannot be read: mend that first."
        raise ActionFailedError(
            Reason.OTHERS_UNREAD, detail, retry_after=_PEER_RETRY_SECONDS, is_expected=True
        )
    seconds = EMERGENCY_WAIT_SECONDS if emergency else None
    unread = observe_stale_peers(attempt.context, attempt.snapshot.target.name, seconds)
    if not (emergency or entry.never_served):
        if not unread:
            unheard = scan_peer_ledgers(attempt.context)
            unread = (
                ("other configurations' ledgers",) if isinstance(unheard, TransientError) else ()
            )
        unread += tuple(
            refresh_peer_ledgers(attempt.context, attempt.snapshot.target.name, entry.hash)
        )
    if unread and not emergency:
        raise _build_peer_wait_error(attempt, unread)


def abort_on_conflicting_claim(attempt: ActionAttempt, *kinds: ClaimKind) -> None:
    """End our claim if another target has claimed the same key, for one of these.

    Each reads after it has claimed, so of two at least one sees the other.

    Raises:
        ChangeFailed: one has; the target's turn comes later.
    """
    with suppress(ServiceError):  # a suspension must not wait for a ledger that cannot be read
        key = attempt.held_claim.key or ""
        busy = refresh_peer_ledgers(attempt.context, attempt.snapshot.target.name, key)
        if others := [name for name, kind in busy.items() if kind in kinds]:
            raise _build_peer_wait_error(attempt, others)


def _build_peer_wait_error(attempt: ActionAttempt, others: Collection[str]) -> ActionFailedError:
    """Return what puts a change off until it is known what other targets do with its key."""
    detail = build_unreadable_peers_finding(others).detail
    after = min(_PEER_RETRY_SECONDS, attempt.context.settings.claim_timeout.total_seconds() / 4)
    return ActionFailedError(
        Reason.OTHERS_UNREAD,
        detail,
        retry_after=after,
        closing_edit=edits.ReleaseClaim(),
        is_expected=True,
    )


def _freshness_window_seconds(attempt: ActionAttempt) -> float:
    """Return for how many seconds a read or look allows a disable or delete.

    At most ten seconds, half of the grace period and half of the quarantine, and at least one.
    """
    policy = get_retirement_policy(attempt.snapshot)
    longest = min(_MAX_FRESHNESS_WINDOW, policy.grace / 2, policy.quarantine / 2)
    return max(_MIN_FRESHNESS_WINDOW, longest).total_seconds()


def _recheck_key_if_stale(
    attempt: ActionAttempt, change: DisableOldKey | DeleteOldKey, entry: RetiringKey
) -> None:
    """Repeat the look that allowed a removal, if waiting for a place made it stale.

    Or if another target says something else of the key, which this process may have heard just now.

    Raises:
        ChangeFailed: the look no longer allows it; the next pass plans anew.
    """
    looked = attempt.observation.lookup_times.get(entry.hash)
    now = attempt.context.clock.monotonic()
    heard = attempt.snapshot_with_current_peers(entry.hash)
    news = heard.peer_entries.get(entry.hash) != attempt.snapshot.peer_entries.get(entry.hash)
    if looked is not None and now - looked <= _freshness_window_seconds(attempt) and not news:
        return
    if (
        looked is not None
        and now - looked > MAX_OBSERVATION_AGE_SECONDS
        and entry.removal is not RemovalMode.AT_ONCE
    ):
        raise ActionFailedError(Reason.READ_STALE, is_expected=True)
    look_up_key(attempt.context, attempt.observation, entry.hash)
    seen = attempt.snapshot.lookups[entry.hash].key
    if seen is None:
        raise ActionFailedError(Reason.GONE, is_expected=True)
    if isinstance(change, DeleteOldKey) and not seen.disabled:
        raise ActionFailedError(Reason.ENABLED_BY_HAND, is_expected=True)
    wished = compute_desired_state(heard, entry, seen)
    if wished.state is KeyState.UNCHANGED or not wished.is_due(heard.earliest_now):
        raise ActionFailedError(Reason.STILL_USED, is_expected=True)


def _require_not_served(
    attempt: ActionAttempt, change: DisableOldKey | DeleteOldKey, entry: RetiringKey
) -> float:
    """Read the secret, and refuse if it serves the key or is not as it was planned for.

    Returns the monotonic time before the read.
    """
    attempt.require_claim_time()
    context, target = attempt.context, attempt.snapshot.target
    started = context.clock.monotonic()
    read = context.secrets.read(change.secret.path)
    if context.clock.monotonic() - started > _freshness_window_seconds(attempt):
        started = context.clock.monotonic()
        read = context.secrets.read(change.secret.path)
    dropped = edits.ReleaseClaim()
    elsewhere = change.secret != target.secret
    if _is_served_in_version(change.secret, entry, read):
        ending = edits.MarkLeftBehind(entry.hash) if elsewhere else dropped
        raise ActionFailedError(Reason.STILL_SERVED, closing_edit=ending, is_expected=True)
    unfollowed = elsewhere or not target.is_configured
    if (
        unfollowed
        and isinstance(change, DisableOldKey)
        and entry.removal is RemovalMode.AFTER_GRACE
    ):
        _require_secret_unchanged_in_grace(entry, read)
    if _is_served_at_configured_path(attempt, change, entry, read):
        raise ActionFailedError(Reason.STILL_SERVED, closing_edit=dropped, is_expected=True)
    outside = find_unmanaged_refs(context, target, entry, final_check=True)
    if outside or context.fleet.index.other_targets_serving(entry.hash, target.name):
        raise ActionFailedError(Reason.STILL_SERVED, closing_edit=dropped, is_expected=True)
    own = change.secret.path == target.secret.path
    needed = not (entry.compromised or attempt.snapshot.ledger.has_ended())
    if own and read.fields is None and needed:
        raise ActionFailedError(Reason.NO_LIVE_VERSION, closing_edit=dropped, is_expected=True)
    if own and not attempt.held_claim.is_based_on(read.version, read.created_time):
        raise ActionFailedError(Reason.READ_STALE, closing_edit=dropped, is_expected=True)
    _require_fresh_read(attempt, started)
    return started


def _require_secret_unchanged_in_grace(entry: RetiringKey, read: SecretVersion) -> None:
    """Start the grace period again if the secret was written since it began.

    This is for secrets that are no longer configured. rotator does not watch them, so the key may
    have been served there until that write.
    """
    written = read.created_time
    if written is not None and written > entry.since + VAULT_CLOCK_RESOLUTION:
        afresh = edits.RestartGrace(entry.hash, written, keeps_deadline=True)
        raise ActionFailedError(Reason.MAYBE_SERVED, closing_edit=afresh, is_expected=True)


def _require_fresh_read(attempt: ActionAttempt, read_at: float) -> None:
    """Refuse to act on a read that grew too old, or in the last quarter of our claim."""
    attempt.require_claim_time()
    if attempt.context.clock.monotonic() - read_at > _freshness_window_seconds(attempt):
        raise ActionFailedError(
            Reason.READ_STALE, closing_edit=edits.ReleaseClaim(), is_expected=True
        )


def _is_served_in_version(secret: SecretRef, entry: RetiringKey, read: SecretVersion) -> bool:
    """Tell whether a read of a secret shows that a key is served there.

    One that leaked is not if the field has others, too: nobody would ever replace it.
    """
    key = extract_key(read.fields, secret)
    if entry.compromised and key is not None and len(key.extract_keys()) > 1:
        return False
    return field_contains_key(read.fields, secret, entry.hash, entry.value_sha256)


def _is_served_at_configured_path(
    attempt: ActionAttempt,
    change: DisableOldKey | DeleteOldKey,
    entry: RetiringKey,
    read: SecretVersion,
) -> bool:
    """Tell whether the key is served at the configured path, if its entry names another.

    The entry comes from the ledger. Somebody who can write there must not be able to point away
    from the secret that counts.
    """
    target = attempt.snapshot.target
    if not target.is_configured or target.secret == change.secret:
        return False
    if target.secret.path != change.secret.path:
        read = attempt.context.secrets.read(target.secret.path)
    return _is_served_in_version(target.secret, entry, read)
