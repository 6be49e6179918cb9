"""One change being carried out: what it holds, and how it writes the ledger."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any, TypeVar

from rotator.core.keys.attachments import Attachment
from rotator.core.ledger.codec import encode_ledger
from rotator.core.ledger.edits import (
    AcquireClaim,
    CreateLedger,
    LedgerEdit,
    MarkCompromised,
    ReleaseClaim,
    TakeOverClaim,
)
from rotator.core.ledger.model import (
    Claim,
    FailureRecord,
    Ledger,
    RetirementPolicy,
    SpendingReading,
)
from rotator.core.ledger.unknown_fields import merge_preserving_unknown_fields
from rotator.core.model.backoff import FailureCause
from rotator.core.model.snapshot import (
    VAULT_CLOCK_RESOLUTION,
    ClaimIds,
    ObservedLedger,
    ObservedSecret,
    Snapshot,
)
from rotator.core.reasons import Reason
from rotator.core.rules.spending_readings import apply_first_reading
from rotator.core.spending.limits import record_handover_spending
from rotator.core.target import HookEvent
from rotator.engine.context import Context, ledger_document_name
from rotator.engine.observation.observe import Observation, parse_ledger_record, sync_with_fleet
from rotator.engine.rate_limiter import WritePriority
from rotator.engine.storage.audit import run_audited
from rotator.errors import (
    CheckAndSetConflictError,
    OutcomeUnknownError,
    RejectedError,
    RotatorError,
    ServiceError,
    TransientError,
)
from rotator.events import Event, LedgerChange, Phase
from rotator.ports import MintedKey, WrittenVersion
from rotator.secret import SecretFields

E = TypeVar("E", bound=Event)
T = TypeVar("T")

USABLE_CLAIM_FRACTION = 0.75
"""A holder sends nothing that changes anything in the last quarter of its claim."""

MAX_OBSERVATION_AGE_SECONDS = 60.0
"""Seconds after which what was observed is neither acted on nor planned from again.

