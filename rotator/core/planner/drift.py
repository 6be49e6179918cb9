"""Which key a target serves: a fact that is read from the secret, not remembered.

`plan_first_ledger` rebuilds a missing ledger from the two other sources; `plan_secret_drift` brings the
ledger up to date when somebody else changed the secret; `diagnose_served_key` decides what it means that
OpenRouter no longer accepts a served key.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey, find_invalid_reason
from rotator.core.ledger import edits
from rotator.core.ledger.model import (
    ForeignValue,
    Hold,
    Ledger,
    PutBackRecord,
    RetirementPolicy,
    RetiringKey,
    ServedKey,
)
from rotator.core.model.actions import (
    EnableServedKey,
    Finding,
    NeedKeyLookup,
    NeedSecretValue,
    NeedSecretVersions,
    NeedServedKeyProbe,
    Plan,
    UpdateLedger,
)
from rotator.core.model.snapshot import Snapshot
from rotator.core.model.untracked_keys import is_untracked
from rotator.core.planner.key_records import build_restored_key, build_served_key
from rotator.core.planner.lost_limit import (
    detect_lost_limit,
    plan_key_limit_drift,
    request_lost_limit_lookups,
)
from rotator.core.planner.recovery import list_intermediate_versions, request_value_if_unread
from rotator.core.reasons import Reason
from rotator.core.rules.conditions import check_access_expired, check_too_many_invalid_keys
from rotator.core.rules.desired_state import compute_desired_state, is_compromised
from rotator.core.rules.drain import get_retirement_policy
from rotator.core.scheduling.schedule import get_rotation_period
from rotator.core.spending.limits import has_spent_limit
from rotator.core.target import AccessState, OnDisabledAction


def plan_first_ledger(snapshot: Snapshot) -> Plan | None:
    """Plan the first ledger of a target, or a new one if it was lost.

    Nothing is remembered then, so every grace starts afresh. The next listing finds predecessors
    that are marked as ours.
    """
    if snapshot.observed_ledger.ledger is not None:
        return None
    if not snapshot.may_read_values:
        return Plan(Reason.FIRST_SEEN)
    if needs := request_value_if_unread(snapshot):
        return Plan(Reason.FIRST_SEEN, needs=needs)
    ledger = build_empty_ledger(snapshot)
    value = snapshot.secret.value
    if value is None or value.sha256 is None:
        return Plan(
            Reason.FIRST_SEEN, UpdateLedger(edits.CreateLedger(replace(ledger, whole_life=True)))
        )
    look = snapshot.find_lookup(value.sha256)
    if look is None:
        return Plan(Reason.FIRST_SEEN, needs=(NeedKeyLookup(value.sha256),))
    if look.key is not None:
        served = _build_adopted_key(snapshot, look.key)
        if look.key.disabled and snapshot.access is not AccessState.ACTIVE:
            # The ledger was lost while the target was off: rotator disabled its own key.
            served = replace(served, disable_claimed=snapshot.find_own_marker(look.key) is not None)
        ledger = replace(ledger, served=served, announced=served.hash)
        return Plan(Reason.FIRST_SEEN, UpdateLedger(edits.CreateLedger(ledger)))
    foreign = _build_foreign_value(snapshot, snapshot.now)
    return Plan(
        Reason.FOREIGN_VALUE, UpdateLedger(edits.CreateLedger(replace(ledger, foreign=foreign)))
    )


def _build_foreign_value(snapshot: Snapshot, since: datetime) -> ForeignValue:
    """Return the record of a value that is not a key of the account."""
    secret = snapshot.secret
    assert secret.value is not None
    look = snapshot.find_lookup(secret.value.sha256 or "")
    manages = look is not None and look.is_management_key
    return ForeignValue(
        secret.version, secret.created_time, since, secret.value.has_multiple_keys, manages
    )


def build_empty_ledger(snapshot: Snapshot) -> Ledger:
    """Return the ledger of a target of which nothing is known."""
    return Ledger(
        secret=snapshot.target.secret,
        policy=RetirementPolicy.from_policy(snapshot.target.policy),
        first_seen=snapshot.now,
        claim=None,
        announced="",
        installation=snapshot.identity.installation if snapshot.identity.copied_from else "",
    )


def plan_path_change(snapshot: Snapshot) -> Plan | None:
    """Plan the change of path or field: the new path starts as a first key."""
    if not snapshot.target.is_configured or snapshot.ledger.secret == snapshot.target.secret:
        return None
    return Plan(
        Reason.MOVED,
        UpdateLedger(edits.RecordPathChange(snapshot.target.secret, snapshot.latest_now)),
    )


def plan_secret_drift(snapshot: Snapshot) -> Plan | None:
    """Plan what follows if the secret has another version than the ledger last saw.

    If it has not, plan what follows from the served key's own limit.
    """
    ledger = snapshot.ledger
    explained = _should_recheck_foreign_value(snapshot)
    purged = bool(ledger.vacant) and snapshot.secret.version == 0  # after the field was emptied
    if not snapshot.target.is_configured:
        return None
    if not (has_secret_drifted(snapshot) or explained or purged):
        return plan_key_limit_drift(snapshot)
    if not snapshot.may_read_values:
        if ledger.served is None and ledger.foreign is None:
            return None  # the version may well be the one in which rotator emptied the field
        return Plan.from_blocker(_build_unread_change_finding(snapshot))
    if needs := request_value_if_unread(snapshot):
        return Plan(Reason.VALUE_MOVED, needs=needs)
    if between := _find_unread_versions(snapshot):
        return Plan(Reason.VALUE_MOVED, needs=(NeedSecretVersions(between),))
    value = snapshot.secret.value
    if value is None or value.sha256 is None:
        recorded = ledger.served.secret_version if ledger.served and snapshot.secret.live else 0
        if 0 < recorded < snapshot.secret.version and recorded not in snapshot.version_digests:
            return Plan(Reason.VALUE_MOVED, needs=(NeedSecretVersions((recorded,)),))
        return _plan_record_value(snapshot, None, Reason.WITHDRAWN)
    if ledger.served is not None and value.sha256 == ledger.served.value_sha256:
        same = replace(
            ledger.served,
            secret_version=snapshot.secret.version,
            secret_created_time=snapshot.secret.created_time,
        )
        return _plan_record_value(snapshot, same, Reason.VALUE_MOVED)
    for entry in ledger.retiring:
        if entry.value_sha256 == value.sha256:
            return _plan_record_put_back(snapshot, build_restored_key(snapshot, entry))
    look = snapshot.find_lookup(value.sha256)
    if look is None:
        return Plan(Reason.VALUE_MOVED, needs=(NeedKeyLookup(value.sha256),))
    if look.key is not None:
        return _plan_adopt_new_value(snapshot, look.key)
    for entry in ledger.deleted:
        if entry.value_sha256 == value.sha256:
            # Put back while it was being deleted, or later from an old version: a dead key.
            return _plan_record_put_back(snapshot, build_restored_key(snapshot, entry))
    return _plan_record_foreign_value(snapshot)


def _build_unread_change_finding(snapshot: Snapshot) -> Finding:
    """Return what a person should see of a change that this process may not read."""
    secret = snapshot.secret
    if not secret.live and snapshot.ledger.paused is None:
        return Finding(Reason.SECRET_DELETED, "`rotator run --once` does it now.")
    age = snapshot.vault_now - (secret.created_time or snapshot.vault_now)
    if age > snapshot.settings.resync:
        return Finding(Reason.LEFT_UNREAD, f"Version {secret.version} of {snapshot.target.secret}.")
    look = f"Version {secret.version}: `rotator run --once` looks now."
    return Finding(Reason.CHANGED_NOT_READ, look)


def has_secret_drifted(snapshot: Snapshot) -> bool:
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
    return snapshot.has_version_changed()


def _should_recheck_foreign_value(snapshot: Snapshot) -> bool:
    """Tell whether to compare a foreign value with the account's keys once more."""
    asked = snapshot.request is not None and snapshot.request.adopt
    may_compare = snapshot.listing is not None and snapshot.may_read_values
    return snapshot.ledger.foreign is not None and (may_compare or asked)


