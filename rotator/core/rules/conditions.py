"""Each check is named for what it finds, looks at one snapshot, and returns a finding or None."""

from __future__ import annotations

from datetime import datetime, timedelta

from rotator.core.formatting import format_timestamp
from rotator.core.keys.model import MANAGEMENT_KEYS_URL
from rotator.core.ledger.model import FailureRecord
from rotator.core.model.actions import Finding
from rotator.core.model.expiry import compute_renewal_time, format_end_access_hint
from rotator.core.model.snapshot import VAULT_CLOCK_RESOLUTION, Snapshot
from rotator.core.reasons import Reason
from rotator.core.rules.attachment_inheritance import (
    find_missing_attachments,
    has_guardrail_changed,
)
from rotator.core.rules.desired_state import is_compromised


def check_ledger_unusable(snapshot: Snapshot) -> Finding | None:
    """The ledger is unreadable, or a newer version of rotator wrote it."""
    trouble = snapshot.observed_ledger.error
    if trouble is None:
        return None
    return Finding(trouble, snapshot.observed_ledger.error_detail)


def check_claim_in_progress(snapshot: Snapshot) -> Finding | None:
    """Another change is in progress, by this process or another."""
    claim = snapshot.claim
    if claim is None or snapshot.is_claim_recoverable():
        return None
    over = f"If it is dead, another one takes over at {snapshot.observed_ledger.claim_expires_at():%H:%M:%S} UTC."
    return Finding(Reason.CLAIMED, f"It is {claim.holder} ({claim.kind}). {over}", claim.key)


def check_foreign_value(snapshot: Snapshot) -> Finding | None:
    """The field holds a value that is not a key of the account, or not a single one."""
    ledger = snapshot.observed_ledger.ledger
    if ledger is None or ledger.foreign is None:
        return None
    target, demand = snapshot.target, snapshot.request
    flags, leaked = "--overwrite-foreign", demand is not None and demand.compromised
    if leaked:
        flags = f"--compromised {flags}"
    replaces = f"`rotator rotate {target.name} {flags}`"
    if ledger.foreign.manages:
        detail = (
            "It is a management key: anyone who can read it can create, change and delete all keys. Replace it now: "
            f"{replaces}. Then delete it at {MANAGEMENT_KEYS_URL}; if rotator itself uses it, give rotator another one first."
        )
    elif ledger.foreign.several and leaked:
        detail = "It has several keys: `rotator leaked` asks which one leaked, and stops it."
    elif ledger.foreign.several:
        detail = f"It has several keys: leave one in {target.secret}, or give each a field and a target of its own."
    else:
        detail = f"Put one into {target.secret}, or replace the value: {replaces}."
    return Finding(Reason.FOREIGN_VALUE, detail)


def check_key_served_twice(snapshot: Snapshot) -> Finding | None:
    """Another configured target serves the same key."""
    served = snapshot.served
    if served is None or not (others := snapshot.served_by_peers.get(served.hash)):
        return None
    names = " ".join(sorted({snapshot.target.name, *others}))
    detail = f"`rotator rotate {names}` gives each its own."
    return Finding(Reason.SERVED_TWICE, detail, served.hash)


def check_key_compromised(snapshot: Snapshot) -> Finding | None:
    """The served key is called compromised, as before somebody put it back, or for another target."""
    served = snapshot.served
    if served is None or not is_compromised(snapshot, served.hash):
        return None
    return Finding(Reason.PUT_BACK_COMPROMISED, "", served.hash)


def check_target_held(snapshot: Snapshot) -> Finding | None:
    """An operator put the target on hold."""
    hold = snapshot.hold
    if hold is None or hold.reason is Reason.CONTESTED:
        return None
    until = f" until {hold.until:%Y-%m-%d %H:%M} UTC" if hold.until is not None else ""
    ends = f"`rotator release {snapshot.target.name}` ends the hold"
    return Finding(hold.reason, f"By {hold.by}{until}: {hold.why} ({ends}).")


def check_field_contested(snapshot: Snapshot) -> Finding | None:
    """Something keeps writing old values into the field: a new one would not stay."""
    if snapshot.hold is None or snapshot.hold.reason is not Reason.CONTESTED:
        return None
    target = snapshot.target
    detail = (
        f"Often it is Terraform or a deployment. Let it leave `{target.secret}` alone, "
        f"then run `rotator release {target.name}`."
    )
    return Finding(Reason.CONTESTED, detail)


