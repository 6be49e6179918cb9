"""Reads and writes one customer list and its roster, and builds the warnings about them.

Sign-up services and other rotator processes write concurrently, so every write uses check-and-set,
and starts again from a fresh read after a conflict.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, NamedTuple, TypedDict, Unpack

from rotator.core.customers.group import Group
from rotator.core.customers.ignored_stops import find_ignored_stops
from rotator.core.customers.roster import (
    Roster,
    StaleWrite,
    SyncResult,
    decode_roster,
    encode_roster,
    fit_to_size_limit,
    has_stored_customer,
    next_scheduled_change,
)
from rotator.core.customers.settings import (
    LimitIncrease,
    is_valid_customer_id,
    merge_settings,
)
from rotator.core.customers.stale_writes import (
    differs_from_roster,
    extend_write_history,
    replay_list_versions,
)
from rotator.core.customers.sync import may_lower_limits, sync_roster
from rotator.core.formatting import format_names, quote_untrusted
from rotator.core.ledger.model import SpendingReading
from rotator.core.ledger.unknown_fields import merge_preserving_unknown_fields
from rotator.core.reasons import Reason
from rotator.core.secret_size import MAX_SECRET_BYTES_ON_CONSUL
from rotator.core.target import parse_customer_ref
from rotator.engine.context import Context
from rotator.engine.observation.observe import read_ledger
from rotator.engine.storage.audit import run_audited
from rotator.engine.usage import fetch_workspace_spending
from rotator.errors import (
    STORE,
    CheckAndSetConflictError,
    RejectedError,
    TooLargeError,
    TransientError,
)
from rotator.ports import LedgerRecord, SecretMetadata, SecretVersion
from rotator.secret import SecretFields

_MAX_WRITE_ATTEMPTS = 20
"""Generous, because many writers may change a list concurrently, and conflicts are then common."""

_MAX_REPLAYED_VERSIONS = 10
"""The number of versions of a secret that Vault keeps by default."""

_MAX_IDS_IN_MESSAGE = 5
_NEARLY_FULL_CUSTOMER_COUNT = 8000
"""This many customers nearly fill one secret, which is limited to 1 MiB."""


class SyncOptions(TypedDict, total=False):
    """The keyword arguments that are passed on to `sync_roster`."""

    exempt_ids: Collection[str]
    release_deferred: bool
    limit_increases: Mapping[str, LimitIncrease | None] | None


class RosterWarning(NamedTuple):
    """A problem with a customer list that an operator should see.

    Attributes:
        kind: identifies the warning while its text changes. It is stored with the sent alerts, so
            changing it sends the notification again.
        message: describes the problem.
        next_step: what to run or change, or "".
    """

    kind: str
    message: str
    next_step: str = ""

    def __str__(self) -> str:
        return f"{self.message}: {self.next_step}" if self.next_step else self.message


@dataclass(frozen=True, slots=True)
class CustomerList:
    """One version of a customer list, and the result of syncing it.

    Attributes:
        group: the group for which the list was synced. Several groups can share a list.
        path: the path of the list's secret.
        version: the version that was read, or 0 if the secret never existed.
        created_time: when that version was written.
        live: False if that version is deleted. The customers then keep their settings.
        sync_result: the roster, with validation errors, missing customers and deferred stops.
        next_change_at: when the roster next changes without a write, for example because a
            temporary limit increase ends, or None.
        repaired_fields: the content to write back if the list was overwritten with a stale copy,
            otherwise None.
        ignored_stops: by active customer, a field other than `state` that seems to ask for a stop.
    """

    group: Group
    path: str
    version: int
    created_time: datetime | None
    live: bool
    sync_result: SyncResult
    next_change_at: datetime | None = None
    repaired_fields: Mapping[str, Any] | None = None
    ignored_stops: Mapping[str, str] = field(default_factory=dict)

    def is_current(self, metadata: SecretMetadata) -> bool:
        """Return whether this result is still valid, given the list's current metadata.

        A result with deferred stops, or with a scheduled change that is due, is never current.
        """
        synced = (self.version, self.created_time, self.live)
        if self.next_change_at is not None and self.next_change_at <= metadata.vault_time:
            return False
        # Deferred stops are released in the roster, which the list's metadata may not show.
        return not self.sync_result.deferred_stops and synced == (
            metadata.version,
            metadata.created_time,
            metadata.live,
        )

    def warnings(self) -> Iterator[RosterWarning]:
        """Yield warnings if the list is not applied as written, or is nearly full.

        0.3.0 identifies a sent alert by its text. The "missing" and "idle" warnings keep its
        wording, so that neither release repeats them while both are running.

        A group that is not the list's primary group yields only the warning about deferred stops.
        """
        path, result = self.path, self.sync_result
        if result.deferred_stops:
            yield deferred_stops_warning(self.group, result.deferred_stops)
        if not self.group.is_primary:
            return  # the list's primary group reports the other warnings, once
        mount, _, secret_path = path.partition("/")
        if self.version and not self.live:
            message = f"{path} is deleted, so customers keep their settings; all keys keep working"
            yield RosterWarning("deleted", message, _format_undelete_command(path, self.version))
        elif result.missing:
            yield RosterWarning(
                "missing",
                f"{path} lacks {format_names(result.missing, _MAX_IDS_IN_MESSAGE)}; nothing changes for them",
                f"`rotator customer resume {result.missing[0]}` puts one back, and "
                f"`rotator customer end {result.missing[0]}` ends one",
            )
        if (stale_write := result.roster.stale_write) is not None:
            yield RosterWarning(
                f"old {stale_write.version}",
                f"version {stale_write.version} of {path} is an outdated copy of the list, so rotator kept the "
                f"newer settings for {format_names(stale_write.customer_ids, _MAX_IDS_IN_MESSAGE)}",
                f"`vault kv rollback -mount={mount} -version={stale_write.version} {secret_path}` "
                "within two days applies that version, but undoes later writes. "
                "Alternatively, make the same change again",
            )
        if (customer_count := len(result.roster.customers)) > _NEARLY_FULL_CUSTOMER_COUNT:
            yield RosterWarning(
                "full",
                f"{path} has {customer_count} customers, and is nearly full",
                "put new customers into another secret, and name both in the group's `members`",
            )
        if result.overridden_by_plan and self.group.plans:
            yield RosterWarning(
                "idle",
                f"{path} has a limit, a period or a policy for {format_names(result.overridden_by_plan, _MAX_IDS_IN_MESSAGE)}, which does not "
                "count because of the group's plans",
                f"`rotator customer set {result.overridden_by_plan[0]} --plan NAME`",
            )
        suggested_plan = "NAME" if self.group.plans else "default"
        for plan, customer_ids in _customers_by_removed_plan(self.group, result.roster).items():
            yield RosterWarning(
                f"plan {plan}",
                f"the plan {plan} is no longer configured, so its last settings still apply to "
                f"{format_names(customer_ids, _MAX_IDS_IN_MESSAGE)}",
                f"add the plan again, or run `rotator customer set {customer_ids[0]} --plan {suggested_plan}`",
            )
        capped = [
            customer_id
            for customer_id, customer in result.roster.customers.items()
            if self.group.is_reduced_by_cap(customer)
        ]
        if capped:
            yield RosterWarning(
                "cut",
                f"{path} asks for more than `max_limit` for {format_names(capped, _MAX_IDS_IN_MESSAGE)}",
                f"`rotator customer list --group {self.group.name}` shows the effective limits",
            )
        for customer_id, error in list(result.errors.items())[:_MAX_IDS_IN_MESSAGE]:
            is_known = customer_id in result.roster.customers
            consequence = (
                "its last good settings stay in force" if is_known else "it gets no key yet"
            )
            display_id = (
                customer_id if is_valid_customer_id(customer_id) else quote_untrusted(customer_id)
            )
            yield RosterWarning(f"mistake {display_id}", f"{display_id}: {error}; {consequence}")
        if len(result.errors) > _MAX_IDS_IN_MESSAGE:
            remainder = f"{len(result.errors) - _MAX_IDS_IN_MESSAGE} more customers in {path} have invalid settings"
            yield RosterWarning("mistakes", remainder)

    def ignored_stop_warnings(self, excluded: Collection[str] = ()) -> Iterator[str]:
        """Yield a warning for each field that seems to ask for a stop, except for `excluded` ids.

        These are separate from `warnings`, which change exit codes and raise alerts, because the
        field belongs to the sign-up service and may mean something else.
        """
        by_field: dict[str, list[str]] = {}
        for customer_id, field_name in self.ignored_stops.items():
            if customer_id not in excluded:
                by_field.setdefault(field_name, []).append(customer_id)
        for field_name, customer_ids in by_field.items():
            yield (
                f"{quote_untrusted(field_name)} in {self.path} seems to cut off access for {format_names(customer_ids, _MAX_IDS_IN_MESSAGE)}, "
                'but rotator reads only "state", so they stay active. To suspend a customer, write '
                f'"state": "suspended", or run `rotator customer suspend {self.group.name}/{customer_ids[0]}`'
            )


def _format_undelete_command(path: str, version: int) -> str:
    mount, _, secret_path = path.partition("/")
    return f"`vault kv undelete -mount={mount} -versions={version} {secret_path}`"


def _customers_by_removed_plan(group: Group, roster: Roster) -> Mapping[str, tuple[str, ...]]:
    """Return, for each plan that is no longer configured, the ids of the customers that have it."""
    by_plan: dict[str, tuple[str, ...]] = {}
    for customer_id, customer in roster.customers.items():
        if customer.plan is not None and customer.plan not in group.plans:
            by_plan[customer.plan] = (*by_plan.get(customer.plan, ()), customer_id)
    return by_plan


def deferred_stops_warning(group: Group, customer_ids: tuple[str, ...]) -> RosterWarning:
    """Return the warning that these customers' stops wait for an operator to release them."""
    return RosterWarning(
        "waiting",
        f"{format_names(customer_ids, _MAX_IDS_IN_MESSAGE)} would be cut off, but that exceeds "
        "`max_ended` for 24 hours, so their keys keep working",
        f"`rotator release {group.name}` cuts them off",
    )


