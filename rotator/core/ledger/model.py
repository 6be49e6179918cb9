"""The ledger: what rotator remembers of one target, as frozen values.

One document per target in Vault, written only by check-and-set. It never holds plaintext, and
it is compared with Vault's secret and OpenRouter's keys before it is believed. All instants
are aware and in UTC.

`rotator.core.ledger.codec` turns it into JSON. Each field has an explicit stored name. A new field needs
`omit_if_default=True` and a default that means "as before", so that older releases can still read
the ledgers of all targets that do not use it. Stored names and defaults never change.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass, fields, replace
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Annotated, Any

from rotator.core.keys.attachments import Attachment
from rotator.core.keys.model import KeyTag, SpendCounters
from rotator.core.reasons import Reason
from rotator.core.stored import Stored
from rotator.core.target import DeadlineAction, DrainEvidence, LimitReset, RotationPolicy, SecretRef

MAX_ABANDONED_NONCES = 20
"""How many abandoned nonces are remembered."""

MAX_DELETED_KEYS = 5
"""How many deleted predecessors are remembered."""

MAX_AUDIT_HEADS = 4
"""Of how many audit trails the last head is remembered."""

MAX_OTHER_REFS = 20
"""How many other fields are remembered that hold the same key."""


class ClaimKind(StrEnum):
    """What a claim is for."""

    ROTATE = "rotate"
    ROLLBACK = "rollback"
    DISABLE = "disable"
    DELETE = "delete"
    FENCE = "fence"


@dataclass(frozen=True, slots=True)
class LostLimit:
    """A served key's own limit, which the key that was served next does not have.

    Attributes:
        key: hash of the key that had the limit.
        limit: in US dollars.
        reset: how often the limit reset, None for never.
        reported_at: when the loss was reported, or None if the report is pending.
    """

    key: Annotated[str, Stored("key")]
    limit: Annotated[float, Stored("limit")]
    reset: Annotated[LimitReset | None, Stored("reset")]
    reported_at: Annotated[datetime | None, Stored("reported_at")] = None


@dataclass(frozen=True, slots=True)
class Claim:
    """The one change in progress: written before anything is done, ended by its outcome.

    Attributes:
        kind: what it is for.
        op: random hex; the ``op`` of all its audit events begins with it.
        holder: the process that holds it.
        started_at: when the holder took it, by its own clock.
        timeout: after which it counts as an accident, if its holder wrote nothing since.
        reason: why.
        base_version: the secret's version on which the change is based.
        base_created_time: when Vault wrote that version, None for version 0.
        nonce: of the key to be created (kind rotate).
        key: hash of the key that it is about (kinds rollback, disable, delete), or of
            the created key where its hash is not its plaintext's SHA-256.
        value_sha256: of the created key's plaintext, only where it differs from its hash.
        workspace: the workspace in which a key is created, None for the default one.
        written_at: when its holder last wrote it, by Vault's clock. None means: in this very
            version of the ledger. An edit by somebody else sets it, so that the claim ages on.
        lost_limit: the limit that the target loses if the claimed key is served, or None.
    """

    kind: Annotated[ClaimKind, Stored("kind")]
    op: Annotated[str, Stored("op")]
    holder: Annotated[str, Stored("holder")]
    started_at: Annotated[datetime, Stored("started_at")]
    timeout: Annotated[timedelta, Stored("timeout")]
    reason: Annotated[Reason, Stored("reason")]
    base_version: Annotated[int, Stored("base_version")]
    base_created_time: Annotated[datetime | None, Stored("base_created_time")]
    nonce: Annotated[str | None, Stored("nonce")] = None
    key: Annotated[str | None, Stored("key")] = None
    value_sha256: Annotated[str | None, Stored("value_sha256")] = None
    workspace: Annotated[str | None, Stored("workspace")] = None
    written_at: Annotated[datetime | None, Stored("written_at")] = None
    lost_limit: Annotated[LostLimit | None, Stored("lost_limit", omit_if_default=True)] = None

    def is_based_on(self, version: int, created_time: datetime | None) -> bool:
        """Tell whether a version of the secret is the one that the change is based on."""
        return (version, created_time) == (self.base_version, self.base_created_time)


@dataclass(frozen=True, slots=True)
class KeyTerms:
    """What a key was made with, remembered for the day on which it can no longer be asked.

    Attributes:
        limit: spending cap in US dollars, None for unlimited.
        limit_reset: when the cap starts afresh, None for never.
        include_byok_in_limit: whether spending on own provider keys counts.
        creator_user_id: the member it belongs to, or None.
        tags: its tags.
    """

    limit: Annotated[float | None, Stored("limit")]
    limit_reset: Annotated[LimitReset | None, Stored("limit_reset")]
    include_byok_in_limit: Annotated[bool, Stored("include_byok_in_limit")]
    creator_user_id: Annotated[str | None, Stored("creator_user_id")]
    tags: Annotated[tuple[KeyTag, ...], Stored("tags", omit_if_default=True)] = ()


@dataclass(frozen=True, slots=True)
class SpendingReading:
    """What one or more keys had spent when OpenRouter last showed them.

    Attributes:
        seen_at: when that was. `Spent.current` tells what counts later.
        credits: of OpenRouter's credits.
        byok: on own provider keys.
    """

    seen_at: Annotated[datetime, Stored("seen_at")]
    credits: Annotated[SpendCounters, Stored("credits")]
    byok: Annotated[SpendCounters, Stored("byok")]

    def without_past_periods(self, now: datetime) -> SpendingReading:
        """Return what of it counts now."""
        seen_at = self.seen_at
        return SpendingReading(
            now,
            self.credits.without_past_periods(seen_at, now),
            self.byok.without_past_periods(seen_at, now),
        )

    def __add__(self, later: SpendingReading) -> SpendingReading:
        """Return it together with what was seen later."""
        mine = self.without_past_periods(later.seen_at)
        return SpendingReading(later.seen_at, mine.credits + later.credits, mine.byok + later.byok)

    def __sub__(self, before: SpendingReading) -> SpendingReading:
        """Return what was spent since an earlier look."""
        former = before.without_past_periods(self.seen_at)
        return SpendingReading(self.seen_at, self.credits - former.credits, self.byok - former.byok)

    def fieldwise_max(self, later: SpendingReading) -> SpendingReading:
        """Return the higher of each figure, where some keys are missing in what was seen later."""
        mine = self.without_past_periods(later.seen_at)
        credits_, byok = (
            mine.credits.fieldwise_max(later.credits),
            mine.byok.fieldwise_max(later.byok),
        )
        return SpendingReading(later.seen_at, credits_, byok)


class RemovalMode(StrEnum):
    """How a retiring key goes."""

    AFTER_GRACE = "after_grace"
    """After its grace period, once it is no longer used."""
    AT_ONCE = "at_once"
    """Now, used or not."""
    NEVER = "never"
    """Not at all: it is served at a path that the configuration no longer names."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrackedKey:
    """What the ledger knows of every key, served or retiring.

    Attributes:
        hash: its identity at OpenRouter.
        value_sha256: of its plaintext; the same, unless OpenRouter says otherwise.
        minted_by_us: whether rotator made it. Others are disabled only once they are unused.
        workspace: its workspace, None for the default one or unknown.
        minted_at: when it was made, by OpenRouter's clock; None if unknown.
        expires_at: when it stops working by itself, None for never.
        terms: what it was made with, None if unknown.
        disable_claimed: whether a disable was ever claimed for it.
        delete_claimed: whether a delete was ever claimed for it.
        compromised: whether an operator called it compromised.
        limit_kept: whether it has a limit of its own until it is gone, and what it spends does not
            count against the target's. So it is with keys of release 1, which limited only new ones,
            and with those that had spent the target's limit before rotator took them over.
        lifetime_kept: whether its successors live as long as it does (`rotator.core.model.expiry`).
        temporary: whether release 3 said that access ends with it.
        elsewhere: other fields that held it, so that they are found when the configuration no longer
            names them.
        attached: what rotator, or its successor's rotation, knew it to be attached to, for the day on
            which OpenRouter cannot tell. The codec stores guardrail policies apart, as `policies`.
        guardrail: which one was configured when that was last applied to it.
    """

    hash: Annotated[str, Stored("hash")]
    value_sha256: Annotated[str, Stored("value_sha256")]
    minted_by_us: Annotated[bool, Stored("minted_by_us")]
    workspace: Annotated[str | None, Stored("workspace")]
    minted_at: Annotated[datetime | None, Stored("minted_at")]
    expires_at: Annotated[datetime | None, Stored("expires_at")] = None
    terms: Annotated[KeyTerms | None, Stored("terms")] = None
    disable_claimed: Annotated[bool, Stored("disable_claimed")] = False
    delete_claimed: Annotated[bool, Stored("delete_claimed")] = False
    compromised: Annotated[bool, Stored("compromised")] = False
    limit_kept: Annotated[bool, Stored("limit_kept", omit_if_default=True)] = False
    lifetime_kept: Annotated[bool, Stored("lifetime_kept", omit_if_default=True)] = False
    temporary: Annotated[bool, Stored("temporary", omit_if_default=True)] = False
    elsewhere: Annotated[tuple[SecretRef, ...], Stored("elsewhere", omit_if_default=True)] = ()
    attached: Annotated[tuple[Attachment, ...], Stored("attached", omit_if_default=True)] = ()
    guardrail: Annotated[str | None, Stored("guardrail", omit_if_default=True)] = None

    @property
    def has_removal_claim(self) -> bool:
        """Whether rotator itself may have switched it off."""
        return self.disable_claimed or self.delete_claimed

    def get_common_fields(self) -> dict[str, Any]:
        """Return what stays true of the key when it begins to be served, or ceases to be."""
        return {each.name: getattr(self, each.name) for each in fields(TrackedKey)}


