"""Reads and writes what one members' secret says, and what of it was accepted."""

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
from rotator.core.customers.sync import REMAINING_LIMIT_ERROR_PREFIX, may_lower_limits, sync_roster
from rotator.core.formatting import format_names, quote_untrusted
from rotator.core.ledger.model import SpendingReading
from rotator.core.ledger.unknown_fields import merge_preserving_unknown_fields
from rotator.core.reasons import Reason
from rotator.core.secret_size import MAX_SECRET_BYTES_ON_CONSUL
from rotator.core.target import parse_customer_ref
from rotator.engine.context import Context, ledger_document_name
from rotator.engine.observation.observe import parse_ledger_record
from rotator.engine.storage.audit import run_audited
from rotator.engine.usage import fetch_workspace_spending
from rotator.errors import CheckAndSetConflictError, RejectedError, TooLargeError, TransientError
from rotator.ports import LedgerRecord, SecretMetadata, SecretVersion
from rotator.secret import SecretFields

_MAX_WRITE_ATTEMPTS = 20
"""Many may change a members' secret at the same time, and every other attempt may fail."""

_MAX_REPLAYED_VERSIONS = 10
"""So many versions Vault keeps, unless it is told otherwise."""

_MAX_IDS_IN_MESSAGE = 5
_NEARLY_FULL_CUSTOMER_COUNT = 8000
"""So many members nearly fill what Vault takes as one secret, 1 MiB."""


class SyncOptions(TypedDict, total=False):
    """The keyword arguments that are passed on to `sync_roster`."""

    exempt_ids: Collection[str]
    release_deferred: bool
    limit_increases: Mapping[str, LimitIncrease | None] | None


class RosterWarning(NamedTuple):
    """What a person should see of a members' secret.

    Attributes:
        kind: by which it is known while its text changes.
        message: it.
        next_step: what to type or to change, or "".
    """

    kind: str
    message: str
    next_step: str = ""

    def __str__(self) -> str:
        return f"{self.message}: {self.next_step}" if self.next_step else self.message


