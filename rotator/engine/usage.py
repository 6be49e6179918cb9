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

from rotator.core.keys.model import RESET_LAG, IssuedKey, get_limit_period_start
from rotator.core.ledger.model import Ledger, SpendingReading
from rotator.core.ledger.unknown_fields import merge_preserving_unknown_fields
from rotator.core.model.actions import Finding
from rotator.core.model.snapshot import MAX_CLOCK_SKEW, Snapshot
from rotator.core.reasons import Reason
from rotator.core.spending.thresholds import BudgetUsage
from rotator.core.spending.usage import (
    UNMANAGED_KEYS_TARGET,
    Allowance,
    UsageSnapshot,
    advance_usage,
    compute_last_period,
    format_period_name,
    is_near_daily_reset,
)
from rotator.core.target import Target
from rotator.engine.context import Context, ledger_document_name, log
from rotator.engine.observation.key_listing import AccountListing, list_account_keys
from rotator.engine.observation.key_watch import compute_budget_usages
from rotator.engine.observation.observe import build_ledger_only_snapshot, parse_ledger_record
from rotator.engine.storage.chunking import read_chunked_document, write_chunked_document
from rotator.engine.storage.usage_reports import (
    CURRENT_REPORT_NAME,
    KEY_USAGE_NAME,
    PERIOD_LENGTHS,
    decode_usage,
    load_usage,
    read_stored_usage,
    spend_document_name,
)
from rotator.errors import AuditUnavailableError, ServiceError

_WORKSPACE_USAGE_MAX_AGE = timedelta(minutes=10)
"""For so long a listing tells what was spent: one of thousands of keys takes many calls."""


def update_usage(
    context: Context, snapshots: Iterable[Snapshot], account: AccountListing
) -> Mapping[str, BudgetUsage]:
    """Remember what a listing shows of spending, and return what each target spends of its limit.

    Without snapshots, nothing is written.
    """
    seen, before = tuple(snapshots), context.fleet.usage.latest
    now = _advance_usage_with_listing(before, _index_ledgers_by_target(seen), account)
    if (
        before is not None
        and before.observed_at >= get_limit_period_start("daily", now.observed_at)
        and not is_near_daily_reset(now.observed_at)
    ):
        # The first look of a day is the next resync's matter.
        if seen and any(
            key.spent.seen_at == before.observed_at and now.keys.get(name) is key
            for name, key in before.keys.items()
        ):
            save_usage(context, seen, account)  # only we know what the key that is gone had spent
        else:
            context.fleet.usage.store(now)
    found = compute_budget_usages(seen, account, context.clock.now())
    return {
        name: replace(each, spent_this_month=now.get_target_spending(name).credits.monthly or 0.0)
        for name, each in found.items()
    }


def _advance_usage_with_listing(
    before: UsageSnapshot | None, ledgers: Mapping[str, Ledger], account: AccountListing
) -> UsageSnapshot:
    return advance_usage(before, account.started_at, account.keys, ledgers, account.keys_by_target)


def _index_ledgers_by_target(snapshots: Iterable[Snapshot]) -> Mapping[str, Ledger]:
    return {
        each.target.name: each.ledger
        for each in snapshots
        if each.observed_ledger.ledger is not None
    }


def save_usage(
    context: Context, snapshots: Iterable[Snapshot] = (), account: AccountListing | None = None
) -> None:
    """Write down what every key has spent, and each week and month that is over.

    Args:
        snapshots: of all targets that could be read.
        account: all keys; None to write down only what this process has seen before.
    """
    if account is not None and is_near_daily_reset(account.started_at):
        return
    seen = [each for each in snapshots if each.observed_ledger.ledger is not None]
    try:
        record, saved = read_stored_usage(context.ledgers)
        if abs(context.clock.now() - record.vault_time) > MAX_CLOCK_SKEW:
            return  # by a wrong clock, a month would end early
        before = context.fleet.usage.latest or saved
        if before is not None and saved is not None:
            before = before.merge(saved)
        now = before
        if account is not None:
            if before is not None and before.observed_at > account.started_at:
                return  # also since this listing was made
            now = _advance_usage_with_listing(before, _index_ledgers_by_target(seen), account)
            if before is not None:
                _save_closed_periods(context, before, now)
            if before is None or before.observed_at < get_limit_period_start(
                "daily", now.observed_at
            ):
                _publish_daily_report(
                    context, replace(now, allowances=_compute_allowances(seen, account))
                )
        if now and (
            saved is None or saved.get_change_fingerprint() != now.get_change_fingerprint()
        ):
            write_chunked_document(
                context,
                spend_document_name(KEY_USAGE_NAME),
                now.to_json(),
                record.version,
                "spending",
            )
    except (ServiceError, AuditUnavailableError) as error:
        log.warning("what the targets spent could not be saved, and will be later: %s", error)
        return
    context.fleet.usage.store(now)


