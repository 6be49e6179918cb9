"""Reads and writes what one members' secret says, and what of it was accepted."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, NamedTuple

from rotator.core.customers.group import Group
from rotator.core.customers.ignored_stops import find_ignored_stops
from rotator.core.customers.roster import (
    Followed,
    OldList,
    Roster,
    decode_roster,
    encode_roster,
    next_change,
    with_room,
)
from rotator.core.customers.settings import Raise, is_id, patched
from rotator.core.customers.stale_writes import differs, one_by_one, remembered
from rotator.core.customers.sync import TOO_MUCH_LEFT, follow, lowers
from rotator.core.formatting import few, quoted
from rotator.core.ledger.model import Spending
from rotator.core.ledger.size_limits import ON_CONSUL
from rotator.core.ledger.unknown_fields import merged
from rotator.core.reasons import Reason
from rotator.core.target import parse_customer_ref
from rotator.engine.context import Context, ledger_name
from rotator.engine.observation.observe import ledger_seen
from rotator.engine.storage.audit import audited
from rotator.engine.usage import spent_by_now
from rotator.errors import CheckAndSetConflict, Refused, TooLarge, Transient
from rotator.ports import LedgerRecord, SecretMetadata, SecretVersion
from rotator.secret import SecretFields

_TRIES = 20
"""Many may change a members' secret at the same time, and every other attempt may fail."""

_MOST_UNSEEN = 10
"""So many versions Vault keeps, unless it is told otherwise."""

_NAMED = 5
_MANY = 8000
"""So many members nearly fill what Vault takes as one secret, 1 MiB."""


class Note(NamedTuple):
    """What a person should see of a members' secret.

    Attributes:
        kind: by which it is known while its text changes.
        what: it.
        to_do: what to type or to change, or "".
    """

    kind: str
    what: str
    to_do: str = ""

    def __str__(self) -> str:
        return f"{self.what}: {self.to_do}" if self.to_do else self.what


@dataclass(frozen=True, slots=True)
class Members:
    """What one members' secret says, as far as it was accepted.

    Attributes:
        group: whose members they are.
        path: of the secret.
        version: the version that was read, 0 if there never was one.
        created_time: when Vault wrote that.
        live: whether it can be read. If not, nothing changes.
        followed: the roster, and what a person should see.
        until: when time alone changes something, or None.
        fixed: what the secret has to hold, because somebody wrote an earlier list; else None.
        ignored_stops: by active customer, a field other than `state` that seems to ask for a stop.
    """

    group: Group
    path: str
    version: int
    created_time: datetime | None
    live: bool
    followed: Followed
    until: datetime | None = None
    fixed: Mapping[str, Any] | None = None
    ignored_stops: Mapping[str, str] = field(default_factory=dict)

    def is_current(self, secret: SecretMetadata) -> bool:
        """Tell whether another look at the secret would show nothing new."""
        seen = (self.version, self.created_time, self.live)
        if self.until is not None and self.until <= secret.vault_time:
            return False
        # Those that wait for a person are released by a change of the roster, not of the secret.
        return not self.followed.waiting and seen == (
            secret.version,
            secret.created_time,
            secret.live,
        )

    def notes(self) -> Iterator[Note]:
        """Say what keeps members from following the secret, and what to type."""
        path, followed = self.path, self.followed
        if followed.waiting:
            yield who_waits(self.group, followed.waiting)
        if not self.group.leads:
            return  # the first group that follows this secret says the rest
        mount, _, rest = path.partition("/")
        if self.version and not self.live:
            told = f"{path} is deleted, so no customer changes; all keys keep working"
            yield Note("deleted", told, _undelete(path, self.version))
        elif followed.missing:
            yield Note(
                "missing",
                f"{path} lacks {few(followed.missing, _NAMED)}; nothing changes for them",
                f"`rotator member resume {followed.missing[0]}` puts one back, and "
                f"`rotator member end {followed.missing[0]}` ends one",
            )
        if (old := followed.roster.old) is not None:
            yield Note(
                f"old {old.version}",
                f"version {old.version} of {path} is an earlier list, and rotator kept the "
                f"last changes for {few(old.names, _NAMED)}",
                f"`vault kv rollback -mount={mount} -version={old.version} {rest}` within two days makes it "
                "count, but takes back later writes. Or make the same change once more",
            )
        if (number := len(followed.roster.members)) > _MANY:
            yield Note(
                "full",
                f"{path} has {number} customers, and Vault takes few more",
                "put new ones into another secret, and name both in the group's `members`",
            )
        if followed.idle and self.group.plans:
            yield Note(
                "idle",
                f"{path} has a limit, a period or a policy for {few(followed.idle, _NAMED)}, which does not "
                "count because of the group's plans",
                f"`rotator member set {followed.idle[0]} --plan NAME`",
            )
        other = "NAME" if self.group.plans else "default"
        for plan, names in _without_plan(self.group, followed.roster).items():
            yield Note(
                f"plan {plan}",
                f"the plan {plan} is gone from the configuration, so {few(names, _NAMED)} keep what it last "
                "gave",
                f"add it again, or `rotator member set {names[0]} --plan {other}`",
            )
        cut = [name for name, each in followed.roster.members.items() if self.group.is_cut(each)]
        if cut:
            yield Note(
                "cut",
                f"{path} asks for more than `max_limit` for {few(cut, _NAMED)}",
                f"`rotator member list --group {self.group.name}` shows what each gets",
            )
        for name, mistake in list(followed.mistakes.items())[:_NAMED]:
            known = name in followed.roster.members
            rest = "its last good settings stay in force" if known else "it gets no key yet"
            shown = name if is_id(name) else quoted(name)
            yield Note(f"mistake {shown}", f"{shown}: {mistake}; {rest}")
        if len(followed.mistakes) > _NAMED:
            more = f"{len(followed.mistakes) - _NAMED} more customers in {path} have mistakes"
            yield Note("mistakes", more)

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
                f"{quoted(field_name)} in {self.path} seems to stop access for {few(names, _NAMED)}, "
                'but rotator follows only "state", so they stay active. To stop a customer, write '
                f'"state": "suspended", or run `rotator member suspend {self.group.name}/{names[0]}`'
            )