@dataclass(frozen=True, slots=True)
class CustomerList:
    """What one members' secret says, as far as it was accepted.

    Attributes:
        group: whose members they are.
        path: of the secret.
        version: the version that was read, 0 if there never was one.
        created_time: when Vault wrote that.
        live: whether it can be read. If not, nothing changes.
        sync_result: the roster, and what a person should see.
        next_change_at: when time alone changes something, or None.
        repaired_fields: what the secret has to hold, because somebody wrote an earlier list; else None.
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

    def is_current(self, secret: SecretMetadata) -> bool:
        """Tell whether another look at the secret would show nothing new."""
        seen = (self.version, self.created_time, self.live)
        if self.next_change_at is not None and self.next_change_at <= secret.vault_time:
            return False
        # Those that wait for a person are released by a change of the roster, not of the secret.
        return not self.sync_result.deferred_stops and seen == (
            secret.version,
            secret.created_time,
            secret.live,
        )

    def warnings(self) -> Iterator[RosterWarning]:
        """Say what keeps members from following the secret, and what to type."""
        path, followed = self.path, self.sync_result
        if followed.deferred_stops:
            yield deferred_stops_warning(self.group, followed.deferred_stops)
        if not self.group.is_primary:
            return  # the first group that follows this secret says the rest
        mount, _, rest = path.partition("/")
        if self.version and not self.live:
            told = f"{path} is deleted, so no customer changes; all keys keep working"
            yield RosterWarning("deleted", told, _format_undelete_command(path, self.version))
        elif followed.missing:
            yield RosterWarning(
                "missing",
                f"{path} lacks {format_names(followed.missing, _MAX_IDS_IN_MESSAGE)}; nothing changes for them",
                f"`rotator member resume {followed.missing[0]}` puts one back, and "
                f"`rotator member end {followed.missing[0]}` ends one",
            )
        if (old := followed.roster.stale_write) is not None:
            yield RosterWarning(
                f"old {old.version}",
                f"version {old.version} of {path} is an earlier list, and rotator kept the "
                f"last changes for {format_names(old.customer_ids, _MAX_IDS_IN_MESSAGE)}",
                f"`vault kv rollback -mount={mount} -version={old.version} {rest}` within two days makes it "
                "count, but takes back later writes. Or make the same change once more",
            )
        if (number := len(followed.roster.customers)) > _NEARLY_FULL_CUSTOMER_COUNT:
            yield RosterWarning(
                "full",
                f"{path} has {number} customers, and Vault takes few more",
                "put new ones into another secret, and name both in the group's `members`",
            )
        if followed.overridden_by_plan and self.group.plans:
            yield RosterWarning(
                "idle",
                f"{path} has a limit, a period or a policy for {format_names(followed.overridden_by_plan, _MAX_IDS_IN_MESSAGE)}, which does not "
                "count because of the group's plans",
                f"`rotator member set {followed.overridden_by_plan[0]} --plan NAME`",
            )
        other = "NAME" if self.group.plans else "default"
        for plan, names in _customers_by_removed_plan(self.group, followed.roster).items():
            yield RosterWarning(
                f"plan {plan}",
                f"the plan {plan} is gone from the configuration, so {format_names(names, _MAX_IDS_IN_MESSAGE)} keep what it last "
                "gave",
                f"add it again, or `rotator member set {names[0]} --plan {other}`",
            )
        cut = [
            name
            for name, each in followed.roster.customers.items()
            if self.group.is_reduced_by_cap(each)
        ]
        if cut:
            yield RosterWarning(
                "cut",
                f"{path} asks for more than `max_limit` for {format_names(cut, _MAX_IDS_IN_MESSAGE)}",
                f"`rotator member list --group {self.group.name}` shows what each gets",
            )
        for name, mistake in list(followed.errors.items())[:_MAX_IDS_IN_MESSAGE]:
            known = name in followed.roster.customers
            rest = "its last good settings stay in force" if known else "it gets no key yet"
            shown = name if is_valid_customer_id(name) else quote_untrusted(name)
            yield RosterWarning(f"mistake {shown}", f"{shown}: {mistake}; {rest}")
        if len(followed.errors) > _MAX_IDS_IN_MESSAGE:
            more = f"{len(followed.errors) - _MAX_IDS_IN_MESSAGE} more customers in {path} have mistakes"
            yield RosterWarning("mistakes", more)

    def ignored_stop_warnings(self, excluded: Collection[str] = ()) -> Iterator[str]:
        """Yield a warning for each field that seems to ask for a stop, except for `excluded` customers.

        These are not `notes`, which change exit codes and raise an alert: the field is the shop's own
        and may mean something else.
        """
        by_field: dict[str, list[str]] = {}
        for name, field_name in self.ignored_stops.items():
            if name not in excluded:
                by_field.setdefault(field_name, []).append(name)
        for field_name, names in by_field.items():
            yield (
                f"{quote_untrusted(field_name)} in {self.path} seems to stop access for {format_names(names, _MAX_IDS_IN_MESSAGE)}, "
                'but rotator follows only "state", so they stay active. To stop a customer, write '
                f'"state": "suspended", or run `rotator member suspend {self.group.name}/{names[0]}`'
            )


def _format_undelete_command(path: str, version: int) -> str:
    mount, _, rest = path.partition("/")
    return f"`vault kv undelete -mount={mount} -versions={version} {rest}`"


def _customers_by_removed_plan(group: Group, roster: Roster) -> Mapping[str, tuple[str, ...]]:
    """Return by plan who has one that is gone from the configuration."""
    found: dict[str, tuple[str, ...]] = {}
    for name, member in roster.customers.items():
        if member.plan is not None and member.plan not in group.plans:
            found[member.plan] = (*found.get(member.plan, ()), name)
    return found


def deferred_stops_warning(group: Group, waiting: tuple[str, ...]) -> RosterWarning:
    return RosterWarning(
        "waiting",
        f"{format_names(waiting, _MAX_IDS_IN_MESSAGE)} would be stopped, but that makes too many within 24 hours, so all their "
        "keys go on working",
        f"`rotator release {group.name}` stops them",
    )


def roster_document_name(group: Group, path: str) -> str:
    """Return the name of the roster's document under the state prefix."""
    return f"groups/{group.name}/{path}"


