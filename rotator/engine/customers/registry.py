"""Turns the members of groups into targets, and keeps the rosters up to date.

One look at a secret's metadata shows if a member changed. All processes share the rosters: who
comes first writes what was accepted, and the others read it.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import product
from typing import Any

from rotator.core.customers.group import Group, in_one_field, on_one_list
from rotator.core.customers.roster import NO_ROOM, Followed, Roster, with_room
from rotator.core.customers.settings import Member, Raise
from rotator.core.customers.sync import MORE, follow
from rotator.core.formatting import limit_of
from rotator.core.ledger.size_limits import MOST_ENTRIES, has_room
from rotator.core.target import Access, Target
from rotator.engine.context import Context, log
from rotator.engine.customers.store import (
    Members,
    accept,
    changed_in,
    fields_of,
    follow_now,
    look,
    patch,
)
from rotator.errors import RotatorError, ServiceError
from rotator.ports import SecretVersion

_BESIDE_PLANS = (
    "this group has plans, so a limit, period or policy of its own does not count: give it a plan, or "
    "a higher limit with --until"
)
_BESIDE_OLD_PLAN = (
    "has a plan that is gone from the configuration, so a limit, period or policy of its own does not "
    "count: add --plan default"
)


class WrongSettings(RotatorError):
    """Settings of members cannot be used.

    Attributes:
        mistakes: by member, what is wrong.
    """

    def __init__(self, mistakes: Mapping[str, str]) -> None:
        super().__init__("; ".join(f"{name}: {each}" for name, each in mistakes.items()))
        self.mistakes = mistakes


class Groups:
    """The groups of the configuration, with their members. Safe to use from several threads."""

    def __init__(self, groups: Iterable[Group] = (), *, accepts: bool = False) -> None:
        """Know the groups, and no member yet.

        Args:
            groups: as configured.
            accepts: whether to write down what the secrets change. Otherwise this process only
                knows what will be accepted.
        """
        self._groups = tuple(groups)
        self._accepts = accepts
        self._lock = threading.Lock()
        self._members: dict[tuple[str, str], Members] = {}
        self._changed = False

    def configure(self, groups: Iterable[Group]) -> None:
        """Take another set of groups. Members of a new one are found by the next look."""
        with self._lock:
            self._groups = tuple(groups)
            named = {(each.name, path): each for each in self._groups for path in each.members}
            self._members = {
                key: each
                if each.group == named[key]
                else replace(each, group=named[key], version=0)
                for key, each in self._members.items()
                if key in named
            }  # version 0 is read again: a setting that was a mistake may be right now

    def follow(self, context: Context) -> bool:
        """Look for changes of members, and return whether there are any since the last call.

        A group that cannot be read stays as it was, and holds up no other.

        Raises:
            ServiceError: Vault could not be asked, or a roster cannot be used.
            AuditUnavailable: nothing may change.
        """
        with self._lock:
            self._look(context, self._groups)
            changed, self._changed = self._changed, False
            return changed

    def _look(self, context: Context, groups: Iterable[Group]) -> None:
        failure: ServiceError | None = None
        for group in groups:
            for path in group.members:
                before = self._members.get((group.name, path))
                try:
                    if before is not None and before.is_current(context.secrets.metadata(path)):
                        continue
                    if self._accepts:
                        is_new = before is None or not before.version
                        found = accept(context, group, path, tells=is_new)
                    else:
                        found = look(context, group, path)
                except ServiceError as error:
                    failure = failure or error
                    continue
                if found != before:
                    if self._accepts:
                        _log_ignored_stops(before, found)
                    self._members = {**self._members, (group.name, path): found}
                    self._changed = True
        if failure is not None:
            raise failure

    def are_known(self) -> bool:
        """Tell whether the members of every group were read."""
        named = {(group.name, path) for group in self._groups for path in group.members}
        return named <= self._members.keys()

    def members(self) -> tuple[Members, ...]:
        """Return what was found last, in the order of the configuration."""
        known = self._members
        keys = ((group.name, path) for group in self._groups for path in group.members)
        return tuple(known[key] for key in keys if key in known)

    def notes(self) -> Mapping[str, str]:
        """Return what a person should see of the members' secrets, and by what each is known."""
        return {
            f"{each.group.name}: {note}": f"{each.group.name} {each.path} {note.kind}"
            for each in self.members()
            for note in each.notes()
        }

    def targets(self) -> Iterator[Target]:
        """Yield a target for each member. If several groups serve one in the same field, one does."""
        for group in self._groups:
            if len(in_one_field(self._groups, group)) == 1:
                yield from group.targets(self.roster(group))
            else:
                found = (self._target(group, name) for name in self.roster(group).members)
                yield from (each for each in found if each.configured)

    def elsewhere(self) -> Mapping[str, str]:
        """Return by name the members that another group serves in the same field, and its name."""
        return {
            f"{group.name}/{name}": f"{first}/{name}"
            for group in self._groups
            if len(in_one_field(self._groups, group)) > 1
            for name in self.roster(group).members
            if (first := self._entries(group, name)[0].group.name) != group.name
        }

    def _entries(self, group: Group, name: str) -> list[Members]:
        """Return where a member is named, of all groups with its field. The first has the field.

        So a customer moves from one group to another by two changes, in any order.
        """
        found = (
            _place(self._members_of(each.name), name) for each in in_one_field(self._groups, group)
        )
        entries = [each for each in found if each is not None]
        if len(entries) > 1:
            entries.sort(
                key=lambda each: (
                    list(Access).index(each.followed.roster.members[name].access),
                    name in each.followed.missing,
                )
            )
        return entries

    def _target(self, group: Group, name: str) -> Target:
        """Return the target of a member: not a configured one if another group has its field."""
        entries = {each.group.name: each for each in self._entries(group, name)}
        is_served = next(iter(entries)) == group.name
        target = group.target_of(name, entries.pop(group.name).followed.roster.members[name])
        beside = tuple(f"{each}/{name}" for each in entries)
        return replace(target, beside=beside, configured=is_served)

    def foresee(
        self,
        context: Context,
        group: Group,
        settings: Mapping[str, Mapping[str, Any]],
        raises: Mapping[str, Raise | None] | None = None,
    ) -> Followed:
        """Return what members will be with some settings changed, and who will wait for a person.

        The roster has those who wait as if they did not. The arguments are those of `change`.

        Raises:
            WrongSettings: there is a mistake, in these settings or in the others of a member.
            ServiceError: Vault could not be asked.
        """
        roster, now = self.roster(group), context.clock.now()
        # New members all go into the last secret. Refuse too many before evaluating each of them.
        if len(settings.keys() - roster.members.keys()) > MOST_ENTRIES:
            raise WrongSettings({group.members[-1]: NO_ROOM})
        first = follow_now(context, group, roster, settings, now, release=True, raises=raises)
        told = _BESIDE_PLANS if group.plans else _BESIDE_OLD_PLAN
        unused = {name: told for name in first.idle if name in settings}
        for name in settings.keys() & first.roster.members.keys():
            if settings[name].keys() & {"limit", "limit_reset"} and group.is_cut(
                member := first.roster.members[name]
            ):
                most = limit_of(group.key_of(member))
                unused[name] = (
                    f"that is more than the group's max_limit allows: at most {most}; {MORE}"
                )
        if first.mistakes or unused:
            raise WrongSettings({**unused, **first.mistakes})
        mistakes: dict[str, str] = {}
        waiting: tuple[str, ...] = ()
        for path, chosen in self._by_path(group, settings):
            read, changed = changed_in(context, group, path, chosen)
            whole = {**fields_of(read), **changed}
            known, vault_now = self._roster_at(group, path), read.vault_time
            waiting += follow_now(context, group, known, whole, vault_now).waiting
            after = follow_now(context, group, roster, changed, now, release=True, raises=raises)
            roster = replace(roster, members={**roster.members, **after.roster.members})
            if not (
                all(map(_is_stop, chosen.values()))
                or self._has_room(group, path, read, changed, raises)
            ):
                raise WrongSettings({path: NO_ROOM})
            mistakes |= {
                name: f"{mistake} (in {path})"
                for name, mistake in after.mistakes.items()
                if not _is_stopped_all_the_same(roster.members.get(name), settings[name])
            }
        if mistakes:
            raise WrongSettings(mistakes)
        return Followed(roster, waiting=waiting)

    def news(
        self, context: Context, group: Group, settings: Mapping[str, Mapping[str, Any]]
    ) -> Mapping[str, Mapping[str, Any]]:
        """Return the settings that are not in the members' secrets yet.

        Raises:
            ServiceError: Vault could not be asked.
        """
        news: dict[str, Mapping[str, Any]] = {}
        for path, chosen in self._by_path(group, settings):
            read, changed = changed_in(context, group, path, chosen)
            fields = fields_of(read)
            news |= {name: chosen[name] for name in chosen if changed[name] != fields.get(name)}
        return news

    def change(
        self,
        context: Context,
        group: Group,
        settings: Mapping[str, Mapping[str, Any]],
        raises: Mapping[str, Raise | None] | None = None,
        *,
        named: bool = False,
    ) -> Mapping[str, ServiceError]:
        """Change members' settings as a sign-up service would; what is left out stays.

        New members go into the last of the group's secrets. For all others the roster is written first,
        and then the secret, even if only a raise is new, which it has not: its new version tells every
        process to read both again.

        Args:
            settings: by member, what to change.
            raises: by member, a higher limit for a while, or None to end it.
            named: whether a person named them, so that they never wait for being too many.

        Returns:
            By member, why their secret could not be changed. That holds up no other secret.

        Raises:
            WrongSettings: there is a mistake, and nothing was changed.
            ServiceError: Vault could not be asked.
            AuditUnavailable: it could not be recorded.
        """
        if not all(map(_only_stops, settings.values())):  # those need no list without mistakes
            self.foresee(context, group, settings, raises)
        failed: dict[str, ServiceError] = {}
        for path, chosen in self._by_path(group, settings):
            known = {
                name: chosen[name]
                for name in self._roster_at(group, path).members.keys() & chosen.keys()
            }
            here = {name: each for name, each in (raises or {}).items() if name in known}
            try:
                for each in on_one_list(self._groups, group) if known else ():
                    who, given = known if named else (), here if each.leads else None
                    accept(context, each, path, named=who, raises=given, settings=known)
                patch(context, group, path, chosen)
            except ServiceError as error:
                failed |= dict.fromkeys(chosen, error)
        return failed

    def release(self, context: Context, group: Group, name: str | None = None) -> tuple[str, ...]:
        """Let members be stopped that wait because they are too many, and return who they are.

        Args:
            name: the only one that a person means, or None for all.

        Raises:
            ServiceError: Vault could not be asked.
            AuditUnavailable: it could not be recorded.
        """
        released: list[str] = []
        for each, path in product(on_one_list(self._groups, group), group.members):
            waiting = accept(context, each, path).followed.waiting
            chosen = tuple(member for member in waiting if name in (None, member))
            if chosen:
                accept(context, each, path, named=chosen, release=name is None, tells=True)
            released += chosen
        return tuple(dict.fromkeys(released))

    def current(self, context: Context, target: Target) -> Target:
        """Return a target with its settings as they are now.

        Ask before its keys are switched off or on: another process may have heard of it earlier.

        Raises:
            ServiceError, AuditUnavailable: as `follow`.
        """
        if (customer := target.customer) is None:
            return target
        group = next((each for each in self._groups if each.name == customer.group), None)
        if group is None:
            return target
        with self._lock:  # what this finds is news to `follow` all the same
            self._look(context, in_one_field(self._groups, group))
        is_known = _place(self._members_of(group.name), customer.customer_id) is not None
        return self._target(group, customer.customer_id) if is_known else target

    def _has_room(
        self,
        group: Group,
        path: str,
        read: SecretVersion,
        changed: Mapping[str, Any],
        raises: Mapping[str, Raise | None] | None,
    ) -> bool:
        """Tell whether Vault will take a members' secret with some changes, and its roster."""
        before = fields_of(read)
        after, roster = {**before, **changed}, self._roster_at(group, path)
        asked = follow(group, roster, changed, read.vault_time, release=True, raises=raises)
        found = with_room(roster, asked)
        return has_room(before, after) and NO_ROOM not in found.mistakes.values()

    def _roster_at(self, group: Group, path: str) -> Roster:
        known = self._members.get((group.name, path))
        return known.followed.roster if known is not None else Roster()

    def _by_path(
        self, group: Group, settings: Mapping[str, Mapping[str, Any]]
    ) -> Iterator[tuple[str, Mapping[str, Mapping[str, Any]]]]:
        """Sort settings by the secret that has, or will have, the members."""
        places = _places(self._members_of(group.name))
        for path in group.members:
            chosen = {
                name: each
                for name, each in settings.items()
                if (places[name].path if name in places else group.members[-1]) == path
            }
            if chosen:
                yield path, chosen

    def _members_of(self, group: str) -> tuple[Members, ...]:
        return tuple(each for each in self.members() if each.group.name == group)

    def roster(self, group: Group) -> Roster:
        """Return the members of all secrets of a group."""
        places = _places(self._members_of(group.name))
        return Roster({name: each.followed.roster.members[name] for name, each in places.items()})


