"""Plans what ``--every``, ``--limit`` and ``--limit-reset`` change in a target. Changes nothing."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from math import inf

from rotator.config import Config
from rotator.config.editor import read_policy_names, read_target_policies
from rotator.config.load import find_setting_warnings
from rotator.config.targets import DEFAULT_POLICY_NAME
from rotator.core.formatting import format_configured_limit
from rotator.core.spending.limits import has_spent_limit
from rotator.core.target import NEVER_RESETS, KeySettings, Target
from rotator.services.add.model import (
    AddPlan,
    AddRefusedError,
    AddRequest,
    LimitChange,
    PeriodChange,
    TargetOrigin,
    TargetPlan,
)
from rotator.services.add.plan import find_free_name

_DEFAULT_LIMIT_RESET = "monthly"
"""For a target without any limit. A lifetime limit would one day stop the application for good."""


def require_named_target(request: AddRequest, config: Config | None) -> Target:
    """Return the existing target of a request that only changes settings."""
    for target in config.targets if config else ():
        if target.name == request.name:
            return target
    raise AddRefusedError(
        f"cannot change {request.name}, because {request.config_file} has no such target: "
        "`rotator status` lists the targets. To add one, also name its FILE or use --push"
    )


def plan_settings(plan: AddPlan, request: AddRequest, config: Config, text: str) -> AddPlan:
    """Return the plan with the requested settings in each of its targets, or in the named one.

    Raises:
        AddRefusedError: a target has no limit that could reset.
    """
    configured = {target.name: target for target in config.targets}
    is_named = any(target.name == request.name for target in plan.targets)
    targets: list[TargetPlan] = []
    for target in plan.targets:
        if is_named and target.name != request.name:
            targets.append(target)
            continue
        current = configured.get(target.name)
        period = _plan_period(request, config, text, target.name, targets)
        settings = current.key if current else KeySettings()
        if request.limit == inf:
            limited = _plan_limit_removal(target, settings)
        else:
            limited = replace(target, limit=_plan_limit(request, target, settings))
        targets.append(replace(limited, period=period))
    return replace(plan, targets=tuple(targets))


def _plan_period(
    request: AddRequest, config: Config, text: str, name: str, others: Sequence[TargetPlan]
) -> PeriodChange | None:
    """Return the policy that gives a target the requested period, or None if nothing changes."""
    if request.every is None:
        return None
    target = next((target for target in config.targets if target.name == name), None)
    if target is not None and target.policy.every == request.every:
        return None
    users = read_target_policies(text)
    current = users.get(name, DEFAULT_POLICY_NAME)
    if not is_policy_shared(config, users, current):
        return PeriodChange(request.every, current)
    taken = {*read_policy_names(text), *(other.period.policy for other in others if other.period)}
    policy = find_free_name(name, taken.__contains__)
    return PeriodChange(request.every, policy, copied_from=current)


def is_policy_shared(config: Config, users: Mapping[str, str], policy: str) -> bool:
    """Return whether a policy may apply to several targets, given each target's policy by name."""
    # A later target gets the default policy, and a customer's settings can name any policy.
    if policy == DEFAULT_POLICY_NAME or config.groups:
        return True
    return list(users.values()).count(policy) > 1


def _plan_limit_removal(plan: TargetPlan, current: KeySettings) -> TargetPlan:
    """Return the plan with the removal of whatever limit the target has."""
    is_configured = (current.limit, current.limit_reset) != (None, None)
    if plan.key is None:  # the next key may inherit the limit of a deleted key
        may_be_limited = plan.origin is not TargetOrigin.NEW
    else:
        may_be_limited = plan.key.limit is not None or not plan.key.limits_known
    return replace(plan, removes_limit=is_configured or may_be_limited, unsets_limit=is_configured)


def _plan_limit(request: AddRequest, plan: TargetPlan, current: KeySettings) -> LimitChange | None:
    """Return a target's new limit, or None. What the request omits stays as it is now."""
    if request.limit is None and request.limit_reset is None:
        return None
    key = plan.key
    amounts = (request.limit, current.limit, key.limit if key else None)
    amount = next((amount for amount in amounts if amount is not None), None)
    if amount is None:
        raise AddRefusedError(f"{plan.name} has no limit that could reset: add --limit AMOUNT")
    reset: str | None = request.limit_reset or current.limit_reset
    if reset is None and (current.limit is not None or (key and key.limit is not None)):
        reset = (key.limit_reset if key else None) or NEVER_RESETS
    change = LimitChange(amount, reset or _DEFAULT_LIMIT_RESET)
    return None if (amount, change.reset) == (current.limit, current.limit_reset) else change


def list_settings_warnings(plan: AddPlan, edited: Config, text: str) -> Iterator[str]:
    """Yield a warning for each new setting that is valid, but is probably not intended."""
    settings = {target.name: target.key for target in edited.targets}
    for target in plan.targets:
        if target.period is not None:
            path = ("policy", target.period.policy, "every")
            yield from find_setting_warnings(text, edited.source, path)
        limit = target.limit
        key = target.key
        if limit is not None and limit.amount == 0:
            yield (
                "the limit is $0. If that is not intended, write the amount without a dollar sign, "
                "because a shell turns $50 into 0"
            )
        if limit is None or key is None:
            continue
        if limit.reset == NEVER_RESETS and key.limit is not None and key.limit < limit.amount:
            yield (
                "rotator raises a lifetime limit only if it knows all past spending: if the key of "
                f"{target.name} keeps its lower limit, also raise that limit at OpenRouter"
            )
        if has_spent_limit(settings[target.name], key):
            yield (
                f"{target.name} has already reached {format_configured_limit(settings[target.name])}"
                ", so OpenRouter may reject its paid requests: to prevent that, choose a higher "
                "--limit"
            )
