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

from rotator.core.keys.attachments import guardrails
from rotator.core.ledger import edits
from rotator.core.ledger.model import ClaimKind, Removal, RetiringKey, Spending
from rotator.core.model.actions import Delete, Disable, Enable
from rotator.core.model.snapshot import VAULT_SECOND
from rotator.core.planner.retirement import others_unread
from rotator.core.reasons import Reason
from rotator.core.rules.desired_state import is_leaked, may_be_enabled, wish
from rotator.core.rules.drain import Should, durations
from rotator.core.target import HookEvent, SecretRef
from rotator.engine.actions.attach import leave_guardrail, leave_lists
from rotator.engine.actions.attempt import STALLED, Attempt, ChangeFailed, obtain_place
from rotator.engine.actions.hooks import run_hooks
from rotator.engine.context import log
from rotator.engine.observation.observe import held_outside, holds, look, secret_of
from rotator.engine.observation.peer_ledgers import hear_again, hear_other_ledgers, look_at_others
from rotator.engine.storage.audit import audited
from rotator.engine.storage.propagation import note_propagation
from rotator.errors import ServiceError, Transient
from rotator.events import KeyDelete, KeyDisable, KeyEnable
from rotator.ports import SecretVersion
from rotator.wait_budget import EMERGENCY

_LONGEST_FRESH = timedelta(seconds=10)
_SHORTEST_FRESH = timedelta(seconds=1)

_LOOK_AGAIN = 15.0


def disable(attempt: Attempt, change: Disable) -> None:
    """Disable a key that no target serves; if it turns out to be served after all, enable it.

    A compromised key stays off: it is replaced, wherever its value went.

    Raises:
        ChangeFailed: the secret changed, or serves the key, or OpenRouter refused (the claim
            ends); or the answer was lost (the claim must expire).
    """
    entry = _begin(attempt, change)
    read_at = _assert_unserved(attempt, change, entry)
    intent = attempt.intent(KeyDisable, "disable", key_hash=entry.hash)
    disabled = attempt.do(
        intent,
        lambda: attempt.context.issuer.set_disabled(entry.hash, disabled=True),
        guard=lambda: _assert_still_fresh(attempt, read_at),
    )
    seconds, was_enabled = disabled.propagation_seconds, attempt.snapshot.works(entry.hash)
    note_propagation(attempt.context, intent, seconds, was_enabled=was_enabled)
    read = attempt.context.secrets.read(change.secret.path)
    if _serves(change.secret, entry, read) or _served_where_configured(
        attempt, change, entry, read
    ):
        if may_be_enabled(attempt.as_heard_by_now(entry.hash), entry.hash):
            try:
                _enable(attempt, entry.hash)
            except (ServiceError, ChangeFailed) as error:  # the next pass tries again at once
                log.error("target %s: %s", attempt.snapshot.target.name, error)
        raise ChangeFailed(Reason.STILL_SERVED, ending=edits.DropClaim(), quiet=True)
    attempt.write(edits.KeyDisabled(entry.hash, attempt.late_now()))
    if not entry.compromised:  # others that leaked may wait; it leaves them once it is deleted
        leave_lists(attempt, entry)


def delete(attempt: Attempt, change: Delete) -> None:
    """Delete a disabled key that no target serves.

    Raises:
        ChangeFailed: as `disable`.
    """
    entry = _begin(attempt, change)
    if guardrails(entry.attached):
        _assert_unserved(attempt, change, entry)  # a key that is served again keeps its guardrail
        leave_guardrail(attempt, entry)
    read_at = _assert_unserved(attempt, change, entry)
    attempt.do(
        attempt.intent(KeyDelete, "delete", key_hash=entry.hash),
        lambda: attempt.context.issuer.delete(entry.hash),
        guard=lambda: _assert_still_fresh(attempt, read_at),
    )
    attempt.write(edits.KeyRemoved(entry.hash))
    leave_lists(attempt, entry)


def enable(attempt: Attempt, change: Enable) -> None:
    """Enable a served key; this needs no claim.

    Raises:
        ChangeFailed: it leaked from a target that this process had not looked at, or may have
            while this process stood still.
        ServiceError: as the call raised it.
    """
    look_at_others(attempt.context, attempt.snapshot.target.name, EMERGENCY)
    hear_other_ledgers(attempt.context, EMERGENCY)
    hear_again(attempt.context, attempt.snapshot.target.name, change.key)
    if is_leaked(attempt.as_heard_by_now(change.key), change.key):
        raise ChangeFailed(Reason.PUT_BACK_COMPROMISED, quiet=True)
    obtain_place(attempt)
    _enable(attempt, change.key)


