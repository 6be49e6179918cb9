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

from rotator.core.customers.group import Group, groups_sharing_field, groups_sharing_list
from rotator.core.customers.roster import LIST_FULL_MESSAGE, Roster, SyncResult, fit_to_size_limit
from rotator.core.customers.settings import Customer, LimitIncrease
from rotator.core.customers.sync import RAISE_MAX_LIMIT_HINT, sync_roster
from rotator.core.formatting import format_configured_limit
from rotator.core.secret_size import MAX_SECRET_ENTRIES, fits_in_secret
from rotator.core.target import AccessState, Target
from rotator.engine.context import Context, log
from rotator.engine.customers.store import (
    CustomerList,
    patch_customer_list,
    read_and_merge_settings,
    read_customer_list,
    reveal_list_fields,
    sync_customer_list,
    sync_roster_with_usage,
)
from rotator.errors import RotatorError, ServiceError
from rotator.ports import SecretVersion

_GROUP_HAS_PLANS_MESSAGE = (
    "this group has plans, so a limit, period or policy of its own does not count: give it a plan, or "
    "a higher limit with --until"
)
_REMOVED_PLAN_MESSAGE = (
    "has a plan that is gone from the configuration, so a limit, period or policy of its own does not "
    "count: add --plan default"
)


class CustomerValidationError(RotatorError):
    """Settings of members cannot be used.

    Attributes:
        errors: by member, what is wrong.
    """

    def __init__(self, mistakes: Mapping[str, str]) -> None:
        super().__init__("; ".join(f"{name}: {each}" for name, each in mistakes.items()))
        self.errors = mistakes


