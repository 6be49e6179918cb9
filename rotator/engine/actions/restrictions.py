"""Finds and records the restrictions that a new key cannot inherit.

There are two causes: the old key is opted out of a default policy, or the old key cannot be read.
rotator does not copy an opt-out, because the API writes one only by replacing the whole policy,
without check-and-set, which could undo another change to a policy of the whole workspace.
"""

from collections.abc import Collection
from functools import partial
from itertools import chain

from rotator.core.keys.attachments import Attachment, AttachmentKind, filter_guardrails
from rotator.core.keys.restrictions import LISTED_RESTRICTIONS, Restriction, find_possibly_missing
from rotator.core.ledger.model import RetiringKey, TrackedKey
from rotator.core.ledger.restriction_notes import (
    RecordBlockingRestrictions,
    RecordMissingRestrictions,
    get_missing_restrictions,
)
from rotator.core.planner.rotation import find_predecessor
from rotator.core.reasons import Reason
from rotator.core.rules.restrictions import is_routine_rotation
from rotator.engine.actions.attempt import ActionAttempt
from rotator.engine.actions.errors import ActionFailedError
from rotator.engine.context import start_countdown
from rotator.engine.observation.attachments import AttachmentListings, read_attachment_listings
from rotator.engine.observation.permissions import is_forbidden, may_have_no_policies
from rotator.engine.observation.policies import read_workspace_policies
from rotator.secret import API_KEY_PATTERN


def hold_routine_rotation(attempt: ActionAttempt, opt_outs: frozenset[Restriction]) -> None:
    """Stop a rotation that can wait, if it would lose the served key's opt-outs.

    Raises:
        ActionFailedError: the rotation is held. The next plan reports that.
    """
    served = attempt.snapshot.ledger.served
    if opt_outs and served is not None and is_routine_rotation(attempt.snapshot, attempt.reason):
        attempt.edit_ledger(RecordBlockingRestrictions(served.hash, opt_outs))
        raise ActionFailedError(Reason.READ_STALE, is_expected=True)


def is_predecessor_lost(attempt: ActionAttempt) -> bool:
    """Return whether the target had a key before, whose restrictions can no longer be read.

    An orphan is only the newest key that a lost ledger has left, and may not have been served last.
    """
    snapshot = attempt.snapshot
    predecessor = find_predecessor(snapshot.ledger)
    if predecessor is None:
        return _follows_unknown_key(attempt) or any(
            key.attached for key in snapshot.ledger.deleted[-1:]
        )
    lookup = snapshot.find_lookup(predecessor.hash)
    return _is_orphan(predecessor) or (lookup is not None and lookup.key is None)


def find_unknown_limit(attempt: ActionAttempt) -> frozenset[Restriction]:
    """Return `LIMIT` if no limit is configured, and the last served key's limit is unknown."""
    snapshot = attempt.snapshot
    predecessor = find_predecessor(snapshot.ledger)
    if predecessor is None:
        is_unknown = _follows_unknown_key(attempt)
    else:
        # The unknown key was served after the orphan, and its limit may have been changed.
        is_unknown = _is_orphan(predecessor) and _overwrites_unknown_key(attempt)
    is_configured = snapshot.target.key.limit is not None
    return frozenset({Restriction.LIMIT} if is_unknown and not is_configured else ())


def _is_orphan(key: TrackedKey) -> bool:
    return isinstance(key, RetiringKey) and key.why is Reason.ORPHANED


def _follows_unknown_key(attempt: ActionAttempt) -> bool:
    """Return whether the application of a target without a recorded key has had a key before."""
    target = attempt.snapshot.target
    return bool(target.files or target.imported_from) or _overwrites_unknown_key(attempt)


def _overwrites_unknown_key(attempt: ActionAttempt) -> bool:
    """Return whether the field has a key that the account lacks, for example a deleted one."""
    foreign = attempt.snapshot.ledger.foreign
    value = attempt.observation.secret_value
    if foreign is None or foreign.manages or value is None:
        return False
    return API_KEY_PATTERN.fullmatch(value.reveal()) is not None


def read_possibly_missing(
    attempt: ActionAttempt, workspace: str | None, attached: Collection[Attachment], timeout: float
) -> frozenset[Restriction]:
    """Return the restrictions that a workspace uses, and that a key with `attached` lacks.

    An allowlist that the management key may not read counts as unused.

    Raises:
        ServiceError: a listing failed.
    """
    context = attempt.context
    remaining = start_countdown(context.clock, timeout)
    listings = read_attachment_listings(context, workspace, timeout)
    listed = {
        attachment
        for listing in listings.values()
        for attachment in chain.from_iterable(listing.by_key.values())
    }
    policies = read_workspace_policies(context, workspace, remaining())
    missing = find_possibly_missing(attached, listed, policies.summaries)
    missing |= find_unreadable(
        attempt, listings, policies_forbidden=bool(policies.permission_error)
    )
    # If the deleted key was the only one with a guardrail, only the listing's total shows that.
    is_undecided = not filter_guardrails({*attached, *listed})
    is_readable = listings[AttachmentKind.GUARDRAIL].rejection is None
    if is_undecided and is_readable and context.issuer.count_guardrail_assignments(remaining()):
        missing |= {Restriction.GUARDRAIL}
    return missing


def find_unreadable(
    attempt: ActionAttempt, listings: AttachmentListings, *, policies_forbidden: bool
) -> frozenset[Restriction]:
    """Return the restrictions that a replacement may lack, because rotator may not read them."""
    if attempt.snapshot.target.key.declares_no_guardrail:
        return frozenset()
    guardrails_forbidden = is_forbidden(listings[AttachmentKind.GUARDRAIL].rejection)
    kinds = [AttachmentKind.GUARDRAIL] if guardrails_forbidden else []
    # A request for the account's type could delay a revocation.
    is_exempt = partial(may_have_no_policies, attempt.context, may_ask=not attempt.urgent)
    if policies_forbidden and (guardrails_forbidden or not is_exempt()):
        kinds += (kind for kind in AttachmentKind if kind.is_policy)
    return frozenset(map(Restriction, kinds))


def record_missing_restrictions(attempt: ActionAttempt, missing: frozenset[Restriction]) -> None:
    """Add the restrictions that the candidate may lack to those that await acknowledgment.

    Call this before the publish, so that a crash cannot leave the key served and unreported.
    """
    if missing:
        recorded = get_missing_restrictions(attempt.snapshot.ledger)
        attempt.edit_ledger(RecordMissingRestrictions(recorded | missing))


def narrow_missing_restrictions(
    attempt: ActionAttempt, workspace: str | None, attached: Collection[Attachment], timeout: float
) -> frozenset[Restriction]:
    """Return the recorded restrictions without those that the served key cannot be missing.

    An emergency that could not read the listings has recorded all of them.

    Raises:
        ServiceError: a listing failed.
    """
    recorded = get_missing_restrictions(attempt.snapshot.ledger)
    if not recorded >= LISTED_RESTRICTIONS:
        return recorded
    return recorded - LISTED_RESTRICTIONS | read_possibly_missing(
        attempt, workspace, attached, timeout
    )