def _enable(attempt: Attempt, key: str) -> None:
    event = attempt.intent(KeyEnable, "enable", reason=Reason.DISABLED_BY_US, key_hash=key)
    attempt.touched = (*attempt.touched, key)
    context = attempt.context

    def assert_not_stalled() -> None:  # no claim keeps an emergency away meanwhile
        if (context.clock.now() - attempt.snapshot.now).total_seconds() > STALLED:
            raise ChangeFailed(Reason.READ_STALE, quiet=True)

    call = partial(context.issuer.set_disabled, key, disabled=False)
    audited(context, event, call, guard=assert_not_stalled)


def _begin(attempt: Attempt, change: Disable | Delete) -> RetiringKey:
    """Make sure that the key may go, and claim the target.

    Raises:
        ChangeFailed: it may not go now, or another process was first.
    """
    key = change.claim.key
    entry = attempt.snapshot.ledger.entry(key) if key is not None else None
    assert entry is not None  # the plan names a retiring key
    hurried = entry.compromised and isinstance(change, Disable)
    _assert_others_known(attempt, entry, hurried=hurried)
    if isinstance(change, Disable) and entry.removal is not Removal.AT_ONCE:
        run_hooks(attempt, HookEvent.BEFORE_DISABLE, entry.hash, change.secret)
    obtain_place(attempt)
    _look_again_if_stale(attempt, change, entry)
    attempt.take_claim(change.claim, spending=_spending(attempt, change, entry))
    if not hurried:
        give_way(attempt, ClaimKind.ROLLBACK)
    seen = attempt.snapshot.looks[entry.hash].key
    return replace(entry, last_used_at=seen.last_used_at) if seen is not None else entry


def _spending(attempt: Attempt, change: Disable | Delete, entry: RetiringKey) -> Spending | None:
    """Return what a key spent that is deleted now, by the look that allowed it."""
    key = attempt.snapshot.looks[entry.hash].key
    if key is None or isinstance(change, Disable):
        return None
    return Spending(attempt.context.clock.now(), key.credits, key.byok)


def _assert_others_known(attempt: Attempt, entry: RetiringKey, *, hurried: bool) -> None:
    """Look at the other targets whose keys this process does not know, or no longer surely.

    A leaked key that works is hurried: it does not wait for them.

    Raises:
        ChangeFailed: some could not be read; the target's turn comes later.
    """
    if not (attempt.context.fleet.index.is_complete or hurried or entry.never_served):
        detail = "The configuration has a mistake or a group cannot be read: mend that first."
        raise ChangeFailed(Reason.OTHERS_UNREAD, detail, retry_after=_LOOK_AGAIN, quiet=True)
    seconds = EMERGENCY if hurried else None
    unread = look_at_others(attempt.context, attempt.snapshot.target.name, seconds)
    if not (hurried or entry.never_served):
        if not unread:
            unheard = hear_other_ledgers(attempt.context)
            unread = ("other configurations' ledgers",) if isinstance(unheard, Transient) else ()
        unread += tuple(hear_again(attempt.context, attempt.snapshot.target.name, entry.hash))
    if unread and not hurried:
        raise _waiting_for(attempt, unread)


def give_way(attempt: Attempt, *kinds: ClaimKind) -> None:
    """End our claim if another target has claimed the same key, for one of these.

    Each reads after it has claimed, so of two at least one sees the other.

    Raises:
        ChangeFailed: one has; the target's turn comes later.
    """
    with suppress(ServiceError):  # a suspension must not wait for a ledger that cannot be read
        key = attempt.our_claim.key or ""
        busy = hear_again(attempt.context, attempt.snapshot.target.name, key)
        if others := [name for name, kind in busy.items() if kind in kinds]:
            raise _waiting_for(attempt, others)


def _waiting_for(attempt: Attempt, others: Collection[str]) -> ChangeFailed:
    """Return what puts a change off until it is known what other targets do with its key."""
    detail = others_unread(others).detail
    after = min(_LOOK_AGAIN, attempt.context.settings.claim_timeout.total_seconds() / 4)
    return ChangeFailed(
        Reason.OTHERS_UNREAD, detail, retry_after=after, ending=edits.DropClaim(), quiet=True
    )


def _freshness(attempt: Attempt) -> float:
    """Return for how many seconds a read or look allows a disable or delete.

    At most ten seconds, half of the grace period and half of the quarantine, and at least one.
    """
    policy = durations(attempt.snapshot)
    longest = min(_LONGEST_FRESH, policy.grace / 2, policy.quarantine / 2)
    return max(_SHORTEST_FRESH, longest).total_seconds()