@dataclass(frozen=True, slots=True, kw_only=True)
class ServedKey(TrackedKey):
    """The key that the target serves, as last read.

    Attributes:
        minted_at: when it was made.
        claimed_at: when the rotation that made it was claimed, None if rotator did not make it.
        published_at: when it became served, by Vault's clock.
        due_from: from when its age counts: published by rotator, made by others, or put back.
        secret_version: the secret's version in which it was last seen.
        secret_created_time: when Vault wrote that version.
        borrowed: whether it belongs to another installation, such as the one of which this is a copy. It
            is replaced, and nothing else is done to it.
        unguarded: whether it may still lack some of that, because applications could not wait for it.
    """

    minted_at: Annotated[datetime, Stored("minted_at")]
    claimed_at: Annotated[datetime | None, Stored("claimed_at")]
    published_at: Annotated[datetime, Stored("published_at")]
    due_from: Annotated[datetime, Stored("due_from")]
    secret_version: Annotated[int, Stored("secret_version")]
    secret_created_time: Annotated[datetime | None, Stored("secret_created_time")]
    borrowed: Annotated[bool, Stored("borrowed", omit_if_default=True)] = False
    unguarded: Annotated[bool, Stored("unguarded", omit_if_default=True)] = False

    @property
    def is_read_only(self) -> bool:
        """Whether nothing may be done to the key. One that leaked is disabled, whosesoever it is."""
        return self.borrowed and not self.compromised

    @property
    def effective_minted_at(self) -> datetime:
        """When it was made. Of our own keys Vault's clock tells, since OpenRouter's may be wrong."""
        return self.minted_at if self.claimed_at is None else self.published_at


