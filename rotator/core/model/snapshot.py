"""What a plan is made from: everything observed of one target, as one frozen value.

Only `rotator.engine.observation.observe` builds snapshots. What was not looked at is absent, and
a planner that needs it says so by a `Need`; absence of a thing itself is a value.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any

from rotator.core.keys.attachments import Attachment
from rotator.core.keys.interning import EMPTY_MAPPING
from rotator.core.keys.marker import KeyMarker, parse_marker
from rotator.core.keys.model import IssuedKey, find_invalid_reason
from rotator.core.ledger.model import (
    Claim,
    Hold,
    Ledger,
    RetirementPolicy,
    RetiringKey,
    ServedKey,
    SpendingReading,
)
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason
from rotator.core.target import AccessState, HookEvent, SecretRef, Target

VAULT_CLOCK_RESOLUTION = timedelta(seconds=1)
"""What Vault's ``Date`` may lack, since it has whole seconds: a wait that it judges ends by so
much later, and waking then saves a pass that finds nothing due."""

MAX_CLOCK_SKEW = timedelta(minutes=5)
"""How far this machine's clock and Vault's may differ before nothing destructive is done."""


@dataclass(frozen=True, slots=True)
class ProcessIdentity:
    """Who is acting.

    Attributes:
        instance: the configuration's ``instance``.
        installation: 16 hex digits, drawn once for the state prefix in Vault.
        holder: this process's name in claims, unique for each start.
        copied_from: the installation of which this one is a copy, or None.
        adopted_until: until when all keys of the installation are ours, whatever the ledgers know.
    """

    instance: str
    installation: str
    holder: str
    copied_from: str | None = None
    adopted_until: datetime | None = None

    @property
    def host(self) -> str:
        """The machine's name, with which `holder` begins."""
        return self.holder.rsplit("-", 2)[0]


@dataclass(frozen=True, slots=True)
class PlannerSettings:
    """Settings of the whole process that decisions depend on.

    Attributes:
        claim_timeout: after which a new claim counts as an accident.
        adopt_over: over how long overdue targets are spread when first seen.
        max_dead: how many served keys may be found dead before everything stops.
        resync: how old the knowledge of other targets' keys may be when a key is disabled.
    """

    claim_timeout: timedelta
    adopt_over: timedelta
    max_dead: int
    resync: timedelta = timedelta(hours=1)


@dataclass(frozen=True, slots=True)
class ClaimIds:
    """Random identifiers drawn for a claim that this plan may make.

    Attributes:
        op: names the change in the audit trail.
        nonce: names the attempt in the key's name.
    """

    op: str
    nonce: str


@dataclass(frozen=True, slots=True)
class ObservedLedger:
    """The ledger as read.

    Attributes:
        version: its version in Vault, 0 where there never was one.
        created_time: when Vault wrote that version.
        ledger: its content, or None where there is none or it cannot be used.
        error: why it cannot be used, or None.
        error_detail: one line on the trouble.
        raw_document: the ledger as it is stored, if a newer version wrote more than we know into it and
            it is used all the same.
        deletion_time: when Vault will delete that version by itself, or None.
    """

    version: int
    created_time: datetime | None
    ledger: Ledger | None
    error: Reason | None = None
    error_detail: str = ""
    raw_document: Mapping[str, Any] | None = None
    deletion_time: datetime | None = None

    def claim_expires_at(self) -> datetime:
        """Return when the claim counts as an accident, by Vault's clock."""
        claim = self.ledger.claim if self.ledger is not None else None
        assert claim is not None
        assert self.created_time is not None
        return (claim.written_at or self.created_time) + claim.timeout


@dataclass(frozen=True, slots=True)
class ObservedValue:
    """What the target's field holds, without its plaintext.

    Attributes:
        sha256: of the key in it, of all of it if it has no single key, or None if it is empty.
        has_multiple_keys: whether it has several keys.
        has_surrounding_text: whether there is other text around the key.
    """

    sha256: str | None
    has_multiple_keys: bool = False
    has_surrounding_text: bool = False


@dataclass(frozen=True, slots=True)
class ObservedSecret:
    """A secret as observed.

    Attributes:
        version: the current version, 0 where there never was one.
        created_time: when Vault wrote that version.
        live: whether it can be read.
        value: what the field holds, or None where it was not read.
        deletion_time: when Vault will delete it by itself, or None.
    """

    version: int
    created_time: datetime | None
    live: bool
    value: ObservedValue | None = None
    deletion_time: datetime | None = None

    def is_same_version(self, version: int, created_time: datetime | None) -> bool:
        """Tell whether this is still that version, and not a recreated one of the same number."""
        return self.version == version and self.created_time == created_time


