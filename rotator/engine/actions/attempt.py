"""One change being carried out: what it holds, and how it writes the ledger."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any, TypeVar

from rotator.core.keys.attachments import Attachment
from rotator.core.ledger.codec import encode_ledger
from rotator.core.ledger.edits import DropClaim, Edit, FirstLedger, Leaked, TakeClaim, TakeOver
from rotator.core.ledger.model import Claim, Failure, Ledger, PolicyDurations, Spending
from rotator.core.ledger.unknown_fields import merged
from rotator.core.model.backoff import Cause
from rotator.core.model.snapshot import VAULT_SECOND, Draft, LedgerSeen, SecretSeen, Snapshot
from rotator.core.reasons import Reason
from rotator.core.rules.spending_readings import with_first_reading
from rotator.core.spending.limits import leaving
from rotator.core.target import HookEvent
from rotator.engine.context import Context, ledger_name
from rotator.engine.observation.observe import Observation, ledger_seen, with_others
from rotator.engine.rate_limiter import Rank
from rotator.engine.storage.audit import audited
from rotator.errors import (
    CheckAndSetConflict,
    OutcomeUnknown,
    Refused,
    RotatorError,
    ServiceError,
    Transient,
)
from rotator.events import Event, LedgerChange, Phase
from rotator.ports import MintedKey, Written
from rotator.secret import SecretFields

E = TypeVar("E", bound=Event)
T = TypeVar("T")

SHARE_OF_CLAIM = 0.75
"""A holder sends nothing that changes anything in the last quarter of its claim."""

STALLED = 60.0
"""Seconds after which what was observed is neither acted on nor planned from again.