def _save_closed_periods(context: Context, before: UsageSnapshot, now: UsageSnapshot) -> None:
    """Write down the week and the month that ended between two looks."""
    for length in PERIOD_LENGTHS:
        if before.observed_at < get_limit_period_start(length, now.observed_at):
            period = compute_last_period(length, before, now)
            ended = period.ended_at - RESET_LAG
            if period.started_at == get_limit_period_start(
                length, ended
            ):  # else nobody looked for a whole one
                name = spend_document_name(format_period_name(length, ended))
                write_chunked_document(
                    context, name, period.to_json(), 0, "spending"
                )  # if there is none


def _publish_daily_report(context: Context, now: UsageSnapshot) -> None:
    """Write what others may read, unless another process did so today."""
    name = spend_document_name(CURRENT_REPORT_NAME)
    record = read_chunked_document(context.ledgers, name)
    saved = decode_usage(record)
    if saved is not None and saved.observed_at >= get_limit_period_start("daily", now.observed_at):
        return
    targets = {
        each: now.get_target_spending(each) for each in now.targets if each != UNMANAGED_KEYS_TARGET
    }
    document = replace(now, targets=targets, keys={}, attributed_to={}).to_json()
    if saved is not None:
        document = merge_preserving_unknown_fields(record.document, saved.to_json(), document)
    write_chunked_document(context, name, document, record.version, "spending")


def _compute_allowances(
    snapshots: Iterable[Snapshot], account: AccountListing
) -> dict[str, Allowance]:
    """Return by target what there is to see of its limit, if it has one."""
    found = {
        name: use.allowance
        for name, use in compute_budget_usages(snapshots, account, account.started_at).items()
    }
    return {name: each for name, each in found.items() if each is not None}


def fetch_workspace_spending(
    context: Context, workspace: str | None
) -> Mapping[str, SpendingReading]:
    """Return what targets have spent, as their keys show it now or showed it minutes ago.

    Args:
        workspace: where the keys are, None for the default one.

    Raises:
        ServiceError: Vault did not answer, or OpenRouter never did.
    """
    seen, now = context.fleet.usage.get_workspace_usage(workspace), context.clock.now()
    if seen is None or not timedelta() <= now - seen.observed_at < _WORKSPACE_USAGE_MAX_AGE:
        try:
            named = frozenset() if workspace is None else frozenset({workspace})
            account = list_account_keys(context, named)
            before = load_usage(context)
            seen = _advance_usage_with_listing(before, {}, account)
        except ServiceError:
            if seen is None:
                raise
        context.fleet.usage.store_workspace_usage(workspace, seen)
    return seen.targets


def collect_current_usage(
    context: Context,
    targets: Iterable[Target],
    keys: Mapping[str, IssuedKey],
    listed_at: datetime,
    *,
    threads: int,
    is_requested: Callable[[str], bool] = lambda _: True,
) -> tuple[UsageSnapshot, Mapping[str, Finding]]:
    """Return what targets have spent, and why some are missing, because their ledgers cannot be read.

    Args:
        targets: the configured ones. Others are found by the names of their keys.
        keys: the account's keys by hash.
        listed_at: when they were listed.
        threads: how many ledgers to read at once.
        is_requested: tells by its name if a target is of interest.
    """
    before = load_usage(context)
    account = AccountListing.from_keys(listed_at, keys, frozenset(), context.identity.installation)
    configured = {target.name: target for target in targets}
    found: dict[str, Ledger] = {}
    seen: list[Snapshot] = []
    missing: dict[str, Finding] = {}

    def look(name: str) -> None:
        try:
            record = context.ledgers.read(ledger_document_name(name))
        except ServiceError as error:
            missing[name] = Finding(Reason(error.reason), str(error))
            return
        stored = parse_ledger_record(record)
        if stored.error is not None:
            missing[name] = Finding(stored.error, stored.error_detail)
        elif stored.ledger is not None:
            found[name] = stored.ledger
            if name in configured:
                target = configured[name]
                seen.append(build_ledger_only_snapshot(context, target, stored, record.vault_time))

    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(look, filter(is_requested, sorted({*configured, *account.keys_by_target}))))
    books = _advance_usage_with_listing(before, found, account).with_unobserved_keys(found)
    spent = {name: books.get_target_spending(name) for name in (*found, UNMANAGED_KEYS_TARGET)}
    return replace(books, targets=spent, allowances=_compute_allowances(seen, account)), missing
