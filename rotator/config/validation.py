"""Checks that concern more than one setting.

They ask the planner's own functions about times, so they refuse what would really happen.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta
from fnmatch import fnmatchcase
from math import inf
from urllib.parse import urlsplit

from rotator.config.errors import ConfigProblem
from rotator.config.parsers import is_unencrypted
from rotator.config.schema import (
    CertAuth,
    DaemonConfig,
    OpenRouterConfig,
    SecretSource,
    VaultAuth,
    VaultConfig,
)
from rotator.config.targets import GroupTable, HookTable, KeyTable, PolicyTable, TargetTable
from rotator.config.toml_positions import KeyPath
from rotator.core.customers.group import CUSTOMER_PLACEHOLDER
from rotator.core.customers.settings import DEFAULT
from rotator.core.formatting import format_suggestion
from rotator.core.keys.model import MAX_LIMIT_USD
from rotator.core.scheduling.durations import format_duration as _say
from rotator.core.scheduling.schedule import (
    compute_max_rotation_interval,
    find_next_cron_time,
    get_rotation_period,
    sample_cron_times,
)
from rotator.core.scheduling.windows import find_next_opening, is_window_open, iter_window_intervals
from rotator.core.target import NOTIFY_HOOK, RotationPolicy, SecretRef

VAULT_DEFAULT_MAX_VERSIONS = 10
"""How many versions of a secret Vault keeps by default."""

MIN_CLAIM_TIMEOUT_FACTOR = 4
"""A claim must last at least this many calls of the slower service."""


def validate_policy(path: KeyPath, table: PolicyTable) -> Iterator[ConfigProblem]:
    if table.cron is not None and "every" in table.model_fields_set:
        yield ConfigProblem((*path, "cron"), "every is set too: keep one of the two")
    if table.drain.deadline < table.drain.quiet_for:
        given = "deadline" if "deadline" in table.drain.model_fields_set else "quiet_for"
        yield ConfigProblem(
            (*path, "drain", given),
            f"deadline ({_say(table.drain.deadline)}) is shorter than quiet_for "
            f"({_say(table.drain.quiet_for)}): make deadline longer",
        )
    policy = table.to_policy()
    try:
        nominal = get_rotation_period(policy)
    except ValueError as error:
        yield ConfigProblem((*path, "cron"), f'{error}; as in "0 3 1 * *"')
        return
    try:
        compute_max_rotation_interval(policy)
        find_next_opening(policy, datetime(2024, 1, 1, tzinfo=UTC))
    except ValueError as error:
        yield ConfigProblem((*path, "blackouts"), f"{error}: make them shorter")
        return
    yield from _validate_policy_durations(path, table, policy, nominal)
    if policy.cron is not None and policy.windows and not _has_cron_time_in_window(policy):
        yield ConfigProblem(
            (*path, "windows"),
            "no cron time is inside a window, so every rotation would be late: "
            "move cron into a window, or remove windows",
        )


def _validate_policy_durations(
    path: KeyPath, table: PolicyTable, policy: RotationPolicy, nominal: timedelta
) -> Iterator[ConfigProblem]:
    """Yield durations that do not fit the time between two rotations."""
    said = f"every ({_say(nominal)})" if policy.cron is None else f"cron's period ({_say(nominal)})"
    if policy.jitter >= nominal:
        yield ConfigProblem((*path, "jitter"), f"must be shorter than {said}")
    elif policy.cron is not None and policy.jitter + policy.min_age >= nominal:
        key = "min_age" if "min_age" in table.model_fields_set or not policy.jitter else "jitter"
        yield ConfigProblem(
            (*path, key),
            f"min_age ({_say(policy.min_age)}) and jitter ({_say(policy.jitter)}) together must be "
            f"shorter than {said}, or cron times are skipped: set a shorter min_age",
        )
    elif policy.cron is None and "min_age" in table.model_fields_set:
        if policy.min_age > nominal:
            yield ConfigProblem((*path, "min_age"), f"must not be longer than {said}")
        elif policy.min_age > nominal - policy.jitter:
            yield ConfigProblem((*path, "min_age"), f"must not be longer than {said} less jitter")
    if policy.max_age is not None and policy.max_age < nominal:
        yield ConfigProblem((*path, "max_age"), f"must not be shorter than {said}")


def _has_cron_time_in_window(policy: RotationPolicy) -> bool:
    """Tell if any cron time, delayed by up to the jitter, is inside a window."""
    weekly = replace(policy, blackouts=())
    if any(
        find_next_opening(weekly, moment) <= moment + policy.jitter
        for moment in sample_cron_times(policy)
    ):
        return True
    # If cron has many times a day, the sample does not reach every weekday.
    days = (date(2024, 1, 1) + timedelta(days=each) for each in range(366))
    return any(
        find_next_cron_time(policy, start - policy.jitter - timedelta(microseconds=1)) < end
        for day in days
        for start, end in iter_window_intervals(policy, day)
    )


def find_policy_warnings(path: KeyPath, table: PolicyTable) -> Iterator[ConfigProblem]:
    policy = table.to_policy()
    if policy.every and policy.every < policy.min_age:  # that is refused if min_age is set
        told = (
            "is less than an hour: m means minutes, and a month is 30d. If you mean it, set min_age"
        )
        yield ConfigProblem((*path, "every"), told)
    if policy.cron is None or not policy.windows or not policy.jitter:
        return
    if any(
        is_window_open(policy, moment) and not is_window_open(policy, moment + policy.jitter)
        for moment in sample_cron_times(policy)
    ):
        yield ConfigProblem(
            (*path, "jitter"),
            "can move a rotation past the end of its window, and then it waits for the next one: "
            "make jitter shorter",
        )


def validate_connections(
    openrouter: OpenRouterConfig | None, vault: VaultConfig | None, daemon: DaemonConfig | None
) -> Iterator[ConfigProblem]:
    if openrouter is not None:
        yield from _validate_encryption(
            ("openrouter", "base_url"), openrouter.base_url, openrouter.insecure
        )
    if vault is not None:
        yield from _validate_encryption(("vault", "address"), vault.address, vault.insecure)
        if vault.client_key is not None and vault.client_cert is None:
            yield ConfigProblem(("vault", "client_key"), "is useless alone: set client_cert too")
        if vault.proxy is not None and urlsplit(vault.address).scheme != "https":
            yield ConfigProblem(("vault", "proxy"), "needs an address that starts with https://")
        if isinstance(vault.auth, CertAuth):
            if vault.client_cert is None:
                yield ConfigProblem(
                    ("vault", "client_cert"),
                    'is required by auth method "cert" (and client_key, if the key is in '
                    "another file)",
                )
            if urlsplit(vault.address).scheme != "https":
                yield ConfigProblem(
                    ("vault", "address"),
                    'must be https:// for auth method "cert"',
                )
        for path, source in iter_auth_sources(vault.auth):
            if source.vault is not None:
                yield ConfigProblem(
                    path,
                    "cannot come from Vault, since it is needed to log in there: "
                    "use file, env or credential",
                )
    for name, table in (("openrouter", openrouter), ("vault", vault)):
        if table is not None and isinstance(table.proxy, SecretSource) and table.proxy.vault:
            yield ConfigProblem(
                (name, "proxy"), "cannot come from Vault: use file, env or credential"
            )
    timeouts = [each.timeout for each in (openrouter, vault) if each is not None]
    if daemon is not None and timeouts:
        least = MIN_CLAIM_TIMEOUT_FACTOR * max(timeouts)
        if daemon.claim_timeout < least:
            yield ConfigProblem(
                ("daemon", "claim_timeout"),
                f"must be at least {_say(least)}, four times the longer of openrouter.timeout and "
                "vault.timeout",
            )


def iter_auth_sources(auth: VaultAuth) -> Iterator[tuple[KeyPath, SecretSource]]:
    """Yield the references to secrets in Vault's login."""
    for key in type(auth).model_fields:
        value = getattr(auth, key)
        if isinstance(value, SecretSource):
            yield ("vault", "auth", key), value