Windows, due times and Vault's clock are as they were then; the process may have been paused.
"""

_TRIES = 5

NOTHING_SPECIAL: Mapping[Reason, Reason] = {}

_WAITED_FOR = {
    Reason.LIMIT_DIFFERS: Rank.NEW,
    Reason.FIRST_KEY: Rank.SIGN_UP,
    Reason.ENDED: Rank.ENDED,
}
"""Why somebody may be refused until a change is made."""


class ChangeFailed(RotatorError):
    """A change did not succeed; nothing more is tried for it now.

    Attributes:
        reason: a stable code.
        cause: that, with its particulars.
        ending: an edit that ends the claim truthfully, or None if it must expire.
        quiet: whether this is ordinary (somebody else was first) and no failure to remember.
    """

    reason: Reason

    def __init__(
        self,
        reason: Reason,
        detail: str = "",
        *,
        retry_after: float | None = None,
        ending: Edit | None = None,
        quiet: bool = False,
    ) -> None:
        super().__init__(f"{reason}: {detail}" if detail else str(reason))
        self.reason = reason
        self.cause = Cause(reason, detail, retry_after)
        self.ending = ending
        self.quiet = quiet


@dataclass(slots=True)
class Attempt:
    """One change being carried out.

    Attributes:
        observation: what the plan was made from.
        stored: the ledger as it now is, as far as we know.
        op: names the change in the audit trail.
        reason: why, for the audit trail.
        urgent: whether it goes before other targets' work.
        claim: our claim, once it was written.
        claimed_at: monotonic time before the claim was last written.
        minted: the key that is to be served, once it was created, or read from an older version.
        secret: the secret as we left it, if we wrote it.
        touched: hashes of keys that were changed at OpenRouter.
        attached: what the key that is to be served gets, or may have got.
        may_be_served: whether the answer to a publish was lost.
        failed: why the change stopped, or None.
        failure: what the ledger remembers of that, or None.
    """

    context: Context
    observation: Observation
    stored: LedgerSeen
    op: str
    reason: Reason
    urgent: bool = False
    claim: Claim | None = None
    claimed_at: float = 0.0
    minted: MintedKey | None = None
    secret: SecretSeen | None = None
    touched: tuple[str, ...] = ()
    attached: tuple[Attachment, ...] = ()
    may_be_served: bool = False
    failed: ChangeFailed | None = None
    failure: Failure | None = None

    @classmethod
    def of(
        cls, context: Context, observation: Observation, reason: Reason, *, urgent: bool = False
    ) -> Attempt:
        """Begin an attempt from what was just observed."""
        snapshot = observation.snapshot
        op = snapshot.claim.op if snapshot.claim is not None else snapshot.draft.op
        return cls(context, observation, snapshot.stored, op, reason, urgent)

    @property
    def snapshot(self) -> Snapshot:
        """What the plan was made from."""
        return self.observation.snapshot

    @property
    def key(self) -> MintedKey:
        """The key that is to be served, once there is one."""
        assert self.minted is not None
        return self.minted

    @property
    def our_claim(self) -> Claim:
        """Our claim, once it was written."""
        assert self.claim is not None
        return self.claim

    def as_heard_by_now(self, key: str) -> Snapshot:
        """Return what was seen, with what other targets' ledgers are known to say of a key by now."""
        words = self.context.fleet.index.peer_entries(self.snapshot.target.name, [key])
        return replace(self.snapshot, words=words, now=self.context.clock.now())

    def late_now(self) -> datetime:
        """Return the later of the two clocks as of now, so that no wait begins too early.

        Vault's was read a while ago, and in whole seconds.
        """
        clock = self.context.clock
        since = timedelta(seconds=clock.monotonic() - self.observation.begun)
        return max(clock.now(), self.snapshot.vault_now + VAULT_SECOND + since)

    def intent(self, kind: type[E], step: str, **fields: Any) -> E:
        """Return the intent event of a step of this change."""
        usual = {"target": self.snapshot.target.name, "reason": self.reason}
        return kind(phase=Phase.INTENT, op=f"{self.op}/{step}", **(usual | fields))

    def time_left(self, share: float = SHARE_OF_CLAIM) -> float:
        """Return for how many more seconds something may be sent under our claim."""
        if self.claim is None:
            return 0.0
        held_for = self.context.clock.monotonic() - self.claimed_at
        return self.claim.timeout.total_seconds() * share - held_for

    def assert_time_left(self) -> None:
        """Refuse to act without a claim of ours, or in its last quarter.

        Raises:
            ChangeFailed: the claim would run out.
        """
        if self.time_left() <= 0:
            raise ChangeFailed(Reason.CLAIM_RUNNING_OUT)

    def patience(self) -> float:
        """Return for how long a failing audit trail is waited for: only while there is a new key."""
        return self.time_left() if self.minted is not None else 0.0

    def take_claim(
        self, claim: Claim, *, spending: Spending | None = None, leaked: Leaked | None = None
    ) -> None:
        """Write the claim before anything else is done.

        Raises:
            ChangeFailed: another process was first.
            ServiceError: as the write raised it.
        """
        claim = replace(claim, started_at=self.context.clock.now())
        self.write(TakeClaim(claim, spending, leaked))

    def take_over(self) -> None:
        """Become the holder of the claim of a process that died or hangs.

        Raises:
            ChangeFailed: another process was first.
            ServiceError: as the write raised it.
        """
        self.write(TakeOver(self.snapshot.identity.holder, self.context.clock.now()))

    def write(self, edit: Edit) -> None:
        """Apply an edit to the ledger by check-and-set.

        If somebody else wrote a version meanwhile (a hold, say) and our claim is still in it, the
        edit is applied to that one.

        Raises:
            ChangeFailed: the ledger changed under us, and our claim is not in it.
            ServiceError: as the write raised it.
        """
        for _ in range(_TRIES):
            ledger = self.stored.ledger
            assert ledger is not None or isinstance(edit, FirstLedger)
            started = self.context.clock.monotonic()
            try:
                changed = edit.apply(ledger)  # type: ignore[arg-type]
                if ledger is not None:
                    changed = leaving(self.snapshot, ledger, changed)
                    changed = with_first_reading(self.snapshot, ledger, changed)
                self._write(changed, edit)
            except CheckAndSetConflict:
                self._read_again()
                continue
            ours = self.claim is not None or isinstance(edit, TakeClaim | TakeOver)
            if ours and self.stored.ledger is not None and self.stored.ledger.claim is not None:
                self.claim, self.claimed_at = self.stored.ledger.claim, started
            return
        raise ChangeFailed(Reason.CONFLICT, quiet=True)

    def do(
        self,
        event: Event,
        call: Callable[[], T],
        *,
        guard: Callable[[], None] | None = None,
        patience: float = 0.0,
        tell: Callable[[T], dict[str, Any]] | None = None,
        called: Mapping[Reason, Reason] = NOTHING_SPECIAL,
    ) -> T:
        """Change one key at OpenRouter under our claim, with its events in the audit trail.

        A definite no ends the claim. After a lost answer the claim must expire.

        Args:
            event: its intent.
            call: does it.
            guard: what allows the call, if that is more than the time that is left.
            patience: as in `audited`.
            tell: as in `audited`.
            called: reasons that have a name of their own in this step.

        Raises:
            ChangeFailed: it was not done, or may yet be.
        """
        if event.key_hash is not None:
            self.touched = (*self.touched, event.key_hash)
        guard = guard or self.assert_time_left
        try:
            return audited(self.context, event, call, guard=guard, patience=patience, tell=tell)
        except ServiceError as error:
            gone = isinstance(error, Refused) and error.status == 404
            reason = Reason.GONE if gone else Reason(error.reason)
            reason = called.get(reason, reason)
            raise ChangeFailed(
                reason,
                str(error),
                retry_after=error.retry_after,
                ending=None if isinstance(error, OutcomeUnknown) else DropClaim(),
                quiet=reason is Reason.GONE,
            ) from None

    def write_secret(
        self, kind: type[E], step: str, fields: SecretFields, base: int, **about: Any
    ) -> SecretSeen:
        """Write the target's secret on the version that its fields were read from, and return it.

        Raises:
            ChangeFailed: the claim would run out.
            ServiceError: as the call raised it; CheckAndSetConflict if the secret has changed.
        """
        path, secrets = self.snapshot.target.secret.path, self.context.secrets
        written = audited(
            self.context,
            self.intent(kind, step, path=path, base_version=base, **about),
            lambda: secrets.write(path, fields, base),
            guard=self.assert_time_left,
            patience=self.patience(),
            tell=lambda done: {"version": done.version},
        )
        ends = written.deletion_time
        return SecretSeen(written.version, written.created_time, live=True, deletion_time=ends)

    def following(self) -> Observation:
        """Return the observation to plan from next, without reading again.

        Everything that we wrote ourselves is known; the ledger's version guards the rest.
        """
        context, snapshot, stored = self.context, self.snapshot, self.stored
        served = stored.ledger.served if stored.ledger is not None else None
        secret = self.secret or snapshot.secret
        if self.secret is None and served is not None and served.secret_version > secret.version:
            secret = SecretSeen(served.secret_version, served.secret_created_time, live=True)
        listing = snapshot.listing
        if listing is not None and self.touched:
            kept = {each: key for each, key in listing.keys.items() if each not in self.touched}
            listing = replace(listing, keys=kept)
        fresh = replace(
            snapshot,
            draft=Draft(context.draw(), context.draw()),
            now=context.clock.now(),
            vault_now=max(snapshot.vault_now, stored.created_time or snapshot.vault_now),
            stored=stored,
            secret=secret,
            looks={},
            versions={},
            listing=listing,
            served_works=None,
        )
        value = self.observation.value if secret is snapshot.secret else None
        return Observation(with_others(context, fresh), context.clock.monotonic(), value)

    def _read_again(self) -> None:
        """Read the ledger that won, and go on only if our own claim is still in it."""
        name = self.snapshot.target.name
        record = self.context.ledgers.read(ledger_name(name))
        seen = ledger_seen(record, lenient=self.context.reads_newer)
        theirs = seen.ledger.claim if seen.ledger is not None else None
        ours = self.claim
        if ours is None or theirs is None or (theirs.op, theirs.holder) != (ours.op, ours.holder):
            detail = "another process changed the ledger"
            raise ChangeFailed(Reason.CONFLICT, detail, quiet=True)
        self.stored = seen

    def _write(self, ledger: Ledger, edit: Edit) -> None:
        """Write one version of the ledger, with the audit trail's head and the policy in force."""
        context, target, cas = self.context, self.snapshot.target, self.stored.version
        event = self.intent(
            LedgerChange,
            edit.change,
            change=edit.change,
            base_version=cas,
            key_hash=self.minted.key.hash if self.minted is not None else None,
        )
        ledger = replace(ledger, claim=self._aged(ledger.claim))
        if target.configured:
            ledger = replace(ledger, policy=PolicyDurations.of(target.policy))
        if HookEvent.PUBLISHED not in self.snapshot.hooks and ledger.served is not None:
            ledger = replace(
                ledger, announced=ledger.served.hash
            )  # else a new hook had much to say

        document: Mapping[str, Any] = {}

        def write() -> Written:
            nonlocal ledger, document
            ledger = ledger.with_head(context.audit.head())
            document = self._document(ledger)
            return context.ledgers.write(ledger_name(target.name), document, cas)

        written = audited(
            context,
            event,
            write,
            patience=self.patience(),
            tell=lambda done: {"version": done.version},
        )
        kept = document if self.stored.document is not None else None
        self.stored = LedgerSeen(
            written.version,
            written.created_time,
            ledger,
            document=kept,
            deletion_time=written.deletion_time,
        )

    def _document(self, ledger: Ledger) -> Mapping[str, Any]:
        """Return what to store, with what a newer version wrote into the ledger."""
        document, before = encode_ledger(ledger), self.stored
        if before.document is None or before.ledger is None:
            return document
        kept: Mapping[str, Any] = merged(before.document, encode_ledger(before.ledger), document)
        return kept

    def _aged(self, claim: Claim | None) -> Claim | None:
        """Return the claim with its age: only its holder's own writes make it young again."""
        before = self.stored.ledger.claim if self.stored.ledger is not None else None
        if claim is None or self.claim is not None or claim != before:
            return claim if claim is None else replace(claim, written_at=None)
        return replace(claim, written_at=claim.written_at or self.stored.created_time)


def repeating(pauses: tuple[float, ...]) -> Iterator[float]:
    """Yield the seconds between the tries of a call; the last one repeats."""
    return itertools.chain(pauses, itertools.repeat(pauses[-1]))


def obtain_place(attempt: Attempt) -> None:
    """Wait for a place for a write to OpenRouter.

    Raises:
        ChangeFailed: the wait would be long; nothing failed, the target's turn comes later.
        Stopping: the process was asked to stop.
    """
    try:
        rank = _WAITED_FOR.get(attempt.reason, Rank.SCHEDULED)
        attempt.context.gate.obtain(Rank.URGENT if attempt.urgent else rank)
    except Transient as error:
        reason = Reason.RATE_LIMITED if error.pauses_writes else Reason.QUEUED
        after = error.retry_after
        raise ChangeFailed(reason, error.detail, retry_after=after, quiet=True) from None