class CustomerRegistry:
    """The groups of the configuration, with their members. Safe to use from several threads."""

    def __init__(self, groups: Iterable[Group] = (), *, writable: bool = False) -> None:
        """Know the groups, and no member yet.

        Args:
            groups: as configured.
            writable: whether to write down what the secrets change. Otherwise this process only
                knows what will be accepted.
        """
        self._groups = tuple(groups)
        self._writable = writable
        self._lock = threading.Lock()
        self._lists: dict[tuple[str, str], CustomerList] = {}
        self._changed = False

    def configure(self, groups: Iterable[Group]) -> None:
        """Take another set of groups. Members of a new one are found by the next look."""
        with self._lock:
            self._groups = tuple(groups)
            named = {(each.name, path): each for each in self._groups for path in each.members}
            self._lists = {
                key: each
                if each.group == named[key]
                else replace(each, group=named[key], version=0)
                for key, each in self._lists.items()
                if key in named
            }  # version 0 is read again: a setting that was a mistake may be right now

    def sync(self, context: Context) -> bool:
        """Look for changes of members, and return whether there are any since the last call.

        A group that cannot be read stays as it was, and holds up no other.

        Raises:
            ServiceError: Vault could not be asked, or a roster cannot be used.
            AuditUnavailable: nothing may change.
        """
        with self._lock:
            self._sync_groups(context, self._groups)
            changed, self._changed = self._changed, False
            return changed

    def _sync_groups(self, context: Context, groups: Iterable[Group]) -> None:
        failure: ServiceError | None = None
        for group in groups:
            for path in group.members:
                before = self._lists.get((group.name, path))
                try:
                    if before is not None and before.is_current(context.secrets.metadata(path)):
                        continue
                    if self._writable:
                        is_new = before is None or not before.version
                        found = sync_customer_list(context, group, path, notify_processes=is_new)
                    else:
                        found = read_customer_list(context, group, path)
                except ServiceError as error:
                    failure = failure or error
                    continue
                if found != before:
                    if self._writable:
                        _log_ignored_stops(before, found)
                    self._lists = {**self._lists, (group.name, path): found}
                    self._changed = True
        if failure is not None:
            raise failure

    def is_fully_loaded(self) -> bool:
        """Tell whether the members of every group were read."""
        named = {(group.name, path) for group in self._groups for path in group.members}
        return named <= self._lists.keys()

    def customer_lists(self) -> tuple[CustomerList, ...]:
        """Return what was found last, in the order of the configuration."""
        known = self._lists
        keys = ((group.name, path) for group in self._groups for path in group.members)
        return tuple(known[key] for key in keys if key in known)

    def warnings(self) -> Mapping[str, str]:
        """Return what a person should see of the members' secrets, and by what each is known."""
        return {
            f"{each.group.name}: {note}": f"{each.group.name} {each.path} {note.kind}"
            for each in self.customer_lists()
            for note in each.warnings()
        }

    def targets(self) -> Iterator[Target]:
        """Yield a target for each member. If several groups serve one in the same field, one does."""
        for group in self._groups:
            if len(groups_sharing_field(self._groups, group)) == 1:
                yield from group.build_targets(self.roster(group))
            else:
                found = (self._build_target(group, name) for name in self.roster(group).customers)
                yield from (each for each in found if each.is_configured)

    def served_by_siblings(self) -> Mapping[str, str]:
        """Return by name the members that another group serves in the same field, and its name."""
        return {
            f"{group.name}/{name}": f"{first}/{name}"
            for group in self._groups
            if len(groups_sharing_field(self._groups, group)) > 1
            for name in self.roster(group).customers
            if (first := self._lists_by_precedence(group, name)[0].group.name) != group.name
        }

    def _lists_by_precedence(self, group: Group, name: str) -> list[CustomerList]:
        """Return where a member is named, of all groups with its field. The first has the field.

        So a customer moves from one group to another by two changes, in any order.
        """
        found = (
            _find_customer_list(self._lists_for_group(each.name), name)
            for each in groups_sharing_field(self._groups, group)
        )
        entries = [each for each in found if each is not None]
        if len(entries) > 1:
            entries.sort(
                key=lambda each: (
                    list(AccessState).index(each.sync_result.roster.customers[name].access),
                    name in each.sync_result.missing,
                )
            )
        return entries

    def _build_target(self, group: Group, name: str) -> Target:
        """Return the target of a member: not a configured one if another group has its field."""
        entries = {each.group.name: each for each in self._lists_by_precedence(group, name)}
        is_served = next(iter(entries)) == group.name
        target = group.build_target(
            name, entries.pop(group.name).sync_result.roster.customers[name]
        )
        beside = tuple(f"{each}/{name}" for each in entries)
        return replace(target, sibling_targets=beside, is_configured=is_served)

    def preview_changes(
        self,
        context: Context,
        group: Group,
        settings: Mapping[str, Mapping[str, Any]],
        limit_increases: Mapping[str, LimitIncrease | None] | None = None,
    ) -> SyncResult:
        """Return what members will be with some settings changed, and who will wait for a person.

        The roster has those who wait as if they did not. The arguments are those of `change`.

        Raises:
            WrongSettings: there is a mistake, in these settings or in the others of a member.
            ServiceError: Vault could not be asked.
        """
        roster, now = self.roster(group), context.clock.now()
        # New members all go into the last secret. Refuse too many before evaluating each of them.
        if len(settings.keys() - roster.customers.keys()) > MAX_SECRET_ENTRIES:
            raise CustomerValidationError({group.members[-1]: LIST_FULL_MESSAGE})
        first = sync_roster_with_usage(
            context,
            group,
            roster,
            settings,
            now,
            release_deferred=True,
            limit_increases=limit_increases,
        )
        told = _GROUP_HAS_PLANS_MESSAGE if group.plans else _REMOVED_PLAN_MESSAGE
        unused = {name: told for name in first.overridden_by_plan if name in settings}
        for name in settings.keys() & first.roster.customers.keys():
            if settings[name].keys() & {"limit", "limit_reset"} and group.is_reduced_by_cap(
                member := first.roster.customers[name]
            ):
                most = format_configured_limit(group.resolve_key_settings(member))
                unused[name] = (
                    f"that is more than the group's max_limit allows: at most {most}; {RAISE_MAX_LIMIT_HINT}"
                )
        if first.errors or unused:
            raise CustomerValidationError({**unused, **first.errors})
        mistakes: dict[str, str] = {}
        waiting: tuple[str, ...] = ()
        for path, chosen in self._split_by_path(group, settings):
            read, changed = read_and_merge_settings(context, group, path, chosen)
            whole = {**reveal_list_fields(read), **changed}
            known, vault_now = self._roster_for_path(group, path), read.vault_time
            waiting += sync_roster_with_usage(
                context, group, known, whole, vault_now
            ).deferred_stops
            after = sync_roster_with_usage(
                context,
                group,
                roster,
                changed,
                now,
                release_deferred=True,
                limit_increases=limit_increases,
            )
            roster = replace(roster, customers={**roster.customers, **after.roster.customers})
            if not (
                all(map(_is_stop, chosen.values()))
                or self._has_room(group, path, read, changed, limit_increases)
            ):
                raise CustomerValidationError({path: LIST_FULL_MESSAGE})
            mistakes |= {
                name: f"{mistake} (in {path})"
                for name, mistake in after.errors.items()
                if not _is_stopped_despite_error(roster.customers.get(name), settings[name])
            }
        if mistakes:
            raise CustomerValidationError(mistakes)
        return SyncResult(roster, deferred_stops=waiting)

    def filter_changed_settings(
        self, context: Context, group: Group, settings: Mapping[str, Mapping[str, Any]]
    ) -> Mapping[str, Mapping[str, Any]]:
        """Return the settings that are not in the members' secrets yet.

        Raises:
            ServiceError: Vault could not be asked.
        """
        news: dict[str, Mapping[str, Any]] = {}
        for path, chosen in self._split_by_path(group, settings):
            read, changed = read_and_merge_settings(context, group, path, chosen)
            fields = reveal_list_fields(read)
            news |= {name: chosen[name] for name in chosen if changed[name] != fields.get(name)}
        return news

    def write_settings(
        self,
        context: Context,
        group: Group,
        settings: Mapping[str, Mapping[str, Any]],
        limit_increases: Mapping[str, LimitIncrease | None] | None = None,
        *,
        bypass_stop_limit: bool = False,
    ) -> Mapping[str, ServiceError]:
        """Change members' settings as a sign-up service would; what is left out stays.

        New members go into the last of the group's secrets. For all others the roster is written first,
        and then the secret, even if only a raise is new, which it has not: its new version tells every
        process to read both again.

        Args:
            settings: by member, what to change.
            limit_increases: by member, a higher limit for a while, or None to end it.
            bypass_stop_limit: whether a person named them, so that they never wait for being too many.

        Returns:
            By member, why their secret could not be changed. That holds up no other secret.

        Raises:
            WrongSettings: there is a mistake, and nothing was changed.
            ServiceError: Vault could not be asked.
            AuditUnavailable: it could not be recorded.
        """
        if not all(map(_is_stop_only, settings.values())):  # those need no list without mistakes
            self.preview_changes(context, group, settings, limit_increases)
        failed: dict[str, ServiceError] = {}
        for path, chosen in self._split_by_path(group, settings):
            known = {
                name: chosen[name]
                for name in self._roster_for_path(group, path).customers.keys() & chosen.keys()
            }
            here = {name: each for name, each in (limit_increases or {}).items() if name in known}
            try:
                for each in groups_sharing_list(self._groups, group) if known else ():
                    who, given = (
                        known if bypass_stop_limit else (),
                        here if each.is_primary else None,
                    )
                    sync_customer_list(
                        context, each, path, exempt_ids=who, limit_increases=given, settings=known
                    )
                patch_customer_list(context, group, path, chosen)
            except ServiceError as error:
                failed |= dict.fromkeys(chosen, error)
        return failed

    def release_deferred_stops(
        self, context: Context, group: Group, name: str | None = None
    ) -> tuple[str, ...]:
        """Let members be stopped that wait because they are too many, and return who they are.

        Args:
            name: the only one that a person means, or None for all.

        Raises:
            ServiceError: Vault could not be asked.
            AuditUnavailable: it could not be recorded.
        """
        released: list[str] = []
        for each, path in product(groups_sharing_list(self._groups, group), group.members):
            waiting = sync_customer_list(context, each, path).sync_result.deferred_stops
            chosen = tuple(member for member in waiting if name in (None, member))
            if chosen:
                sync_customer_list(
                    context,
                    each,
                    path,
                    exempt_ids=chosen,
                    release_deferred=name is None,
                    notify_processes=True,
                )
            released += chosen
        return tuple(dict.fromkeys(released))

    def refresh_target(self, context: Context, target: Target) -> Target:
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
            self._sync_groups(context, groups_sharing_field(self._groups, group))
        is_known = (
            _find_customer_list(self._lists_for_group(group.name), customer.customer_id) is not None
        )
        return self._build_target(group, customer.customer_id) if is_known else target

    def _has_room(
        self,
        group: Group,
        path: str,
        read: SecretVersion,
        changed: Mapping[str, Any],
        raises: Mapping[str, LimitIncrease | None] | None,
    ) -> bool:
        """Tell whether Vault will take a members' secret with some changes, and its roster."""
        before = reveal_list_fields(read)
        after, roster = {**before, **changed}, self._roster_for_path(group, path)
        asked = sync_roster(
            group, roster, changed, read.vault_time, release_deferred=True, limit_increases=raises
        )
        found = fit_to_size_limit(roster, asked)
        return fits_in_secret(before, after) and LIST_FULL_MESSAGE not in found.errors.values()

    def _roster_for_path(self, group: Group, path: str) -> Roster:
        known = self._lists.get((group.name, path))
        return known.sync_result.roster if known is not None else Roster()

    def _split_by_path(
        self, group: Group, settings: Mapping[str, Mapping[str, Any]]
    ) -> Iterator[tuple[str, Mapping[str, Mapping[str, Any]]]]:
        """Sort settings by the secret that has, or will have, the members."""
        places = _index_lists_by_customer(self._lists_for_group(group.name))
        for path in group.members:
            chosen = {
                name: each
                for name, each in settings.items()
                if (places[name].path if name in places else group.members[-1]) == path
            }
            if chosen:
                yield path, chosen

    def _lists_for_group(self, group: str) -> tuple[CustomerList, ...]:
        return tuple(each for each in self.customer_lists() if each.group.name == group)

    def roster(self, group: Group) -> Roster:
        """Return the members of all secrets of a group."""
        places = _index_lists_by_customer(self._lists_for_group(group.name))
        return Roster(
            {name: each.sync_result.roster.customers[name] for name, each in places.items()}
        )


