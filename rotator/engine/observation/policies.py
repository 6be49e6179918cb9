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
from rotator.engine.context import Context, KeyPolicies, WorkspacePolicies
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
    fleet, clock = context.fleet, context.clock
    ends = clock.monotonic() + seconds
    if not fleet.reading_policies.acquire(timeout=seconds):
        raise Transient("openrouter", "list guardrail policies", "another worker is still listing")
    try:
        known, now = fleet.policies.get(workspace), clock.monotonic()
        if known is None or now >= known.good_until:
            known = _list(context, workspace, known, max(_LEAST, ends - now))
            fleet.policies[workspace] = known
            _forget_old_lookups(context)
        return known
    finally:
        fleet.reading_policies.release()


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
        # An outage must not stop accounts that use no policies. `at` stays, so it is listed later.
        return replace(before, good_until=now + _GOOD_FOR)
    return WorkspacePolicies(now, context.clock.monotonic() + _GOOD_FOR, summaries)


def _forget_old_lookups(context: Context) -> None:
    lookups = context.fleet.key_policies
    oldest = context.clock.monotonic() - PUBLISHED_LATELY.total_seconds()
    for key_hash, lookup in lookups.copy().items():
        if lookup.at < oldest:
            lookups.pop(key_hash, None)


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
        context.fleet.key_policies.pop(key.hash, None)
        return KeyPolicies(listed.at, refused=listed.refused)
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
        lookup = KeyPolicies(listed.at, kinds, refused=error)
    else:
        assigned = (policy for found in assignments.values() for policy in found.policies)
        opted_out = frozenset(kind for kind, found in assignments.items() if found.opted_out)
        own = own_policies(assigned, listed.summaries, attached)
        lookup = KeyPolicies(listed.at, kinds, own, opted_out, listed.refused)
    context.fleet.key_policies[key.hash] = lookup
    return lookup


def needs_lookup(context: Context, old: KnownKey, replaced_at: float) -> bool:
    """Check whether a replaced key may have a policy that this process has not looked up.

    Args:
        replaced_at: the monotonic time at which its successor was published.

    Raises:
        ServiceError: the policies of its workspace could not be listed.
    """
    listed = context.fleet.policies.get(old.workspace)
    if listed is None or listed.at <= replaced_at:
        listed = read_workspace_policies(context, old.workspace, _GOOD_FOR)
    lookup = context.fleet.key_policies.get(old.hash)
    if lookup is None or lookup.at <= replaced_at - 2 * _GOOD_FOR:
        return bool(types_in_use(listed.summaries))
    return not types_in_use(listed.summaries) <= lookup.types


def note_policies(context: Context, key: KnownKey, attached: Collection[Attachment]) -> None:
    """Update the last lookup of a key after policies were assigned to it."""
    if (lookup := context.fleet.key_policies.get(key.hash)) is not None:
        context.fleet.key_policies[key.hash] = replace(lookup, own=policies(attached))


def known_policies(
    context: Context, ledger: Ledger, since: float
) -> dict[str, frozenset[Attachment]]:
    """Return by hash the policies of a target's keys, from lookups after a monotonic time."""
    lookups = ((key.hash, context.fleet.key_policies.get(key.hash)) for key in ledger.known_keys())
    return {key: found.own for key, found in lookups if found is not None and found.at > since}


def policy_refusals(context: Context) -> list[Refused]:
    """Return the missing permissions that the last listings and lookups ran into."""
    listings, lookups = context.fleet.policies.copy(), context.fleet.key_policies.copy()
    errors = [listing.refused for listing in listings.values()]
    errors += [lookup.refused for lookup in lookups.values()]
    return [error for error in errors if error is not None]
