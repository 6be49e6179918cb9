"""What the old key is attached to, the new one is, too: its guardrail, its policies, and its lists.

A new key has that before anybody gets the key. Only where applications are refused, or a leaked key
works, they get the new one after three seconds in any case; then it gets the rest later.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial

from rotator.core.keys.attachments import (
    Attachment,
    AttachmentKind,
    filter_guardrails,
    filter_policies,
    merge_attachments,
)
from rotator.core.keys.guardrail_policies import describe_opt_outs
from rotator.core.ledger.edits import RecordAttachments
from rotator.core.ledger.model import ClaimKind, RetiringKey, ServedKey, TrackedKey
from rotator.core.reasons import Reason
from rotator.core.rules.attachment_inheritance import (
    compute_next_key_attachments,
    find_attachment_source,
    find_missing_attachments,
    has_guardrail_changed,
    resolve_configured_guardrail,
)
from rotator.engine.actions.attempt import (
    ActionAttempt,
    ActionFailedError,
    acquire_write_permit,
    iter_retry_delays,
)
from rotator.engine.actions.create import report_not_inherited
from rotator.engine.context import log
from rotator.engine.observation.attachments import (
    AttachmentListings,
    get_key_attachments,
    get_ledger_attachments,
    look_up_policies,
    merge_policies,
    published_at_monotonic,
    read_attachment_listings,
    update_cached_attachments,
)
from rotator.engine.observation.observe import extract_key
from rotator.engine.observation.policies import read_key_policies
from rotator.engine.storage.audit import run_audited
from rotator.errors import RejectedError, ServiceError, TooLargeError, UnauthorizedError
from rotator.events import KeyAttach, KeyDetach
from rotator.wait_budget import EMERGENCY_WAIT_SECONDS

_EMERGENCY_STEP_SECONDS = EMERGENCY_WAIT_SECONDS / 2
"""Seconds for each of two steps, while applications have no working key, or a leaked one."""

_READ_TIMEOUT_SECONDS, _REPAIR_TIMEOUT_SECONDS, _DETACH_TIMEOUT_SECONDS, _MIN_TIMEOUT_SECONDS = (
    300.0,
    60.0,
    10.0,
    0.1,
)
_NEW_KEY_LAG_SECONDS = 15.0
"""Seconds for which a 400 about a key that was just created counts as transient."""

_DETACH_BEFORE_DELETE_SECONDS = 3.0
_RETRY_DELAYS_SECONDS = (0.5, 1.0, 2.0, 4.0, 8.0)
# Seconds between the tries; the last one repeats.

Attachments = tuple[Attachment, ...]


def read_inherited_attachments(attempt: ActionAttempt) -> Attachments:
    """Return what the next key is attached to: as the old one, else the configured guardrail.

    Raises:
        ServiceError: OpenRouter does not say.
    """
    if (old := _find_existing_predecessor(attempt)) is None:
        return _get_recorded_attachments(attempt)  # with the key it went
    readings = _read_attachment_listings(attempt, old, _READ_TIMEOUT_SECONDS, emergency=False)
    return _compute_new_key_attachments(
        attempt, readings, _read_guardrail_policies(attempt, old, readings, _READ_TIMEOUT_SECONDS)
    )


def _find_existing_predecessor(attempt: ActionAttempt) -> TrackedKey | None:
    """Return the key to inherit from, in its current workspace, or None if it is deleted."""
    old = find_attachment_source(attempt.snapshot)
    look = attempt.snapshot.find_lookup(old.hash) if old is not None else None
    if old is None or look is None:
        return old
    if look.key is None:
        return None
    return replace(old, workspace=look.key.workspace_id or old.workspace)


def _read_attachment_listings(
    attempt: ActionAttempt, old: TrackedKey, seconds: float, *, emergency: bool
) -> AttachmentListings:
    """Read guardrails and lists. A missing permission is an error if the old key is known to have one."""
    context, snapshot = attempt.context, attempt.snapshot
    workspace = snapshot.target.key.workspace_id or old.workspace
    readings = read_attachment_listings(
        context, workspace, seconds, since=published_at_monotonic(context, snapshot)
    )
    refused = readings[AttachmentKind.GUARDRAIL].rejection
    if not emergency and refused is not None and _has_guardrail_budget(attempt):
        raise refused
    if (
        lost := {*old.attached}
        - filter_policies(old.attached)
        - get_key_attachments(readings, old.hash)
    ):
        readings = read_attachment_listings(context, workspace, seconds, force_refresh=True)
        for kind in {each.kind for each in lost}:
            if (refused := readings[kind].rejection) is not None:
                raise refused
    return readings


def _read_guardrail_policies(
    attempt: ActionAttempt,
    old: TrackedKey,
    readings: AttachmentListings,
    seconds: float,
    *,
    emergency: bool = False,
) -> dict[str, frozenset[Attachment]]:
    """Read the old key's guardrail policies, by the same rule, and report its opt-outs.

    Returns them by hash. For an unguarded key, those of the key before it are read too.
    """
    has = get_key_attachments(readings, old.hash)
    lookup = read_key_policies(attempt.context, old, has, seconds)
    if lookup.permission_error is not None:
        # A budget that no guardrail explains comes from a policy. `_read_attachment_listings` has asked if it could not tell.
        may_ask = (
            not emergency
            and not filter_guardrails(has)
            and readings[AttachmentKind.GUARDRAIL].rejection is None
        )
        if filter_policies(old.attached) - lookup.own_policies or (
            may_ask and _has_guardrail_budget(attempt)
        ):
            raise lookup.permission_error
        if (
            lookup.permission_error.status == 403
            and readings[AttachmentKind.GUARDRAIL].rejection is None
        ):
            report_not_inherited(
                attempt,
                "The management key may not read guardrail policies, so the new key lacks any that "
                "the old key has. Compare them in OpenRouter's console, and give the management key "
                "write permission for guardrails.",
            )
    if lookup.opted_out:
        report_not_inherited(
            attempt,
            f"The old key is opted out of {describe_opt_outs(lookup.opted_out)}, which OpenRouter's "
            "API cannot copy. Opt the new key out in OpenRouter's console.",
        )
    is_unguarded = isinstance(old, ServedKey) and old.unguarded
    before = attempt.snapshot.ledger.find_last_retired_key() if is_unguarded else None
    return {
        **look_up_policies(attempt.context, readings, [before], seconds),
        old.hash: lookup.own_policies,
    }


def _compute_new_key_attachments(
    attempt: ActionAttempt, readings: AttachmentListings, own: Mapping[str, frozenset[Attachment]]
) -> Attachments:
    attached = merge_policies(get_ledger_attachments(readings, attempt.snapshot.ledger), own)
    snapshot, served = replace(attempt.snapshot, attachments=attached), attempt.snapshot.served
    if served is not None and served.unguarded:
        # Its repair has not run yet, and would be forgotten with the rotation.
        repaired = merge_attachments(
            find_missing_attachments(snapshot), attached.get(served.hash, ())
        )
        snapshot = replace(snapshot, attachments={**attached, served.hash: repaired})
    return compute_next_key_attachments(snapshot)


def _has_guardrail_budget(attempt: ActionAttempt) -> bool:
    """Ask the served key itself. It knows only of a guardrail or policy that has a budget."""
    context, secret = attempt.context, attempt.snapshot.target.secret
    value = extract_key(context.secrets.read(secret.path).fields, secret)
    caller = context.issuer.whoami(value) if value is not None else None
    return caller is not None and caller.has_guardrail_budget


def _get_recorded_attachments(attempt: ActionAttempt) -> Attachments:
    """Return the same, as far as it is known without asking."""
    snapshot, old = attempt.snapshot, find_attachment_source(attempt.snapshot)
    if old is None:
        return compute_next_key_attachments(snapshot)
    known = merge_attachments(snapshot.attachments.get(old.hash, ()), old.attached)
    return compute_next_key_attachments(replace(snapshot, attachments={old.hash: known}))


def attach_key(
    attempt: ActionAttempt,
    key: str,
    workspace: str | None,
    attachments: Iterable[Attachment],
    seconds: float,
) -> None:
    """Attach a key to some things; tried again for some seconds.

    Raises:
        ServiceError: one of them does not count yet.
    """
    context, issuer = attempt.context, attempt.context.issuer
    began = context.clock.monotonic()
    ends = began + seconds
    just_created = attempt.claim is not None and attempt.claim.kind is ClaimKind.ROTATE

    def is_final(error: ServiceError) -> bool:
        # OpenRouter responds with 400 until a new key has reached the service for guardrails.
        may_lag = just_created and context.clock.monotonic() - began < _NEW_KEY_LAG_SECONDS
        if may_lag and error.status == 400 and not isinstance(error, TooLargeError):
            return False
        return isinstance(error, RejectedError | UnauthorizedError)

    def tried(place: Attachment) -> None:
        pauses = iter_retry_delays(_RETRY_DELAYS_SECONDS)
        while True:
            try:
                left = max(_MIN_TIMEOUT_SECONDS, ends - context.clock.monotonic())
                if place.kind.is_policy:
                    return issuer.assign_policy(key, place, workspace, left)
                return issuer.attach(key, place, left)
            except ServiceError as error:
                pause = next(pauses)
                too_late = ends - context.clock.monotonic() <= pause or context.is_stopping()
                if too_late or is_final(error):
                    raise
            context.clock.sleep(pause)

    for place in _sort_for_attaching(attachments):
        event = attempt.build_intent(KeyAttach, "attach", key_hash=key, to=place.kind, id=place.id)
        run_audited(
            context, event, partial(tried, place), retry_seconds=attempt.audit_retry_seconds()
        )


def _sort_for_attaching(places: Iterable[Attachment]) -> list[Attachment]:
    """Put the guardrail first, because its mirrors can replace a key's policies, and lists last."""
    return sorted(places, key=lambda place: (place.kind.is_allowlist, place.kind.is_policy, place))