@dataclass(frozen=True, slots=True, kw_only=True)
class RetiringKey(TrackedKey):
    """A key on its way out, with a clock of its own.

    Attributes:
        secret: where it was served.
        since: when its grace period began.
        why: why it is retiring, for people.
        removal: how it goes.
        never_served: whether it can never have been served. It is deleted without quarantine.
        looked_at: when its use was last looked at.
        last_used_at: its latest known use, as OpenRouter reported it or as growing spending proved it.
        usage: its total spending at the latest reading, in US dollars.
        quiet_since: the first reading with that total, or None if that was before its grace period.
        disabled_at: when it was disabled; its quarantine counts from there.
        enabled_by_hand: whether it was seen enabled again in its quarantine.
        spending: what it had spent when its delete was claimed, or when the target left it to others.
        first_since: when its first grace period began, if a write to the secret restarted the grace
            period. Cleared when the key is disabled.
        secret_recreated: whether its secret was deleted with all its versions. The secret may have
            been moved, so the key is not disabled until an operator retires it.
    """

    secret: Annotated[SecretRef, Stored("secret")]
    since: Annotated[datetime, Stored("since")]
    why: Annotated[Reason, Stored("why")]
    removal: Annotated[RemovalMode, Stored("removal")] = RemovalMode.AFTER_GRACE
    never_served: Annotated[bool, Stored("never_served")] = False
    looked_at: Annotated[datetime | None, Stored("looked_at")] = None
    last_used_at: Annotated[datetime | None, Stored("last_used_at")] = None
    usage: Annotated[float | None, Stored("usage")] = None
    quiet_since: Annotated[datetime | None, Stored("quiet_since")] = None
    disabled_at: Annotated[datetime | None, Stored("disabled_at")] = None
    enabled_by_hand: Annotated[bool, Stored("enabled_by_hand")] = False
    spending: Annotated[SpendingReading | None, Stored("spending")] = None
    first_since: Annotated[datetime | None, Stored("first_since", omit_if_default=True)] = None
    secret_recreated: Annotated[bool, Stored("secret_recreated", omit_if_default=True)] = False

    def get_drain_deadline(self, policy: RetirementPolicy) -> datetime:
        """Return the drain deadline. Restarting the grace period does not postpone it."""
        return (self.first_since or self.since) + policy.grace + policy.deadline

    @property
    def is_handed_over_to_peers(self) -> bool:
        """Whether other targets go on with the key, and what they spend is no longer this one's."""
        return self.spending is not None and not self.delete_claimed


