"""Expands a customer's id, such as ``acme``, to its target's name, such as ``customers/acme``."""

from collections.abc import Sequence

from rotator.config import Config
from rotator.core.customers.group import groups_sharing_list
from rotator.core.target import CustomerRef, parse_customer_ref
from rotator.engine.customers.store import find_mentioned_ids
from rotator.errors import ServiceError
from rotator.services.common.connection import Caller, open_runtime, with_short_vault_timeout
from rotator.services.common.errors import InvalidRequestError
from rotator.services.common.selection import describe_invalid_customers
from rotator.wiring.mode import Mode


def expand_customer_ids(
    config: Config, names: Sequence[str], caller: Caller, *, all_keys: bool = False
) -> tuple[str, ...]:
    """Replace each customer id with the name of the customer's target, and keep all other names.

    A configured target or group takes precedence over a customer with the same name. The store is
    read only if a name is none of these. All names are returned unchanged if the configuration has
    entries that were skipped as invalid, or if the customer lists cannot be read, which is a
    warning.

    Args:
        all_keys: whether the id of a customer with keys in several linked groups stands for all of
            these targets. Otherwise such an id is ambiguous.

    Raises:
        InvalidRequestError: an id is ambiguous.
    """
    configured = {target.name for target in config.targets}
    configured |= {group.name for group in config.groups}
    ids = {name for name in names if name not in configured and parse_customer_ref(name) is None}
    # An entry that was skipped as invalid may be the target that the operator means.
    if not ids or not config.groups or config.ignored:
        return tuple(names)
    try:
        customers = find_customers(config, ids, caller)
    except ServiceError as error:
        # The command decides what an unknown name means: `history` works without the store.
        caller.warn(f"failed to look up {', '.join(sorted(ids))} in the customer lists: {error}")
        return tuple(names)
    primary_group = {
        group.name: groups_sharing_list(config.groups, group)[0].name for group in config.groups
    }
    expanded: list[str] = []
    for name in names:
        matches = [ref for ref in customers if ref.customer_id == name]
        is_one_customer = len({primary_group[ref.group] for ref in matches}) == 1
        if len(matches) > 1 and not (all_keys and is_one_customer):
            choices = " or ".join(map(str, matches))
            raise InvalidRequestError(f"{name!r} is a customer in several groups: name {choices}")
        expanded += [str(ref) for ref in matches] or [name]
    return tuple(expanded)


def find_customers(config: Config, ids: set[str], caller: Caller) -> list[CustomerRef]:
    """Return the customers of all groups that have these ids, even if their settings are invalid.

    The command loads the customer lists itself, so this normally only searches them for the ids.
    """
    with open_runtime(with_short_vault_timeout(config), Mode.READ_STORE, caller) as runtime:
        context = runtime.context()
        customers: list[CustomerRef] = []
        lists_by_id: dict[str, set[tuple[str, ...]]] = {}
        for group in config.groups:
            for customer_id in find_mentioned_ids(context, group, ids):
                customers.append(CustomerRef(group.name, customer_id))
                lists_by_id.setdefault(customer_id, set()).add(group.members)
        if all(len(lists) == 1 for lists in lists_by_id.values()):
            return customers
        # A customer may have moved. Only a sync shows which of the groups still have a target.
        runtime.customers.sync(context)
        names = {target.name for target in runtime.customers.targets()}
        names.update(describe_invalid_customers(runtime))
    return [customer for customer in customers if str(customer) in names]
