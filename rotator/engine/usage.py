"""Keeps the books: what each key and target had spent at the last look, and what that makes of a week or month.

Each listing shows all keys, so this costs no call to OpenRouter. The daemon remembers what each listing
shows, and writes it down if anybody has spent something: with each resync, when a key is gone, and before
it ends. Several processes may do it: the first to write a period's document wins.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import datetime, timedelta

from rotator.core.keys.model import SETTLING, IssuedKey, window_start
from rotator.core.ledger.model import Ledger, Spending
from rotator.core.ledger.unknown_fields import merged
from rotator.core.model.actions import Finding
from rotator.core.model.snapshot import MAX_CLOCK_DIFFERENCE, Snapshot
from rotator.core.reasons import Reason
from rotator.core.spending.thresholds import Use
from rotator.core.spending.usage import (
    OTHERS,
    Allowance,
    Books,
    is_unsure,
    last,
    looked_at,
    name_of,
)
from rotator.core.target import Target
from rotator.engine.context import Context, ledger_name, log
from rotator.engine.observation.key_listing import Account, list_account
from rotator.engine.observation.key_watch import uses
from rotator.engine.observation.observe import ledger_seen, without_secret
from rotator.engine.storage.chunking import read_whole, write_whole
from rotator.engine.storage.usage_reports import (
    KEYS,
    LENGTHS,
    SO_FAR,
    books_in,
    document_name,
    open_books,
    read_books,
)
from rotator.errors import AuditUnavailable, ServiceError

_RECENT = timedelta(minutes=10)
"""For so long a listing tells what was spent: one of thousands of keys takes many calls."""


def take_stock(
    context: Context, snapshots: Iterable[Snapshot], account: Account
) -> Mapping[str, Use]:
    """Remember what a listing shows of spending, and return what each target spends of its limit.

    Without snapshots, nothing is written.
    """
    seen, before = tuple(snapshots), context.fleet.usage.latest
    now = _looked_at(before, _ledgers(seen), account)
    if before is not None and before.at >= window_start("daily", now.at) and not is_unsure(now.at):
        # The first look of a day is the next resync's matter.
        if seen and any(
            key.spent.seen_at == before.at and now.keys.get(name) is key
            for name, key in before.keys.items()
        ):
            keep_books(context, seen, account)  # only we know what the key that is gone had spent
        else:
            context.fleet.usage.store(now)
    found = uses(seen, account, context.clock.now())
    return {
        name: replace(each, month=now.of(name).credits.monthly or 0.0)
        for name, each in found.items()
    }


def _looked_at(before: Books | None, ledgers: Mapping[str, Ledger], account: Account) -> Books:
    return looked_at(before, account.at, account.keys, ledgers, account.marked)


def _ledgers(snapshots: Iterable[Snapshot]) -> Mapping[str, Ledger]:
    return {each.target.name: each.ledger for each in snapshots if each.stored.ledger is not None}


def keep_books(
    context: Context, snapshots: Iterable[Snapshot] = (), account: Account | None = None
) -> None:
    """Write down what every key has spent, and each week and month that is over.

    Args:
        snapshots: of all targets that could be read.
        account: all keys; None to write down only what this process has seen before.
    """
    if account is not None and is_unsure(account.at):
        return
    seen = [each for each in snapshots if each.stored.ledger is not None]
    try:
        record, saved = read_books(context.ledgers)
        if abs(context.clock.now() - record.vault_time) > MAX_CLOCK_DIFFERENCE:
            return  # by a wrong clock, a month would end early
        before = context.fleet.usage.latest or saved
        if before is not None and saved is not None:
            before = before.with_seen(saved)
        now = before
        if account is not None:
            if before is not None and before.at > account.at:
                return  # also since this listing was made
            now = _looked_at(before, _ledgers(seen), account)
            if before is not None:
                _end_periods(context, before, now)
            if before is None or before.at < window_start("daily", now.at):
                _publish(context, replace(now, allowances=_allowances(seen, account)))
        if now and (saved is None or saved.worth_keeping() != now.worth_keeping()):
            write_whole(context, document_name(KEYS), now.to_json(), record.version, "spending")
    except (ServiceError, AuditUnavailable) as error:
        log.warning("what the targets spent could not be saved, and will be later: %s", error)
        return
    context.fleet.usage.store(now)


def _end_periods(context: Context, before: Books, now: Books) -> None:
    """Write down the week and the month that ended between two looks."""
    for length in LENGTHS:
        if before.at < window_start(length, now.at):
            period = last(length, before, now)
            ended = period.ended - SETTLING
            if period.began == window_start(length, ended):  # else nobody looked for a whole one
                name = document_name(name_of(length, ended))
                write_whole(context, name, period.to_json(), 0, "spending")  # if there is none


def _publish(context: Context, now: Books) -> None:
    """Write what others may read, unless another process did so today."""
    name = document_name(SO_FAR)
    record = read_whole(context.ledgers, name)
    saved = books_in(record)
    if saved is not None and saved.at >= window_start("daily", now.at):
        return
    targets = {each: now.of(each) for each in now.targets if each != OTHERS}
    document = replace(now, targets=targets, keys={}, sharing={}).to_json()
    if saved is not None:
        document = merged(record.document, saved.to_json(), document)
    write_whole(context, name, document, record.version, "spending")


def _allowances(snapshots: Iterable[Snapshot], account: Account) -> dict[str, Allowance]:
    """Return by target what there is to see of its limit, if it has one."""
    found = {name: use.allowance for name, use in uses(snapshots, account, account.at).items()}
    return {name: each for name, each in found.items() if each is not None}


def spent_by_now(context: Context, workspace: str | None) -> Mapping[str, Spending]:
    """Return what targets have spent, as their keys show it now or showed it minutes ago.

    Args:
        workspace: where the keys are, None for the default one.

    Raises:
        ServiceError: Vault did not answer, or OpenRouter never did.
    """
    seen, now = context.fleet.usage.get_workspace_usage(workspace), context.clock.now()
    if seen is None or not timedelta() <= now - seen.at < _RECENT:
        try:
            named = frozenset() if workspace is None else frozenset({workspace})
            account = list_account(context, named)
            before = open_books(context)
            seen = _looked_at(before, {}, account)
        except ServiceError:
            if seen is None:
                raise
        context.fleet.usage.store_workspace_usage(workspace, seen)
    return seen.targets


def spent_so_far(
    context: Context,
    targets: Iterable[Target],
    keys: Mapping[str, IssuedKey],
    seen_at: datetime,
    *,
    threads: int,
    asked: Callable[[str], bool] = lambda _: True,
) -> tuple[Books, Mapping[str, Finding]]:
    """Return what targets have spent, and why some are missing, because their ledgers cannot be read.

    Args:
        targets: the configured ones. Others are found by the names of their keys.
        keys: the account's keys by hash.
        seen_at: when they were listed.
        threads: how many ledgers to read at once.
        asked: tells by its name if a target is of interest.
    """
    before = open_books(context)
    account = Account.of(seen_at, keys, frozenset(), context.identity.installation)
    configured = {target.name: target for target in targets}
    found: dict[str, Ledger] = {}
    seen: list[Snapshot] = []
    missing: dict[str, Finding] = {}

    def look(name: str) -> None:
        try:
            record = context.ledgers.read(ledger_name(name))
        except ServiceError as error:
            missing[name] = Finding(Reason(error.reason), str(error))
            return
        stored = ledger_seen(record)
        if stored.trouble is not None:
            missing[name] = Finding(stored.trouble, stored.detail)
        elif stored.ledger is not None:
            found[name] = stored.ledger
            if name in configured:
                target = configured[name]
                seen.append(without_secret(context, target, stored, record.vault_time))

    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(look, filter(asked, sorted({*configured, *account.marked}))))
    books = _looked_at(before, found, account).with_unseen(found)
    spent = {name: books.of(name) for name in (*found, OTHERS)}
    return replace(books, targets=spent, allowances=_allowances(seen, account)), missing