def roster_document_name(group: Group, path: str) -> str:
    """Return the name of the roster's document under the state prefix."""
    return f"groups/{group.name}/{path}"


def read_customer_list(context: Context, group: Group, path: str) -> CustomerList:
    """Read a customer list, and return it with the roster that a sync would write. Writes nothing.

    Raises:
        ServiceError: a request failed, or the roster is unusable.
    """
    return _evaluate_customer_list(context, group, path, _read_roster(context, group, path)[1])


def find_mentioned_ids(context: Context, group: Group, ids: set[str]) -> set[str]:
    """Return those of the ids that a group's customer lists or rosters contain. Evaluates nobody.

    Raises:
        ServiceError: a request failed.
    """
    mentioned: set[str] = set()
    for path in group.members:
        mentioned |= reveal_list_fields(context.secrets.read(path)).keys() & ids
    # A customer who was removed from the list stays in its roster.
    for path in group.members if len(mentioned) < len(ids) else ():
        roster = context.ledgers.read(roster_document_name(group, path)).document or {}
        mentioned |= {name for name in ids if has_stored_customer(roster, name)}
    return mentioned


def sync_customer_list(
    context: Context,
    group: Group,
    path: str,
    *,
    exempt_ids: Collection[str] = (),
    release_deferred: bool = False,
    limit_increases: Mapping[str, LimitIncrease | None] | None = None,
    notify_processes: bool = False,
    settings: Mapping[str, Mapping[str, Any]] | None = None,
) -> CustomerList:
    """Read a customer list, write the accepted changes to its roster, and return the result.

    A list that never existed is created empty, because a sign-up service can only patch an existing
    secret. A list that was overwritten with a stale copy is repaired first.

    The roster is written only if it has changed or does not exist. If Vault rejects it as too
    large, the process switches to Consul's smaller size limit and tries again.

    Args:
        path: the path of the list's secret.
        exempt_ids: customers that an operator has named, whose stops are never deferred.
        release_deferred: apply all stops, even if they exceed `max_ended`.
        limit_increases: a temporary limit increase, or None to end one, by customer id.
        notify_processes: if the roster changes, write the list again unchanged, so that every
            process re-reads the roster. Use this if something other than the list may change the
            roster, such as a plan's new limit. 0.2.0 does not know plans, and would otherwise
            keep restoring the old limits.
        settings: changes that the caller is about to write to the list, by customer id. The roster
            gets them now.

    Raises:
        ServiceError: a request failed, the roster is unusable, or every attempt had a conflict.
        AuditUnavailableError: the audit trail cannot be written.
    """
    stale_write: StaleWrite | None = None
    options = SyncOptions(
        exempt_ids=exempt_ids, release_deferred=release_deferred, limit_increases=limit_increases
    )
    for _ in range(_MAX_WRITE_ATTEMPTS):
        max_bytes = context.fleet.document_size.max_bytes
        # Read the roster before the list. If another process syncs a newer list in between, the
        # check-and-set fails, so that its result is not overwritten with an older one.
        record, stored_roster = _read_roster(context, group, path)
        customer_list = _evaluate_customer_list(
            context, group, path, stored_roster, stale_write, settings=settings, **options
        )
        try:
            if not customer_list.version:
                context.secrets.write(path, SecretFields({}), 0)
                continue
            if (
                customer_list.repaired_fields is not None
                and (detected := customer_list.sync_result.roster.stale_write) is not None
            ):
                _repair_customer_list(
                    context,
                    customer_list,
                    customer_list.repaired_fields,
                    len(detected.customer_ids),
                )
                stale_write = detected  # the next attempt records it in the roster
                continue
            if customer_list.sync_result.roster != stored_roster or not record.version:
                _write_roster(
                    context, group, path, record, stored_roster, customer_list.sync_result.roster
                )
                if notify_processes and stored_roster.customers and customer_list.live:
                    patch_customer_list(context, group, path, {})
        except CheckAndSetConflictError:  # another writer was first, so read again
            continue
        except TooLargeError:
            # Vault's Consul backend has a lower size limit. Retry with a roster that fits it.
            if max_bytes == MAX_SECRET_BYTES_ON_CONSUL:
                raise
            context.fleet.document_size.lower_to_consul_limit()
            continue
        return customer_list
    raise TransientError(STORE, f"sync {path}", "other processes keep changing it")