def _validate_encryption(path: KeyPath, url: str, insecure: bool) -> Iterator[ConfigProblem]:  # noqa: FBT001
    if not insecure and is_unencrypted(url):
        yield ConfigProblem(
            path,
            "would send secrets unencrypted: use https://, or set insecure = true beside it",
        )


def validate_targets(
    targets: Mapping[int, TargetTable],
    policies: Mapping[str, RotationPolicy | None],
    vault: VaultConfig | None,
    openrouter: OpenRouterConfig | None,
) -> Iterator[ConfigProblem]:
    """Yield what is wrong with targets, each and together.

    Args:
        targets: by their index in the file.
        policies: by name, None if one could not be read.
        vault: None if it could not be read.
        openrouter: the same.
    """
    names: dict[str, int] = {}
    places: dict[SecretRef, str] = {}
    if openrouter is not None and openrouter.management_key.vault is not None:
        places[openrouter.management_key.vault] = "openrouter.management_key"
    for index, table in targets.items():
        path: KeyPath = ("target", index)
        if table.name in names:
            yield ConfigProblem(
                (*path, "name"), f"target[{names[table.name]}] has the same name: choose another"
            )
        names.setdefault(table.name, index)
        place = SecretRef(table.secret, table.field)
        if place in places:
            yield ConfigProblem(
                (*path, "secret"),
                f"is the same secret and field as {places[place]}: "
                "give each its own secret or field",
            )
        places.setdefault(place, f"target[{index}]")
        yield from _validate_outside_state_path((*path, "secret"), table.secret, vault)
        yield from _validate_policy_reference(path, table.policy, table.key, policies)


