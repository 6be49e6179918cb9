"""Guardrail policies: the successor of guardrails, assigned to a key one type at a time.

OpenRouter mirrors every guardrail as up to three policies, but never a policy as a guardrail.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from rotator.core.keys.attachments import Attachment, AttachmentKind, filter_guardrails
from rotator.core.keys.model import KeyLimit
from rotator.structs import Frozen


class PolicySummary(Frozen):
    """One guardrail policy of a workspace.

    Attributes:
        policy: its type and id.
        affects_keys: whether it is assigned to a key, or is a default that a key can opt out of.
        mirrored_guardrails: ids of the guardrails that OpenRouter keeps this policy in sync with.
        is_default: whether it is the workspace's default policy of its type.
        is_assumed: whether it only stands for the policies of a type whose listing has failed.
        budget: what a budget policy allows each key, or None.
        key_count: how many keys it is assigned to, or None if that is unknown.
    """

    policy: Attachment
    affects_keys: bool
    mirrored_guardrails: frozenset[str] = frozenset()
    is_default: bool = False
    is_assumed: bool = False
    budget: KeyLimit | None = None
    key_count: int | None = None


class WorkspaceWidePolicy(Frozen):
    """A budget policy of the account, which caps each key of a workspace, whatever its own policy."""

    budget: KeyLimit | None
    is_default: bool
    workspaces: frozenset[str]
    opted_out_workspaces: frozenset[str]


@dataclass(frozen=True, slots=True)
class PolicyAssignment:
    """A key's assignment for one type of policy.

    Attributes:
        policies: the policies that are assigned directly to the key.
        opted_out: whether the key is exempt from a default policy that would otherwise apply.
        is_assumed: whether OpenRouter returned no assignment, so that this one is assumed empty.
    """

    policies: frozenset[Attachment] = frozenset()
    opted_out: bool = False
    is_assumed: bool = field(default=False, compare=False)


def find_policy_types_in_use(summaries: Iterable[PolicySummary]) -> frozenset[AttachmentKind]:
    """Return the policy types in which two keys of a workspace can differ."""
    return frozenset(summary.policy.kind for summary in summaries if summary.affects_keys)


def find_mirrors(
    summaries: Iterable[PolicySummary], attached: Collection[Attachment]
) -> frozenset[Attachment]:
    """Return the policies that a key gets with the guardrail among its attachments."""
    guardrail_ids = {guardrail.id for guardrail in filter_guardrails(attached)}
    return frozenset(
        summary.policy for summary in summaries if summary.mirrored_guardrails & guardrail_ids
    )


def describe_opt_outs(types: Iterable[AttachmentKind]) -> str:
    """Return text such as "the default budget policy" for a key's opt-outs, or "" for none."""
    return " and ".join(f"the default {kind.replace('_', ' ')}" for kind in sorted(types))