def patch_customer_list(
    context: Context, group: Group, path: str, settings: Mapping[str, Mapping[str, Any]]
) -> None:
    """Merge settings, by customer id, into a list, and retry on conflicts.

    Always writes a new version, even if `settings` is empty.

    Raises:
        ServiceError: a request failed, the list is deleted, or every attempt had a conflict.
    """
    for _ in range(_MAX_WRITE_ATTEMPTS):
        secret, merged = read_and_merge_settings(context, group, path, settings)
        try:
            context.secrets.write(
                path, SecretFields({**reveal_list_fields(secret), **merged}), secret.version
            )
        except CheckAndSetConflictError:  # another writer was first, so merge again
            continue
        return
    raise TransientError(STORE, f"change {path}", "other writers keep changing it")


def read_and_merge_settings(
    context: Context, group: Group, path: str, settings: Mapping[str, Mapping[str, Any]]
) -> tuple[SecretVersion, Mapping[str, Mapping[str, Any]]]:
    """Read a list, and return it with the named customers' entries after applying `settings`.

    Raises:
        ServiceError: the list cannot be read, or is deleted.
    """
    secret = context.secrets.read(path)
    if secret.version and secret.fields is None:
        raise RejectedError(
            STORE,
            f"change {path}",
            "it is deleted",
            f"{_format_undelete_command(path, secret.version)}",
        )
    fields = reveal_list_fields(secret)
    return secret, {
        customer_id: merge_settings(fields.get(customer_id), changes, group.includes_prepaid_plan)
        for customer_id, changes in settings.items()
    }