def validate_groups(
    groups: Mapping[int, GroupTable],
    targets: Mapping[int, TargetTable],
    policies: Mapping[str, RotationPolicy | None],
    vault: VaultConfig | None,
) -> Iterator[ConfigProblem]:
    """Yield what is wrong with groups, each and together; the arguments are as above."""
    names = {table.name: f"target[{index}]" for index, table in targets.items()}
    places: dict[str, int] = {}
    for index, table in groups.items():
        path: KeyPath = ("group", index)
        if table.name in names:
            yield ConfigProblem(
                (*path, "name"), f"{names[table.name]} has the same name: choose another"
            )
        names.setdefault(table.name, f"group[{index}]")
        for members in table.members:
            yield from _validate_outside_state_path((*path, "members"), members, vault)
            other = places.setdefault(members, index)
            if groups[other].members != table.members:
                told = (
                    f"group[{other}] has {members}, too: two groups may follow the same members, but then "
                    "all of them"
                )
                yield ConfigProblem((*path, "members"), told)
        yield from _validate_outside_state_path((*path, "secret"), table.secret, vault)
        before, after = table.secret.split(CUSTOMER_PLACEHOLDER)
        inside = (*(each.secret for each in targets.values()), *table.members)
        if any(_matches_path_template(each, before, after) for each in inside):
            yield ConfigProblem(
                (*path, "secret"),
                "a target's secret or the members' own could be that of a member: choose a path "
                "that only the group uses",
            )
        yield from _validate_policy_reference(path, table.policy, table.key, policies)
        limit = table.key.limit
        if limit is not None and table.max_limit is not None and limit > table.max_limit:
            yield ConfigProblem((*path, "max_limit"), "must not be less than key.limit")
        yield from _validate_customer_plans(
            path, table, policies, is_primary=is_primary_group(table, groups)
        )


def is_primary_group(group: GroupTable, groups: Mapping[int, GroupTable]) -> bool:
    """Tell whether a group is the first that follows its members."""
    return next(each for each in groups.values() if each.members == group.members) is group


