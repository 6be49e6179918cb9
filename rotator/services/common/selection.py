"""Resolves the target, group and customer names in a request."""

import shlex
from collections.abc import Iterable, Mapping
from pathlib import Path

from rotator.config import Config
from rotator.core.customers.group import CUSTOMER_PLACEHOLDER, Group, groups_sharing_list
from rotator.core.customers.settings import SETTING_PARSERS, ErrorSubject
from rotator.core.formatting import format_suggestion
from rotator.core.target import Target, parse_customer_ref
from rotator.engine.customers.customer_list import CustomerList
from rotator.services.common.errors import InvalidRequestError
from rotator.structs import Frozen
from rotator.wiring import Runtime

UNLOADED_GROUP = (
    "customers were skipped, because their group could not be loaded: fix the error above. To stop "
    "a key now, run `rotator leaked` or `rotator customer suspend`"
)

_MAX_LISTED_TARGETS = 10
"""The most target names that an error message lists."""

_ADD_OPTION_BY_SETTING = {
    "limit": " --limit USD",
    "limit_reset": " --limit USD/month",
    "policy": " --policy NAME",
}
"""The option of `customer add` that overwrites each setting, in a group without plans."""


def validate_target_names(config: Config, names: Iterable[str]) -> None:
    """Reject names that are not in the configuration, before any connection is opened.

    For a customer's target, only the group is checked, because the customer list is not read yet.

    A group's own name is rejected too, because it is not a target.

    Raises:
        InvalidRequestError: a name is unknown.
    """
    groups = {group.name for group in config.groups}
    outside_groups = [
        name
        for name in names
        if (customer := parse_customer_ref(name)) is None or customer.group not in groups
    ]
    resolve_targets(config, config.targets, outside_groups)


def validate_spender_names(config: Config, names: Iterable[str]) -> None:
    """Like `validate_target_names`, for `spend`, whose table also has names of unmanaged keys."""
    try:
        validate_target_names(config, names)
    except InvalidRequestError as error:
        if not config.openrouter.warn_unmanaged_keys:
            raise
        message = str(error)
        raise InvalidRequestError(
            f"{message}{'' if message.endswith('?') else '.'} For an unmanaged key, run "
            "`rotator spend` without a name, or add `--by day`"
        ) from None


def config_entry_name(target_name: str) -> str:
    """Return the name under which a target is configured: for a customer, the group's name."""
    return customer.group if (customer := parse_customer_ref(target_name)) else target_name


def locate_target_file(config: Config, name: str) -> Path | None:
    """Return the file that serves the key of a target or customer, or None if there is no file.

    The result is None with Vault, and for an unknown name. Whether the file or the customer exists
    is not checked.
    """
    paths = [target.secret.path for target in config.targets if target.name == name]
    if (customer := parse_customer_ref(name)) is not None:
        paths += [
            group.secret.replace(CUSTOMER_PLACEHOLDER, customer.customer_id)
            for group in config.groups
            if group.name == customer.group
        ]
    return config.locate_file(paths[0]) if paths else None


def describe_invalid_customers(runtime: Runtime) -> dict[str, str]:
    """Return, by target name, an error for each customer whose settings have never been valid.

    Such a customer is in the customer list but not in the roster, and therefore has no target.
    """
    return {
        f"{customer_list.group.name}/{customer}": (
            f"{customer_list.group.name}/{customer} gets no key, because its settings in {customer_list.path} are invalid: "
            f"{error}. Correct them there{_suggest_add_command(customer_list, customer)}"
        )
        for customer_list in runtime.customers.customer_lists()
        for customer, error in customer_list.sync_result.errors.items()
        if customer not in customer_list.roster.customers
    }


def _suggest_add_command(customer_list: CustomerList, customer: str) -> str:
    """Return a clause with the `customer add` command that overwrites the invalid setting, or ""."""
    subject = customer_list.sync_result.error_subjects.get(customer, ErrorSubject())
    options = (
        dict.fromkeys(SETTING_PARSERS, " --plan NAME")
        if customer_list.group.plans
        else _ADD_OPTION_BY_SETTING
    )
    option = {"state": "", **options}.get(subject.setting)
    if option is not None:
        return f", or run `rotator customer add {shlex.quote(customer)}{option}`"
    return ""


class UnservedCustomers(Frozen):
    """The customers who may be in a customer list, but have no target.

    Attributes:
        reasons: by target name, why a listed customer has no target of that name.
        unloaded_groups: the groups that could not be loaded, so that their customers are unknown.
    """

    reasons: Mapping[str, str]
    unloaded_groups: frozenset[str] = frozenset()