def reveal_list_fields(secret: SecretVersion) -> Mapping[str, Any]:
    """Return a list's entries, or none if it is deleted. They are settings, so not confidential."""
    return secret.fields.reveal() if secret.fields is not None else {}


def _evaluate_customer_list(
    context: Context,
    group: Group,
    path: str,
    stored_roster: Roster,
    stale_write: StaleWrite | None = None,
    *,
    settings: Mapping[str, Mapping[str, Any]] | None = None,
    **options: Unpack[SyncOptions],
) -> CustomerList:
    """Read a customer list, and compute its new roster. Writes nothing.

    If the list was overwritten with a stale copy, the roster is computed from the repaired content,
    which is returned in `repaired_fields`.

    Args:
        stale_write: a stale write that the caller has just repaired, to record in the roster.
        settings: changes to apply on top of the list, by customer id.
    """
    secret, merged = (
        read_and_merge_settings(context, group, path, settings)
        if settings
        else (context.secrets.read(path), {})
    )
    fields = reveal_list_fields(secret)
    now = secret.vault_time
    repaired_fields = None
    replayed = stored_roster
    if replayed.stale_write is not None and replayed.stale_write.is_expired(now):
        replayed = replace(replayed, stale_write=None)
    if unsynced_versions := _read_unsynced_versions(context, group, path, stored_roster, secret):
        replayed, corrected, reverted_ids = replay_list_versions(
            group, replayed, unsynced_versions, now
        )
        if corrected != fields:
            sorted_ids = sorted(
                reverted_ids, key=lambda customer_id: (customer_id not in fields, customer_id)
            )
            stale_write = StaleWrite(secret.version, now, tuple(sorted_ids))
            previous_fields = reveal_list_fields(context.secrets.read(path, secret.version - 1))
            # Restore the customers that the stale copy lacks, with their other fields from the
            # previous version.
            lost = {
                customer_id: merge_settings(
                    previous_fields.get(customer_id), corrected[customer_id]
                )
                for customer_id in corrected.keys() - fields
            }
            fields = repaired_fields = corrected | lost
    fields = {**fields, **merged}
    result = sync_roster_with_usage(context, group, stored_roster, fields, now, **options)
    result = fit_to_size_limit(stored_roster, result, context.fleet.document_size.max_bytes)
    write_history = extend_write_history(replayed, result.roster) if group.is_primary else ()
    # Remember an earlier stale write only while the roster still differs from it.
    if stale_write is None and replayed.stale_write is not None:
        stale_fields = reveal_list_fields(context.secrets.read(path, replayed.stale_write.version))
        stale_write = (
            replayed.stale_write
            if differs_from_roster(result.roster, stale_fields, replayed.stale_write.customer_ids)
            else None
        )
    roster = replace(
        result.roster,
        write_history=write_history,
        synced_version=secret.version,
        stale_write=stale_write,
    )
    result = replace(result, roster=roster)
    live = secret.fields is not None
    next_change_at = next_scheduled_change(roster, now)
    ignored_stops = find_ignored_stops(result, fields) if group.is_primary else {}
    return CustomerList(
        group,
        path,
        secret.version,
        secret.created_time,
        live,
        result,
        next_change_at,
        repaired_fields,
        ignored_stops,
    )


