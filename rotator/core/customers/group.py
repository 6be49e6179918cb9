"""A group: the template for the targets of many customers, and what counts for each of them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from dataclasses import field as by_default
from math import floor, inf
from typing import Literal

from rotator.core.customers.roster import Roster
from rotator.core.customers.scheduled_settings import parse_schedule
from rotator.core.customers.settings import (
    INHERIT_RESET,
    Customer,
    InvalidSettingError,
    LimitIncrease,
)
from rotator.core.formatting import format_configured_limit
from rotator.core.target import (
    NEVER_RESETS,
    AccessState,
    CustomerRef,
    KeySettings,
    LimitReset,
    RotationPolicy,
    SafetyThreshold,
    SecretRef,
    Target,
    parse_customer_ref,
)

CUSTOMER_PLACEHOLDER = "{member}"
"""Stands for a member's id in the path of its secret."""

_MAX_RESETS_PER_MONTH = {"daily": 31, "weekly": 5, "monthly": 1, NEVER_RESETS: 1}
"""How often a limit starts afresh, at most."""


@dataclass(frozen=True, slots=True)
class CustomerPlan:
    """What members get who have a plan. None means the group's own setting.

    Attributes:
        prepaid: whether the limit is the member's own, for life: the sum of its payments.
    """

    limit: float | None = None
    limit_reset: LimitReset | Literal["never"] | None = None
    policy: str | None = None
    guardrail: str | None = None
    prepaid: bool = False