def check_access_expired(snapshot: Snapshot) -> Finding | None:
    """The served key had ended before rotator was to supply the target's application."""
    served, settings = snapshot.ledger.served, snapshot.target.key
    if served is None or served.expires_at is None or served.expires_at > snapshot.earliest_now:
        return None
    ended_before = not served.minted_by_us and served.expires_at <= snapshot.ledger.first_seen
    prolonged = settings.expires_in is not None or settings.ends is not None
    if prolonged or not (ended_before or served.temporary):
        return None
    detail = (
        f"It ended at {format_timestamp(served.expires_at)}. `rotator rotate {snapshot.target.name}` makes a new "
        f"one. If access is over, say so: {format_end_access_hint(snapshot.target, served.expires_at)}."
    )
    return Finding(Reason.ACCESS_OVER, detail, served.hash)


def check_clock_skew(snapshot: Snapshot) -> Finding | None:
    """This machine's clock and Vault's differ by more than five minutes."""
    if not snapshot.has_clock_skew():
        return None
    seconds = (snapshot.now - snapshot.vault_now).total_seconds()
    return Finding(Reason.CLOCKS_DISAGREE, f"Local minus Vault: {seconds:+.0f} s.")


def check_no_live_version(snapshot: Snapshot) -> Finding | None:
    """The secret has no version that can be read, and somebody may bring one back."""
    needed = not (snapshot.secret.live or snapshot.ledger.has_ended())
    return Finding(Reason.NO_LIVE_VERSION) if needed else None


def _get_next_retry_time(snapshot: Snapshot, failure: FailureRecord) -> datetime:
    """Return until when a failure keeps its target waiting."""
    listing = snapshot.listing
    if failure.reason is Reason.UNAUTHORISED and listing is not None and listing.is_fresh:
        return snapshot.now  # OpenRouter accepts the management key again
    return max(failure.next_try, snapshot.shared_backoff_until or failure.next_try)


def check_backoff(snapshot: Snapshot) -> Finding | None:
    """The last attempt failed, and the next one waits its time."""
    failure = (
        snapshot.observed_ledger.ledger.failure
        if snapshot.observed_ledger.ledger is not None
        else None
    )
    if failure is None or _get_next_retry_time(snapshot, failure) <= snapshot.now:
        return None
    return Finding(Reason.BACKING_OFF, failure.detail)


def check_rotation_backoff(snapshot: Snapshot) -> Finding | None:
    """The last attempt failed. A hook or a late guardrail only holds up old keys."""
    finding, failure = check_backoff(snapshot), snapshot.ledger.failure
    harmless = (Reason.HOOK_FAILED, Reason.UNGUARDED)
    return None if failure is not None and failure.reason in harmless else finding


ATTACHMENT_REPAIR_PERIOD = timedelta(hours=2)
"""What was published earlier without a guardrail was so by a release that knew none: an upgrade must not
refuse calls that its application makes by now."""


def check_missing_attachments(snapshot: Snapshot) -> Finding | None:
    """The served key lacks something that the one before is attached to, or the configured guardrail."""
    served = snapshot.ledger.served
    if served is None or served.is_read_only or not snapshot.target.is_configured:
        return None
    is_new = snapshot.vault_now - served.published_at < ATTACHMENT_REPAIR_PERIOD
    compared, changed = served.claimed_at is not None and is_new, has_guardrail_changed(snapshot)
    if (
        not served.unguarded
        and not changed
        and not (compared and find_missing_attachments(snapshot))
    ):
        return None
    expected = changed and not served.unguarded and snapshot.ledger.failure is None
    detail = (
        "The configuration names another guardrail now." if changed else "rotator keeps trying."
    )
    return Finding(Reason.UNGUARDED, detail, served.hash, expected)


def compute_blocker_expiry(snapshot: Snapshot, stop: Finding) -> datetime | None:
    """Return when what stops a target ends by itself, by the local clock, or None."""
    failure, hold, served = snapshot.ledger.failure, snapshot.hold, snapshot.served
    if stop.reason is Reason.BACKING_OFF and failure is not None:
        return _get_next_retry_time(snapshot, failure)
    if stop.reason is Reason.HELD and hold is not None and hold.until is not None:
        return snapshot.now + (hold.until - snapshot.earliest_now) + VAULT_CLOCK_RESOLUTION
    if stop.reason in (Reason.SERVED_TWICE, Reason.CONTESTED) and served is not None:
        needed = compute_renewal_time(snapshot.target, served)  # that waits for nobody
        if needed is not None and needed > snapshot.vault_now:
            return snapshot.now + (needed - snapshot.vault_now) + VAULT_CLOCK_RESOLUTION
    return None


def check_too_many_invalid_keys(snapshot: Snapshot) -> Finding | None:
    """With this target's served key, more are dead than is believable.

    Keys that rotator had removed itself, and that somebody served again, are no wonder.
    """
    dead = snapshot.invalid_peer_key_count + 1
    if dead <= snapshot.settings.max_dead or snapshot.serves_removed_key():
        return None
    detail = f"{dead} are dead, and `daemon.max_dead` allows {snapshot.settings.max_dead}."
    return Finding(Reason.TOO_MANY_DEAD, detail)