def _read_unsynced_versions(
    context: Context, group: Group, path: str, roster: Roster, latest: SecretVersion
) -> list[Mapping[str, Any]]:
    """Return the list's versions since the last sync, oldest first, to search for a stale write.

    The search goes backwards, and stops at two consecutive versions that match the roster. One is
    not enough, because that version may itself be the stale copy. If a version is unreadable or
    there are too many, the result is empty, so that no write is reverted on incomplete evidence.

    It is also empty for a group that is not primary, and for a roster without a write history. Only
    a deleted or oversized version counts as unreadable: any other failed read is raised.
    """
    versions: list[Mapping[str, Any]] = []
    is_unchanged = False
    if not group.is_primary or not roster.write_history:
        return versions
    for version in range(latest.version, roster.synced_version, -1):
        if len(versions) > _MAX_REPLAYED_VERSIONS:
            return []
        try:
            secret = context.secrets.read(path, version) if versions else latest
        except TooLargeError:  # treat it as pruned, or it would block the group permanently
            return []
        if secret.fields is None:
            return []
        versions.insert(0, reveal_list_fields(secret))
        if version == roster.synced_version + 1:
            break  # The search ends here, whether or not this version matches the roster.
        synced = sync_roster(group, roster, versions[0], latest.vault_time).roster
        was_unchanged, is_unchanged = (
            is_unchanged,
            extend_write_history(roster, synced) == roster.write_history,
        )
        if was_unchanged and is_unchanged:
            break
    return versions


