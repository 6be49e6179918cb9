"""Creates a key at OpenRouter, and reports the settings that it could not inherit."""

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


def create_key(attempt: ActionAttempt, spec: NewKeySpec, *, emergency: bool) -> MintedKey:
    """Create a key, and return its metadata and plaintext.

    If a request with tags is rejected in an emergency, it is repeated without tags. The second
    request is safe, because a rejection proves that the first one created no key.

    The loss of the tags is reported as a warning. Any other rejection as invalid is raised with
    advice on the inherited settings that may have caused it.

    Raises:
        ServiceError: the request failed.
    """
    try:
        return attempt.context.issuer.create(spec)
    except RejectedError as error:
        if error.status not in _INVALID_REQUEST_STATUSES:
            raise
        if not (emergency and spec.tags):
            raise _add_rejection_advice(error, spec) from None
        rejection = error.detail.rstrip(".")
    minted = create_key(attempt, replace(spec, tags=()), emergency=emergency)
    report_not_inherited(
        attempt, f"The new key has no tags, because OpenRouter rejected them: {rejection}."
    )
    return minted


def _add_rejection_advice(error: RejectedError, spec: NewKeySpec) -> RejectedError:
    """Return the error with advice on each inherited setting that can cause a rejection.

    OpenRouter's error messages are undocumented, so they are not parsed to find the actual cause.
    """
    advice = [error.advice] if error.advice else []
    if spec.creator_user_id is not None:
        advice.append(CREATOR_ADVICE)
    if spec.tags:
        advice.append("if OpenRouter rejects the tags, remove them from the old key")
    return RejectedError(
        error.service, error.operation, error.detail, "; ".join(advice), status=error.status
    )


def report_lost_settings(attempt: ActionAttempt, *, emergency: bool) -> None:
    """Log each setting that the old key has and the new key lacks, once for each process.

    The warning is also kept for the command to print. Nothing is reported if the snapshot has no
    lookup of the old key. Except in an `emergency`, a suspected loss is first confirmed by looking
    up the new key, and nothing is reported if that fails.
    """
    context = attempt.context
    predecessor = find_predecessor(attempt.snapshot.ledger)
    lookup = attempt.snapshot.find_lookup(predecessor.hash) if predecessor is not None else None
    if lookup is None or lookup.key is None:
        return
    old_key = lookup.key
    warnings = context.fleet.inheritance
    new_key = attempt.candidate_key.key
    if not warnings.has_unreported_settings(find_lost_settings(old_key, new_key)):
        return
    if not emergency:
        # The response to a create may have fewer fields than a lookup.
        try:
            new_key = context.issuer.get(new_key.hash) or new_key
        except ServiceError:
            return
    if lost := warnings.mark_settings_reported(find_lost_settings(old_key, new_key)):
        report_not_inherited(
            attempt,
            f"The new key lacks settings of the old key: {', '.join(sorted(lost))}. Set them at "
            "OpenRouter, and check for a newer rotator. Each setting is reported once.",
        )


def report_not_inherited(attempt: ActionAttempt, message: str) -> None:
    """Log what the new key did not inherit, and keep the warning for the command to print."""
    name = attempt.snapshot.target.name
    log.warning("target %s: %s", name, message)
    attempt.context.fleet.inheritance.add_warning(name, message)