@dataclass(frozen=True, slots=True)
class KeyLookupResult:
    """What OpenRouter said of one key.

    Attributes:
        key: None where it does not know such a key.
        is_management_key: whether it is a management key, which no listing has.
    """

    key: IssuedKey | None
    is_management_key: bool = False


@dataclass(frozen=True, slots=True)
class TargetListing:
    """One target's part of a complete listing of some workspaces.

    Attributes:
        keys: by hash, those that the ledger knows, that the secret holds, or that bear the
            target's marker.
        is_fresh: whether it was begun after this snapshot's ledger was read.
        started_at: when it was begun, by the local clock.
        copy_diverged_at: when a copy of this installation last made a key in its own name for the target.
            It needs none of ours that are older. None if there is no such key.
    """

    keys: Mapping[str, IssuedKey]
    is_fresh: bool
    started_at: datetime
    copy_diverged_at: datetime | None = None


@dataclass(frozen=True, slots=True)
class PeerEntry:
    """What the ledger of another target says of a key.

    Attributes:
        target: whose ledger it is.
        key: its entry there.
        policy: the durations by which it goes there.
    """

    target: Target
    key: ServedKey | RetiringKey
    policy: RetirementPolicy


@dataclass(frozen=True, slots=True)
class UnmanagedRef:
    """A field that the configuration does not name, and that holds one of the target's keys.

    Attributes:
        secret: where it is.
        read_error: why it could not be read, so that the key counts as in use; "" if it was read.
    """

    secret: SecretRef
    read_error: str = ""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """Everything observed of one target.

    Attributes:
        target: what is configured.
        identity: who is acting.
        settings: of the process.
        claim_ids: random identifiers for a claim.
        now: the local clock.
        vault_now: Vault's clock at the last read.
        observed_ledger: the ledger as read.
        secret: the target's secret.
        version_digests: digests of the field in older versions that were read, "" if there was none; None for a
            version that cannot be read.
        lookups: keys that were asked for, by hash.
        listing: this target's part of a listing of the account, if one was made.
        served_key_accepted: whether OpenRouter accepts the served value (``GET /key``); None if it was
            not asked.
        served_by_peers: by hash, the other configured targets that serve one of this target's keys.
        last_spending: by hash, what the ledger's keys had spent when they were last seen. It counts if
            they are gone.
        known_refs: by hash, all other fields that are known to hold one, or to have held it.
        unmanaged_refs: by hash, those that are not configured and hold it now.
        peer_entries: by hash, what the ledgers of other targets say of one of this target's keys.
        sibling_ledgers: the ledgers of the same customer in other groups that serve its key in this field.
        canary_keys: some keys that other targets serve. If OpenRouter knows one of them, the
            management key belongs to our account.
        invalid_peer_key_count: how many other targets' served keys were found dead since the last listing.
        unknown_workspaces: workspaces that targets name and that OpenRouter did not know when the
            account was listed last.
        unreadable_peers: other targets that may serve any key, because they cannot be read. The engine finds
            out right before a key goes; `status` and `plan` say it before.
        shared_backoff_until: until when the target leaves it to others to try, because OpenRouter refuses their
            keys in the same words as its own; None if it does not.
        attachments: by hash, what keys of this target were attached to when that was last read.
        request: an operator's request, or None.
        hook_events: the events for which the target has hooks.
        may_read_values: False if values must not be read (`status` and `plan`).
    """

    target: Target
    identity: ProcessIdentity
    settings: PlannerSettings
    claim_ids: ClaimIds
    now: datetime
    vault_now: datetime
    observed_ledger: ObservedLedger
    secret: ObservedSecret
    version_digests: Mapping[int, str | None] = field(default_factory=lambda: EMPTY_MAPPING)
    lookups: Mapping[str, KeyLookupResult] = field(default_factory=lambda: EMPTY_MAPPING)
    listing: TargetListing | None = None
    served_key_accepted: bool | None = None
    served_by_peers: Mapping[str, frozenset[str]] = field(default_factory=dict)
    last_spending: Mapping[str, SpendingReading] = field(default_factory=dict)
    known_refs: Mapping[str, frozenset[SecretRef]] = field(default_factory=dict)
    unmanaged_refs: Mapping[str, tuple[UnmanagedRef, ...]] = field(default_factory=dict)
    peer_entries: Mapping[str, tuple[PeerEntry, ...]] = field(default_factory=dict)
    sibling_ledgers: tuple[Ledger, ...] = ()
    canary_keys: tuple[str, ...] = ()
    invalid_peer_key_count: int = 0
    unknown_workspaces: frozenset[str] = frozenset()
    unreadable_peers: tuple[str, ...] = ()
    shared_backoff_until: datetime | None = None
    attachments: Mapping[str, frozenset[Attachment]] = field(default_factory=dict)
    request: OperatorRequest | None = None
    hook_events: frozenset[HookEvent] = frozenset()
    may_read_values: bool = True

    @property
    def ledger(self) -> Ledger:
        """The ledger, once the planner has made sure that there is one."""
        assert self.observed_ledger.ledger is not None
        return self.observed_ledger.ledger

    @property
    def served(self) -> ServedKey | None:
        """The key that the ledger calls served, or None."""
        return self.observed_ledger.ledger.served if self.observed_ledger.ledger else None

    @property
    def claim(self) -> Claim | None:
        """The change in progress, or None."""
        return self.observed_ledger.ledger.claim if self.observed_ledger.ledger else None

    @property
    def hold(self) -> Hold | None:
        """What holds the target now, or None."""
        hold = self.observed_ledger.ledger.hold if self.observed_ledger.ledger else None
        return None if hold is None or hold.is_expired(self.earliest_now) else hold

    def serves_removed_key(self) -> bool:
        """Tell whether somebody serves a key again that rotator had disabled or deleted."""
        return self.served is not None and self.served.has_removal_claim

    def list_workspaces(self) -> frozenset[str]:
        """Return every workspace in which the target has keys, or will have.

        A key may have been moved since the ledger was written.
        """
        found = {self.target.key.workspace_id}
        ledger = self.observed_ledger.ledger
        if ledger is not None:
            found.add(ledger.claim.workspace if ledger.claim else None)
            for each in ledger.list_tracked_keys():
                look = self.find_lookup(each.hash)
                moved = look.key.workspace_id if look is not None and look.key is not None else None
                found.add(moved or each.workspace)
        return frozenset(each for each in found if each is not None)

    def is_claim_recoverable(self) -> bool:
        """Tell whether anybody may settle the claim.

        It expired, or an emergency has waited long enough for its holder.
        """
        claim, demand = self.claim, self.request
        if claim is None:
            return False
        hurried = demand is not None and demand.can_preempt(claim, self.identity.holder)
        return hurried or self.vault_now >= self.observed_ledger.claim_expires_at()

    @property
    def earliest_now(self) -> datetime:
        """The earlier of the two clocks. It decides when a wait is over."""
        return min(self.now, self.vault_now)

    @property
    def latest_now(self) -> datetime:
        """The later of the two clocks. Waits begin by it.

        Begun by a clock that is behind, a wait would be cut short once that is corrected.
        """
        return max(self.now, self.vault_now)

    @property
    def access(self) -> AccessState:
        """Whether the target's keys may work now. A clock that leapt ahead ends nothing."""
        ends = self.target.key.ends
        return (
            AccessState.ENDED
            if ends is not None and ends <= self.earliest_now
            else self.target.access
        )

    def has_clock_skew(self) -> bool:
        """Tell whether the two clocks differ by more than is believable."""
        return abs(self.now - self.vault_now) > MAX_CLOCK_SKEW

    def find_lookup(self, key_hash: str) -> KeyLookupResult | None:
        """Return what is known of a key from a GET, or from the listing, or None."""
        if key_hash in self.lookups:
            return self.lookups[key_hash]
        if self.listing is not None and key_hash in self.listing.keys:
            return KeyLookupResult(self.listing.keys[key_hash])
        return None

    def is_key_valid(self, key_hash: str) -> bool:
        """Tell whether OpenRouter was seen to accept a key."""
        look = self.find_lookup(key_hash)
        return look is not None and find_invalid_reason(look.key, self.earliest_now) is None

    def has_version_changed(self) -> bool:
        """Tell whether the secret is another version, or value, than the ledger last saw."""
        served, value = self.ledger.served, self.secret.value
        if served is not None and value is not None and value.sha256 != served.value_sha256:
            return True
        seen = served or self.ledger.foreign
        if seen is None:
            return self.secret.live
        return not self.secret.is_same_version(seen.secret_version, seen.secret_created_time)

    def find_own_marker(self, key: IssuedKey) -> KeyMarker | None:
        """Return the key's marker if it names this installation and target, else None."""
        marker = parse_marker(key.name)
        if marker is None or marker.installation != self.identity.installation:
            return None
        return marker if marker.target == self.target.name else None
