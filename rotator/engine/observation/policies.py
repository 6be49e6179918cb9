"""Which guardrail policies keys have.

OpenRouter has no listing of all assignments. So the policies of a workspace are listed at most once
a minute, and a key is looked up only for the policy types that are in use there.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from rotator.core.keys.attachments import Attachment, filter_policies
from rotator.core.keys.guardrail_policies import exclude_mirrored_policies, find_policy_types_in_use
from rotator.core.ledger.model import Ledger, TrackedKey
from rotator.core.rules.conditions import ATTACHMENT_REPAIR_PERIOD
from rotator.engine.context import Context
from rotator.engine.fleet.policy_cache import KeyPolicies, WorkspacePolicies
from rotator.errors import RejectedError, ServiceError, TransientError

_LISTING_TTL_SECONDS = 60.0
"""Seconds for which the policies of a workspace are not listed again."""

_SHORT_TIMEOUT_SECONDS = 3.0
"""Seconds to wait for the listing of a workspace that had no policies."""

_MIN_TIMEOUT_SECONDS = 0.1


def read_workspace_policies(
    context: Context, workspace: str | None, seconds: float
) -> WorkspacePolicies:
    """Return the policies of a workspace, listed at most a minute ago.

    Raises:
        ServiceError: the listing failed, and the workspace is not known to be without policies.
    """
    cache, clock = context.fleet.policies, context.clock
    deadline = clock.monotonic() + seconds
    with cache.single_flight(seconds) as acquired:
        if not acquired:
            operation = "list guardrail policies"
            raise TransientError("openrouter", operation, "another worker is still listing")
        listing, now = cache.get_listing(workspace), clock.monotonic()
        if listing is None or now >= listing.expires_at:
            listing = _fetch_listing(
                context, workspace, listing, max(_MIN_TIMEOUT_SECONDS, deadline - now)
            )
            cache.store_listing(workspace, listing)
            cache.evict_lookups_before(clock.monotonic() - ATTACHMENT_REPAIR_PERIOD.total_seconds())
        return listing


def _fetch_listing(
    context: Context, workspace: str | None, before: WorkspacePolicies | None, seconds: float
) -> WorkspacePolicies:
    now = context.clock.monotonic()
    had_none = (
        before is not None
        and before.permission_error is None
        and not find_policy_types_in_use(before.summaries)
    )
    try:
        timeout = min(seconds, _SHORT_TIMEOUT_SECONDS) if had_none else seconds
        summaries = context.issuer.list_policies(workspace, timeout)
    except ServiceError as error:
        if isinstance(error, RejectedError) and error.status == 403:
            return WorkspacePolicies(now, now + _LISTING_TTL_SECONDS, permission_error=error)
        if before is None or not had_none:
            raise
        # An outage must not stop accounts that use no policies. `read_at` stays: it is listed later.
        return replace(before, expires_at=now + _LISTING_TTL_SECONDS)
    return WorkspacePolicies(now, context.clock.monotonic() + _LISTING_TTL_SECONDS, summaries)


def read_key_policies(
    context: Context, key: TrackedKey, attached: Collection[Attachment], seconds: float
) -> KeyPolicies:
    """Look up a key's own policies.

    Args:
        attached: what else the key is attached to, so that mirrors of its guardrail are left out.
        seconds: how long it may take.

    Raises:
        ServiceError: the lookup failed for another reason than a missing permission.
    """
    clock = context.clock
    ends = clock.monotonic() + seconds
    listed = read_workspace_policies(context, key.workspace, seconds)
    kinds = find_policy_types_in_use(listed.summaries) | {
        policy.kind for policy in filter_policies(key.attached)
    }
    if not kinds:
        context.fleet.policies.evict_lookup(key.hash)
        return KeyPolicies(listed.read_at, permission_error=listed.permission_error)
    try:
        assignments = {
            kind: context.issuer.policy_assignment(
                key.hash, kind, key.workspace, max(_MIN_TIMEOUT_SECONDS, ends - clock.monotonic())
            )
            for kind in sorted(kinds)
        }
    except RejectedError as error:
        if error.status != 403:
            raise
        lookup = KeyPolicies(listed.read_at, kinds, permission_error=error)
    else:
        assigned = (policy for found in assignments.values() for policy in found.policies)
        opted_out = frozenset(kind for kind, found in assignments.items() if found.opted_out)
        own = exclude_mirrored_policies(assigned, listed.summaries, attached)
        lookup = KeyPolicies(listed.read_at, kinds, own, opted_out, listed.permission_error)
    context.fleet.policies.store_lookup(key.hash, lookup)
    return lookup


def needs_policy_lookup(context: Context, old: TrackedKey, replaced_at: float) -> bool:
    """Check whether a replaced key may have a policy that this process has not looked up.

    Args:
        replaced_at: the monotonic time at which its successor was published.

    Raises:
        ServiceError: the policies of its workspace could not be listed.
    """
    listed = context.fleet.policies.get_listing(old.workspace)
    if listed is None or listed.read_at <= replaced_at:
        listed = read_workspace_policies(context, old.workspace, _LISTING_TTL_SECONDS)
    lookup = context.fleet.policies.get_lookup(old.hash)
    if lookup is None or lookup.listed_at <= replaced_at - 2 * _LISTING_TTL_SECONDS:
        return bool(find_policy_types_in_use(listed.summaries))
    return not find_policy_types_in_use(listed.summaries) <= lookup.types


def update_cached_policies(
    context: Context, key: TrackedKey, attached: Collection[Attachment]
) -> None:
    """Update the last lookup of a key after policies were assigned to it."""
    context.fleet.policies.update_lookup(key.hash, filter_policies(attached))


def get_cached_policies(
    context: Context, ledger: Ledger, since: float
) -> dict[str, frozenset[Attachment]]:
    """Return by hash the policies of a target's keys, from lookups after a monotonic time."""
    cache = context.fleet.policies
    lookups = ((key.hash, cache.get_lookup(key.hash)) for key in ledger.list_tracked_keys())
    return {
        key: found.own_policies
        for key, found in lookups
        if found is not None and found.listed_at > since
    }