def _log_ignored_stops(before: Members | None, after: Members) -> None:
    """Log each customer's ignored stop once, when it first appears."""
    for warning in after.ignored_stop_warnings(before.ignored_stops if before else ()):
        log.warning("%s: %s", after.group.name, warning)


def _places(members: tuple[Members, ...]) -> Mapping[str, Members]:
    """Return by id where the settings of a group's members are."""
    names = dict.fromkeys(name for each in members for name in each.followed.roster.members)
    found = ((name, _place(members, name)) for name in names)
    return {name: each for name, each in found if each is not None}


def _place(members: tuple[Members, ...], name: str) -> Members | None:
    """Return the first secret that names a member, or else the first that did."""
    known = [each for each in members if name in each.followed.roster.members]
    if len(known) > 1:  # thousands may be missing, so that is looked up only where it matters
        known.sort(key=lambda each: name in each.followed.missing)
    return known[0] if known else None


def _is_stop(asked: Mapping[str, Any]) -> bool:
    return str(asked.get("state")).partition(" ")[0] in (Access.SUSPENDED, Access.ENDED)


def _only_stops(asked: Mapping[str, Any]) -> bool:
    return _is_stop(asked) and asked.keys() == {"state"}


def _is_stopped_all_the_same(member: Member | None, asked: Mapping[str, Any]) -> bool:
    """Tell whether a member is suspended or ended as asked, although it has a mistake elsewhere."""
    return member is not None and _only_stops(asked) and asked["state"].startswith(member.access)