def attach_best_effort(attempt: ActionAttempt) -> bool:
    """Attach the key that is to be served as far as that is quick; tell whether it may still lack some."""
    patience, key = attempt.context.wait_budget, attempt.candidate_key.key
    unsure = _inherit_best_effort(attempt)
    if not attempt.attachments:
        return unsure
    try:
        with patience.charge_wait(only_on_error=True):
            seconds = patience.attempt_timeout(_EMERGENCY_STEP_SECONDS)
            attach_key(attempt, key.hash, key.workspace_id, attempt.attachments, seconds)
    except ServiceError as error:
        log.warning("target %s: %s", attempt.snapshot.target.name, error)
        unsure = True
    return unsure


def _inherit_best_effort(attempt: ActionAttempt) -> bool:
    """Set `attempt.attached` to what can be read in time, and return whether more may be missing."""
    clock, patience = attempt.context.clock, attempt.context.wait_budget
    attempt.attachments = _get_recorded_attachments(attempt)
    if (old := _find_existing_predecessor(attempt)) is None:
        return False
    seconds = patience.attempt_timeout(_EMERGENCY_STEP_SECONDS)
    ends = clock.monotonic() + seconds
    try:
        with patience.charge_wait(only_on_error=True):
            readings = _read_attachment_listings(attempt, old, seconds, emergency=True)
            # If no time is left for the policies, the key still gets what the listings show.
            attempt.attachments = _compute_new_key_attachments(
                attempt, readings, {old.hash: filter_policies(old.attached)}
            )
            left = max(_MIN_TIMEOUT_SECONDS, ends - clock.monotonic())
            own = _read_guardrail_policies(attempt, old, readings, left, emergency=True)
    except ServiceError as error:
        log.warning("target %s: %s", attempt.snapshot.target.name, error)
        return True
    attempt.attachments = _compute_new_key_attachments(attempt, readings, own)
    return False