def read_customer_list(context: Context, group: Group, path: str) -> CustomerList:
    """Return the members with what will be accepted next. Changes nothing.

    Raises:
        ServiceError: Vault could not be asked, or the roster cannot be used.
    """
    return _evaluate_customer_list(context, group, path, _read_roster(context, group, path)[1])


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
    """Read a members' secret, and write what it changes into the roster.

    If there never was such a secret, an empty one is made, since Vault can only patch what is
    there.

    Args:
        path: of the members' secret.
        exempt_ids: members that a person named: they never wait for being too many.
        release_deferred: whether a person lets those go that are too many at once.
        limit_increases: by member, what a person gave for a while, or None to end it.
        notify_processes: whether more than the secret may have changed the roster, such as a plan's new price.
            Then the secret is written again as it is, so that every process looks at the roster:
            the second release knows no plans, and would set each limit back.
        settings: by member, what the caller is about to change in the secret.

    Raises:
        ServiceError: Vault could not be asked, or the roster cannot be used.
        AuditUnavailable: nothing may change.
    """
    old: StaleWrite | None = None
    options = SyncOptions(
        exempt_ids=exempt_ids, release_deferred=release_deferred, limit_increases=limit_increases
    )
    for _ in range(_MAX_WRITE_ATTEMPTS):
        largest = context.fleet.document_size.max_bytes
        stored, before = _read_roster(context, group, path)
        found = _evaluate_customer_list(
            context, group, path, before, old, settings=settings, **options
        )
        try:
            if not found.version:
                context.secrets.write(path, SecretFields({}), 0)
                continue
            if (
                found.repaired_fields is not None
                and (now_old := found.sync_result.roster.stale_write) is not None
            ):
                _repair_customer_list(
                    context, found, found.repaired_fields, len(now_old.customer_ids)
                )
                old = now_old
                continue
            if found.sync_result.roster != before or not stored.version:
                _write_roster(context, group, path, stored, before, found.sync_result.roster)
                if notify_processes and before.customers and found.live:
                    patch_customer_list(context, group, path, {})
        except CheckAndSetConflictError:  # another process was first
            continue
        except TooLargeError:
            if largest == MAX_SECRET_BYTES_ON_CONSUL:
                raise
            context.fleet.document_size.lower_to_consul_limit()
            continue
        return found
    raise TransientError("vault", f"follow {path}", "other processes keep changing it")


def patch_customer_list(
    context: Context, group: Group, path: str, settings: Mapping[str, Mapping[str, Any]]
) -> None:
    for _ in range(_MAX_WRITE_ATTEMPTS):
        read, changed = read_and_merge_settings(context, group, path, settings)
        try:
            context.secrets.write(
                path, SecretFields({**reveal_list_fields(read), **changed}), read.version
            )
        except CheckAndSetConflictError:  # a sign-up service was first
            continue
        return
    raise TransientError("vault", f"change {path}", "others keep changing it")


def read_and_merge_settings(
    context: Context, group: Group, path: str, settings: Mapping[str, Mapping[str, Any]]
) -> tuple[SecretVersion, Mapping[str, Mapping[str, Any]]]:
    """Return the members' secret, and all settings of some members with the changes."""
    read = context.secrets.read(path)
    if read.version and read.fields is None:
        raise RejectedError(
            "vault",
            f"change {path}",
            f"it is deleted\n{_format_undelete_command(path, read.version)}",
        )
    fields = reveal_list_fields(read)
    return read, {
        name: merge_settings(fields.get(name), each, group.includes_prepaid_plan)
        for name, each in settings.items()
    }


def reveal_list_fields(read: SecretVersion) -> Mapping[str, Any]:
    """Return what a members' secret holds: settings, not secrets."""
    return read.fields.reveal() if read.fields is not None else {}


def _evaluate_customer_list(
    context: Context,
    group: Group,
    path: str,
    before: Roster,
    old: StaleWrite | None = None,
    *,
    settings: Mapping[str, Mapping[str, Any]] | None = None,
    **options: Unpack[SyncOptions],
) -> CustomerList:
    """Follow a members' secret. If it is an earlier list, follow what it will be once it is mended."""
    read, changed = (
        read_and_merge_settings(context, group, path, settings)
        if settings
        else (context.secrets.read(path), {})
    )
    fields, now, fixed = reveal_list_fields(read), read.vault_time, None
    known = before
    if known.stale_write is not None and known.stale_write.is_expired(now):
        known = replace(known, stale_write=None)
    if unseen := _read_unsynced_versions(context, group, path, before, read):
        known, mended, names = replay_list_versions(group, known, unseen, now)
        if mended != fields:
            who = sorted(names, key=lambda name: (name not in fields, name))
            old = StaleWrite(read.version, now, tuple(who))
            last = reveal_list_fields(context.secrets.read(path, read.version - 1))
            lost = {
                name: merge_settings(last.get(name), mended[name])
                for name in mended.keys() - fields
            }
            fields = fixed = mended | lost
    fields = {**fields, **changed}
    followed = sync_roster_with_usage(context, group, before, fields, now, **options)
    followed = fit_to_size_limit(before, followed, context.fleet.document_size.max_bytes)
    writes = extend_write_history(known, followed.roster) if group.is_primary else ()
    if old is None and known.stale_write is not None:
        wrote = reveal_list_fields(context.secrets.read(path, known.stale_write.version))
        old = (
            known.stale_write
            if differs_from_roster(followed.roster, wrote, known.stale_write.customer_ids)
            else None
        )
    roster = replace(
        followed.roster, write_history=writes, synced_version=read.version, stale_write=old
    )
    followed = replace(followed, roster=roster)
    live, until = read.fields is not None, next_scheduled_change(roster, now)
    stops = find_ignored_stops(followed, fields) if group.is_primary else {}
    return CustomerList(
        group, path, read.version, read.created_time, live, followed, until, fixed, stops
    )


