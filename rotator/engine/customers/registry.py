"""Caches the customers of all groups, builds their targets, and changes their settings.

One read of a list's metadata shows whether it has changed. All processes share the rosters: the
first to see a change writes the accepted settings, and the others read them.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import product
from typing import Any

from rotator.core.customers.group import Group, groups_sharing_field, groups_sharing_list
from rotator.core.customers.roster import LIST_FULL_MESSAGE, Roster, SyncResult, fit_to_size_limit
from rotator.core.customers.settings import Customer, ErrorSubject, LimitIncrease
from rotator.core.customers.sync import RAISE_MAX_LIMIT_HINT, sync_roster
from rotator.core.formatting import format_configured_limit
from rotator.core.secret_size import MAX_SECRET_ENTRIES, fits_in_secret
from rotator.core.target import STOPPED_STATES, AccessState, Target
from rotator.engine.context import Context, log
from rotator.engine.customers.customer_list import CustomerList
from rotator.engine.customers.store import (
    patch_customer_list,
    read_and_merge_settings,
    reveal_list_fields,
)
from rotator.engine.customers.sync import (
    SyncOptions,
    read_customer_list,
    sync_customer_list,
    sync_roster_with_usage,
)
from rotator.errors import RotatorError, ServiceError
from rotator.ports import SecretVersion

_GROUP_HAS_PLANS_MESSAGE = (
    "this group has plans, so a customer's own limit, period or policy is ignored: assign a plan, "
    "or use --until for a temporary limit increase"
)
_REMOVED_PLAN_MESSAGE = (
    "has a plan that is no longer configured, so the customer's own limit, period or policy is "
    "ignored: add --plan default"
)


class CustomerValidationError(RotatorError):
    """The requested settings of one or more customers are invalid.

    Attributes:
        errors: the error message by customer id, or by path if a whole list is full.
        subjects: by customer id, the settings that the error is about, if they are known.
    """

    def __init__(
        self, errors: Mapping[str, str], subjects: Mapping[str, ErrorSubject] | None = None
    ) -> None:
        super().__init__("; ".join(f"{name}: {message}" for name, message in errors.items()))
        self.errors = errors
        self.subjects = subjects or {}


class CustomerRegistry:
    """The configured groups, with the last synced state of each of their customer lists.

    Thread-safe. `_lock` serializes `configure` and the syncs, and is held during their calls to
    Vault and OpenRouter. In the daemon, jobs take it in `sync`, workers in `refresh_target`, and
    a reload in `configure`. Readers take no lock: `_groups` and `_lists` are replaced, never
    modified, so each read sees a complete value, although two reads may see different ones.
    """

    def __init__(self, groups: Iterable[Group] = (), *, writable: bool = False) -> None:
        """Create a registry that has no customers until the first `sync`.

        Args:
            writable: whether a sync writes the rosters. Otherwise it only computes what a writing
                process would accept.
        """
        self._groups = tuple(groups)
        self._writable = writable
        self._lock = threading.Lock()
        self._lists: dict[tuple[str, str], CustomerList] = {}
        self._errors: dict[tuple[str, str], str] = {}
        self._changed = False

    def is_list_path(self, path: str) -> bool:
        """Return whether a secret is the customer list of a configured group."""
        # No lock: the store calls this while `_lock` is held, and the tuple is replaced atomically.
        return any(path in group.members for group in self._groups)

    def configure(self, groups: Iterable[Group]) -> None:
        """Replace the groups. The lists of new and changed groups are read by the next `sync`."""
        with self._lock:
            self._groups = tuple(groups)
            groups_by_key = {
                (group.name, path): group for group in self._groups for path in group.members
            }
            # Version 0 makes the next sync read the list of a changed group again, because a
            # setting that was invalid may be valid now.
            self._lists = {
                key: customer_list
                if customer_list.group == groups_by_key[key]
                else replace(customer_list, group=groups_by_key[key], version=0)
                for key, customer_list in self._lists.items()
                if key in groups_by_key
            }

    def sync(self, context: Context, paths: Collection[str] | None = None) -> bool:
        """Sync all lists, and return whether any has changed since the last successful call.

        That includes changes that `refresh_target` found. A list that cannot be read keeps its
        cached state, and the other lists are synced before the error is raised.

        Args:
            paths: the only lists to sync, or None for all.

        Raises:
            ServiceError: a request failed, or a roster is unusable.
            AuditUnavailableError: the audit trail cannot be written.
        """
        with self._lock:
            self._sync_groups(context, self._groups, paths)
            changed, self._changed = self._changed, False
            return changed

    def _sync_groups(
        self, context: Context, groups: Iterable[Group], paths: Collection[str] | None = None
    ) -> None:
        """Update the cache for each outdated list of these groups. The caller holds `_lock`.

        A writable registry also writes the rosters. Any difference sets `_changed`.

        Raises:
            ServiceError: the first error, after all lists have been tried.
        """
        first_error: ServiceError | None = None
        for group in groups:
            for path in group.members:
                if paths is not None and path not in paths:
                    continue
                cached = self._lists.get((group.name, path))
                try:
                    if cached is not None and cached.is_current(context.secrets.metadata(path)):
                        current = cached
                    elif self._writable:
                        # After a start or a reload, the configuration may change the roster, for
                        # example with a plan's new limit. Other processes must learn of that.
                        is_new = cached is None or not cached.version
                        current = sync_customer_list(context, group, path, notify_processes=is_new)
                    else:
                        current = read_customer_list(context, group, path)
                except ServiceError as error:
                    first_error = first_error or error
                    if not error.already_logged:  # as an outage of the whole store
                        self._record_error(group, path, str(error))
                    continue
                self._record_error(group, path, "")
                if current is not cached and current != cached:
                    if self._writable:
                        _log_ignored_stops(cached, current)
                    # Copy on write, because readers do not take the lock.
                    self._lists = {**self._lists, (group.name, path): current}
                    self._changed = True
        if first_error is not None:
            raise first_error

    def _record_error(self, group: Group, path: str, error: str) -> None:
        """Record why a list could not be synced, or "" after a success. The caller holds `_lock`."""
        if error != self._errors.get((group.name, path), ""):
            self._errors = {**self._errors, (group.name, path): error}
            self._changed = True

    def is_fully_loaded(self) -> bool:
        """Return whether every configured customer list has been read at least once."""
        configured = {(group.name, path) for group in self._groups for path in group.members}
        return configured <= self._lists.keys()

    def customer_lists(self) -> tuple[CustomerList, ...]:
        """Return the cached customer lists, in the order of the configuration."""
        lists = self._lists
        keys = ((group.name, path) for group in self._groups for path in group.members)
        return tuple(lists[key] for key in keys if key in lists)

    def warnings(self) -> Mapping[str, str]:
        """Return the stable id of each customer list warning, keyed by the warning's text."""
        return {
            f"{customer_list.group.name}: {warning}": f"{customer_list.group.name} {customer_list.path} {warning.kind}"
            for customer_list in self.customer_lists()
            for warning in customer_list.warnings()
        }

    def unreadable_warnings(self) -> Mapping[str, str]:
        """Return a warning for each list whose last sync failed, in the form of `warnings`."""
        effect = "cannot be loaded, so its sign-ups and suspensions are not applied"
        return {
            f"{group.name}: {path} {effect}: {error}": f"{group.name} {path} unreadable"
            for group in self._groups
            for path in group.members
            if (error := self._errors.get((group.name, path)))
        }

    def targets(self) -> Iterator[Target]:
        """Yield a target for each customer of each group.

        If several groups have the same customer and the same field, only the group that has
        precedence yields a target.
        """
        for group in self._groups:
            if len(groups_sharing_field(self._groups, group)) == 1:
                yield from group.build_targets(self.roster(group))
            else:
                candidates = (
                    self._build_target(group, customer_id)
                    for customer_id in self.roster(group).customers
                )
                yield from (target for target in candidates if target.is_configured)

    def served_by_siblings(self) -> Mapping[str, str]:
        """Return the serving target's name for each target whose field another group serves."""
        return {
            f"{group.name}/{customer_id}": f"{serving_group}/{customer_id}"
            for group in self._groups
            if len(groups_sharing_field(self._groups, group)) > 1
            for customer_id in self.roster(group).customers
            if (serving_group := self._lists_by_precedence(group, customer_id)[0].group.name)
            != group.name
        }

    def _lists_by_precedence(self, group: Group, customer_id: str) -> list[CustomerList]:
        """Return a customer's list in each group that uses this field, in order of precedence.

        The group of the first list serves the field. An active customer precedes a suspended or
        ended one, and a listed customer precedes a missing one. The order of the configuration
        breaks ties. A customer can therefore be moved between groups with two writes, in any order.
        """
        candidates = (
            find_customer_list(self._lists_for_group(sibling.name), customer_id)
            for sibling in groups_sharing_field(self._groups, group)
        )
        lists = [customer_list for customer_list in candidates if customer_list is not None]
        if len(lists) > 1:
            lists.sort(
                key=lambda customer_list: (
                    list(AccessState).index(customer_list.roster.customers[customer_id].access),
                    customer_id in customer_list.sync_result.missing,
                )
            )
        return lists

    def _build_target(self, group: Group, customer_id: str) -> Target:
        """Return a customer's target, marked as unconfigured if another group serves its field.

        The customer must be in one of the group's cached lists.
        """
        lists_by_group = {
            customer_list.group.name: customer_list
            for customer_list in self._lists_by_precedence(group, customer_id)
        }
        is_served = next(iter(lists_by_group)) == group.name
        target = group.build_target(
            customer_id, lists_by_group.pop(group.name).roster.customers[customer_id]
        )
        sibling_targets = tuple(f"{group_name}/{customer_id}" for group_name in lists_by_group)
        return replace(target, sibling_targets=sibling_targets, is_configured=is_served)

    def preview_changes(
        self,
        context: Context,
        group: Group,
        settings: Mapping[str, Mapping[str, Any]],
        limit_increases: Mapping[str, LimitIncrease | None] | None = None,
    ) -> SyncResult:
        """Validate a change of settings, and return its result without writing anything.

        The arguments are those of `write_settings`.

        Returns:
            The roster with all changes applied, including stops that would be deferred, and the ids
                of those stops in `deferred_stops`.

        Raises:
            CustomerValidationError: a requested setting is invalid or would have no effect, one of
                these customers already has an invalid setting, or a list is full.
            ServiceError: a request to Vault or OpenRouter failed.
        """
        roster = self.roster(group)
        now = context.clock.now()
        # New customers all go into the last list. Reject too many before evaluating each of them.
        if len(settings.keys() - roster.customers.keys()) > MAX_SECRET_ENTRIES:
            raise CustomerValidationError({group.members[-1]: LIST_FULL_MESSAGE})
        options = SyncOptions(release_deferred=True, limit_increases=limit_increases)
        # First validate the requested settings on their own. Other customers cannot affect that.
        requested = sync_roster_with_usage(
            context, group, roster.select(settings), settings, now, **options
        )
        plan_message = _GROUP_HAS_PLANS_MESSAGE if group.plans else _REMOVED_PLAN_MESSAGE
        ineffective = {
            customer_id: plan_message
            for customer_id in requested.overridden_by_plan
            if customer_id in settings
        }
        subjects = dict.fromkeys(ineffective, ErrorSubject(related=("plan", "limit", "policy")))
        for customer_id in settings.keys() & requested.roster.customers.keys():
            if settings[customer_id].keys() & {"limit", "limit_reset"} and group.is_reduced_by_cap(
                customer := requested.roster.customers[customer_id]
            ):
                max_limit = format_configured_limit(group.resolve_key_settings(customer))
                subjects[customer_id] = ErrorSubject(related=("limit",))
                ineffective[customer_id] = (
                    f"that is more than the group's max_limit allows: at most {max_limit}; {RAISE_MAX_LIMIT_HINT}"
                )
        if requested.errors or ineffective:
            raise CustomerValidationError(
                {**ineffective, **requested.errors}, {**subjects, **requested.error_subjects}
            )
        # Then validate them together with each customer's other settings in the current list.
        errors: dict[str, str] = {}
        deferred_stops: tuple[str, ...] = ()
        for path, list_settings in self._split_by_path(group, settings):
            secret, changed = read_and_merge_settings(context, group, path, list_settings)
            merged_fields = {**reveal_list_fields(secret), **changed}
            # This takes the whole list, because `max_ended` also counts the other customers' stops.
            list_roster = self._roster_for_path(group, path)
            deferred_stops += sync_roster_with_usage(
                context, group, list_roster, merged_fields, secret.vault_time
            ).deferred_stops
            result = sync_roster_with_usage(
                context, group, roster.select(changed), changed, now, **options
            )
            roster = replace(roster, customers={**roster.customers, **result.roster.customers})
            if not (
                all(map(_is_stop, list_settings.values()))
                or self._has_room(group, path, secret, changed, limit_increases)
            ):
                raise CustomerValidationError({path: LIST_FULL_MESSAGE})
            subjects |= result.error_subjects
            errors |= {
                customer_id: f"{error} (in {path})"
                for customer_id, error in result.errors.items()
                if not _is_stopped_despite_error(
                    roster.customers.get(customer_id), settings[customer_id]
                )
            }
        if errors:
            raise CustomerValidationError(errors, subjects)
        return SyncResult(roster, deferred_stops=deferred_stops)

    def filter_changed_settings(
        self, context: Context, group: Group, settings: Mapping[str, Mapping[str, Any]]
    ) -> Mapping[str, Mapping[str, Any]]:
        """Return the settings of those customers whose entry in the list they would change.

        Raises:
            ServiceError: a list cannot be read.
        """
        differing: dict[str, Mapping[str, Any]] = {}
        for path, list_settings in self._split_by_path(group, settings):
            secret, merged = read_and_merge_settings(context, group, path, list_settings)
            fields = reveal_list_fields(secret)
            differing |= {
                customer_id: list_settings[customer_id]
                for customer_id in list_settings
                if merged[customer_id] != fields.get(customer_id)
            }
        return differing

    def write_settings(
        self,
        context: Context,
        group: Group,
        settings: Mapping[str, Mapping[str, Any]],
        limit_increases: Mapping[str, LimitIncrease | None] | None = None,
        *,
        bypass_stop_limit: bool = False,
    ) -> Mapping[str, ServiceError]:
        """Write customers' settings to their lists, as a sign-up service would.

        Settings that are not given keep their values.

        New customers go into the group's last list. For existing customers, the roster is written
        first. The list is written even if only a temporary limit increase changes, which only the
        roster stores, because the list's new version makes every process read both again.

        Args:
            settings: the settings to change, by customer id.
            limit_increases: a temporary limit increase, or None to end one, by customer id.
            bypass_stop_limit: do not defer stops that exceed `max_ended`, because an operator has
                named these customers.

        Returns:
            The error for each customer whose list could not be written. Other lists are still
                written.

        Raises:
            CustomerValidationError: as `preview_changes`. Nothing was changed.
            ServiceError: a request failed during the validation. Nothing was changed.
            AuditUnavailableError: the audit trail cannot be written.
        """
        # A plain suspension or end must work even if the customer has other, invalid settings.
        if not all(map(_is_stop_only, settings.values())):
            self.preview_changes(context, group, settings, limit_increases)
        errors: dict[str, ServiceError] = {}
        for path, list_settings in self._split_by_path(group, settings):
            existing = {
                customer_id: list_settings[customer_id]
                for customer_id in self._roster_for_path(group, path).customers.keys()
                & list_settings.keys()
            }
            list_increases = {
                customer_id: increase
                for customer_id, increase in (limit_increases or {}).items()
                if customer_id in existing
            }
            try:
                # Write the rosters before the list. Other processes only poll the list's version,
                # so in the opposite order they could cache the old roster with the new version.
                for list_group in groups_sharing_list(self._groups, group) if existing else ():
                    exempt_ids = existing if bypass_stop_limit else ()
                    increases = list_increases if list_group.is_primary else None
                    sync_customer_list(
                        context,
                        list_group,
                        path,
                        exempt_ids=exempt_ids,
                        limit_increases=increases,
                        settings=existing,
                    )
                patch_customer_list(context, group, path, list_settings)
            except ServiceError as error:
                errors |= dict.fromkeys(list_settings, error)
        return errors

    def release_deferred_stops(
        self, context: Context, group: Group, customer_id: str | None = None
    ) -> tuple[str, ...]:
        """Apply the stops that `max_ended` has deferred, and return the ids of those customers.

        Args:
            customer_id: the only customer to stop, or None for all.

        Raises:
            ServiceError: a request to Vault or OpenRouter failed.
            AuditUnavailableError: the audit trail cannot be written.
        """
        released: list[str] = []
        for list_group, path in product(groups_sharing_list(self._groups, group), group.members):
            deferred = sync_customer_list(context, list_group, path).sync_result.deferred_stops
            selected = tuple(
                deferred_id for deferred_id in deferred if customer_id in (None, deferred_id)
            )
            if selected:
                sync_customer_list(
                    context,
                    list_group,
                    path,
                    exempt_ids=selected,
                    release_deferred=customer_id is None,
                    notify_processes=True,
                )
            released += selected
        return tuple(dict.fromkeys(released))

    def refresh_target(self, context: Context, target: Target) -> Target:
        """Sync a customer's lists, and return its target with the current settings.

        Call this before suspending or resuming a customer's keys. Another process may already have
        applied newer settings, which a stale target would undo. A target that is not a known
        customer's is returned unchanged.

        Raises:
            ServiceError, AuditUnavailableError: as `sync`.
        """
        if (customer := target.customer) is None:
            return target
        group = next(
            (candidate for candidate in self._groups if candidate.name == customer.group), None
        )
        if group is None:
            return target
        # Leave `_changed` set, so that the next `sync` still reports what is found here.
        with self._lock:
            self._sync_groups(context, groups_sharing_field(self._groups, group))
        is_known = (
            find_customer_list(self._lists_for_group(group.name), customer.customer_id) is not None
        )
        return self._build_target(group, customer.customer_id) if is_known else target

    def _has_room(
        self,
        group: Group,
        path: str,
        secret: SecretVersion,
        changed: Mapping[str, Any],
        limit_increases: Mapping[str, LimitIncrease | None] | None,
    ) -> bool:
        """Return whether a list and its roster each fit into a secret after the changes.

        `secret` is the list's current version, and `changed` has the new entries by customer id.
        """
        old_fields = reveal_list_fields(secret)
        new_fields = {**old_fields, **changed}
        roster = self._roster_for_path(group, path)
        requested = sync_roster(
            group,
            roster,
            changed,
            secret.vault_time,
            release_deferred=True,
            limit_increases=limit_increases,
        )
        fitted = fit_to_size_limit(roster, requested)
        return (
            fits_in_secret(old_fields, new_fields)
            and LIST_FULL_MESSAGE not in fitted.errors.values()
        )

    def _roster_for_path(self, group: Group, path: str) -> Roster:
        """Return the cached roster of one list, or an empty roster if it has not been read."""
        customer_list = self._lists.get((group.name, path))
        return customer_list.roster if customer_list is not None else Roster()

    def _split_by_path(
        self, group: Group, settings: Mapping[str, Mapping[str, Any]]
    ) -> Iterator[tuple[str, Mapping[str, Mapping[str, Any]]]]:
        """Yield each customer list's path with its customers' settings, by customer id.

        New customers go into the last list. Paths that get no settings are skipped.
        """
        lists = self._lists_for_group(group.name)
        by_path: dict[str, dict[str, Mapping[str, Any]]] = {path: {} for path in group.members}
        for customer_id, customer_settings in settings.items():
            customer_list = find_customer_list(lists, customer_id)
            path = customer_list.path if customer_list is not None else group.members[-1]
            by_path[path][customer_id] = customer_settings
        yield from ((path, selected) for path, selected in by_path.items() if selected)

    def _lists_for_group(self, group_name: str) -> tuple[CustomerList, ...]:
        return tuple(
            customer_list
            for customer_list in self.customer_lists()
            if customer_list.group.name == group_name
        )

    def roster(self, group: Group) -> Roster:
        """Return one roster with the customers of all of a group's lists."""
        lists = self._lists_for_group(group.name)
        customers: dict[str, Customer] = {}
        for customer_list in lists:
            listed = customer_list.roster.customers
            duplicates = customers.keys() & listed.keys()
            customers |= listed
            for customer_id in duplicates:
                applicable = find_customer_list(lists, customer_id) or customer_list
                customers[customer_id] = applicable.roster.customers[customer_id]
        return Roster(customers)


