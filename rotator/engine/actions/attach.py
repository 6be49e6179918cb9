"""What the old key is attached to, the new one is, too: its guardrail, its policies, and its lists.

A new key has that before anybody gets the key. Only where applications are refused, or a leaked key
works, they get the new one after three seconds in any case; then it gets the rest later.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial

from rotator.core.keys.attachments import Attachable, Attachment, guardrails, joined, policies
from rotator.core.keys.policies import describe_opt_outs
from rotator.core.ledger.edits import Guarded
from rotator.core.ledger.model import ClaimKind, KnownKey, RetiringKey, ServedKey
from rotator.core.reasons import Reason
from rotator.core.rules.guardrails import configured, guardrail_is_new, heir_of, lacking, next_has
from rotator.engine.actions.attempt import Attempt, ChangeFailed, obtain_place, repeating
from rotator.engine.actions.create import report_not_inherited
from rotator.engine.context import log
from rotator.engine.observation.attachments import (
    Readings,
    look_up_policies,
    note_attached,
    of,
    of_keys,
    published,
    read_attached,
    with_policies,
)
from rotator.engine.observation.observe import secret_of
from rotator.engine.observation.policies import read_key_policies
from rotator.engine.storage.audit import audited
from rotator.errors import Refused, ServiceError, TooLarge, Unauthorised
from rotator.events import KeyAttach, KeyDetach
from rotator.wait_budget import EMERGENCY

_HURRIED = EMERGENCY / 2
"""Seconds for each of two steps, while applications have no working key, or a leaked one."""

_READING, _PATIENT, _LEAVING, _LEAST = 300.0, 60.0, 10.0, 0.1
_LAG = 15.0
"""Seconds for which a 400 about a key that was just created counts as transient."""

_BEFORE_DELETE = 3.0
_PAUSES = (0.5, 1.0, 2.0, 4.0, 8.0)
# Seconds between the tries; the last one repeats.

Attachments = tuple[Attachment, ...]


def inherited(attempt: Attempt) -> Attachments:
    """Return what the next key is attached to: as the old one, else the configured guardrail.

    Raises:
        ServiceError: OpenRouter does not say.
    """
    if (old := _living_predecessor(attempt)) is None:
        return _remembered(attempt)  # with the key it went
    readings = _read_listings(attempt, old, _READING, hurried=False)
    return _next_has(attempt, readings, _read_policies(attempt, old, readings, _READING))


def _living_predecessor(attempt: Attempt) -> KnownKey | None:
    """Return the key to inherit from, in its current workspace, or None if it is deleted."""
    old = heir_of(attempt.snapshot)
    look = attempt.snapshot.look(old.hash) if old is not None else None
    if old is None or look is None:
        return old
    if look.key is None:
        return None
    return replace(old, workspace=look.key.workspace_id or old.workspace)


def _read_listings(attempt: Attempt, old: KnownKey, seconds: float, *, hurried: bool) -> Readings:
    """Read guardrails and lists. A missing permission is an error if the old key is known to have one."""
    context, snapshot = attempt.context, attempt.snapshot
    workspace = snapshot.target.key.workspace_id or old.workspace
    readings = read_attached(context, workspace, seconds, since=published(context, snapshot))
    refused = readings[Attachable.GUARDRAIL].refused
    if not hurried and refused is not None and _is_guarded(attempt):
        raise refused
    if lost := {*old.attached} - policies(old.attached) - of(readings, old.hash):
        readings = read_attached(context, workspace, seconds, afresh=True)
        for kind in {each.kind for each in lost}:
            if (refused := readings[kind].refused) is not None:
                raise refused
    return readings


def _read_policies(
    attempt: Attempt, old: KnownKey, readings: Readings, seconds: float, *, hurried: bool = False
) -> dict[str, frozenset[Attachment]]:
    """Read the old key's guardrail policies, by the same rule, and report its opt-outs.

    Returns them by hash. For an unguarded key, those of the key before it are read too.
    """
    has = of(readings, old.hash)
    lookup = read_key_policies(attempt.context, old, has, seconds)
    if lookup.refused is not None:
        # A budget that no guardrail explains comes from a policy. `_read_listings` has asked if it could not tell.
        may_ask = (
            not hurried and not guardrails(has) and readings[Attachable.GUARDRAIL].refused is None
        )
        if policies(old.attached) - lookup.own or (may_ask and _is_guarded(attempt)):
            raise lookup.refused
        if lookup.refused.status == 403 and readings[Attachable.GUARDRAIL].refused is None:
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
    before = attempt.snapshot.ledger.last_retired() if is_unguarded else None
    return {**look_up_policies(attempt.context, readings, [before], seconds), old.hash: lookup.own}


def _next_has(
    attempt: Attempt, readings: Readings, own: Mapping[str, frozenset[Attachment]]
) -> Attachments:
    attached = with_policies(of_keys(readings, attempt.snapshot.ledger), own)
    snapshot, served = replace(attempt.snapshot, attached=attached), attempt.snapshot.served
    if served is not None and served.unguarded:
        # Its repair has not run yet, and would be forgotten with the rotation.
        repaired = joined(lacking(snapshot), attached.get(served.hash, ()))
        snapshot = replace(snapshot, attached={**attached, served.hash: repaired})
    return next_has(snapshot)


def _is_guarded(attempt: Attempt) -> bool:
    """Ask the served key itself. It knows only of a guardrail or policy that has a budget."""
    context, secret = attempt.context, attempt.snapshot.target.secret
    value = secret_of(context.secrets.read(secret.path).fields, secret)
    caller = context.issuer.whoami(value) if value is not None else None
    return caller is not None and caller.guarded


def _remembered(attempt: Attempt) -> Attachments:
    """Return the same, as far as it is known without asking."""
    snapshot, old = attempt.snapshot, heir_of(attempt.snapshot)
    if old is None:
        return next_has(snapshot)
    known = joined(snapshot.attached.get(old.hash, ()), old.attached)
    return next_has(replace(snapshot, attached={old.hash: known}))


def attach(
    attempt: Attempt, key: str, workspace: str | None, places: Iterable[Attachment], seconds: float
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
        may_lag = just_created and context.clock.monotonic() - began < _LAG
        if may_lag and error.status == 400 and not isinstance(error, TooLarge):
            return False
        return isinstance(error, Refused | Unauthorised)

    def tried(place: Attachment) -> None:
        pauses = repeating(_PAUSES)
        while True:
            try:
                left = max(_LEAST, ends - context.clock.monotonic())
                if place.kind.is_policy:
                    return issuer.assign_policy(key, place, workspace, left)
                return issuer.attach(key, place, left)
            except ServiceError as error:
                pause = next(pauses)
                too_late = ends - context.clock.monotonic() <= pause or context.stopping()
                if too_late or is_final(error):
                    raise
            context.clock.sleep(pause)

    for place in _in_order(places):
        event = attempt.intent(KeyAttach, "attach", key_hash=key, to=place.kind, id=place.id)
        audited(context, event, partial(tried, place), patience=attempt.patience())


def _in_order(places: Iterable[Attachment]) -> list[Attachment]:
    """Put the guardrail first, because its mirrors can replace a key's policies, and lists last."""
    return sorted(places, key=lambda place: (place.kind.is_list, place.kind.is_policy, place))