def _validate_customer_plans(
    path: KeyPath,
    group: GroupTable,
    policies: Mapping[str, RotationPolicy | None],
    *,
    is_primary: bool,
) -> Iterator[ConfigProblem]:
    if group.plan and not is_primary:
        told = "counts only in the first group that follows these members: move the plans there"
        yield ConfigProblem((*path, "plan"), told)
    for name, plan in group.plan.items():
        place: KeyPath = (*path, "plan", name)
        limit = plan.limit or 0.0
        if group.max_limit is not None and limit > group.max_limit:
            told = f"must not be more than the group's max_limit, {group.max_limit:g}"
            yield ConfigProblem((*place, "limit"), told)
        elif MAX_LIMIT_USD < limit < inf:
            told = 'must be below 1,000,000 US dollars, or "unlimited"'
            yield ConfigProblem((*place, "limit"), told)
        if plan.prepaid and (plan.limit, plan.limit_reset) != (None, None):
            told = "does not go with a limit of the plan: customers with it have one of their own"
            yield ConfigProblem((*place, "prepaid"), told)
        if name == DEFAULT:
            yield ConfigProblem(
                place, "means no plan in a customer's settings: choose another name"
            )
        if plan.policy is not None:
            yield from _validate_policy_reference(
                path, plan.policy, group.key, policies, reference_path=(*place, "policy")
            )


def validate_hooks(
    hooks: Mapping[int, HookTable], *, has_destinations: bool
) -> Iterator[ConfigProblem]:
    for index, table in hooks.items():
        if (
            isinstance(table.call, tuple) or table.call == NOTIFY_HOOK
        ) and table.secret is not None:
            yield ConfigProblem(("hook", index, "secret"), "signs a request, but call is none")
        if table.call == NOTIFY_HOOK and not has_destinations:
            yield ConfigProblem(
                ("hook", index, "call"), "tells the people of `notify.to`: write them down"
            )


def find_hook_warnings(
    hooks: Mapping[int, HookTable],
    targets: Mapping[int, TargetTable],
    groups: Mapping[int, GroupTable],
) -> Iterator[ConfigProblem]:
    names = {each.name for each in targets.values()}
    for index, hook in hooks.items() if targets or groups else ():
        for pattern in hook.targets:
            customers = (
                fnmatchcase(each.name, pattern.partition("/")[0]) for each in groups.values()
            )
            if not any(fnmatchcase(name, pattern) for name in names) and not any(customers):
                yield ConfigProblem(("hook", index, "targets"), f"no target is called {pattern!r}")


def _matches_path_template(path: str, before: str, after: str) -> bool:
    """Tell whether a path is the group's, with some member's id in it."""
    middle = path.removeprefix(before).removesuffix(after)
    return path == f"{before}{middle}{after}" and "/" not in middle


def _validate_outside_state_path(
    path: KeyPath, secret: str, vault: VaultConfig | None
) -> Iterator[ConfigProblem]:
    if vault is not None and f"{secret}/".startswith(f"{vault.state}/"):
        yield ConfigProblem(
            path,
            f"is inside vault.state ({vault.state}), which is for rotator's own data: "
            "choose a path outside it",
        )


def _validate_policy_reference(
    path: KeyPath,
    named: str,
    key: KeyTable,
    policies: Mapping[str, RotationPolicy | None],
    *,
    reference_path: KeyPath | None = None,
) -> Iterator[ConfigProblem]:
    """Refuse a policy that there is not, and keys that would expire while they are still used."""
    if named not in policies:
        question = format_suggestion(named, policies) or f"add [policy.{named}]"
        yield ConfigProblem(
            reference_path or (*path, "policy"), f'there is no policy "{named}"; {question}'
        )
    policy = policies.get(named)
    if policy is None or key.expires_in is None:
        return
    gap = compute_max_rotation_interval(policy)
    needed = gap + policy.grace + policy.drain.deadline
    if key.expires_in <= needed:
        yield ConfigProblem(
            (*path, "key", "expires_in"),
            f"must be longer than {_say(needed)}, or a key expires while it is still used: that is "
            f"the longest time between rotations ({_say(gap)}), grace ({_say(policy.grace)}) and "
            f"drain.deadline ({_say(policy.drain.deadline)}) together",
        )