def _log_ignored_stops(before: CustomerList | None, after: CustomerList) -> None:
    """Log each customer's ignored stop once, when it first appears."""
    for warning in after.ignored_stop_warnings(before.ignored_stops if before else ()):
        log.warning("%s: %s", after.group.name, warning)


def _index_lists_by_customer(members: tuple[CustomerList, ...]) -> Mapping[str, CustomerList]:
    """Return by id where the settings of a group's members are."""
    names = dict.fromkeys(name for each in members for name in each.sync_result.roster.customers)
    found = ((name, _find_customer_list(members, name)) for name in names)
    return {name: each for name, each in found if each is not None}


def _find_customer_list(members: tuple[CustomerList, ...], name: str) -> CustomerList | None:
    """Return the first secret that names a member, or else the first that did."""
    known = [each for each in members if name in each.sync_result.roster.customers]
    if len(known) > 1:  # thousands may be missing, so that is looked up only where it matters
        known.sort(key=lambda each: name in each.sync_result.missing)
    return known[0] if known else None


def _is_stop(asked: Mapping[str, Any]) -> bool:
    return str(asked.get("state")).partition(" ")[0] in (AccessState.SUSPENDED, AccessState.ENDED)


def _is_stop_only(asked: Mapping[str, Any]) -> bool:
    return _is_stop(asked) and asked.keys() == {"state"}


def _is_stopped_despite_error(member: Customer | None, asked: Mapping[str, Any]) -> bool:
    """Tell whether a member is suspended or ended as asked, although it has a mistake elsewhere."""
    return member is not None and _is_stop_only(asked) and asked["state"].startswith(member.access)