def _find_unread_versions(snapshot: Snapshot) -> tuple[int, ...]:
    """Return the versions in between that still have to be read."""
    version = snapshot.ledger.get_last_observed_version()
    if not snapshot.ledger.retiring or version is None:
        return ()
    between = list_intermediate_versions(snapshot, version) or ()
    return tuple(each for each in between if each not in snapshot.version_digests)


def _find_keys_needing_grace_restart(snapshot: Snapshot) -> frozenset[str]:
    """Return the retiring keys that were, or may have been, served in between."""
    ledger, version = snapshot.ledger, snapshot.ledger.get_last_observed_version()
    between = list_intermediate_versions(snapshot, version) if version is not None else None
    digests = [snapshot.version_digests.get(each) for each in between or ()]
    unknown = between is None or None in digests or not snapshot.secret.live
    return frozenset(
        entry.hash
        for entry in ledger.retiring
        if unknown or entry.value_sha256 in digests
        if not _is_quarantine_extension_exhausted(snapshot, entry)
    )


def _is_quarantine_extension_exhausted(snapshot: Snapshot, entry: RetiringKey) -> bool:
    """Return whether restarts have already doubled a disabled key's quarantine.

    Without this bound, a secret that is rewritten continually would keep the key forever.
    """
    if entry.disabled_at is None or entry.never_served:
        return False
    return entry.since - entry.disabled_at > get_retirement_policy(snapshot).quarantine