@dataclass(frozen=True, slots=True)
class ForeignValue:
    """A value that no key of the account explains; nothing of the value is kept.

    Attributes:
        secret_version: the secret's version in which it was seen.
        secret_created_time: when Vault wrote that version.
        since: when it was first seen.
        several: whether it has several keys.
        manages: whether it is a management key.
    """

    secret_version: Annotated[int, Stored("secret_version")]
    secret_created_time: Annotated[datetime | None, Stored("secret_created_time")]
    since: Annotated[datetime, Stored("since")]
    several: Annotated[bool, Stored("several", omit_if_default=True)] = False
    manages: Annotated[bool, Stored("manages", omit_if_default=True)] = False


@dataclass(frozen=True, slots=True)
class PutBackRecord:
    """A known key's value was put back by hand.

    Attributes:
        hash: of that key.
        at: when it was noticed.
    """

    hash: Annotated[str, Stored("hash")]
    at: Annotated[datetime, Stored("at")]


@dataclass(frozen=True, slots=True)
class Hold:
    """Scheduled rotation, disable and delete are stopped.

    Attributes:
        reason: held (by an operator) or contested.
        why: the operator's words, or a sentence of ours.
        by: who, or the program itself.
        at: since when.
        until: when it ends by itself, or None if only a release ends it.
    """

    reason: Annotated[Reason, Stored("reason")]
    why: Annotated[str, Stored("why")]
    by: Annotated[str, Stored("by")]
    at: Annotated[datetime, Stored("at")]
    until: Annotated[datetime | None, Stored("until")] = None

    def is_expired(self, now: datetime) -> bool:
        """Tell whether it has ended by itself."""
        return self.until is not None and self.until <= now


@dataclass(frozen=True, slots=True)
class Deactivation:
    """No key of the target may work, whatever else happens to it.

    Attributes:
        why: suspended, ended, or over the limit. Then old keys stay on, but can spend nothing.
        at: since when; once the served key was disabled, since then.
        by: who suspended the target by hand, "" if its settings did. They count again once they say the
            same.
        locked: whether only that person's word counts, whatever the settings say.
    """

    why: Annotated[Reason, Stored("why")]
    at: Annotated[datetime, Stored("at")]
    by: Annotated[str, Stored("by", omit_if_default=True)] = ""
    locked: Annotated[bool, Stored("locked", omit_if_default=True)] = False


@dataclass(frozen=True, slots=True)
class LimitWarning:
    """The last warning that the target nears its limit.

    Attributes:
        share: of the limit that was spent, in percent.
        spent: in US dollars.
        limit: in US dollars.
        reset: how often it starts afresh, None for never.
        since: when it last did.
    """

    share: Annotated[int, Stored("share")]
    spent: Annotated[float, Stored("spent")]
    limit: Annotated[float, Stored("limit")]
    reset: Annotated[LimitReset | None, Stored("reset")]
    since: Annotated[datetime | None, Stored("since")]


@dataclass(frozen=True, slots=True)
class FailureRecord:
    """The last failure, kept so that a restart neither forgets nor storms.

    Attributes:
        reason: a stable code.
        detail: one line of cause, without secrets.
        since: when the present run of failures began.
        count: how many there were in a row.
        next_try: when it is tried again.
    """

    reason: Annotated[Reason, Stored("reason")]
    detail: Annotated[str, Stored("detail")]
    since: Annotated[datetime, Stored("since")]
    count: Annotated[int, Stored("count")]
    next_try: Annotated[datetime, Stored("next_try")]


