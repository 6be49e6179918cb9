"""The request that creates a key, and what the new key could not inherit."""

from __future__ import annotations

from dataclasses import replace

from rotator.core.keys.model import NewKey, lost_settings
from rotator.core.planner.rotation import predecessor
from rotator.engine.actions.attempt import Attempt
from rotator.engine.context import log
from rotator.errors import Refused, ServiceError
from rotator.ports import MintedKey

CREATOR_ADVICE = (
    "if OpenRouter rejects the old key's creator, set `key.inherit_creator = false` "
    "(that member's policies and budget then do not apply to new keys)"
)

_INVALID_REQUEST = frozenset({400, 403, 404, 422})


def create_key(attempt: Attempt, new: NewKey, *, hurried: bool) -> MintedKey:
    """Create a key. If its tags are refused in an emergency, create it without them.

    The second request is safe, because a refusal proves that the first created no key.

    Raises:
        ServiceError: as the issuer raised it.
    """
    try:
        return attempt.context.issuer.create(new)
    except Refused as error:
        if error.status not in _INVALID_REQUEST:
            raise
        if not (hurried and new.tags):
            raise _with_advice(error, new) from None
        why = error.detail.rstrip(".")
    minted = create_key(attempt, replace(new, tags=()), hurried=hurried)
    report_not_inherited(attempt, f"The new key has no tags, because they were refused: {why}.")
    return minted


def _with_advice(error: Refused, new: NewKey) -> Refused:
    """Name the inherited settings that can cause a refusal; OpenRouter's wording is undocumented."""
    advice = [error.to_do] if error.to_do else []
    if new.creator_user_id is not None:
        advice.append(CREATOR_ADVICE)
    if new.tags:
        advice.append("if OpenRouter rejects the tags, remove them from the old key")
    detail = f"{error.detail}\n{'; '.join(advice)}"
    return Refused(error.service, error.operation, detail, status=error.status)


def report_lost_settings(attempt: Attempt, *, hurried: bool) -> None:
    """Log each setting that the old key has and the new key lacks, once for each process."""
    context, before = attempt.context, predecessor(attempt.snapshot)
    look = attempt.snapshot.look(before.hash) if before is not None else None
    if look is None or look.key is None:
        return
    old, warnings = look.key, context.fleet.inheritance
    new = attempt.key.key
    if not warnings.has_unreported_settings(lost_settings(old, new)):
        return
    if not hurried:
        try:  # The response to a create may have fewer fields than a lookup.
            new = context.issuer.get(new.hash) or new
        except ServiceError:
            return
    if lost := warnings.mark_settings_reported(lost_settings(old, new)):
        report_not_inherited(
            attempt,
            f"The new key lacks settings of the old key: {', '.join(sorted(lost))}. Set them at "
            "OpenRouter, and check for a newer rotator. Each setting is reported once.",
        )


def report_not_inherited(attempt: Attempt, sentence: str) -> None:
    """Log what the new key does not get, and keep it for the command that asked for the rotation."""
    name = attempt.snapshot.target.name
    log.warning("target %s: %s", name, sentence)
    attempt.context.fleet.inheritance.add_warning(name, sentence)