def _undelete(path: str, version: int) -> str:
    mount, _, rest = path.partition("/")
    return f"`vault kv undelete -mount={mount} -versions={version} {rest}`"


def _without_plan(group: Group, roster: Roster) -> Mapping[str, tuple[str, ...]]:
    """Return by plan who has one that is gone from the configuration."""
    found: dict[str, tuple[str, ...]] = {}
    for name, member in roster.members.items():
        if member.plan is not None and member.plan not in group.plans:
            found[member.plan] = (*found.get(member.plan, ()), name)
    return found


def who_waits(group: Group, waiting: tuple[str, ...]) -> Note:
    return Note(
        "waiting",
        f"{few(waiting, _NAMED)} would be stopped, but that makes too many within 24 hours, so all their "
        "keys go on working",
        f"`rotator release {group.name}` stops them",
    )


def document_name(group: Group, path: str) -> str:
    """Return the name of the roster's document under the state prefix."""
    return f"groups/{group.name}/{path}"


def look(context: Context, group: Group, path: str) -> Members:
    """Return the members with what will be accepted next. Changes nothing.

    Raises:
        ServiceError: Vault could not be asked, or the roster cannot be used.
    """
    return _followed(context, group, path, _roster(context, group, path)[1])


def accept(
    context: Context,
    group: Group,
    path: str,
    *,
    named: Collection[str] = (),
    release: bool = False,
    raises: Mapping[str, Raise | None] | None = None,
    tells: bool = False,
    settings: Mapping[str, Mapping[str, Any]] | None = None,
) -> Members:
    """Read a members' secret, and write what it changes into the roster.

    If there never was such a secret, an empty one is made, since Vault can only patch what is
    there.

    Args:
        path: of the members' secret.
        named: members that a person named: they never wait for being too many.
        release: whether a person lets those go that are too many at once.
        raises: by member, what a person gave for a while, or None to end it.
        tells: whether more than the secret may have changed the roster, such as a plan's new price.
            Then the secret is written again as it is, so that every process looks at the roster:
            the second release knows no plans, and would set each limit back.
        settings: by member, what the caller is about to change in the secret.

    Raises:
        ServiceError: Vault could not be asked, or the roster cannot be used.
        AuditUnavailable: nothing may change.
    """
    old: OldList | None = None
    how = {"named": named, "release": release, "raises": raises}
    for _ in range(_TRIES):
        largest = context.fleet.document_size.max_bytes
        stored, before = _roster(context, group, path)
        found = _followed(context, group, path, before, old, settings=settings, **how)
        try:
            if not found.version:
                context.secrets.write(path, SecretFields({}), 0)
                continue
            if found.fixed is not None and (now_old := found.followed.roster.old) is not None:
                _write_back(context, found, found.fixed, len(now_old.names))
                old = now_old
                continue
            if found.followed.roster != before or not stored.version:
                _write(context, group, path, stored, before, found.followed.roster)
                if tells and before.members and found.live:
                    patch(context, group, path, {})
        except CheckAndSetConflict:  # another process was first
            continue
        except TooLarge:
            if largest == ON_CONSUL:
                raise
            context.fleet.document_size.lower_to_consul_limit()
            continue
        return found
    raise Transient("vault", f"follow {path}", "other processes keep changing it")