def repair_attachments(attempt: ActionAttempt, edit: RecordAttachments) -> None:
    """Attach the served key to what it could not wait for, and give it a newly configured guardrail.

    One that a person gave it stays.

    Raises:
        ChangeFailed: it still lacks some.
    """
    context, snapshot, ledger = attempt.context, attempt.snapshot, attempt.snapshot.ledger
    served, is_new = ledger.served, has_guardrail_changed(snapshot)
    assert served is not None  # the plan names it
    if is_new:
        acquire_write_permit(attempt)  # so may thousands of others
    try:
        afresh, since = served.unguarded or not is_new, published_at_monotonic(context, snapshot)
        readings = read_attachment_listings(
            context, served.workspace, _READ_TIMEOUT_SECONDS, since=since, force_refresh=afresh
        )
        if is_new and (refused := readings[AttachmentKind.GUARDRAIL].rejection) is not None:
            raise refused
        own = look_up_policies(
            context, readings, (served, ledger.find_last_retired_key()), _READ_TIMEOUT_SECONDS
        )
        snapshot = replace(
            snapshot, attachments=merge_policies(get_ledger_attachments(readings, ledger), own)
        )
        has = get_key_attachments(readings, served.hash) | own[served.hash]
        wanted = filter_guardrails(compute_next_key_attachments(snapshot) if is_new else has)
        lacks, left = (
            merge_attachments(find_missing_attachments(snapshot), wanted - has),
            filter_guardrails(has) - wanted,
        )
        for off in (each for each in ledger.retiring if each.disabled_at is not None):
            if lacks & get_key_attachments(readings, off.hash):
                detach_from_allowlists(
                    attempt, off
                )  # in an emergency it stayed: a full list takes no other
        if (filter_guardrails(lacks) or left) and (own_policies := filter_policies(has)):
            # A change of the guardrail can replace the key's own policies. They are recorded first,
            # so that a retry after a failure or a crash does not take their loss for a person's choice.
            recorded = tuple(sorted(merge_attachments(own_policies, served.attached)))
            attempt.edit_ledger(
                RecordAttachments(edit.key, recorded, served.guardrail, is_pending=True)
            )
            lacks = merge_attachments(lacks, own_policies)
        if not filter_guardrails(lacks):  # else it moves
            for each in left:
                _detach_key(attempt, served.hash, each)
        gone = {
            place
            for place in _sort_for_attaching(lacks)
            if not _attach_unless_deleted(attempt, served, place)
        }
        has = lacks | (has - left)
        update_cached_attachments(context, served, has)  # a listing may lag behind
    except ServiceError as error:
        after = error.retry_after
        raise ActionFailedError(Reason.UNGUARDED, str(error), retry_after=after) from None
    # What it was given is remembered, so that a person may take it away.
    known = merge_attachments(has, {*served.attached} - left)
    attempt.edit_ledger(
        RecordAttachments(
            edit.key, tuple(sorted(known - gone)), resolve_configured_guardrail(snapshot)
        )
    )