@dataclass(frozen=True, slots=True)
class RetirementPolicy:
    """The policy's durations last in force, for the day on which the target is no longer configured.

    Attributes:
        grace: how long after the publish consumers may still use the old key.
        quiet_for: how long ago its last use must be.
        deadline: how long after the grace period to wait for that.
        then: what happens after the deadline.
        evidence: what counts as proof.
        quarantine: how long a disabled key is kept.
    """

    grace: Annotated[timedelta, Stored("grace")]
    quiet_for: Annotated[timedelta, Stored("quiet_for")]
    deadline: Annotated[timedelta, Stored("deadline")]
    then: Annotated[DeadlineAction, Stored("then")]
    evidence: Annotated[DrainEvidence, Stored("evidence")]
    quarantine: Annotated[timedelta, Stored("quarantine")]

    @classmethod
    def from_policy(cls, policy: RotationPolicy) -> RetirementPolicy:
        """Return the durations of a policy."""
        return cls(
            grace=policy.grace,
            quiet_for=policy.drain.quiet_for,
            deadline=policy.drain.deadline,
            then=policy.drain.then,
            evidence=policy.drain.evidence,
            quarantine=policy.quarantine,
        )


@dataclass(frozen=True, slots=True)
class AuditHead:
    """The last line of an audit trail, when a process wrote to the ledger.

    Attributes:
        trail: the trail's name. Each host's file is a trail of its own.
        digest: the line's SHA-256, as hex.
    """

    trail: Annotated[str, Stored("trail")]
    digest: Annotated[str, Stored("digest")]