def _was_secret_history_deleted(snapshot: Snapshot) -> bool:
    """Return whether the secret was deleted with all its versions, given that its field is empty.

    Another target of the same secret may have recreated it already. Then the version that held the
    served key does not exist, or does not hold that key.
    """
    secret, served = snapshot.secret, snapshot.ledger.served
    if served is None or secret.version == 0:
        return secret.version == 0
    if secret.version == served.secret_version:
        return secret.created_time != served.secret_created_time
    digest = snapshot.version_digests.get(served.secret_version)
    return secret.version < served.secret_version or digest not in (None, served.value_sha256)


def _plan_record_value(
    snapshot: Snapshot, served: ServedKey | None, why: Reason, nonce: str | None = None
) -> Plan:
    """Plan the record of what the secret now holds."""
    removed = served is None and snapshot.access is AccessState.ACTIVE
    # Only until the next key, so not for one that has ended: earlier releases stop at that word.
    fresh, vacant = (
        _find_keys_needing_grace_restart(snapshot),
        snapshot.secret.version if removed else None,
    )
    lost = detect_lost_limit(snapshot, served) if served is not None else None
    edit = edits.RecordSecretDrift(
        served,
        None,
        why,
        snapshot.latest_now,
        fresh,
        nonce=nonce,
        empty_version=vacant,
        secret_recreated=removed and _was_secret_history_deleted(snapshot),
        lost_limit=lost,
    )
    found = (Finding(why, "To change one field, use `vault kv patch`."),) if removed else ()
    return Plan(why, UpdateLedger(edit), findings=found)


def _plan_record_foreign_value(snapshot: Snapshot) -> Plan | None:
    """Plan the record of a value that is not a key of the account."""
    known = snapshot.ledger.foreign
    foreign = _build_foreign_value(snapshot, known.since if known is not None else snapshot.now)
    if foreign == known:
        return None
    why, fresh = Reason.FOREIGN_REPLACED, _find_keys_needing_grace_restart(snapshot)
    edit = edits.RecordSecretDrift(None, foreign, why, snapshot.latest_now, fresh)
    return Plan(Reason.FOREIGN_VALUE, UpdateLedger(edit))


def _plan_record_put_back(snapshot: Snapshot, served: ServedKey) -> Plan:
    """Plan the record of a known key put back by hand; a second time in a period is contested.

    Not if it was served last, and a foreign value came between: that undoes nothing of ours.
    """
    ledger, now, hold = snapshot.ledger, snapshot.now, None
    before, last = ledger.put_back, ledger.find_last_retired_key()
    restored = ledger.served is None and last is not None and last.hash == served.hash
    if (
        not restored
        and before is not None
        and now - before.at < get_rotation_period(snapshot.target.policy)
    ):
        why = "known keys were put back twice within one period"
        hold = Hold(Reason.CONTESTED, why, "rotator", now)
    edit = edits.RecordSecretDrift(
        served,
        None,
        Reason.PUT_ASIDE,
        snapshot.latest_now,
        _find_keys_needing_grace_restart(snapshot) - {served.hash},
        None if restored else PutBackRecord(served.hash, now),
        hold,
        lost_limit=detect_lost_limit(snapshot, served),
    )
    leaked = Finding(Reason.PUT_BACK_COMPROMISED, "", served.hash)
    found = (leaked,) if is_compromised(snapshot, served.hash) else ()
    return Plan(Reason.PUT_BACK, UpdateLedger(edit), findings=found)


def _plan_adopt_new_value(snapshot: Snapshot, key: IssuedKey) -> Plan:
    """Plan the record of a key of the account that no ledger entry knew.

    If it replaces a served key its age counts from now, else from its making.
    """
    served = _build_adopted_key(snapshot, key)
    if needs := request_lost_limit_lookups(snapshot, served):
        return Plan(Reason.VALUE_MOVED, needs=needs)
    if snapshot.ledger.served is not None:
        served = replace(served, due_from=snapshot.now)
    marker = snapshot.find_own_marker(key)
    return _plan_record_value(snapshot, served, Reason.SUPERSEDED, marker.nonce if marker else None)