def _attach_unless_deleted(attempt: ActionAttempt, key: ServedKey, place: Attachment) -> bool:
    """Attach a key, unless somebody has deleted what it is to be attached to."""
    try:
        attach_key(attempt, key.hash, key.workspace, [place], _REPAIR_TIMEOUT_SECONDS)
    except RejectedError as error:
        if error.status != 404 or place.id == attempt.snapshot.target.key.guardrail:
            raise
        return False
    return True


def detach_from_allowlists(attempt: ActionAttempt, entry: RetiringKey) -> None:
    """Take a key that is off from its lists, which take only so many. Its successor belongs there.

    If that fails, the deleted key is taken from a list when it is in the way there.
    """
    served = attempt.snapshot.ledger.served
    for place in (each for each in entry.attached if each.kind.is_allowlist):
        new = served.hash if served is not None and place in served.attached else None
        try:
            _detach_key(attempt, entry.hash, place, new)
        except ServiceError as error:
            log.warning("target %s: %s", attempt.snapshot.target.name, error)


def detach_from_guardrail(attempt: ActionAttempt, entry: RetiringKey) -> None:
    """Remove a key from its guardrail right before the key is deleted.

    OpenRouter keeps the assignments of deleted keys, which slows down every listing, and may refuse to
    remove them later. A failure leaves one such row and does not stop the delete.
    """
    for guardrail in filter_guardrails(entry.attached):
        try:
            _detach_key(attempt, entry.hash, guardrail, seconds=_DETACH_BEFORE_DELETE_SECONDS)
        except ServiceError as error:
            log.warning("target %s: %s", attempt.snapshot.target.name, error)


def _detach_key(
    attempt: ActionAttempt,
    key: str,
    place: Attachment,
    new: str | None = None,
    seconds: float = _DETACH_TIMEOUT_SECONDS,
) -> None:
    event = attempt.build_intent(KeyDetach, "detach", key_hash=key, of=place.kind, id=place.id)
    issuer = attempt.context.issuer
    run_audited(attempt.context, event, partial(issuer.detach, key, place, new, seconds))
