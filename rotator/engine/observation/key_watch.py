"""The listing that the daemon makes every minute, and which targets it has news about.

So a key that another process made, or one that somebody disabled by hand, is noticed soon. A
target with news is looked at as always: the planner decides what to do.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import datetime

from rotator.core.keys.model import cause_of_death
from rotator.core.model.actions import Plan
from rotator.core.model.request import Demand
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.plan import plan
from rotator.core.spending.thresholds import Use, limit_is_spent, use_of
from rotator.core.target import Target
from rotator.engine.context import Context
from rotator.engine.observation.key_listing import Account, list_account
from rotator.engine.observation.observe import Observation, look, observe, with_others
from rotator.engine.storage.usage_reports import open_books
from rotator.errors import Refused, ServiceError


def watch(context: Context, snapshots: Iterable[Snapshot]) -> tuple[Account, tuple[str, ...]]:
    """List the account's keys and compare them with the last look at each target.

    Args:
        snapshots: what the last look at each target saw.

    Returns:
        The listing, and the names of the targets that it has news about.

    Raises:
        ServiceError: the keys could not be listed.
    """
    seen = tuple(snapshots)
    named = frozenset(workspace for each in seen for workspace in each.workspaces())
    account, now = list_account(context, named), context.clock.now()
    count_dead(context, seen, account)
    news = [each.target.name for each in seen if _is_news(context, each, account, now)]
    return account, tuple(news)


def count_dead(context: Context, seen: Iterable[Snapshot], account: Account) -> None:
    """Count afresh whose served key stopped working, and which workspaces are gone, as a listing shows it.

    Not those in which somebody put a key that rotator had removed: that tells nothing about others.
    """
    now, left_out = context.clock.now(), account.left_out.items()
    missing = (workspace for workspace, error in left_out if isinstance(error, Refused))
    dead = [each for each in seen if _is_dead(each, account, now) and not each.serves_removed_key()]
    context.fleet.dead_keys.record_listing((each.target.name for each in dead), missing)


def _is_dead(snapshot: Snapshot, account: Account, now: datetime) -> bool:
    """Tell whether a target's served key no longer works, as a listing shows it."""
    served = snapshot.served
    if served is None or snapshot.ledger.paused is not None:
        return False
    key = account.keys.get(served.hash)
    if key is None and not snapshot.workspaces() <= account.workspaces:
        return False  # it may be in a workspace that was not listed
    if key is not None and key.disabled and served.disable_claimed:
        return False  # rotator did that, and enables it again
    vault_now = snapshot.vault_now + (now - snapshot.now)
    return cause_of_death(key, vault_now) is not None


def _is_news(context: Context, snapshot: Snapshot, account: Account, now: datetime) -> bool:
    """Tell whether the planner would do or say something else of a target if it saw the listing.

    It is asked only if one of the target's keys changed, another ledger says something new of one, or a
    limit that was spent begins anew: to ask for 10,000 targets takes four seconds of a processor.
    """
    if snapshot.stored.ledger is None:
        return False
    if _has_switched_key(snapshot, account):
        return True
    seen = _as_listed(snapshot, account, now)
    assert seen.listing is not None
    words = context.fleet.index.peer_entries(snapshot.target.name, seen.listing.keys)
    before = snapshot.listing.keys if snapshot.listing is not None else None
    served = snapshot.ledger.served
    is_there = served is None or served.hash in seen.listing.keys
    same = (seen.listing.keys, words) == (before, snapshot.words)
    same &= limit_is_spent(seen) == limit_is_spent(snapshot)  # else the limit has reset
    if is_there and same and context.identity == snapshot.identity:
        return False
    gone = {
        each: look
        for each, look in snapshot.looks.items()
        if look.key is None and each not in account.keys
    }
    seen = with_others(context, replace(seen, identity=context.identity, looks=gone))
    chosen, last = plan(seen), _last_plan(context, snapshot)
    says = (chosen.reason, chosen.findings) != (last.reason, last.findings)
    return says or bool(chosen.change or chosen.needs)


def _last_plan(context: Context, snapshot: Snapshot) -> Plan:
    """Return what was planned for the last look at a target. Many listings are compared with it."""
    last = context.fleet.plans.get(snapshot)
    if last is None:
        last = plan(replace(snapshot, demand=None))
        context.fleet.plans.store(snapshot, last)
    return last


def _has_switched_key(snapshot: Snapshot, account: Account) -> bool:
    """Tell whether an old key is on that was off at the last look, or the other way round.

    Another process may serve it again by now, and then somebody may have disabled it.
    """
    if snapshot.stored.ledger is None or snapshot.ledger.paused is not None:
        return False
    listed = snapshot.listing.keys if snapshot.listing is not None else {}
    for entry in snapshot.ledger.retiring:
        off = entry.disabled_at is not None and not entry.enabled_by_hand
        was_off = listed[entry.hash].disabled if entry.hash in listed else off
        key = account.keys.get(entry.hash)
        if key is not None and key.disabled is not was_off:
            return True
    return False


def _as_listed(snapshot: Snapshot, account: Account, now: datetime) -> Snapshot:
    """Return what was seen of a target with what a listing says of its keys now."""
    listing = account.part_of(snapshot, fresh=False)
    vault_now = snapshot.vault_now + (now - snapshot.now)
    return replace(snapshot, listing=listing, looks={}, now=now, vault_now=vault_now, demand=None)


def uses(snapshots: Iterable[Snapshot], account: Account, now: datetime) -> dict[str, Use]:
    """Return by target what it spends, as a listing shows it."""
    return {
        each.target.name: use_of(_as_listed(each, account, now))
        for each in snapshots
        if each.stored.ledger is not None
    }


def look_at(context: Context, targets: Collection[Target]) -> list[Snapshot]:
    """Return targets as a new listing of the account shows them, but for those that cannot be read.

    Raises:
        ServiceError: the keys could not be listed.
    """
    seen: list[Snapshot] = []

    def read(target: Target) -> None:
        with suppress(ServiceError):
            seen.append(observe(context, target, may_read_values=False).snapshot)

    with suppress(ServiceError):
        open_books(context)
    context.in_parallel(read, targets, None)
    named = frozenset(workspace for each in seen for workspace in each.workspaces())
    account, now = list_account(context, named), context.clock.now()
    return [_as_listed(each, account, now) for each in seen if each.stored.ledger is not None]


def observe_with(
    context: Context, target: Target, demand: Demand | None, account: Account
) -> Observation | None:
    """Observe a target, and add its part of a listing that was made before.

    Returns None if it cannot be observed: `reconcile` then tries again, and reports it.
    """
    try:
        observation = observe(context, target, demand=demand)
    except ServiceError:
        return None
    observation.take_listing(account, fresh=False)
    observation.snapshot = with_others(context, observation.snapshot)
    return observation


def observe_with_served_key(
    context: Context, target: Target, demand: Demand | None
) -> Observation | None:
    """Observe a target and look up its served key, which a pass otherwise assumes to work.

    Returns None if that fails: `reconcile` then observes the target without the lookup.
    """
    try:
        observation = observe(context, target, demand=demand)
        if (served := observation.snapshot.served) is not None:
            look(context, observation, served.hash)
    except ServiceError:
        return None
    return observation
