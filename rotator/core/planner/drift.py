"""Which key a target serves: a fact that is read from the secret, not remembered.

`first_ledger` rebuilds a missing ledger from the two other sources; `follow_value` brings the
ledger up to date when somebody else changed the secret; `dead_key` decides what it means that
OpenRouter no longer accepts a served key.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey, cause_of_death
from rotator.core.ledger import edits
from rotator.core.ledger.model import (
    ForeignValue,
    Hold,
    Ledger,
    PolicyDurations,
    PutBack,
    RetiringKey,
    ServedKey,
)
from rotator.core.model.actions import (
    Enable,
    Finding,
    NeedLook,
    NeedProbe,
    NeedValue,
    NeedVersions,
    Plan,
    Record,
)
from rotator.core.model.snapshot import Snapshot
from rotator.core.model.untracked_keys import is_unexplained
from rotator.core.planner.lost_limit import follow_own_limit, limit_lost_by, looks_for_lost_limit
from rotator.core.planner.recovery import needed_value, served_again, served_from, versions_since
from rotator.core.reasons import Reason
from rotator.core.rules.conditions import access_is_over, too_many_dead
from rotator.core.rules.desired_state import is_leaked, wish
from rotator.core.rules.drain import durations
from rotator.core.scheduling.schedule import period
from rotator.core.spending.limits import has_spent_limit
from rotator.core.target import Access, OnDisabled


def first_ledger(snapshot: Snapshot) -> Plan | None:
    """Plan the first ledger of a target, or a new one if it was lost.

    Nothing is remembered then, so every grace starts afresh. The next listing finds predecessors
    that are marked as ours.
    """
    if snapshot.stored.ledger is not None:
        return None
    if not snapshot.may_read_values:
        return Plan(Reason.FIRST_SEEN)
    if needs := needed_value(snapshot):
        return Plan(Reason.FIRST_SEEN, needs=needs)
    ledger = empty_ledger(snapshot)
    value = snapshot.secret.value
    if value is None or value.sha256 is None:
        return Plan(Reason.FIRST_SEEN, Record(edits.FirstLedger(replace(ledger, whole_life=True))))
    look = snapshot.look(value.sha256)
    if look is None:
        return Plan(Reason.FIRST_SEEN, needs=(NeedLook(value.sha256),))
    if look.key is not None:
        served = _taken_over(snapshot, look.key)
        if look.key.disabled and snapshot.access is not Access.ACTIVE:
            # The ledger was lost while the target was off: rotator disabled its own key.
            served = replace(served, disable_claimed=snapshot.marker_of(look.key) is not None)
        ledger = replace(ledger, served=served, announced=served.hash)
        return Plan(Reason.FIRST_SEEN, Record(edits.FirstLedger(ledger)))
    foreign = _foreign_value(snapshot, snapshot.now)
    return Plan(Reason.FOREIGN_VALUE, Record(edits.FirstLedger(replace(ledger, foreign=foreign))))


def _foreign_value(snapshot: Snapshot, since: datetime) -> ForeignValue:
    """Return the record of a value that is not a key of the account."""
    secret = snapshot.secret
    assert secret.value is not None
    look = snapshot.look(secret.value.sha256 or "")
    manages = look is not None and look.manages
    return ForeignValue(secret.version, secret.created_time, since, secret.value.several, manages)


def empty_ledger(snapshot: Snapshot) -> Ledger:
    """Return the ledger of a target of which nothing is known."""
    return Ledger(
        secret=snapshot.target.secret,
        policy=PolicyDurations.of(snapshot.target.policy),
        first_seen=snapshot.now,
        claim=None,
        announced="",
        installation=snapshot.identity.installation if snapshot.identity.copied_from else "",
    )


def follow_path(snapshot: Snapshot) -> Plan | None:
    """Plan the change of path or field: the new path starts as a first key."""
    if not snapshot.target.configured or snapshot.ledger.secret == snapshot.target.secret:
        return None
    return Plan(Reason.MOVED, Record(edits.Moved(snapshot.target.secret, snapshot.late_now)))


def follow_value(snapshot: Snapshot) -> Plan | None:
    """Plan what follows if the secret has another version than the ledger last saw.

    If it has not, plan what follows from the served key's own limit.
    """
    ledger = snapshot.ledger
    explained = _explained_foreign(snapshot)
    purged = bool(ledger.vacant) and snapshot.secret.version == 0  # after the field was emptied
    if not snapshot.target.configured:
        return None
    if not (has_moved(snapshot) or explained or purged):
        return follow_own_limit(snapshot)
    if not snapshot.may_read_values:
        if ledger.served is None and ledger.foreign is None:
            return None  # the version may well be the one in which rotator emptied the field
        return Plan.stopped_by(_not_read(snapshot))
    if needs := needed_value(snapshot):
        return Plan(Reason.VALUE_MOVED, needs=needs)
    if between := _unread_between(snapshot):
        return Plan(Reason.VALUE_MOVED, needs=(NeedVersions(between),))
    value = snapshot.secret.value
    if value is None or value.sha256 is None:
        recorded = ledger.served.secret_version if ledger.served and snapshot.secret.live else 0
        if 0 < recorded < snapshot.secret.version and recorded not in snapshot.versions:
            return Plan(Reason.VALUE_MOVED, needs=(NeedVersions((recorded,)),))
        return _seen(snapshot, None, Reason.WITHDRAWN)
    if ledger.served is not None and value.sha256 == ledger.served.value_sha256:
        same = replace(
            ledger.served,
            secret_version=snapshot.secret.version,
            secret_created_time=snapshot.secret.created_time,
        )
        return _seen(snapshot, same, Reason.VALUE_MOVED)
    for entry in ledger.retiring:
        if entry.value_sha256 == value.sha256:
            return _put_back(snapshot, served_again(snapshot, entry))
    look = snapshot.look(value.sha256)
    if look is None:
        return Plan(Reason.VALUE_MOVED, needs=(NeedLook(value.sha256),))
    if look.key is not None:
        return _adopt(snapshot, look.key)
    for entry in ledger.deleted:
        if entry.value_sha256 == value.sha256:
            # Put back while it was being deleted, or later from an old version: a dead key.
            return _put_back(snapshot, served_again(snapshot, entry))
    return _foreign(snapshot)


def _not_read(snapshot: Snapshot) -> Finding:
    """Return what a person should see of a change that this process may not read."""
    secret = snapshot.secret
    if not secret.live and snapshot.ledger.paused is None:
        return Finding(Reason.SECRET_DELETED, "`rotator run --once` does it now.")
    age = snapshot.vault_now - (secret.created_time or snapshot.vault_now)
    if age > snapshot.settings.resync:
        return Finding(Reason.LEFT_UNREAD, f"Version {secret.version} of {snapshot.target.secret}.")
    look = f"Version {secret.version}: `rotator run --once` looks now."
    return Finding(Reason.CHANGED_NOT_READ, look)


def has_moved(snapshot: Snapshot) -> bool:
    """Tell whether the secret moved, or vanished under a value that was served.

    Only for a target that has a ledger.
    """
    ledger = snapshot.ledger
    if not snapshot.secret.live:
        return ledger.served is not None or ledger.foreign is not None
    if ledger.served is None and ledger.foreign is None:
        # Nothing is served as far as the ledger knows: only a value in the field is news.
        value = snapshot.secret.value
        return value is None or value.sha256 is not None
    return snapshot.version_moved()


def _explained_foreign(snapshot: Snapshot) -> bool:
    """Tell whether to compare a foreign value with the account's keys once more."""
    asked = snapshot.demand is not None and snapshot.demand.adopt
    may_compare = snapshot.listing is not None and snapshot.may_read_values
    return snapshot.ledger.foreign is not None and (may_compare or asked)