def _look_again_if_stale(attempt: Attempt, change: Disable | Delete, entry: RetiringKey) -> None:
    """Repeat the look that allowed a removal, if waiting for a place made it stale.

    Or if another target says something else of the key, which this process may have heard just now.

    Raises:
        ChangeFailed: the look no longer allows it; the next pass plans anew.
    """
    looked = attempt.observation.looked_at.get(entry.hash)
    now = attempt.context.clock.monotonic()
    heard = attempt.as_heard_by_now(entry.hash)
    news = heard.words.get(entry.hash) != attempt.snapshot.words.get(entry.hash)
    if looked is not None and now - looked <= _freshness(attempt) and not news:
        return
    if looked is not None and now - looked > STALLED and entry.removal is not Removal.AT_ONCE:
        raise ChangeFailed(Reason.READ_STALE, quiet=True)
    look(attempt.context, attempt.observation, entry.hash)
    seen = attempt.snapshot.looks[entry.hash].key
    if seen is None:
        raise ChangeFailed(Reason.GONE, quiet=True)
    if isinstance(change, Delete) and not seen.disabled:
        raise ChangeFailed(Reason.ENABLED_BY_HAND, quiet=True)
    wished = wish(heard, entry, seen)
    if wished.should is Should.LEFT_ALONE or not wished.is_due(heard.safe_now):
        raise ChangeFailed(Reason.STILL_USED, quiet=True)


def _assert_unserved(attempt: Attempt, change: Disable | Delete, entry: RetiringKey) -> float:
    """Read the secret, and refuse if it serves the key or is not as it was planned for.

    Returns the monotonic time before the read.
    """
    attempt.assert_time_left()
    context, target = attempt.context, attempt.snapshot.target
    started = context.clock.monotonic()
    read = context.secrets.read(change.secret.path)
    if context.clock.monotonic() - started > _freshness(attempt):
        started = context.clock.monotonic()
        read = context.secrets.read(change.secret.path)
    dropped = edits.DropClaim()
    elsewhere = change.secret != target.secret
    if _serves(change.secret, entry, read):
        ending = edits.ServedThere(entry.hash) if elsewhere else dropped
        raise ChangeFailed(Reason.STILL_SERVED, ending=ending, quiet=True)
    unfollowed = elsewhere or not target.configured
    if unfollowed and isinstance(change, Disable) and entry.removal is Removal.AFTER_GRACE:
        _assert_not_written_since(entry, read)
    if _served_where_configured(attempt, change, entry, read):
        raise ChangeFailed(Reason.STILL_SERVED, ending=dropped, quiet=True)
    outside = held_outside(context, target, entry, at_last=True)
    if outside or context.fleet.index.other_targets_serving(entry.hash, target.name):
        raise ChangeFailed(Reason.STILL_SERVED, ending=dropped, quiet=True)
    own = change.secret.path == target.secret.path
    needed = not (entry.compromised or attempt.snapshot.ledger.has_ended())
    if own and read.fields is None and needed:
        raise ChangeFailed(Reason.NO_LIVE_VERSION, ending=dropped, quiet=True)
    if own and not attempt.our_claim.is_based_on(read.version, read.created_time):
        raise ChangeFailed(Reason.READ_STALE, ending=dropped, quiet=True)
    _assert_still_fresh(attempt, started)
    return started


def _assert_not_written_since(entry: RetiringKey, read: SecretVersion) -> None:
    """Start the grace period again if the secret was written since it began.

    This is for secrets that are no longer configured. rotator does not watch them, so the key may
    have been served there until that write.
    """
    written = read.created_time
    if written is not None and written > entry.since + VAULT_SECOND:
        afresh = edits.GraceAfresh(entry.hash, written, keeps_deadline=True)
        raise ChangeFailed(Reason.MAYBE_SERVED, ending=afresh, quiet=True)


def _assert_still_fresh(attempt: Attempt, read_at: float) -> None:
    """Refuse to act on a read that grew too old, or in the last quarter of our claim."""
    attempt.assert_time_left()
    if attempt.context.clock.monotonic() - read_at > _freshness(attempt):
        raise ChangeFailed(Reason.READ_STALE, ending=edits.DropClaim(), quiet=True)


def _serves(secret: SecretRef, entry: RetiringKey, read: SecretVersion) -> bool:
    """Tell whether a read of a secret shows that a key is served there.

    One that leaked is not if the field has others, too: nobody would ever replace it.
    """
    key = secret_of(read.fields, secret)
    if entry.compromised and key is not None and len(key.keys()) > 1:
        return False
    return holds(read.fields, secret, entry.hash, entry.value_sha256)


def _served_where_configured(
    attempt: Attempt, change: Disable | Delete, entry: RetiringKey, read: SecretVersion
) -> bool:
    """Tell whether the key is served at the configured path, if its entry names another.

    The entry comes from the ledger. Somebody who can write there must not be able to point away
    from the secret that counts.
    """
    target = attempt.snapshot.target
    if not target.configured or target.secret == change.secret:
        return False
    if target.secret.path != change.secret.path:
        read = attempt.context.secrets.read(target.secret.path)
    return _serves(target.secret, entry, read)