def patch(
    context: Context, group: Group, path: str, settings: Mapping[str, Mapping[str, Any]]
) -> None:
    for _ in range(_TRIES):
        read, changed = changed_in(context, group, path, settings)
        try:
            context.secrets.write(path, SecretFields({**fields_of(read), **changed}), read.version)
        except CheckAndSetConflict:  # a sign-up service was first
            continue
        return
    raise Transient("vault", f"change {path}", "others keep changing it")


def changed_in(
    context: Context, group: Group, path: str, settings: Mapping[str, Mapping[str, Any]]
) -> tuple[SecretVersion, Mapping[str, Mapping[str, Any]]]:
    """Return the members' secret, and all settings of some members with the changes."""
    read = context.secrets.read(path)
    if read.version and read.fields is None:
        raise Refused("vault", f"change {path}", f"it is deleted\n{_undelete(path, read.version)}")
    fields = fields_of(read)
    return read, {
        name: patched(fields.get(name), each, group.buys) for name, each in settings.items()
    }


def fields_of(read: SecretVersion) -> Mapping[str, Any]:
    """Return what a members' secret holds: settings, not secrets."""
    return read.fields.reveal() if read.fields is not None else {}


def _followed(
    context: Context,
    group: Group,
    path: str,
    before: Roster,
    old: OldList | None = None,
    *,
    settings: Mapping[str, Mapping[str, Any]] | None = None,
    **how: Any,
) -> Members:
    """Follow a members' secret. If it is an earlier list, follow what it will be once it is mended."""
    read, changed = (
        changed_in(context, group, path, settings) if settings else (context.secrets.read(path), {})
    )
    fields, now, fixed = fields_of(read), read.vault_time, None
    known = before
    if known.old is not None and known.old.is_over(now):
        known = replace(known, old=None)
    if unseen := _unseen(context, group, path, before, read):
        known, mended, names = one_by_one(group, known, unseen, now)
        if mended != fields:
            who = sorted(names, key=lambda name: (name not in fields, name))
            old = OldList(read.version, now, tuple(who))
            last = fields_of(context.secrets.read(path, read.version - 1))
            lost = {name: patched(last.get(name), mended[name]) for name in mended.keys() - fields}
            fields = fixed = mended | lost
    fields = {**fields, **changed}
    followed = follow_now(context, group, before, fields, now, **how)
    followed = with_room(before, followed, context.fleet.document_size.max_bytes)
    writes = remembered(known, followed.roster) if group.leads else ()
    if old is None and known.old is not None:
        wrote = fields_of(context.secrets.read(path, known.old.version))
        old = known.old if differs(followed.roster, wrote, known.old.names) else None
    roster = replace(followed.roster, writes=writes, seen=read.version, old=old)
    followed = replace(followed, roster=roster)
    live, until = read.fields is not None, next_change(roster, now)
    stops = find_ignored_stops(followed, fields) if group.leads else {}
    return Members(
        group, path, read.version, read.created_time, live, followed, until, fixed, stops
    )