def attach_at_once(attempt: Attempt) -> bool:
    """Attach the key that is to be served as far as that is quick; tell whether it may still lack some."""
    patience, key = attempt.context.patience, attempt.key.key
    unsure = _inherit_at_once(attempt)
    if not attempt.attached:
        return unsure
    try:
        with patience.waiting(in_vain=True):
            seconds = patience.for_one(_HURRIED)
            attach(attempt, key.hash, key.workspace_id, attempt.attached, seconds)
    except ServiceError as error:
        log.warning("target %s: %s", attempt.snapshot.target.name, error)
        unsure = True
    return unsure


def _inherit_at_once(attempt: Attempt) -> bool:
    """Set `attempt.attached` to what can be read in time, and return whether more may be missing."""
    clock, patience = attempt.context.clock, attempt.context.patience
    attempt.attached = _remembered(attempt)
    if (old := _living_predecessor(attempt)) is None:
        return False
    seconds = patience.for_one(_HURRIED)
    ends = clock.monotonic() + seconds
    try:
        with patience.waiting(in_vain=True):
            readings = _read_listings(attempt, old, seconds, hurried=True)
            # If no time is left for the policies, the key still gets what the listings show.
            attempt.attached = _next_has(attempt, readings, {old.hash: policies(old.attached)})
            left = max(_LEAST, ends - clock.monotonic())
            own = _read_policies(attempt, old, readings, left, hurried=True)
    except ServiceError as error:
        log.warning("target %s: %s", attempt.snapshot.target.name, error)
        return True
    attempt.attached = _next_has(attempt, readings, own)
    return False