def _unread_between(snapshot: Snapshot) -> tuple[int, ...]:
    """Return the versions in between that still have to be read."""
    version = snapshot.ledger.version_seen()
    if not snapshot.ledger.retiring or version is None:
        return ()
    between = versions_since(snapshot, version) or ()
    return tuple(each for each in between if each not in snapshot.versions)


def _fresh_grace(snapshot: Snapshot) -> frozenset[str]:
    """Return the retiring keys that were, or may have been, served in between."""
    ledger, version = snapshot.ledger, snapshot.ledger.version_seen()
    between = versions_since(snapshot, version) if version is not None else None
    digests = [snapshot.versions.get(each) for each in between or ()]
    unknown = between is None or None in digests or not snapshot.secret.live
    return frozenset(
        entry.hash
        for entry in ledger.retiring
        if unknown or entry.value_sha256 in digests
        if not _quarantine_is_exhausted(snapshot, entry)
    )


def _quarantine_is_exhausted(snapshot: Snapshot, entry: RetiringKey) -> bool:
    """Return whether restarts have already doubled a disabled key's quarantine.

    Without this bound, a secret that is rewritten continually would keep the key forever.
    """
    if entry.disabled_at is None or entry.never_served:
        return False
    return entry.since - entry.disabled_at > durations(snapshot).quarantine