def sync_roster_with_usage(
    context: Context,
    group: Group,
    roster: Roster,
    fields: Mapping[str, Any],
    now: datetime,
    **options: Unpack[SyncOptions],
) -> SyncResult:
    """Return the result of `sync_roster`, repeated with the customers' spending if that matters.

    Spending matters if a limit may be lowered, which can amount to a stop, and if a lifetime limit
    seems to exceed `max_limit`. Only then is it fetched, because that can take a key listing.

    Args:
        now: should be Vault's time, which all hosts share, so that a wrong local clock cannot end a
            temporary limit increase.
    """
    result = sync_roster(group, roster, fields, now, **options)
    over_max_ids = result.over_max_limit
    if not over_max_ids and not may_lower_limits(group, roster, result.roster):
        return result
    # Include sibling groups, because a customer may have moved from one of them.
    spent: dict[str, SpendingReading] = {}
    for target, reading in fetch_workspace_spending(context, group.key.workspace_id).items():
        customer = parse_customer_ref(target)
        if customer is not None and customer.group in (group.name, *group.sibling_names):
            customer_id = customer.customer_id
            spent[customer_id] = reading + spent[customer_id] if customer_id in spent else reading
    # The stored usage drops a customer who has had no key for two months. The ledger does not.
    for customer_id in over_max_ids:
        ledger = read_ledger(context.ledgers, f"{group.name}/{customer_id}")
        if ledger is not None and (deleted_spending := ledger.deleted_spending) is not None:
            spent[customer_id] = max(
                spent.get(customer_id, deleted_spending),
                deleted_spending,
                key=lambda candidate: candidate.credits.total or 0.0,
            )
    return sync_roster(group, roster, fields, now, spent=spent, **options)


def _read_roster(context: Context, group: Group, path: str) -> tuple[LedgerRecord, Roster]:
    """Return a list's stored roster record and the decoded roster, which is empty if none exists.

    Raises:
        ServiceError: the roster cannot be read, was deleted, or cannot be decoded.
    """
    name = roster_document_name(group, path)
    record = context.ledgers.read(name)
    if record.document is None:
        if not record.version:
            return record, Roster()
        raise RejectedError(
            STORE, f"read {name}", "it was deleted: restore it with `vault kv undelete`"
        )
    try:
        return record, decode_roster(record.document, record.version)
    except ValueError as error:
        raise RejectedError(STORE, f"read {name}", str(error)) from None


def _repair_customer_list(
    context: Context, customer_list: CustomerList, fields: Mapping[str, Any], reverted_count: int
) -> None:
    """Overwrite a stale copy of a list with the repaired `fields`, and audit the write.

    Raises:
        CheckAndSetConflictError: the list has changed since it was read.
    """
    from rotator.events import MembersChange, Phase

    event = MembersChange(
        phase=Phase.INTENT,
        op=f"{context.new_id()}/members",
        reason=Reason.OLD_LIST,
        group=customer_list.group.name,
        added=0,
        changed=reverted_count,
        removed=0,
    )
    secret = SecretFields(fields)
    run_audited(
        context,
        event,
        lambda: context.secrets.write(customer_list.path, secret, customer_list.version),
    )


def _write_roster(
    context: Context,
    group: Group,
    path: str,
    record: LedgerRecord,
    before: Roster,
    after: Roster,
) -> None:
    """Replace the roster `before`, read as `record`, with `after`, and audit the write.

    Fields that a newer release has added to the document are preserved.

    Raises:
        CheckAndSetConflictError: the roster has changed since it was read.
    """
    new_customers, old_customers = after.customers, before.customers
    from rotator.events import MembersChange, Phase

    event = MembersChange(
        phase=Phase.INTENT,
        op=f"{context.new_id()}/members",
        group=group.name,
        added=len(new_customers.keys() - old_customers.keys()),
        changed=sum(
            new_customers[name] is not old_customers[name]
            and new_customers[name] != old_customers[name]
            for name in new_customers.keys() & old_customers.keys()
        ),
        removed=len(old_customers.keys() - new_customers.keys()),
    )
    name = roster_document_name(group, path)
    document = encode_roster(after, record.version + 1, context.fleet.document_size.max_bytes)
    if record.document is not None:
        document = merge_preserving_unknown_fields(
            record.document, encode_roster(before, record.version), document
        )
    run_audited(context, event, lambda: context.ledgers.write(name, document, record.version))