def _unseen(
    context: Context, group: Group, path: str, before: Roster, read: SecretVersion
) -> list[Mapping[str, Any]]:
    """Return the lists that were written since the roster followed one, oldest first.

    Those before two in a row that change nothing do not matter; a single one may be old. If one is gone,
    or there are too many, there is none: nothing is old for lack of knowledge.
    """
    lists: list[Mapping[str, Any]] = []
    is_calm = False
    if not group.leads or not before.writes:
        return lists
    for version in range(read.version, before.seen, -1):
        if len(lists) > _MOST_UNSEEN:
            return []
        try:
            each = context.secrets.read(path, version) if lists else read
        except TooLarge:  # like a pruned version; otherwise it would block the group for good
            return []
        if each.fields is None:
            return []
        lists.insert(0, fields_of(each))
        after = follow(group, before, lists[0], read.vault_time).roster
        was_calm, is_calm = is_calm, remembered(before, after) == before.writes
        if was_calm and is_calm:
            break
    return lists


def follow_now(
    context: Context,
    group: Group,
    before: Roster,
    fields: Mapping[str, Any],
    now: datetime,
    **how: Any,
) -> Followed:
    """Follow a members' secret, with what was spent if that matters, as for a lower limit.

    The time is Vault's, which all machines share: a wrong clock must end no raise.
    """
    found = follow(group, before, fields, now, **how)
    unsure = [name for name, told in found.mistakes.items() if told.startswith(TOO_MUCH_LEFT)]
    if not unsure and not lowers(group, before, found.roster):
        return found
    spent: dict[str, Spending] = {}  # also by who came from a group beside this one
    for target, each in spent_by_now(context, group.key.workspace_id).items():
        customer = parse_customer_ref(target)
        if customer is not None and customer.group in (group.name, *group.beside):
            name = customer.customer_id
            spent[name] = each + spent[name] if name in spent else each
    for name in unsure:  # the books forget who had no key for two months; a ledger does not
        ledger = ledger_seen(context.ledgers.read(ledger_name(f"{group.name}/{name}"))).ledger
        if ledger is not None and (gone := ledger.deleted_spending) is not None:
            spent[name] = max(spent.get(name, gone), gone, key=lambda x: x.credits.total or 0.0)
    return follow(group, before, fields, now, spent=spent, **how)


def _roster(context: Context, group: Group, path: str) -> tuple[LedgerRecord, Roster]:
    """Return the roster, and what it was read from."""
    name = document_name(group, path)
    record = context.ledgers.read(name)
    if record.document is None:
        if not record.version:
            return record, Roster()
        raise Refused("vault", f"read {name}", "it was deleted: bring it back (vault kv undelete)")
    try:
        return record, decode_roster(record.document, record.version)
    except ValueError as error:
        raise Refused("vault", f"read {name}", str(error)) from None


def _write_back(context: Context, found: Members, fields: Mapping[str, Any], number: int) -> None:
    """Write into the secret again what an earlier list would have undone for some members."""
    from rotator.events import MembersChange, Phase

    event = MembersChange(
        phase=Phase.INTENT,
        op=f"{context.draw()}/members",
        reason=Reason.OLD_LIST,
        group=found.group.name,
        added=0,
        changed=number,
        removed=0,
    )
    secret = SecretFields(fields)
    audited(context, event, lambda: context.secrets.write(found.path, secret, found.version))


def _write(
    context: Context,
    group: Group,
    path: str,
    stored: LedgerRecord,
    before: Roster,
    after: Roster,
) -> None:
    new, old = after.members, before.members
    from rotator.events import MembersChange, Phase

    event = MembersChange(
        phase=Phase.INTENT,
        op=f"{context.draw()}/members",
        group=group.name,
        added=len(new.keys() - old.keys()),
        changed=sum(new[name] != old[name] for name in new.keys() & old.keys()),
        removed=len(old.keys() - new.keys()),
    )
    name = document_name(group, path)
    document = encode_roster(after, stored.version + 1, context.fleet.document_size.max_bytes)
    if stored.document is not None:
        document = merged(stored.document, encode_roster(before, stored.version), document)
    audited(context, event, lambda: context.ledgers.write(name, document, stored.version))
