"""Snapshots and their parts with sane defaults, so that a test says only what it is about.

The default world: ``billing`` is served the key A at version 3 of its secret, twenty days
old under a policy of thirty, by a working installation whose two clocks agree.
"""

from __future__ import annotations

import hashlib
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any, TypeVar

from rotator.core.keys.marker import KeyMarker
from rotator.core.keys.model import IssuedKey
from rotator.core.ledger.edits import LedgerEdit
from rotator.core.ledger.model import (
    Claim,
    ClaimKind,
    FailureRecord,
    ForeignValue,
    Hold,
    KeyTerms,
    Ledger,
    RemovalMode,
    RetirementPolicy,
    RetiringKey,
    ServedKey,
)
from rotator.core.model.actions import Action, FenceSecret, Plan, RecoverClaim, UpdateLedger
from rotator.core.model.snapshot import (
    ClaimIds,
    KeyLookupResult,
    ObservedLedger,
    ObservedSecret,
    ObservedValue,
    PlannerSettings,
    ProcessIdentity,
    Snapshot,
    TargetListing,
)
from rotator.core.planner.plan import plan_target as plan_of
from rotator.core.reasons import Reason
from rotator.core.target import DrainPolicy, RotationPolicy, SecretRef, Target

NOW = datetime(2026, 6, 10, 12, tzinfo=UTC)  # a Wednesday
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
MINUTE = timedelta(minutes=1)
WRITTEN = NOW - 20 * DAY
"""When the secret's version 3, which serves A, was written."""

PATH = SecretRef("secret/apps/billing", "OPENROUTER_API_KEY")
OTHER_PATH = SecretRef("secret/apps/elsewhere", "OPENROUTER_API_KEY")
INSTALLATION = "0123456789abcdef"
NONCE = "00000000000000a1"
OTHER_NONCE = "00000000000000b2"
DRAWN_NONCE = "00000000000000f9"
IDENTITY = ProcessIdentity("prod", INSTALLATION, "replica-1")
TIMEOUT = 5 * MINUTE
SETTINGS = PlannerSettings(claim_timeout=TIMEOUT, adopt_over=7 * DAY, max_dead=3)


def h(name: str) -> str:
    """The hash of the key of that name."""
    return hashlib.sha256(name.encode()).hexdigest()


A, B, C, D = h("A"), h("B"), h("C"), h("D")


def marked(nonce: str = NONCE, *, target: str = "billing", installation: str = INSTALLATION) -> str:
    """The name of a key that this program made."""
    return str(KeyMarker("prod", installation, target, nonce))


def policy(**changes: Any) -> RotationPolicy:
    """A policy: thirty days, grace of a day, quiet for an hour, a week's deadline, quarantine of 3 days.

    ``quiet_for``, ``deadline``, ``then`` and ``evidence`` may be given flat.
    """
    inner = {
        name: changes.pop(name)
        for name in ("quiet_for", "deadline", "then", "evidence")
        if name in changes
    }
    return RotationPolicy(**{"drain": DrainPolicy(**inner), **changes})


def target(**changes: Any) -> Target:
    """The target ``billing``."""
    return replace(Target("billing", PATH, policy()), **changes)


def issued(key_hash: str = A, **changes: Any) -> IssuedKey:
    """A key as OpenRouter shows it: made by us, enabled, unlimited, last used long ago."""
    base = IssuedKey(
        hash=key_hash,
        name=marked(),
        disabled=False,
        created_at=WRITTEN,
        last_used_at=NOW - 100 * DAY,
        usage=1.0,
    )
    return replace(base, **changes)


TERMS = KeyTerms(None, None, include_byok_in_limit=False, creator_user_id=None)


def served(key_hash: str = A, **changes: Any) -> ServedKey:
    """The served key, as the ledger remembers it."""
    base = ServedKey(
        hash=key_hash,
        value_sha256=key_hash,
        minted_by_us=True,
        workspace=None,
        minted_at=WRITTEN,
        claimed_at=WRITTEN,
        published_at=WRITTEN,
        due_from=WRITTEN,
        secret_version=3,
        secret_created_time=WRITTEN,
        terms=TERMS,
    )
    return replace(base, **changes)


def retirement_fields(why: Reason) -> dict[str, Any]:
    """How a key that retires for a reason goes, as the planner itself sets it."""
    at_once = why in (Reason.NEVER_SERVED, Reason.COMPROMISED, Reason.RETIRED)
    never = why is Reason.LEFT_BEHIND
    return {
        "why": why,
        "removal": RemovalMode.AT_ONCE
        if at_once
        else RemovalMode.NEVER
        if never
        else RemovalMode.AFTER_GRACE,
        "never_served": why is Reason.NEVER_SERVED,
        "compromised": why is Reason.COMPROMISED,
    }


def retiring(key_hash: str = B, why: Reason = Reason.SUPERSEDED, **changes: Any) -> RetiringKey:
    """A predecessor whose grace is just over, and which had spent $1 when it was replaced."""
    base = RetiringKey(
        hash=key_hash,
        value_sha256=key_hash,
        minted_by_us=True,
        workspace=None,
        minted_at=NOW - 50 * DAY,
        secret=PATH,
        since=NOW - DAY,
        usage=1.0,
        **retirement_fields(why),
    )
    return replace(base, **changes)


