"""Which guardrail policies keys have.

OpenRouter has no listing of all assignments. So the policies of a workspace are listed at most once
a minute, and a key is looked up only for the policy types that are in use there.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from rotator.core.keys.attachments import Attachment, policies
from rotator.core.keys.policies import own_policies, types_in_use
from rotator.core.ledger.model import KnownKey, Ledger
from rotator.core.rules.conditions import PUBLISHED_LATELY
from rotator.engine.context import Context
from rotator.engine.fleet.policy_cache import KeyPolicies, WorkspacePolicies
from rotator.errors import Refused, ServiceError, Transient

_GOOD_FOR = 60.0
"""Seconds for which the policies of a workspace are not listed again."""

_GLANCE = 3.0
"""Seconds to wait for the listing of a workspace that had no policies."""

_LEAST = 0.1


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
            raise Transient("openrouter", operation, "another worker is still listing")
        listing, now = cache.get_listing(workspace), clock.monotonic()
        if listing is None or now >= listing.expires_at:
            listing = _list(context, workspace, listing, max(_LEAST, deadline - now))
            cache.store_listing(workspace, listing)
            cache.evict_lookups_before(clock.monotonic() - PUBLISHED_LATELY.total_seconds())
        return listing


def _list(
    context: Context, workspace: str | None, before: WorkspacePolicies | None, seconds: float
) -> WorkspacePolicies:
    now = context.clock.monotonic()
    had_none = before is not None and before.refused is None and not types_in_use(before.summaries)
    try:
        timeout = min(seconds, _GLANCE) if had_none else seconds
        summaries = context.issuer.list_policies(workspace, timeout)
    except ServiceError as error:
        if isinstance(error, Refused) and error.status == 403:
            return WorkspacePolicies(now, now + _GOOD_FOR, refused=error)
        if before is None or not had_none:
            raise
        # An outage must not stop accounts that use no policies. `read_at` stays: it is listed later.
        return replace(before, expires_at=now + _GOOD_FOR)
    return WorkspacePolicies(now, context.clock.monotonic() + _GOOD_FOR, summaries)


def read_key_policies(
    context: Context, key: KnownKey, attached: Collection[Attachment], seconds: float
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
    kinds = types_in_use(listed.summaries) | {policy.kind for policy in policies(key.attached)}
    if not kinds:
        context.fleet.policies.evict_lookup(key.hash)
        return KeyPolicies(listed.read_at, refused=listed.refused)
    try:
        assignments = {
            kind: context.issuer.policy_assignment(
                key.hash, kind, key.workspace, max(_LEAST, ends - clock.monotonic())
            )
            for kind in sorted(kinds)
        }
    except Refused as error:
        if error.status != 403:
            raise
        lookup = KeyPolicies(listed.read_at, kinds, refused=error)
    else:
        assigned = (policy for found in assignments.values() for policy in found.policies)
        opted_out = frozenset(kind for kind, found in assignments.items() if found.opted_out)
        own = own_policies(assigned, listed.summaries, attached)
        lookup = KeyPolicies(listed.read_at, kinds, own, opted_out, listed.refused)
    context.fleet.policies.store_lookup(key.hash, lookup)
    return lookup


def needs_lookup(context: Context, old: KnownKey, replaced_at: float) -> bool:
    """Check whether a replaced key may have a policy that this process has not looked up.

    Args:
        replaced_at: the monotonic time at which its successor was published.

    Raises:
        ServiceError: the policies of its workspace could not be listed.
    """
    listed = context.fleet.policies.get_listing(old.workspace)
    if listed is None or listed.read_at <= replaced_at:
        listed = read_workspace_policies(context, old.workspace, _GOOD_FOR)
    lookup = context.fleet.policies.get_lookup(old.hash)
    if lookup is None or lookup.listed_at <= replaced_at - 2 * _GOOD_FOR:
        return bool(types_in_use(listed.summaries))
    return not types_in_use(listed.summaries) <= lookup.types


def note_policies(context: Context, key: KnownKey, attached: Collection[Attachment]) -> None:
    """Update the last lookup of a key after policies were assigned to it."""
    context.fleet.policies.update_lookup(key.hash, policies(attached))


def known_policies(
    context: Context, ledger: Ledger, since: float
) -> dict[str, frozenset[Attachment]]:
    """Return by hash the policies of a target's keys, from lookups after a monotonic time."""
    cache = context.fleet.policies
    lookups = ((key.hash, cache.get_lookup(key.hash)) for key in ledger.known_keys())
    return {
        key: found.own for key, found in lookups if found is not None and found.listed_at > since
    }
