"""The kinds of restriction that a replacement can lack, and which of them a workspace uses."""

from collections.abc import Collection, Iterable
from enum import StrEnum

from rotator.core.keys.attachments import Attachment, AttachmentKind
from rotator.core.keys.guardrail_policies import PolicySummary, find_mirrors
from rotator.core.keys.model import IssuedKey, NewKeySpec


class Restriction(StrEnum):
    """A kind of setting that decides what a key may do. The values are stored in ledgers."""

    LIMIT = "limit"
    GUARDRAIL = "guardrail"
    PROVIDER_KEY = "provider_key"
    LOG_DESTINATION = "log_destination"
    BUDGET_POLICY = "budget_policy"
    MODEL_AVAILABILITY_POLICY = "model_availability_policy"
    MODERATION_POLICY = "moderation_policy"
    RATE_LIMIT_POLICY = "rate_limit_policy"
    BUDGET_OPT_OUT = "budget_policy_opt_out"
    MODEL_AVAILABILITY_OPT_OUT = "model_availability_policy_opt_out"
    MODERATION_OPT_OUT = "moderation_policy_opt_out"
    RATE_LIMIT_OPT_OUT = "rate_limit_policy_opt_out"
    CREATOR = "creator"
    EXTERNAL_USER = "external_user"

    @property
    def description(self) -> str:
        """A phrase such as "a guardrail" or "an opt-out from the default budget policy"."""
        words = self.replace("_", " ")
        if self.endswith(_OPT_OUT_SUFFIX):
            return f"an opt-out from the default {words.removesuffix(' opt out')}"
        if self in (Restriction.PROVIDER_KEY, Restriction.LOG_DESTINATION):
            return f"an entry on a {words}'s allowlist"
        if self in ATTRIBUTION_RESTRICTIONS:
            return f"the old key's {words}"
        return f"a {words}"


_OPT_OUT_SUFFIX = "_opt_out"

ATTRIBUTION_RESTRICTIONS = frozenset({Restriction.CREATOR, Restriction.EXTERNAL_USER})
"""The fields that say whose a key is. They can be set only when the key is created."""

LISTED_RESTRICTIONS = frozenset(Restriction) - {Restriction.LIMIT} - ATTRIBUTION_RESTRICTIONS
"""The restrictions for which listings show whether a workspace uses them."""


def to_opt_outs(policy_types: Iterable[AttachmentKind]) -> frozenset[Restriction]:
    """Return the opt-outs from the default policies of these types."""
    return frozenset(Restriction(f"{kind}{_OPT_OUT_SUFFIX}") for kind in policy_types)


def describe_restrictions(restrictions: Collection[Restriction]) -> str:
    """Return the descriptions as a list in a sentence, in the order of `Restriction`."""
    return ", ".join(kind.description for kind in Restriction if kind in restrictions)


def find_lost_attribution(wanted: NewKeySpec, key: IssuedKey) -> frozenset[Restriction]:
    """Return the attribution that a new key was to have, and does not have."""
    lost = set()
    if wanted.creator_user_id not in (None, key.creator_user_id):
        lost.add(Restriction.CREATOR)
    if wanted.external_user not in (None, key.external_user):
        lost.add(Restriction.EXTERNAL_USER)
    return frozenset(lost)


def find_possibly_missing(
    attached: Collection[Attachment],
    listed: Iterable[Attachment],
    policies: Collection[PolicySummary],
) -> frozenset[Restriction]:
    """Return the restrictions that a key's workspace uses and that the key lacks.

    These are the ones that the key may have lost if its predecessor cannot be read. Policies that
    no key has count too, because a deleted key may have been the only one.

    Args:
        attached: the key's attachments.
        listed: the guardrails and allowlists that any key has.
        policies: the workspace's guardrail policies.
    """
    mirrors = find_mirrors(policies, attached)
    occupied = {item.kind for item in (*attached, *mirrors) if not item.kind.is_allowlist}
    assignable = (summary.policy for summary in policies if not summary.is_default)
    lacking = {item.kind for item in (*listed, *assignable) if item not in attached}
    defaults = {summary.policy.kind for summary in policies if summary.is_default}
    return frozenset(map(Restriction, lacking - occupied)) | to_opt_outs(defaults - occupied)
