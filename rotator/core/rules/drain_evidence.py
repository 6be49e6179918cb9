"""Finds out whether an account reports the evidence on which a policy's drain check depends."""

from collections.abc import Collection, Mapping

from rotator.core.formatting import format_names
from rotator.core.keys.model import IssuedKey
from rotator.core.target import DrainEvidence, RotationPolicy

MISSING_LAST_USE = (
    "OpenRouter reports no `last_used_at` for this account's used keys, so rotator cannot prove that "
    "an old key is unused: the key stays enabled, and its target becomes `blocked`"
)


def advise_on_missing_last_use(
    keys: Collection[IssuedKey], policies: Mapping[str, RotationPolicy]
) -> str:
    """Return the next step if the policies need `last_used_at` and the keys lack it, or else "".

    One key with a value shows that the account has the field. Other keys may lack a value because
    they have been idle since before OpenRouter began to record it.

    Args:
        policies: the policy of each target or group, by that target's or group's name.
    """
    if any(key.last_used_at for key in keys) or all(key.never_used for key in keys):
        return ""
    affected = [
        name
        for name, policy in policies.items()
        if policy.drain.evidence is not DrainEvidence.USAGE
    ]
    if not affected:
        return ""
    return (
        f'set `drain.evidence = "usage"` in the policy of {format_names(affected)} '
        "([policy.standard] by default), so that a key counts as unused once its spending has "
        "stopped. Requests to free models cost nothing, so if an application calls only those, run "
        "`rotator retire NAME` after each rotation instead"
    )