def describe_unserved_customers(runtime: Runtime) -> UnservedCustomers:
    """Return the customers with invalid settings, with a key in a sibling group, or not loaded."""
    served_elsewhere = {
        name: f"the customer's key is served as {sibling}: use that name instead"
        for name, sibling in runtime.customers.served_by_siblings().items()
    }
    return UnservedCustomers(
        describe_invalid_customers(runtime) | served_elsewhere,
        frozenset(runtime.customers.list_unloaded_groups()),
    )


def resolve_targets(
    config: Config,
    targets: Iterable[Target],
    names: Iterable[str],
    unserved: UnservedCustomers | None = None,
) -> tuple[Target, ...]:
    """Return the targets with the given names, in that order and without duplicates.

    The name of an `unserved` customer raises `InvalidRequestError` with the reason. Empty `names` gives
    no targets, not all of them.

    Args:
        targets: all known targets.
        names: the names that the operator entered.
        unserved: the result of `describe_unserved_customers`, if the lists were read.

    Raises:
        InvalidRequestError: a name is unknown. The message suggests what the operator meant.
    """
    known = {target.name: target for target in targets}
    resolved: dict[str, Target] = {}
    for name in names:
        if unserved is not None and name in unserved.reasons:
            raise InvalidRequestError(unserved.reasons[name])
        if name not in known:
            # A suggestion could make the operator revoke another customer's key.
            if unserved is not None and name.partition("/")[0] in unserved.unloaded_groups:
                raise InvalidRequestError(f"{name}: {UNLOADED_GROUP}")
            hint = suggestion = format_suggestion(name, known)
            if not suggestion and known:
                listed = ", ".join(known) if len(known) <= _MAX_LISTED_TARGETS else ""
                hint = (
                    f"its targets are {listed}"
                    if listed
                    else f"`rotator status` lists all {len(known)}"
                )
            if config.groups and not suggestion and parse_customer_ref(name) is None:
                hint = (
                    "`rotator status` lists the targets, and `rotator customer list` the customers"
                )
            groups = [group.name for group in config.groups]
            customer = parse_customer_ref(name)
            if groups and not suggestion and customer and customer.group not in groups:
                hint = _describe_unknown_group(customer.group, groups)
            if name in groups:
                hint = f"it is a group: `rotator customer list --group {name}` lists its customers"
            if config.ignored:
                hint = "it may have been skipped as invalid: fix the errors above"
            message = f"{config.source} has no target {name!r}; {hint}"
            raise InvalidRequestError(message.rstrip("; "))
        resolved[name] = known[name]
    return tuple(resolved.values())


def _describe_unknown_group(name: str, groups: Iterable[str]) -> str:
    return f"there is no group {name!r}; configured groups: {', '.join(groups)}"


def resolve_group(config: Config, name: str | None) -> Group:
    """Return the group with this name or, without a name, the only primary group.

    Raises:
        InvalidRequestError: the group does not exist, or there are several primary groups.
    """
    groups = {group.name: group for group in config.groups}
    if not groups:
        raise InvalidRequestError(f"{config.source} has no [[group]]: see `rotator docs customers`")
    primary_names = [group.name for group in groups.values() if group.is_primary]
    if name is None and len(primary_names) > 1:
        raise InvalidRequestError(
            f"there are several groups; choose one with --group: {', '.join(primary_names)}"
        )
    if name is not None and name not in groups:
        raise InvalidRequestError(_describe_unknown_group(name, groups))
    return groups[name or primary_names[0]]


def resolve_linked_groups(
    config: Config, name: str | None, customers: Iterable[str] = ()
) -> tuple[Group, ...]:
    """Return the groups that share the selected group's customer list, the primary group first.

    Without `name`, the group is inferred from target names in `customers`, such as ``team/ann``.

    Raises:
        InvalidRequestError: the group is unknown or ambiguous, or is not a primary group.
    """
    named_groups = {ref.group for ref in map(parse_customer_ref, customers) if ref is not None}
    inferred = {
        groups_sharing_list(config.groups, group)[0].name
        for group in config.groups
        if group.name in named_groups
    }
    if name is None and len(inferred) == 1:
        (name,) = inferred
    linked = groups_sharing_list(config.groups, group := resolve_group(config, name))
    if not group.is_primary:
        cause = f"{group.name} shares the customer list of {linked[0].name}, so this changes both groups"
        raise InvalidRequestError(f"{cause}: omit --group, or name {linked[0].name}")
    return linked
