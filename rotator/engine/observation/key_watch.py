"""The listing that the daemon makes every minute, and which targets it has news about.

So a key that another process made, or one that somebody disabled by hand, is noticed soon. A
target with news is looked at as always: the planner decides what to do.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import datetime

from rotator.core.keys.model import find_invalid_reason
from rotator.core.model.actions import Plan
from rotator.core.model.request import OperatorRequest
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.plan import plan_target
from rotator.core.spending.thresholds import (
    BudgetUsage,
    check_limit_exhausted,
    compute_budget_usage,
)
from rotator.core.target import Target
from rotator.engine.context import Context
from rotator.engine.observation.key_listing import AccountListing, list_account_keys
from rotator.engine.observation.observe import Observation, look_up_key, observe, sync_with_fleet
from rotator.engine.storage.usage_reports import load_usage
from rotator.errors import RejectedError, ServiceError


def poll_key_listing(
    context: Context, snapshots: Iterable[Snapshot]
) -> tuple[AccountListing, tuple[str, ...]]:
    """List the account's keys and compare them with the last look at each target.

    Args:
        snapshots: what the last look at each target saw.

    Returns:
        The listing, and the names of the targets that it has news about.

    Raises:
        ServiceError: the keys could not be listed.
    """
    seen = tuple(snapshots)
    named = frozenset(workspace for each in seen for workspace in each.list_workspaces())
    account, now = list_account_keys(context, named), context.clock.now()
    update_dead_keys(context, seen, account)
    news = [each.target.name for each in seen if _needs_reconcile(context, each, account, now)]
    return account, tuple(news)


def update_dead_keys(context: Context, seen: Iterable[Snapshot], account: AccountListing) -> None:
    """Count afresh whose served key stopped working, and which workspaces are gone, as a listing shows it.

    Not those in which somebody put a key that rotator had removed: that tells nothing about others.
    """
    now, left_out = context.clock.now(), account.workspace_errors.items()
    missing = (workspace for workspace, error in left_out if isinstance(error, RejectedError))
    dead = [
        each
        for each in seen
        if _is_served_key_dead(each, account, now) and not each.serves_removed_key()
    ]
    context.fleet.dead_keys.record_listing((each.target.name for each in dead), missing)


def _is_served_key_dead(snapshot: Snapshot, account: AccountListing, now: datetime) -> bool:
    """Tell whether a target's served key no longer works, as a listing shows it."""
    served = snapshot.served
    if served is None or snapshot.ledger.paused is not None:
        return False
    key = account.keys.get(served.hash)
    if key is None and not snapshot.list_workspaces() <= account.workspaces:
        return False  # it may be in a workspace that was not listed
    if key is not None and key.disabled and served.disable_claimed:
        return False  # rotator did that, and enables it again
    vault_now = snapshot.vault_now + (now - snapshot.now)
    return find_invalid_reason(key, vault_now) is not None


def _needs_reconcile(
    context: Context, snapshot: Snapshot, account: AccountListing, now: datetime
) -> bool:
    """Tell whether the planner would do or say something else of a target if it saw the listing.

    It is asked only if one of the target's keys changed, another ledger says something new of one, or a
    limit that was spent begins anew: to ask for 10,000 targets takes four seconds of a processor.
    """
    if snapshot.observed_ledger.ledger is None:
        return False
    if _has_toggled_retiring_key(snapshot, account):
        return True
    seen = _with_listing(snapshot, account, now)
    assert seen.listing is not None
    words = context.fleet.index.peer_entries(snapshot.target.name, seen.listing.keys)
    before = snapshot.listing.keys if snapshot.listing is not None else None
    served = snapshot.ledger.served
    is_there = served is None or served.hash in seen.listing.keys
    same = (seen.listing.keys, words) == (before, snapshot.peer_entries)
    same &= check_limit_exhausted(seen) == check_limit_exhausted(
        snapshot
    )  # else the limit has reset
    if is_there and same and context.identity == snapshot.identity:
        return False
    gone = {
        each: look
        for each, look in snapshot.lookups.items()
        if look.key is None and each not in account.keys
    }
    seen = sync_with_fleet(context, replace(seen, identity=context.identity, lookups=gone))
    chosen, last = plan_target(seen), _get_last_plan(context, snapshot)
    says = (chosen.reason, chosen.findings) != (last.reason, last.findings)
    return says or bool(chosen.action or chosen.needs)