def _log_ignored_stops(before: CustomerList | None, after: CustomerList) -> None:
    """Log each customer's ignored stop once, when it first appears."""
    for warning in after.ignored_stop_warnings(before.ignored_stops if before else ()):
        log.warning("%s: %s", after.group.name, warning)


def find_customer_list(lists: tuple[CustomerList, ...], customer_id: str) -> CustomerList | None:
    """Return the first list that contains a customer, or else the first that used to, or None."""
    candidates = [
        customer_list for customer_list in lists if customer_id in customer_list.roster.customers
    ]
    if len(candidates) > 1:  # `missing` can have thousands of ids, so only search it if needed
        candidates.sort(key=lambda customer_list: customer_id in customer_list.sync_result.missing)
    return candidates[0] if candidates else None


def _is_stop(settings: Mapping[str, Any]) -> bool:
    """Return whether the settings suspend or end a customer."""
    return str(settings.get("state")).partition(" ")[0] in STOPPED_STATES


def _is_stop_only(settings: Mapping[str, Any]) -> bool:
    """Return whether the settings suspend or end a customer, and change nothing else."""
    return _is_stop(settings) and settings.keys() == {"state"}


def _is_stopped_despite_error(customer: Customer | None, settings: Mapping[str, Any]) -> bool:
    """Return whether a plain suspension or end has taken effect despite invalid settings."""
    return (
        customer is not None
        and _is_stop_only(settings)
        and settings["state"].startswith(customer.access)
    )