def _history_was_deleted(snapshot: Snapshot) -> bool:
    """Return whether the secret was deleted with all its versions, given that its field is empty.

    Another target of the same secret may have recreated it already. Then the version that held the
    served key does not exist, or does not hold that key.
    """
    secret, served = snapshot.secret, snapshot.ledger.served
    if served is None or secret.version == 0:
        return secret.version == 0
    if secret.version == served.secret_version:
        return secret.created_time != served.secret_created_time
    digest = snapshot.versions.get(served.secret_version)
    return secret.version < served.secret_version or digest not in (None, served.value_sha256)


def _seen(
    snapshot: Snapshot, served: ServedKey | None, why: Reason, nonce: str | None = None
) -> Plan:
    """Plan the record of what the secret now holds."""
    removed = served is None and snapshot.access is Access.ACTIVE
    # Only until the next key, so not for one that has ended: earlier releases stop at that word.
    fresh, vacant = _fresh_grace(snapshot), snapshot.secret.version if removed else None
    lost = limit_lost_by(snapshot, served) if served is not None else None
    edit = edits.FollowValue(
        served,
        None,
        why,
        snapshot.late_now,
        fresh,
        nonce=nonce,
        vacant=vacant,
        recreated=removed and _history_was_deleted(snapshot),
        lost_limit=lost,
    )
    found = (Finding(why, "To change one field, use `vault kv patch`."),) if removed else ()
    return Plan(why, Record(edit), findings=found)


def _foreign(snapshot: Snapshot) -> Plan | None:
    """Plan the record of a value that is not a key of the account."""
    known = snapshot.ledger.foreign
    foreign = _foreign_value(snapshot, known.since if known is not None else snapshot.now)
    if foreign == known:
        return None
    why, fresh = Reason.FOREIGN_REPLACED, _fresh_grace(snapshot)
    edit = edits.FollowValue(None, foreign, why, snapshot.late_now, fresh)
    return Plan(Reason.FOREIGN_VALUE, Record(edit))


def _put_back(snapshot: Snapshot, served: ServedKey) -> Plan:
    """Plan the record of a known key put back by hand; a second time in a period is contested.

    Not if it was served last, and a foreign value came between: that undoes nothing of ours.
    """
    ledger, now, hold = snapshot.ledger, snapshot.now, None
    before, last = ledger.put_back, ledger.last_retired()
    restored = ledger.served is None and last is not None and last.hash == served.hash
    if not restored and before is not None and now - before.at < period(snapshot.target.policy):
        why = "known keys were put back twice within one period"
        hold = Hold(Reason.CONTESTED, why, "rotator", now)
    edit = edits.FollowValue(
        served,
        None,
        Reason.PUT_ASIDE,
        snapshot.late_now,
        _fresh_grace(snapshot) - {served.hash},
        None if restored else PutBack(served.hash, now),
        hold,
        lost_limit=limit_lost_by(snapshot, served),
    )
    leaked = Finding(Reason.PUT_BACK_COMPROMISED, "", served.hash)
    found = (leaked,) if is_leaked(snapshot, served.hash) else ()
    return Plan(Reason.PUT_BACK, Record(edit), findings=found)


def _adopt(snapshot: Snapshot, key: IssuedKey) -> Plan:
    """Plan the record of a key of the account that no ledger entry knew.

    If it replaces a served key its age counts from now, else from its making.
    """
    served = _taken_over(snapshot, key)
    if needs := looks_for_lost_limit(snapshot, served):
        return Plan(Reason.VALUE_MOVED, needs=needs)
    if snapshot.ledger.served is not None:
        served = replace(served, due_from=snapshot.now)
    marker = snapshot.marker_of(key)
    return _seen(snapshot, served, Reason.SUPERSEDED, marker.nonce if marker else None)