def _build_adopted_key(snapshot: Snapshot, key: IssuedKey) -> ServedKey:
    """Return the record of a key that no ledger entry knew.

    If somebody else made it, and it has spent the target's limit already, it keeps its own until it
    is replaced: taking a key over must not cut applications off.
    """
    served = build_served_key(snapshot, key)
    keeps = not served.minted_by_us and has_spent_limit(snapshot.target.key, key)
    return replace(served, limit_kept=keeps)


def plan_reenable_served_key(snapshot: Snapshot) -> Plan | None:
    """Plan to enable a served key that rotator had disabled; this needs no claim.

    Not one that leaked: it is replaced, and works no more until then.
    """
    ledger = snapshot.observed_ledger.ledger
    if ledger is None or ledger.served is None or not snapshot.target.is_configured:
        return None
    if (
        not ledger.served.disable_claimed
        or compute_desired_state(snapshot, ledger.served).why is not Reason.DISABLED_BY_US
    ):
        return None
    if not snapshot.secret.live or snapshot.has_version_changed():
        return None
    return Plan(Reason.DISABLED_BY_US, EnableServedKey(ledger.served.hash), urgent=True)


def diagnose_served_key(snapshot: Snapshot) -> tuple[Reason | None, Plan | None]:
    """Tell whether the served key is dead, or must go at once: compromised, and put back.

    Returns:
        The reason for which it must be replaced at once, or None; and a plan if more must be
        observed first, or if a dead key is left as it is.
    """
    served = snapshot.ledger.served
    if served is None or (served.borrowed and served.claimed_at is not None):
        return None, None
    look = snapshot.find_lookup(served.hash)
    if look is None:
        # A key that a listing leaves out may be in a workspace that nobody named: ask for it.
        # So is one that was put back after a disable or delete was claimed: it may be off.
        asked = served.has_removal_claim or snapshot.listing is not None
        asks = (NeedKeyLookup(served.hash),) if asked else ()
        return None, Plan(Reason.GONE, needs=asks) if asks else None
    # An operator who says so just now does not know whether this is the right account.
    if look.key is not None and is_compromised(replace(snapshot, request=None), served.hash):
        return Reason.PUT_BACK_COMPROMISED, None
    if look.key is not None and look.key.disabled:
        others = [each.served for each in snapshot.sibling_ledgers if each.served is not None]
        if any(each.hash == served.hash and each.disable_claimed for each in others):
            return Reason.DISABLED, None  # rotator did it while the customer was in another group
    if over := check_access_expired(snapshot):
        return None, Plan.from_blocker(over)
    reason = find_invalid_reason(look.key, snapshot.earliest_now)
    if reason is None:
        return None, None
    if snapshot.may_read_values and snapshot.secret.value is None:
        return None, Plan(reason, needs=(NeedSecretValue(),))
    if snapshot.may_read_values and snapshot.served_key_accepted is None:
        return None, Plan(reason, needs=(NeedServedKeyProbe(),))
    if snapshot.served_key_accepted:
        return None, Plan.from_blocker(Finding(Reason.WRONG_ACCOUNT, "", served.hash))
    if crowd := check_too_many_invalid_keys(snapshot):
        return None, Plan.from_blocker(crowd)
    left_alone = snapshot.target.policy.on_disabled is OnDisabledAction.HOLD
    if (
        reason is Reason.DISABLED
        and left_alone
        and not _was_replaced_before_restore(snapshot, served)
    ):
        name = snapshot.target.name
        marker = parse_marker(look.key.name) if look.key is not None else None
        detail = (
            f"Replace it: `rotator rotate {name}`. Or enable it at OpenRouter, if it did not leak."
        )
        if marker is not None and marker.target != name:
            why = f"It is an old key of {marker.target}, which may have leaked"
            detail = f"{why}: replace it with `rotator rotate {name}`."
        return None, Plan.from_blocker(Finding(Reason.DISABLED_BY_HAND, detail, served.hash))
    return reason, None


def _was_replaced_before_restore(snapshot: Snapshot, served: ServedKey) -> bool:
    """Tell whether rotator once replaced the served key, and Vault was restored from a backup since.

    Then a newer key of the target exists that the ledger did not know. So the served one was
    disabled by rotator, for whatever reason: it may have leaked, and is not enabled.
    """
    listed = snapshot.listing.keys.values() if snapshot.listing is not None else ()
    made = [each.created_at for each in listed if is_untracked(snapshot, each)]
    made += [each.minted_at for each in snapshot.ledger.retiring if each.why is Reason.ORPHANED]
    return any(each is not None and each > served.minted_at for each in made)