def find_target_warnings(targets: Mapping[int, TargetTable]) -> Iterator[ConfigProblem]:
    fields = Counter(table.secret for table in targets.values())
    for index, table in targets.items():
        if (count := fields.pop(table.secret, 0)) > VAULT_DEFAULT_MAX_VERSIONS:
            yield ConfigProblem(
                ("target", index, "secret"),
                f"{count} targets share this secret, and Vault keeps only {VAULT_DEFAULT_MAX_VERSIONS} versions "
                "of it by default, so old keys may never be removed: "
                "give each target a secret of its own",
            )
        mount, first, *rest = table.secret.split("/")
        if first == "data" and rest:
            yield ConfigProblem(
                ("target", index, "secret"),
                f'has "data/" after the mount; if you copied it from the HTTP API, '
                f'write "{mount}/{"/".join(rest)}"',
            )


def find_excessive_limit_warnings(
    kind: str, tables: Mapping[int, TargetTable] | Mapping[int, GroupTable]
) -> Iterator[ConfigProblem]:
    """Yield the limits that OpenRouter refuses. Earlier releases took them, so they stop no start."""
    for index, table in tables.items():
        if (table.key.limit or 0.0) > MAX_LIMIT_USD:
            yield ConfigProblem(
                (kind, index, "key", "limit"),
                f"OpenRouter takes only limits below 1,000,000: a new key gets {MAX_LIMIT_USD:,}",
            )


def find_missing_reset_warnings(targets: Mapping[int, TargetTable]) -> Iterator[ConfigProblem]:
    """Say once that limits without a period are not the same for each key."""
    open_ = [
        index for index, table in targets.items() if table.key.limit and not table.key.limit_reset
    ]
    if open_:
        others = f", as {len(open_) - 1} more" if open_[1:] else ""
        yield ConfigProblem(
            ("target", open_[0], "key", "limit"),
            f"has no limit_reset{others}: a first key has the limit for life, and a key that has a "
            'period keeps it; write limit_reset = "never", "daily", "weekly" or "monthly"',
        )


def find_group_warnings(groups: Mapping[int, GroupTable]) -> Iterator[ConfigProblem]:
    places: dict[tuple[str, str], int] = {}
    for index, table in groups.items():
        if (same := places.setdefault((table.secret, table.field), index)) != index:
            yield ConfigProblem(
                ("group", index, "secret"),
                f"is that of group[{same}], so a name in both is one customer with one key, who can move "
                "from one group to the other; if they are two, choose another secret",
            )
        own = not table.plan or any(each.prepaid for each in table.plan.values())
        if table.max_limit is None and is_primary_group(table, groups) and own:
            yield ConfigProblem(
                ("group", index, "max_limit"),
                f"is not set, so everybody who may write to {table.members[0]} can give a customer any limit, "
                "or none: set the highest that you mean to give, such as max_limit = 500",
            )
        if table.plan and table.key.limit is None:
            yield ConfigProblem(
                ("group", index, "key", "limit"),
                "is not set, so a customer without a plan has no limit: set one, such as key.limit = 5.0",
            )


def find_path_template_warnings(
    groups: Mapping[int, GroupTable], own: Iterable[str]
) -> Iterator[ConfigProblem]:
    """Warn of a customer's name that would lead to another group's list, or to a secret of rotator's own."""
    lists = [each for table in groups.values() for each in table.members]
    for index, table in groups.items():
        before, after = table.secret.split(CUSTOMER_PLACEHOLDER)
        for path in dict.fromkeys((*lists, *own)):
            if _matches_path_template(path, before, after) and path not in table.members:
                told = (
                    f"also fits {path}, so an application that may read its customers' keys can read that, and a "
                    "customer's key can be written there: choose a path that only the group uses"
                )
                yield ConfigProblem(("group", index, "secret"), told)