Windows, due times and Vault's clock are as they were then; the process may have been paused.
"""

_MAX_WRITE_ATTEMPTS = 5

NO_REASON_OVERRIDES: Mapping[Reason, Reason] = {}

_PRIORITY_BY_REASON = {
    Reason.LIMIT_DIFFERS: WritePriority.LIMIT_CHANGE,
    Reason.FIRST_KEY: WritePriority.SIGN_UP,
    Reason.ENDED: WritePriority.ACCESS_ENDED,
}
"""Why somebody may be refused until a change is made."""


class ActionFailedError(RotatorError):
    """A change did not succeed; nothing more is tried for it now.

    Attributes:
        reason: a stable code.
        cause: that, with its particulars.
        closing_edit: an edit that ends the claim truthfully, or None if it must expire.
        is_expected: whether this is ordinary (somebody else was first) and no failure to remember.
    """

    reason: Reason

    def __init__(
        self,
        reason: Reason,
        detail: str = "",
        *,
        retry_after: float | None = None,
        closing_edit: LedgerEdit | None = None,
        is_expected: bool = False,
    ) -> None:
        super().__init__(f"{reason}: {detail}" if detail else str(reason))
        self.reason = reason
        self.cause = FailureCause(reason, detail, retry_after)
        self.closing_edit = closing_edit
        self.is_expected = is_expected


@dataclass(slots=True)
class ActionAttempt:
    """One change being carried out.

    Attributes:
        observation: what the plan was made from.
        observed_ledger: the ledger as it now is, as far as we know.
        operation_id: names the change in the audit trail.
        reason: why, for the audit trail.
        urgent: whether it goes before other targets' work.
        claim: our claim, once it was written.
        claim_written_at: monotonic time before the claim was last written.
        candidate: the key that is to be served, once it was created, or read from an older version.
        written_secret: the secret as we left it, if we wrote it.
        changed_keys: hashes of keys that were changed at OpenRouter.
        attachments: what the key that is to be served gets, or may have got.
        may_be_served: whether the answer to a publish was lost.
        error: why the change stopped, or None.
        recorded_failure: what the ledger remembers of that, or None.
    """

    context: Context
    observation: Observation
    observed_ledger: ObservedLedger
    operation_id: str
    reason: Reason
    urgent: bool = False
    claim: Claim | None = None
    claim_written_at: float = 0.0
    candidate: MintedKey | None = None
    written_secret: ObservedSecret | None = None
    changed_keys: tuple[str, ...] = ()
    attachments: tuple[Attachment, ...] = ()
    may_be_served: bool = False
    error: ActionFailedError | None = None
    recorded_failure: FailureRecord | None = None

    @classmethod
    def start(
        cls, context: Context, observation: Observation, reason: Reason, *, urgent: bool = False
    ) -> ActionAttempt:
        """Begin an attempt from what was just observed."""
        snapshot = observation.snapshot
        op = snapshot.claim.op if snapshot.claim is not None else snapshot.claim_ids.op
        return cls(context, observation, snapshot.observed_ledger, op, reason, urgent)

    @property
    def snapshot(self) -> Snapshot:
        """What the plan was made from."""
        return self.observation.snapshot

    @property
    def candidate_key(self) -> MintedKey:
        """The key that is to be served, once there is one."""
        assert self.candidate is not None
        return self.candidate

    @property
    def held_claim(self) -> Claim:
        """Our claim, once it was written."""
        assert self.claim is not None
        return self.claim

    def snapshot_with_current_peers(self, key: str) -> Snapshot:
        """Return what was seen, with what other targets' ledgers are known to say of a key by now."""
        words = self.context.fleet.index.peer_entries(self.snapshot.target.name, [key])
        return replace(self.snapshot, peer_entries=words, now=self.context.clock.now())

    def latest_now(self) -> datetime:
        """Return the later of the two clocks as of now, so that no wait begins too early.

        Vault's was read a while ago, and in whole seconds.
        """
        clock = self.context.clock
        since = timedelta(seconds=clock.monotonic() - self.observation.started_at)
        return max(clock.now(), self.snapshot.vault_now + VAULT_CLOCK_RESOLUTION + since)

    def build_intent(self, kind: type[E], step: str, **fields: Any) -> E:
        """Return the intent event of a step of this change."""
        usual = {"target": self.snapshot.target.name, "reason": self.reason}
        return kind(phase=Phase.INTENT, op=f"{self.operation_id}/{step}", **(usual | fields))

    def claim_seconds_left(self, fraction: float = USABLE_CLAIM_FRACTION) -> float:
        """Return for how many more seconds something may be sent under our claim."""
        if self.claim is None:
            return 0.0
        held_for = self.context.clock.monotonic() - self.claim_written_at
        return self.claim.timeout.total_seconds() * fraction - held_for

    def require_claim_time(self) -> None:
        """Refuse to act without a claim of ours, or in its last quarter.

        Raises:
            ChangeFailed: the claim would run out.
        """
        if self.claim_seconds_left() <= 0:
            raise ActionFailedError(Reason.CLAIM_RUNNING_OUT)

    def audit_retry_seconds(self) -> float:
        """Return for how long a failing audit trail is waited for: only while there is a new key."""
        return self.claim_seconds_left() if self.candidate is not None else 0.0

    def acquire_claim(
        self,
        claim: Claim,
        *,
        spending: SpendingReading | None = None,
        mark_compromised: MarkCompromised | None = None,
    ) -> None:
        """Write the claim before anything else is done.

        Raises:
            ChangeFailed: another process was first.
            ServiceError: as the write raised it.
        """
        claim = replace(claim, started_at=self.context.clock.now())
        self.edit_ledger(AcquireClaim(claim, spending, mark_compromised))

    def take_over_claim(self) -> None:
        """Become the holder of the claim of a process that died or hangs.

        Raises:
            ChangeFailed: another process was first.
            ServiceError: as the write raised it.
        """
        self.edit_ledger(TakeOverClaim(self.snapshot.identity.holder, self.context.clock.now()))

    def edit_ledger(self, edit: LedgerEdit) -> None:
        """Apply an edit to the ledger by check-and-set.

        If somebody else wrote a version meanwhile (a hold, say) and our claim is still in it, the
        edit is applied to that one.

        Raises:
            ChangeFailed: the ledger changed under us, and our claim is not in it.
            ServiceError: as the write raised it.
        """
        for _ in range(_MAX_WRITE_ATTEMPTS):
            ledger = self.observed_ledger.ledger
            assert ledger is not None or isinstance(edit, CreateLedger)
            started = self.context.clock.monotonic()
            try:
                changed = edit.apply(ledger)  # type: ignore[arg-type]
                if ledger is not None:
                    changed = record_handover_spending(self.snapshot, ledger, changed)
                    changed = apply_first_reading(self.snapshot, ledger, changed)
                self._write_ledger_version(changed, edit)
            except CheckAndSetConflictError:
                self._reload_after_conflict()
                continue
            ours = self.claim is not None or isinstance(edit, AcquireClaim | TakeOverClaim)
            if (
                ours
                and self.observed_ledger.ledger is not None
                and self.observed_ledger.ledger.claim is not None
            ):
                self.claim, self.claim_written_at = self.observed_ledger.ledger.claim, started
            return
        raise ActionFailedError(Reason.CONFLICT, is_expected=True)

    def change_key(
        self,
        event: Event,
        call: Callable[[], T],
        *,
        precondition: Callable[[], None] | None = None,
        retry_seconds: float = 0.0,
        outcome_fields: Callable[[T], dict[str, Any]] | None = None,
        reason_overrides: Mapping[Reason, Reason] = NO_REASON_OVERRIDES,
    ) -> T:
        """Change one key at OpenRouter under our claim, with its events in the audit trail.

        A definite no ends the claim. After a lost answer the claim must expire.

        Args:
            event: its intent.
            call: does it.
            precondition: what allows the call, if that is more than the time that is left.
            retry_seconds: as in `audited`.
            outcome_fields: as in `audited`.
            reason_overrides: reasons that have a name of their own in this step.

        Raises:
            ChangeFailed: it was not done, or may yet be.
        """
        if event.key_hash is not None:
            self.changed_keys = (*self.changed_keys, event.key_hash)
        precondition = precondition or self.require_claim_time
        try:
            return run_audited(
                self.context,
                event,
                call,
                precondition=precondition,
                retry_seconds=retry_seconds,
                outcome_fields=outcome_fields,
            )
        except ServiceError as error:
            gone = isinstance(error, RejectedError) and error.status == 404
            reason = Reason.GONE if gone else Reason(error.reason)
            reason = reason_overrides.get(reason, reason)
            raise ActionFailedError(
                reason,
                str(error),
                retry_after=error.retry_after,
                closing_edit=None if isinstance(error, OutcomeUnknownError) else ReleaseClaim(),
                is_expected=reason is Reason.GONE,
            ) from None

    def write_secret(
        self, kind: type[E], step: str, fields: SecretFields, base: int, **about: Any
    ) -> ObservedSecret:
        """Write the target's secret on the version that its fields were read from, and return it.

        Raises:
            ChangeFailed: the claim would run out.
            ServiceError: as the call raised it; CheckAndSetConflict if the secret has changed.
        """
        path, secrets = self.snapshot.target.secret.path, self.context.secrets
        written = run_audited(
            self.context,
            self.build_intent(kind, step, path=path, base_version=base, **about),
            lambda: secrets.write(path, fields, base),
            precondition=self.require_claim_time,
            retry_seconds=self.audit_retry_seconds(),
            outcome_fields=lambda done: {"version": done.version},
        )
        ends = written.deletion_time
        return ObservedSecret(written.version, written.created_time, live=True, deletion_time=ends)

    def next_observation(self) -> Observation:
        """Return the observation to plan from next, without reading again.

        Everything that we wrote ourselves is known; the ledger's version guards the rest.
        """
        context, snapshot, stored = self.context, self.snapshot, self.observed_ledger
        served = stored.ledger.served if stored.ledger is not None else None
        secret = self.written_secret or snapshot.secret
        if (
            self.written_secret is None
            and served is not None
            and served.secret_version > secret.version
        ):
            secret = ObservedSecret(served.secret_version, served.secret_created_time, live=True)
        listing = snapshot.listing
        if listing is not None and self.changed_keys:
            kept = {
                each: key for each, key in listing.keys.items() if each not in self.changed_keys
            }
            listing = replace(listing, keys=kept)
        fresh = replace(
            snapshot,
            claim_ids=ClaimIds(context.new_id(), context.new_id()),
            now=context.clock.now(),
            vault_now=max(snapshot.vault_now, stored.created_time or snapshot.vault_now),
            observed_ledger=stored,
            secret=secret,
            lookups={},
            version_digests={},
            listing=listing,
            served_key_accepted=None,
        )
        value = self.observation.secret_value if secret is snapshot.secret else None
        return Observation(sync_with_fleet(context, fresh), context.clock.monotonic(), value)

    def _reload_after_conflict(self) -> None:
        """Read the ledger that won, and go on only if our own claim is still in it."""
        name = self.snapshot.target.name
        record = self.context.ledgers.read(ledger_document_name(name))
        seen = parse_ledger_record(record, lenient=self.context.allow_newer_ledgers)
        theirs = seen.ledger.claim if seen.ledger is not None else None
        ours = self.claim
        if ours is None or theirs is None or (theirs.op, theirs.holder) != (ours.op, ours.holder):
            detail = "another process changed the ledger"
            raise ActionFailedError(Reason.CONFLICT, detail, is_expected=True)
        self.observed_ledger = seen

    def _write_ledger_version(self, ledger: Ledger, edit: LedgerEdit) -> None:
        """Write one version of the ledger, with the audit trail's head and the policy in force."""
        context, target, cas = self.context, self.snapshot.target, self.observed_ledger.version
        event = self.build_intent(
            LedgerChange,
            edit.audit_name,
            change=edit.audit_name,
            base_version=cas,
            key_hash=self.candidate.key.hash if self.candidate is not None else None,
        )
        ledger = replace(ledger, claim=self._preserve_claim_age(ledger.claim))
        if target.is_configured:
            ledger = replace(ledger, policy=RetirementPolicy.from_policy(target.policy))
        if HookEvent.PUBLISHED not in self.snapshot.hook_events and ledger.served is not None:
            ledger = replace(
                ledger, announced=ledger.served.hash
            )  # else a new hook had much to say

        document: Mapping[str, Any] = {}

        def write() -> WrittenVersion:
            nonlocal ledger, document
            ledger = ledger.with_audit_head(context.audit.head())
            document = self._encode_document(ledger)
            return context.ledgers.write(ledger_document_name(target.name), document, cas)

        written = run_audited(
            context,
            event,
            write,
            retry_seconds=self.audit_retry_seconds(),
            outcome_fields=lambda done: {"version": done.version},
        )
        kept = document if self.observed_ledger.raw_document is not None else None
        self.observed_ledger = ObservedLedger(
            written.version,
            written.created_time,
            ledger,
            raw_document=kept,
            deletion_time=written.deletion_time,
        )

    def _encode_document(self, ledger: Ledger) -> Mapping[str, Any]:
        """Return what to store, with what a newer version wrote into the ledger."""
        document, before = encode_ledger(ledger), self.observed_ledger
        if before.raw_document is None or before.ledger is None:
            return document
        kept: Mapping[str, Any] = merge_preserving_unknown_fields(
            before.raw_document, encode_ledger(before.ledger), document
        )
        return kept

    def _preserve_claim_age(self, claim: Claim | None) -> Claim | None:
        """Return the claim with its age: only its holder's own writes make it young again."""
        before = (
            self.observed_ledger.ledger.claim if self.observed_ledger.ledger is not None else None
        )
        if claim is None or self.claim is not None or claim != before:
            return claim if claim is None else replace(claim, written_at=None)
        return replace(claim, written_at=claim.written_at or self.observed_ledger.created_time)


def iter_retry_delays(pauses: tuple[float, ...]) -> Iterator[float]:
    """Yield the seconds between the tries of a call; the last one repeats."""
    return itertools.chain(pauses, itertools.repeat(pauses[-1]))


def acquire_write_permit(attempt: ActionAttempt) -> None:
    """Wait for a place for a write to OpenRouter.

    Raises:
        ChangeFailed: the wait would be long; nothing failed, the target's turn comes later.
        Stopping: the process was asked to stop.
    """
    try:
        rank = _PRIORITY_BY_REASON.get(attempt.reason, WritePriority.SCHEDULED)
        attempt.context.rate_limiter.acquire(WritePriority.URGENT if attempt.urgent else rank)
    except TransientError as error:
        reason = Reason.RATE_LIMITED if error.pauses_writes else Reason.QUEUED
        after = error.retry_after
        raise ActionFailedError(reason, error.detail, retry_after=after, is_expected=True) from None