def guard(attempt: Attempt, edit: Guarded) -> None:
    """Attach the served key to what it could not wait for, and give it a newly configured guardrail.

    One that a person gave it stays.

    Raises:
        ChangeFailed: it still lacks some.
    """
    context, snapshot, ledger = attempt.context, attempt.snapshot, attempt.snapshot.ledger
    served, is_new = ledger.served, guardrail_is_new(snapshot)
    assert served is not None  # the plan names it
    if is_new:
        obtain_place(attempt)  # so may thousands of others
    try:
        afresh, since = served.unguarded or not is_new, published(context, snapshot)
        readings = read_attached(context, served.workspace, _READING, since=since, afresh=afresh)
        if is_new and (refused := readings[Attachable.GUARDRAIL].refused) is not None:
            raise refused
        own = look_up_policies(context, readings, (served, ledger.last_retired()), _READING)
        snapshot = replace(snapshot, attached=with_policies(of_keys(readings, ledger), own))
        has = of(readings, served.hash) | own[served.hash]
        wanted = guardrails(next_has(snapshot) if is_new else has)
        lacks, left = joined(lacking(snapshot), wanted - has), guardrails(has) - wanted
        for off in (each for each in ledger.retiring if each.disabled_at is not None):
            if lacks & of(readings, off.hash):
                leave_lists(attempt, off)  # in an emergency it stayed: a full list takes no other
        if (guardrails(lacks) or left) and (own_policies := policies(has)):
            # A change of the guardrail can replace the key's own policies. They are recorded first,
            # so that a retry after a failure or a crash does not take their loss for a person's choice.
            recorded = tuple(sorted(joined(own_policies, served.attached)))
            attempt.write(Guarded(edit.key, recorded, served.guardrail, is_pending=True))
            lacks = joined(lacks, own_policies)
        if not guardrails(lacks):  # else it moves
            for each in left:
                _detach(attempt, served.hash, each)
        gone = {place for place in _in_order(lacks) if not _is_attached(attempt, served, place)}
        has = lacks | (has - left)
        note_attached(context, served, has)  # a listing may lag behind
    except ServiceError as error:
        after = error.retry_after
        raise ChangeFailed(Reason.UNGUARDED, str(error), retry_after=after) from None
    # What it was given is remembered, so that a person may take it away.
    known = joined(has, {*served.attached} - left)
    attempt.write(Guarded(edit.key, tuple(sorted(known - gone)), configured(snapshot)))


def _is_attached(attempt: Attempt, key: ServedKey, place: Attachment) -> bool:
    """Attach a key, unless somebody has deleted what it is to be attached to."""
    try:
        attach(attempt, key.hash, key.workspace, [place], _PATIENT)
    except Refused as error:
        if error.status != 404 or place.id == attempt.snapshot.target.key.guardrail:
            raise
        return False
    return True


def leave_lists(attempt: Attempt, entry: RetiringKey) -> None:
    """Take a key that is off from its lists, which take only so many. Its successor belongs there.

    If that fails, the deleted key is taken from a list when it is in the way there.
    """
    served = attempt.snapshot.ledger.served
    for place in (each for each in entry.attached if each.kind.is_list):
        new = served.hash if served is not None and place in served.attached else None
        try:
            _detach(attempt, entry.hash, place, new)
        except ServiceError as error:
            log.warning("target %s: %s", attempt.snapshot.target.name, error)


def leave_guardrail(attempt: Attempt, entry: RetiringKey) -> None:
    """Remove a key from its guardrail right before the key is deleted.

    OpenRouter keeps the assignments of deleted keys, which slows down every listing, and may refuse to
    remove them later. A failure leaves one such row and does not stop the delete.
    """
    for guardrail in guardrails(entry.attached):
        try:
            _detach(attempt, entry.hash, guardrail, seconds=_BEFORE_DELETE)
        except ServiceError as error:
            log.warning("target %s: %s", attempt.snapshot.target.name, error)


def _detach(
    attempt: Attempt, key: str, place: Attachment, new: str | None = None, seconds: float = _LEAVING
) -> None:
    event = attempt.intent(KeyDetach, "detach", key_hash=key, of=place.kind, id=place.id)
    issuer = attempt.context.issuer
    audited(attempt.context, event, partial(issuer.detach, key, place, new, seconds))