@dataclass(frozen=True, slots=True)
class Ledger:
    """All that is remembered of one target.

    Attributes:
        secret: path and field last in force.
        policy: durations last in force.
        first_seen: when the target was first seen.
        claim: the change in progress, or None. It has no default, and so is always written: a
            missing one that was read as "none" would let two processes act at once.
        audit_heads: the head of each audit trail that recorded changes, the latest at the end.
        served: the key that is served, or None.
        foreign: set where the field holds a value that no key explains.
        vacant: the secret's version in which an active target's field was seen to be empty, or None.
        retiring: predecessors, each with its own clock.
        abandoned: the last nonces whose key can never have been served. A "?" is before those of which
            nobody knows if they made a key, or if it was served.
        deleted: the last predecessors that are gone; one whose value is put back all the
            same is a served key that is dead, and no foreign value.
        deleted_spending: what deleted keys of the target had spent.
        uncounted: the same of keys whose own limit was kept. It is apart until every limit has started
            again, and then a part of that.
        unread_since: since when Vault answers, but not for the secret, by Vault's clock; None if all is well.
        whole_life: whether that is all: rotator made the first key, and deleted all that are gone.
        put_back: the last paste-back of a known key.
        hold: set while the target is held.
        paused: set while no key of the target may work.
        warned: the last warning that the target nears its limit, or None.
        byok_warned: the last warning that credits plus BYOK spending exceeded a limit that excludes
            BYOK, or None. Its `spent` is the sum of both.
        lost_limit: a limit that was recently lost because a key without one is served, or None.
        failure: the last failure, or None after a success.
        announced: hash of the last served key for which the hooks ran, "" if there was none, None
            if there were no hooks.
        unexplained: hashes of working keys that have this target's mark, though this ledger never
            made them. A copy of it did, or it is from a backup that was older than they are.
        installation: the id of the installation if that is a copy, and has made this ledger its own.
    """

    secret: Annotated[SecretRef, Stored("secret")]
    policy: Annotated[RetirementPolicy, Stored("policy")]
    first_seen: Annotated[datetime, Stored("first_seen")]
    claim: Annotated[Claim | None, Stored("claim")]
    audit_heads: Annotated[tuple[AuditHead, ...], Stored("audit_heads")] = ()
    served: Annotated[ServedKey | None, Stored("served")] = None
    foreign: Annotated[ForeignValue | None, Stored("foreign")] = None
    retiring: Annotated[tuple[RetiringKey, ...], Stored("retiring")] = ()
    abandoned: Annotated[tuple[str, ...], Stored("abandoned")] = ()
    deleted: Annotated[tuple[RetiringKey, ...], Stored("deleted")] = ()
    deleted_spending: Annotated[SpendingReading | None, Stored("deleted_spending")] = None
    whole_life: Annotated[bool, Stored("whole_life")] = False
    put_back: Annotated[PutBackRecord | None, Stored("put_back")] = None
    hold: Annotated[Hold | None, Stored("hold")] = None
    paused: Annotated[Deactivation | None, Stored("paused")] = None
    warned: Annotated[LimitWarning | None, Stored("warned")] = None
    failure: Annotated[FailureRecord | None, Stored("failure")] = None
    announced: Annotated[str | None, Stored("announced")] = None
    vacant: Annotated[int | None, Stored("vacant", omit_if_default=True)] = None
    uncounted: Annotated[SpendingReading | None, Stored("uncounted", omit_if_default=True)] = None
    unread_since: Annotated[datetime | None, Stored("unread_since", omit_if_default=True)] = None
    unexplained: Annotated[tuple[str, ...], Stored("unexplained", omit_if_default=True)] = ()
    installation: Annotated[str, Stored("installation", omit_if_default=True)] = ""
    byok_warned: Annotated[LimitWarning | None, Stored("byok_warned", omit_if_default=True)] = None
    lost_limit: Annotated[LostLimit | None, Stored("lost_limit", omit_if_default=True)] = None

    def get_deleted_spending(self, excluding: Container[str]) -> SpendingReading | None:
        """Return what deleted keys had spent, without those that came back and count by themselves."""
        found = self.deleted_spending
        for each in self.deleted:
            if found is not None and each.spending is not None and each.hash in excluding:
                found -= each.spending
        return found

    def get_last_observed_version(self) -> int | None:
        """Return the secret's version that was last seen, or None if the ledger does not say."""
        known = self.served or self.foreign
        return known.secret_version if known is not None else self.vacant

    def find_last_retired_key(self) -> RetiringKey | None:
        """Return the retiring key that was served last, or None."""
        former = (each for each in self.retiring if not each.never_served)
        return max(
            former, key=lambda each: (each.since, each.minted_at or each.since), default=None
        )

    def list_tracked_keys(self) -> tuple[ServedKey | RetiringKey, ...]:
        """Return the served key and the retiring ones."""
        return (*((self.served,) if self.served is not None else ()), *self.retiring)

    def fork_for_copy(self, installation: str) -> Ledger:
        """Return what a copy of the installation takes over: the served key, until it has its own.

        All old keys, and what is being done to them, are the original's matter.
        """
        served = self.served
        if served is not None:
            served = replace(
                served,
                borrowed=True,
                limit_kept=True,
                disable_claimed=False,
                delete_claimed=False,
                compromised=False,
            )
        return Ledger(
            secret=self.secret,
            policy=self.policy,
            first_seen=self.first_seen,
            claim=None,
            served=served,
            foreign=self.foreign,
            announced=self.announced,
            installation=installation,
        )

    def has_ended(self) -> bool:
        """Tell whether the target has ended: nobody needs its old keys."""
        return self.paused is not None and self.paused.why is Reason.ENDED

    def is_suspended_or_ended(self) -> bool:
        """Tell whether the target is suspended or has ended, so that all its keys are off."""
        return self.paused is not None and self.paused.why is not Reason.OVER_LIMIT

    def find_retiring_key(self, key_hash: str) -> RetiringKey | None:
        """Return the retiring key with the given hash, or None."""
        return next((each for each in self.retiring if each.hash == key_hash), None)

    def with_audit_head(self, head: AuditHead) -> Ledger:
        """Return a copy that remembers the new head of an audit trail."""
        others = tuple(each for each in self.audit_heads if each.trail != head.trail)
        return replace(self, audit_heads=(*others, head)[-MAX_AUDIT_HEADS:])

    def with_retiring_key(self, entry: RetiringKey) -> Ledger:
        """Return a copy in which the entry replaces the one of its hash, or is added."""
        if self.find_retiring_key(entry.hash) is None:
            return replace(self, retiring=(*self.retiring, entry))
        kept = tuple(entry if each.hash == entry.hash else each for each in self.retiring)
        return replace(self, retiring=kept)

    def without_retiring_key(self, key_hash: str) -> Ledger:
        """Return a copy without the retiring key of that hash."""
        return replace(
            self, retiring=tuple(each for each in self.retiring if each.hash != key_hash)
        )

    def with_abandoned_nonce(self, nonce: str) -> Ledger:
        """Return a copy that remembers how an attempt to make a key was named."""
        others = tuple(each for each in self.abandoned if each != nonce)
        return replace(self, abandoned=(*others, nonce)[-MAX_ABANDONED_NONCES:])

    def accounts_for_key(self, key_hash: str, nonce: str) -> bool:
        """Tell whether a key of this name may come from an attempt that was claimed here."""
        nonces = {each.removeprefix("?") for each in self.abandoned}
        return (
            nonce in nonces
            or self.tracks_key(key_hash)
            or key_hash in {d.hash for d in self.deleted}
        )

    def tracks_key(self, key_hash: str) -> bool:
        """Tell whether the key is served or retiring here."""
        return any(each.hash == key_hash for each in self.list_tracked_keys())