def _get_last_plan(context: Context, snapshot: Snapshot) -> Plan:
    """Return what was planned for the last look at a target. Many listings are compared with it."""
    last = context.fleet.plans.get(snapshot)
    if last is None:
        last = plan_target(replace(snapshot, request=None))
        context.fleet.plans.store(snapshot, last)
    return last


def _has_toggled_retiring_key(snapshot: Snapshot, account: AccountListing) -> bool:
    """Tell whether an old key is on that was off at the last look, or the other way round.

    Another process may serve it again by now, and then somebody may have disabled it.
    """
    if snapshot.observed_ledger.ledger is None or snapshot.ledger.paused is not None:
        return False
    listed = snapshot.listing.keys if snapshot.listing is not None else {}
    for entry in snapshot.ledger.retiring:
        off = entry.disabled_at is not None and not entry.enabled_by_hand
        was_off = listed[entry.hash].disabled if entry.hash in listed else off
        key = account.keys.get(entry.hash)
        if key is not None and key.disabled is not was_off:
            return True
    return False


def _with_listing(snapshot: Snapshot, account: AccountListing, now: datetime) -> Snapshot:
    """Return what was seen of a target with what a listing says of its keys now."""
    listing = account.for_target(snapshot, fresh=False)
    vault_now = snapshot.vault_now + (now - snapshot.now)
    return replace(
        snapshot, listing=listing, lookups={}, now=now, vault_now=vault_now, request=None
    )


def compute_budget_usages(
    snapshots: Iterable[Snapshot], account: AccountListing, now: datetime
) -> dict[str, BudgetUsage]:
    """Return by target what it spends, as a listing shows it."""
    return {
        each.target.name: compute_budget_usage(_with_listing(each, account, now))
        for each in snapshots
        if each.observed_ledger.ledger is not None
    }


def observe_targets_with_listing(context: Context, targets: Collection[Target]) -> list[Snapshot]:
    """Return targets as a new listing of the account shows them, but for those that cannot be read.

    Raises:
        ServiceError: the keys could not be listed.
    """
    seen: list[Snapshot] = []

    def read(target: Target) -> None:
        with suppress(ServiceError):
            seen.append(observe(context, target, may_read_values=False).snapshot)

    with suppress(ServiceError):
        load_usage(context)
    context.run_in_parallel(read, targets, None)
    named = frozenset(workspace for each in seen for workspace in each.list_workspaces())
    account, now = list_account_keys(context, named), context.clock.now()
    return [
        _with_listing(each, account, now)
        for each in seen
        if each.observed_ledger.ledger is not None
    ]


def observe_with_listing(
    context: Context, target: Target, request: OperatorRequest | None, account: AccountListing
) -> Observation | None:
    """Observe a target, and add its part of a listing that was made before.

    Returns None if it cannot be observed: `reconcile` then tries again, and reports it.
    """
    try:
        observation = observe(context, target, request=request)
    except ServiceError:
        return None
    observation.apply_listing(account, fresh=False)
    observation.snapshot = sync_with_fleet(context, observation.snapshot)
    return observation


def observe_with_served_key(
    context: Context, target: Target, request: OperatorRequest | None
) -> Observation | None:
    """Observe a target and look up its served key, which a pass otherwise assumes to work.

    Returns None if that fails: `reconcile` then observes the target without the lookup.
    """
    try:
        observation = observe(context, target, request=request)
        if (served := observation.snapshot.served) is not None:
            look_up_key(context, observation, served.hash)
    except ServiceError:
        return None
    return observation