def quarantined(key_hash: str = B, **changes: Any) -> RetiringKey:
    """A predecessor that was disabled an hour ago, by us."""
    base: dict[str, Any] = {
        "since": NOW - 2 * DAY,
        "disabled_at": NOW - HOUR,
        "disable_claimed": True,
    }
    return retiring(key_hash, **(base | changes))


def claim(kind: ClaimKind = ClaimKind.ROTATE, **changes: Any) -> Claim:
    """A claim of another process, on version 3 of the secret."""
    base = Claim(
        kind=kind,
        op="feed",
        holder="replica-2",
        started_at=NOW - HOUR,
        timeout=TIMEOUT,
        reason=Reason.EVERY,
        base_version=3,
        base_created_time=WRITTEN,
        nonce=NONCE if kind is ClaimKind.ROTATE else None,
        key=B if kind in (ClaimKind.ROLLBACK, ClaimKind.DISABLE, ClaimKind.DELETE) else None,
    )
    return replace(base, **changes)


def ledger(**changes: Any) -> Ledger:
    """The ledger of a target that serves A and has nothing else to do."""
    base = Ledger(
        secret=PATH,
        policy=RetirementPolicy.from_policy(policy()),
        first_seen=NOW - 100 * DAY,
        claim=None,
        served=served(),
    )
    return replace(base, **changes)


def observed_secret(version: int = 3, digest: str | None = None, **changes: Any) -> ObservedSecret:
    """The secret at a version; its value was read only where a digest is given."""
    created = WRITTEN if version == 3 else NOW - MINUTE
    value = ObservedValue(digest) if digest is not None else None
    return replace(ObservedSecret(version, created, live=True, value=value), **changes)


ABSENT = ObservedValue(None)
NO_SECRET = ObservedSecret(0, None, live=False)
DELETED = ObservedSecret(3, WRITTEN, live=False)


def key_lookups(*keys: IssuedKey, gone: tuple[str, ...] = ()) -> dict[str, KeyLookupResult]:
    """What GETs of keys said; those of ``gone`` are unknown to OpenRouter."""
    return {
        **{key.hash: KeyLookupResult(key) for key in keys},
        **{key_hash: KeyLookupResult(None) for key_hash in gone},
    }


def listing(*keys: IssuedKey, fresh: bool = True, at: datetime = NOW) -> TargetListing:
    """A listing of these keys."""
    return TargetListing({key.hash: key for key in keys}, fresh, at)


def snapshot(book: Ledger | None = None, **changes: Any) -> Snapshot:
    """Everything observed of ``billing``; the ledger was written an hour ago."""
    base = Snapshot(
        target=target(),
        identity=IDENTITY,
        settings=SETTINGS,
        claim_ids=ClaimIds("beef", DRAWN_NONCE),
        now=NOW,
        vault_now=NOW,
        observed_ledger=ObservedLedger(7, NOW - HOUR, book if book is not None else ledger()),
        secret=observed_secret(),
    )
    return replace(base, **changes)


def without_ledger(**changes: Any) -> Snapshot:
    """A target of which nothing is remembered."""
    return replace(snapshot(), observed_ledger=ObservedLedger(0, None, None), **changes)


def with_ledger(observed: Snapshot, **changes: Any) -> Snapshot:
    """The same with changes to its ledger."""
    book = replace(observed.ledger, **changes)
    return replace(observed, observed_ledger=replace(observed.observed_ledger, ledger=book))


FAILURE = FailureRecord(Reason.UNAVAILABLE, "no answer", NOW - HOUR, 3, NOW + HOUR)
HELD = Hold(Reason.HELD, "audit week", "ops", NOW - DAY)
FOREIGN = ForeignValue(3, WRITTEN, NOW - DAY)


def plan(observed: Snapshot, now: datetime = NOW) -> Plan:
    """What is planned for a snapshot if the local clock says `now`."""
    return plan_of(replace(observed, now=now))


K = TypeVar("K", bound=Action)
E = TypeVar("E", bound=LedgerEdit)


def the_action(chosen: Plan, kind: type[K]) -> K:
    """The change that a plan makes, which must be of that kind."""
    assert isinstance(chosen.action, kind), chosen
    return chosen.action


def edit_of(change: Action | None) -> LedgerEdit | None:
    """What a change records of its own, if it succeeds."""
    match change:
        case UpdateLedger(edit):
            return edit
        case FenceSecret(_, then) | RecoverClaim(edit=then):
            return then
        case _:
            return None


def the_edit(chosen: Plan, kind: type[E]) -> E:
    """The edit that a plan records, which must be of that kind."""
    edit = edit_of(chosen.action)
    assert isinstance(edit, kind), chosen
    return edit


def after(observed: Snapshot, chosen: Plan) -> Ledger:
    """The ledger once what the plan records was applied to it."""
    edit = edit_of(chosen.action)
    return edit.apply(observed.ledger) if edit is not None else observed.ledger