@dataclass(frozen=True, slots=True)
class Group:
    """A template for many targets.

    Attributes:
        name: comes before each member's id in its target's name.
        members: paths of the secrets whose fields are the members.
        secret: where a member's key is served; has `CUSTOMER_PLACEHOLDER` as one whole part of the path.
        field: the name of the field there.
        policy: the name of the policy of members that name none.
        policies: all policies that a member may name.
        key: for members that say nothing else.
        max_limit: the most that a member can be given, in US dollars; None for no such limit. It is for
            the period that `key` names, or else for a month.
        max_ended: how many the members' secrets may stop within 24 hours without a person.
        plans: by name. If there are any, they are all that a member's settings can choose.
        is_primary: whether it is the first that follows these `members`. For any other, only their `state`
            counts.
        sibling_names: names of the other groups that serve a customer's key in the same field.
    """

    name: str
    members: tuple[str, ...]
    secret: str
    field: str
    policy: str
    policies: Mapping[str, RotationPolicy]
    key: KeySettings
    max_limit: float | None
    max_ended: SafetyThreshold
    plans: Mapping[str, CustomerPlan] = by_default(default_factory=dict)
    is_primary: bool = True
    sibling_names: tuple[str, ...] = ()

    def apply_plan(self, member: Customer) -> Customer:
        """Return a member with what its plan comes to now. One that is gone leaves it as it is."""
        plan = self.plans.get(member.plan) if member.plan is not None else None
        if plan is None:
            return member
        limit, reset = plan.limit, plan.limit_reset or INHERIT_RESET
        if plan.prepaid:
            limit, reset = member.limit or 0.0, NEVER_RESETS
        return replace(member, limit=limit, limit_reset=reset, policy=plan.policy)

    def is_prepaid(self, member: Customer) -> bool:
        """Tell whether a member can spend what it bought."""
        plan = self.plans.get(member.plan) if member.plan is not None else None
        return plan is not None and plan.prepaid

    def includes_prepaid_plan(self, plan: object) -> bool:
        """Tell whether a plan as it is written, maybe with days, is a prepaid one at some time."""
        with suppress(InvalidSettingError):
            named = (self.plans.get(each) for _, each in parse_schedule("plan", str(plan)))
            return any(each is not None and each.prepaid for each in named)
        return False

    def _nominal_limit(self, member: Customer) -> float | None:
        """Return the amount that a member's settings, its plan or the group name, or None."""
        limit = self.key.limit if member.limit is None else member.limit
        if limit is None:
            return None
        if member.limit_increase is not None:
            limit = max(limit, member.limit_increase.limit)
        most = inf if self.max_limit is None or member.capped else self.max_limit
        return min(limit, most)  # which may be lower by now

    def max_limit_for_period(self, reset: str | None) -> float:
        """Return the highest limit for a period that `max_limit` allows."""
        if self.max_limit is None:
            return inf
        times = (
            _MAX_RESETS_PER_MONTH[self.key.limit_reset or "monthly"]
            / _MAX_RESETS_PER_MONTH[reset or NEVER_RESETS]
        )
        return floor(100 * self.max_limit * times) / 100

    def _cap_key_settings(self, key: KeySettings) -> KeySettings:
        """Return a key's settings with no more than `max_limit` allows, amount and period together."""
        reset = key.limit_reset
        if reset in (None, NEVER_RESETS):
            if key.limit is not None and key.limit < inf:
                return key  # of a limit for life counts what was left of it when it was set
            reset = self.key.limit_reset or "monthly"
        limit = min(inf if key.limit is None else key.limit, self.max_limit_for_period(reset))
        return replace(key, limit=limit, limit_reset=reset) if limit < inf else key

    def apply_cap(self, member: Customer) -> Customer:
        """Return a member whose settings are new, so that its key is held to `max_limit`.

        What a plan gives is the operator's own word.
        """
        free, bound = replace(member, capped=False), replace(member, capped=True)
        sold = member.plan is not None and member.limit is not None and not self.is_prepaid(member)
        return (
            free
            if sold or self.resolve_key_settings(bound) == self.resolve_key_settings(free)
            else bound
        )

    def exceeds_cap(self, member: Customer) -> bool:
        """Tell whether a member has more than new settings could give it, since it had that before."""
        return self.effective_limit(member) > self.effective_limit(self.apply_cap(member))

    def is_reduced_by_cap(self, member: Customer) -> bool:
        """Tell whether a member gets less than its settings, or the group, say."""
        named = self._nominal_limit(member) if member.capped else None
        return named is not None and named > self.effective_limit(
            replace(member, access=AccessState.ACTIVE)
        )

    def effective_increase(self, member: Customer) -> LimitIncrease | None:
        """Return the raise that a member has, unless its limit is as high without it by now."""
        without = replace(member, limit_increase=None)
        return (
            member.limit_increase
            if self.resolve_key_settings(member) != self.resolve_key_settings(without)
            else None
        )

    def effective_limit(self, member: Customer) -> float:
        """Return the same as a number: nothing while the member is suspended, or has ended."""
        limit = (
            self.resolve_key_settings(member).limit if member.access is AccessState.ACTIVE else 0.0
        )
        return inf if limit is None else limit

    def describe_relative_limit_error(self, member: Customer, change: float) -> str:
        """Say what to write if somebody wants to change a limit by so much: the whole of it."""
        key = self.resolve_key_settings(member)
        if key.limit is None or key.limit == inf:
            return "there is no limit now: write the whole of a new one, without a sign"
        most, way = round(max(0.0, key.limit + change), 2), "more" if change > 0 else "less"
        none = ", or unlimited for no limit" if change == -1 else ""
        return f"the limit is {format_configured_limit(key)} now: write {most:.15g} for {abs(change):.15g} {way}{none}"

    def resolve_policy(self, member: Customer) -> RotationPolicy:
        """Return a member's policy. One that is gone from the configuration does not count."""
        named = member.policy
        return self.policies[self.policy if named is None or named not in self.policies else named]

    def resolve_key_settings(self, member: Customer) -> KeySettings:
        """Return what a member's new key is made with: nothing else decides what may be sent."""
        reset, guardrail = member.limit_reset or self.key.limit_reset, self.key.guardrail
        if reset == INHERIT_RESET:
            reset = self.key.limit_reset or NEVER_RESETS
        if member.plan is not None:  # one that is gone changes nothing
            plan = self.plans.get(member.plan)
            guardrail = None if plan is None else plan.guardrail or guardrail or ""
        limit = self._nominal_limit(member)
        key = replace(self.key, limit=limit, limit_reset=reset, guardrail=guardrail)
        return self._cap_key_settings(key) if member.capped else key

    def build_target(self, name: str, member: Customer) -> Target:
        place = SecretRef(self.secret.replace(CUSTOMER_PLACEHOLDER, name), self.field)
        policy, key = self.resolve_policy(member), self.resolve_key_settings(member)
        return Target(str(CustomerRef(self.name, name)), place, policy, key, member.access)

    def build_targets(self, roster: Roster) -> Iterator[Target]:
        """Yield a target for each member."""
        for name, member in roster.customers.items():
            yield self.build_target(name, member)


def groups_sharing_list(groups: Iterable[Group], group: Group) -> tuple[Group, ...]:
    """Return the groups that follow the same members, the one first whose settings they are."""
    return tuple(each for each in groups if each.members == group.members)


def sibling_target_names(groups: Iterable[Group], target: str) -> tuple[str, ...]:
    """Return what the target of a customer is called in other groups that serve the key in the same field."""
    if (customer := parse_customer_ref(target)) is None:
        return ()
    siblings = (
        name for group in groups if group.name == customer.group for name in group.sibling_names
    )
    return tuple(str(CustomerRef(name, customer.customer_id)) for name in siblings)


def groups_sharing_field(groups: Iterable[Group], group: Group) -> tuple[Group, ...]:
    """Return the groups that serve a customer's key in the same field, the group itself too."""
    place = group.secret, group.field
    return tuple(each for each in groups if (each.secret, each.field) == place)


def first_related_groups(groups: tuple[Group, ...]) -> dict[str, str]:
    """Return by group the first one with the same customers: on one list, or with their keys in one field."""
    first: dict[str, str] = {}
    for group in groups:
        same = (*groups_sharing_list(groups, group), *groups_sharing_field(groups, group))
        first[group.name] = next((first[x.name] for x in same if x.name in first), group.name)
    return first
