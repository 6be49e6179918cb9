"""The request that creates a key, and what the new key could not inherit."""

from __future__ import annotations

from dataclasses import replace

from rotator.core.keys.model import NewKeySpec, find_lost_settings
from rotator.core.planner.rotation import find_predecessor
from rotator.engine.actions.attempt import ActionAttempt
from rotator.engine.context import log
from rotator.errors import RejectedError, ServiceError
from rotator.ports import MintedKey

CREATOR_ADVICE = (
    "if OpenRouter rejects the old key's creator, set `key.inherit_creator = false` "
    "(that member's policies and budget then do not apply to new keys)"
)

_INVALID_REQUEST_STATUSES = frozenset({400, 403, 404, 422})


def create_key(attempt: ActionAttempt, new: NewKeySpec, *, emergency: bool) -> MintedKey:
    """Create a key. If its tags are refused in an emergency, create it without them.

    The second request is safe, because a refusal proves that the first created no key.

    Raises:
        ServiceError: as the issuer raised it.
    """
    try:
        return attempt.context.issuer.create(new)
    except RejectedError as error:
        if error.status not in _INVALID_REQUEST_STATUSES:
            raise
        if not (emergency and new.tags):
            raise _add_rejection_advice(error, new) from None
        why = error.detail.rstrip(".")
    minted = create_key(attempt, replace(new, tags=()), emergency=emergency)
    report_not_inherited(attempt, f"The new key has no tags, because they were refused: {why}.")
    return minted


def _add_rejection_advice(error: RejectedError, new: NewKeySpec) -> RejectedError:
    """Name the inherited settings that can cause a refusal; OpenRouter's wording is undocumented."""
    advice = [error.advice] if error.advice else []
    if new.creator_user_id is not None:
        advice.append(CREATOR_ADVICE)
    if new.tags:
        advice.append("if OpenRouter rejects the tags, remove them from the old key")
    detail = f"{error.detail}\n{'; '.join(advice)}"
    return RejectedError(error.service, error.operation, detail, status=error.status)


def report_lost_settings(attempt: ActionAttempt, *, emergency: bool) -> None:
    """Log each setting that the old key has and the new key lacks, once for each process."""
    context, before = attempt.context, find_predecessor(attempt.snapshot)
    look = attempt.snapshot.find_lookup(before.hash) if before is not None else None
    if look is None or look.key is None:
        return
    old, warnings = look.key, context.fleet.inheritance
    new = attempt.candidate_key.key
    if not warnings.has_unreported_settings(find_lost_settings(old, new)):
        return
    if not emergency:
        try:  # The response to a create may have fewer fields than a lookup.
            new = context.issuer.get(new.hash) or new
        except ServiceError:
            return
    if lost := warnings.mark_settings_reported(find_lost_settings(old, new)):
        report_not_inherited(
            attempt,
            f"The new key lacks settings of the old key: {', '.join(sorted(lost))}. Set them at "
            "OpenRouter, and check for a newer rotator. Each setting is reported once.",
        )


def report_not_inherited(attempt: ActionAttempt, sentence: str) -> None:
    """Log what the new key does not get, and keep it for the command that asked for the rotation."""
    name = attempt.snapshot.target.name
    log.warning("target %s: %s", name, sentence)
    attempt.context.fleet.inheritance.add_warning(name, sentence)