def _taken_over(snapshot: Snapshot, key: IssuedKey) -> ServedKey:
    """Return the record of a key that no ledger entry knew.

    If somebody else made it, and it has spent the target's limit already, it keeps its own until it
    is replaced: taking a key over must not cut applications off.
    """
    served = served_from(snapshot, key)
    keeps = not served.minted_by_us and has_spent_limit(snapshot.target.key, key)
    return replace(served, limit_kept=keeps)


def heal_disabled(snapshot: Snapshot) -> Plan | None:
    """Plan to enable a served key that rotator had disabled; this needs no claim.

    Not one that leaked: it is replaced, and works no more until then.
    """
    ledger = snapshot.stored.ledger
    if ledger is None or ledger.served is None or not snapshot.target.configured:
        return None
    if (
        not ledger.served.disable_claimed
        or wish(snapshot, ledger.served).why is not Reason.DISABLED_BY_US
    ):
        return None
    if not snapshot.secret.live or snapshot.version_moved():
        return None
    return Plan(Reason.DISABLED_BY_US, Enable(ledger.served.hash), urgent=True)


def dead_key(snapshot: Snapshot) -> tuple[Reason | None, Plan | None]:
    """Tell whether the served key is dead, or must go at once: compromised, and put back.

    Returns:
        The reason for which it must be replaced at once, or None; and a plan if more must be
        observed first, or if a dead key is left as it is.
    """
    served = snapshot.ledger.served
    if served is None or (served.borrowed and served.claimed_at is not None):
        return None, None
    look = snapshot.look(served.hash)
    if look is None:
        # A key that a listing leaves out may be in a workspace that nobody named: ask for it.
        # So is one that was put back after a disable or delete was claimed: it may be off.
        asked = served.removed_by_us or snapshot.listing is not None
        asks = (NeedLook(served.hash),) if asked else ()
        return None, Plan(Reason.GONE, needs=asks) if asks else None
    # An operator who says so just now does not know whether this is the right account.
    if look.key is not None and is_leaked(replace(snapshot, demand=None), served.hash):
        return Reason.PUT_BACK_COMPROMISED, None
    if look.key is not None and look.key.disabled:
        others = [each.served for each in snapshot.beside if each.served is not None]
        if any(each.hash == served.hash and each.disable_claimed for each in others):
            return Reason.DISABLED, None  # rotator did it while the customer was in another group
    if over := access_is_over(snapshot):
        return None, Plan.stopped_by(over)
    reason = cause_of_death(look.key, snapshot.safe_now)
    if reason is None:
        return None, None
    if snapshot.may_read_values and snapshot.secret.value is None:
        return None, Plan(reason, needs=(NeedValue(),))
    if snapshot.may_read_values and snapshot.served_works is None:
        return None, Plan(reason, needs=(NeedProbe(),))
    if snapshot.served_works:
        return None, Plan.stopped_by(Finding(Reason.WRONG_ACCOUNT, "", served.hash))
    if crowd := too_many_dead(snapshot):
        return None, Plan.stopped_by(crowd)
    left_alone = snapshot.target.policy.on_disabled is OnDisabled.HOLD
    if reason is Reason.DISABLED and left_alone and not _was_replaced(snapshot, served):
        name = snapshot.target.name
        marker = parse_marker(look.key.name) if look.key is not None else None
        detail = (
            f"Replace it: `rotator rotate {name}`. Or enable it at OpenRouter, if it did not leak."
        )
        if marker is not None and marker.target != name:
            why = f"It is an old key of {marker.target}, which may have leaked"
            detail = f"{why}: replace it with `rotator rotate {name}`."
        return None, Plan.stopped_by(Finding(Reason.DISABLED_BY_HAND, detail, served.hash))
    return reason, None


def _was_replaced(snapshot: Snapshot, served: ServedKey) -> bool:
    """Tell whether rotator once replaced the served key, and Vault was restored from a backup since.

    Then a newer key of the target exists that the ledger did not know. So the served one was
    disabled by rotator, for whatever reason: it may have leaked, and is not enabled.
    """
    listed = snapshot.listing.keys.values() if snapshot.listing is not None else ()
    made = [each.created_at for each in listed if is_unexplained(snapshot, each)]
    made += [each.minted_at for each in snapshot.ledger.retiring if each.why is Reason.ORPHANED]
    return any(each is not None and each > served.minted_at for each in made)
