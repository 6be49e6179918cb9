"""Resolves the target, group and customer names in a request."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Mapping

from rotator.config import Config
from rotator.core.customers.group import Group, groups_sharing_list
from rotator.core.customers.settings import SETTING_NAMES, SETTING_PARSERS
from rotator.core.formatting import format_suggestion
from rotator.core.target import Target, parse_customer_ref
from rotator.services.errors import InvalidRequestError
from rotator.wiring import Runtime

_MAX_LISTED_TARGETS = 10
"""At most this many names of targets fit into a message."""

_ADD_OPTION_BY_SETTING = {
    "limit": " --limit USD",
    "limit_reset": " --limit USD/month",
    "policy": " --policy NAME",
}
"""Of `member add`, by what they set in a group without plans."""


def validate_target_names(config: Config, names: Iterable[str]) -> None:
    """Refuse names that the configuration lacks, before anything is connected.

    If a customer's group exists, only Vault can tell if the customer does.
    """
    groups = {group.name for group in config.groups}
    outside_groups = [
        name
        for name in names
        if (customer := parse_customer_ref(name)) is None or customer.group not in groups
    ]
    resolve_targets(config, config.targets, outside_groups)


def config_entry_name(target_name: str) -> str:
    """Return the name under which a target is configured: for a customer, the group's name."""
    return customer.group if (customer := parse_customer_ref(target_name)) else target_name


def describe_invalid_customers(services: Runtime) -> dict[str, str]:
    """Return by target why customers have none: nothing of their settings could be accepted yet."""
    return {
        f"{each.group.name}/{name}": (
            f"{each.group.name}/{name} gets no key, because its settings in {each.path} have a mistake: "
            f"{mistake}. Correct it there{_suggest_add_command(each.group, name, mistake)}"
        )
        for each in services.customers.customer_lists()
        for name, mistake in each.sync_result.errors.items()
        if name not in each.sync_result.roster.customers
    }


def _suggest_add_command(group: Group, name: str, validation_error: str) -> str:
    """Return the command that replaces the setting with the mistake, if there is one."""
    about = re.search(rf'(?:^|")({"|".join(SETTING_NAMES)})\b', validation_error)
    options = (
        dict.fromkeys(SETTING_PARSERS, " --plan NAME") if group.plans else _ADD_OPTION_BY_SETTING
    )
    option = {"state": "", **options}.get(about[1]) if about else None
    return (
        f", or type `rotator member add {shlex.quote(name)}{option}`" if option is not None else ""
    )


def describe_unserved_customers(services: Runtime) -> dict[str, str]:
    """Return by name why customers have no key there: for a mistake, or since they have it elsewhere."""
    return describe_invalid_customers(services) | {
        name: f"the customer's key is served as {other}: name that"
        for name, other in services.customers.served_by_siblings().items()
    }


def resolve_targets(
    config: Config,
    targets: Iterable[Target],
    names: Iterable[str],
    unserved_reasons: Mapping[str, str] | None = None,
) -> tuple[Target, ...]:
    """Return the targets with these names.

    Args:
        targets: all that there are.
        names: what a person typed.
        unserved_reasons: what `describe_unserved_customers` returns, if Vault was asked.

    Raises:
        InvalidRequestError: there is no such target.
    """
    known = {target.name: target for target in targets}
    found: dict[str, Target] = {}
    for name in names:
        if unserved_reasons and name in unserved_reasons:
            raise InvalidRequestError(unserved_reasons[name])
        if name not in known:
            hint = similar = format_suggestion(name, known)
            if not similar and known:
                few = ", ".join(known) if len(known) <= _MAX_LISTED_TARGETS else ""
                hint = f"it has {few}" if few else f"`rotator status` lists all {len(known)}"
            if config.groups and not similar and parse_customer_ref(name) is None:
                group = config.groups[0].name
                hint = f"a customer is called {group}/{name}; `rotator member list` lists them"
            if any(each.name == name for each in config.groups):
                hint = f"it is a group: `rotator member list --group {name}` lists its customers"
            if config.ignored:
                hint = "it may be one that was left out: correct the mistakes above"
            told = f"{config.source} has no target {name!r}; {hint}"
            raise InvalidRequestError(told.rstrip("; "))
        found[name] = known[name]
    return tuple(found.values())


def resolve_group(config: Config, name: str | None) -> Group:
    groups = {group.name: group for group in config.groups}
    if not groups:
        raise InvalidRequestError(f"{config.source} has no [[group]]: see docs/customers.md")
    first = [group.name for group in groups.values() if group.is_primary]
    if name is None and len(first) > 1:
        raise InvalidRequestError(f"name one with --group: {', '.join(first)}")
    if name is not None and name not in groups:
        raise InvalidRequestError(f"there is no group {name!r}: there is {', '.join(groups)}")
    return groups[name or first[0]]


def resolve_linked_groups(
    config: Config, name: str | None, customers: Iterable[str] = ()
) -> tuple[Group, ...]:
    """Return the groups whose customers a command changes, first the one whose settings they have.

    The customers' names may say it, as in ``team/ann``.
    """
    named_groups = {ref.group for ref in map(parse_customer_ref, customers) if ref is not None}
    said = {
        groups_sharing_list(config.groups, group)[0].name
        for group in config.groups
        if group.name in named_groups
    }
    if name is None and len(said) == 1:
        (name,) = said
    found = groups_sharing_list(config.groups, group := resolve_group(config, name))
    if not group.is_primary:
        told = f"{group.name} follows the customers of {found[0].name}, so this changes both"
        raise InvalidRequestError(f"{told}: leave out --group, or name {found[0].name}")
    return found