def _read_unsynced_versions(
    context: Context, group: Group, path: str, before: Roster, read: SecretVersion
) -> list[Mapping[str, Any]]:
    """Return the lists that were written since the roster followed one, oldest first.

    Those before two in a row that change nothing do not matter; a single one may be old. If one is gone,
    or there are too many, there is none: nothing is old for lack of knowledge.
    """
    lists: list[Mapping[str, Any]] = []
    is_calm = False
    if not group.is_primary or not before.write_history:
        return lists
    for version in range(read.version, before.synced_version, -1):
        if len(lists) > _MAX_REPLAYED_VERSIONS:
            return []
        try:
            each = context.secrets.read(path, version) if lists else read
        except TooLargeError:  # like a pruned version; otherwise it would block the group for good
            return []
        if each.fields is None:
            return []
        lists.insert(0, reveal_list_fields(each))
        after = sync_roster(group, before, lists[0], read.vault_time).roster
        was_calm, is_calm = is_calm, extend_write_history(before, after) == before.write_history
        if was_calm and is_calm:
            break
    return lists


def sync_roster_with_usage(
    context: Context,
    group: Group,
    before: Roster,
    fields: Mapping[str, Any],
    now: datetime,
    **options: Unpack[SyncOptions],
) -> SyncResult:
    """Follow a members' secret, with what was spent if that matters, as for a lower limit.

    The time is Vault's, which all machines share: a wrong clock must end no raise.
    """
    found = sync_roster(group, before, fields, now, **options)
    unsure = [
        name for name, told in found.errors.items() if told.startswith(REMAINING_LIMIT_ERROR_PREFIX)
    ]
    if not unsure and not may_lower_limits(group, before, found.roster):
        return found
    spent: dict[str, SpendingReading] = {}  # also by who came from a group beside this one
    for target, each in fetch_workspace_spending(context, group.key.workspace_id).items():
        customer = parse_customer_ref(target)
        if customer is not None and customer.group in (group.name, *group.sibling_names):
            name = customer.customer_id
            spent[name] = each + spent[name] if name in spent else each
    for name in unsure:  # the books forget who had no key for two months; a ledger does not
        ledger = parse_ledger_record(
            context.ledgers.read(ledger_document_name(f"{group.name}/{name}"))
        ).ledger
        if ledger is not None and (gone := ledger.deleted_spending) is not None:
            spent[name] = max(spent.get(name, gone), gone, key=lambda x: x.credits.total or 0.0)
    return sync_roster(group, before, fields, now, spent=spent, **options)


def _read_roster(context: Context, group: Group, path: str) -> tuple[LedgerRecord, Roster]:
    """Return the roster, and what it was read from."""
    name = roster_document_name(group, path)
    record = context.ledgers.read(name)
    if record.document is None:
        if not record.version:
            return record, Roster()
        raise RejectedError(
            "vault", f"read {name}", "it was deleted: bring it back (vault kv undelete)"
        )
    try:
        return record, decode_roster(record.document, record.version)
    except ValueError as error:
        raise RejectedError("vault", f"read {name}", str(error)) from None


def _repair_customer_list(
    context: Context, found: CustomerList, fields: Mapping[str, Any], number: int
) -> None:
    """Write into the secret again what an earlier list would have undone for some members."""
    from rotator.events import MembersChange, Phase

    event = MembersChange(
        phase=Phase.INTENT,
        op=f"{context.new_id()}/members",
        reason=Reason.OLD_LIST,
        group=found.group.name,
        added=0,
        changed=number,
        removed=0,
    )
    secret = SecretFields(fields)
    run_audited(context, event, lambda: context.secrets.write(found.path, secret, found.version))


def _write_roster(
    context: Context,
    group: Group,
    path: str,
    stored: LedgerRecord,
    before: Roster,
    after: Roster,
) -> None:
    new, old = after.customers, before.customers
    from rotator.events import MembersChange, Phase

    event = MembersChange(
        phase=Phase.INTENT,
        op=f"{context.new_id()}/members",
        group=group.name,
        added=len(new.keys() - old.keys()),
        changed=sum(new[name] != old[name] for name in new.keys() & old.keys()),
        removed=len(old.keys() - new.keys()),
    )
    name = roster_document_name(group, path)
    document = encode_roster(after, stored.version + 1, context.fleet.document_size.max_bytes)
    if stored.document is not None:
        document = merge_preserving_unknown_fields(
            stored.document, encode_roster(before, stored.version), document
        )
    run_audited(context, event, lambda: context.ledgers.write(name, document, stored.version))
