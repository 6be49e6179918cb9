"""Does every application have a working key now? `check` asks OpenRouter and Vault, not the ledgers alone.

It is a failure if an application is refused for a reason that nobody declared. A listing shows most
of that. What it cannot show, such as a spent budget of a workspace, only a key itself can ask.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from math import inf

from rotator.core.formatting import (
    format_money,
    format_names,
    format_target_count,
    format_until_reset,
    pluralize,
)
from rotator.core.keys.model import KeySelfInfo
from rotator.core.model.actions import Finding
from rotator.core.reasons import Reason, TargetState
from rotator.core.spending.thresholds import compute_budget_usage
from rotator.core.target import AccessState
from rotator.engine.context import Context
from rotator.engine.observation.key_watch import observe_targets_with_listing
from rotator.engine.observation.observe import extract_key
from rotator.errors import RejectedError, ServiceError, TransientError, UnauthorizedError
from rotator.services.health_check.result import CheckResult
from rotator.services.health_check.upgrade import check_upgrade_effects
from rotator.services.status_query import StatusReport, StatusRow

_MAX_PROBED_WORKSPACES = 10
_LOW_BUDGET_USD = 1.0
"""US dollars. A single long answer can cost more."""
_CHECK_NAME = "served keys"
_INTENTIONAL_REJECTION_LABELS = {
    TargetState.SUSPENDED: "suspended",
    TargetState.ENDED: "ended",
    TargetState.OVER_LIMIT: "at their spending limit",
}

_DEACTIVATED_ACCESS = (AccessState.SUSPENDED, AccessState.ENDED)


def check_served_keys(
    context: Context,
    seen: StatusReport,
    named: Collection[StatusRow] = (),
    primary_groups: Collection[str] = (),
) -> Iterator[CheckResult]:
    """Yield what is wrong, or that all is well.

    Args:
        seen: all targets, with the values of those that changed.
        named: the targets whose keys are asked about themselves, besides one of each workspace.
        primary_groups: the groups whose customers `member set` can give a higher limit.
    """
    if seen.openrouter_error is not None:
        detail = f"not checked: {seen.openrouter_error.summary}"
        yield CheckResult(_CHECK_NAME, False, detail, suggest_fix(seen.openrouter_error))
        return
    if _is_wrong_account(seen):
        detail = "none of the served keys is in the management key's account"
        hint = "use a management key of the account that the keys belong to"
        yield CheckResult(_CHECK_NAME, False, detail, hint, attention=True)
        return
    troubles = [each for row in seen.rows if (each := _find_key_problem(row)) is not None]
    troubles += _check_operator_findings(row for row in seen.rows if _find_key_problem(row) is None)
    yield from troubles
    for group in seen.groups:
        if group.without_key:
            name = f"{group.name}/{group.without_key[0]}"
            detail = (
                f"{pluralize(len(group.without_key), 'customer')} of {group.name} without a key"
            )
            yield CheckResult(
                _CHECK_NAME, False, detail, f"`rotator status {name}` says why", attention=True
            )
    yield from _check_named_targets(context, named, primary_groups)
    yield from _probe_keys(context, (*named, *_sample_one_per_workspace(seen.rows)))
    if ending := tuple(row.target.name for row in seen.rows if row.secret_deletion_time):
        detail = f"Vault deletes the key of {format_names(ending)} by itself, unless rotator writes it in time"
        hint = "set delete_version_after to 0s for that secret or its engine"
        yield CheckResult(_CHECK_NAME, True, detail, hint, warning=True)
    working = sum(1 for row in seen.rows if _has_usable_key(row))
    yield from _check_limits(seen.rows)
    counts = Counter(
        state for row in seen.rows if (state := _intentional_rejection_state(row)) is not None
    )
    counts += Counter({TargetState.OVER_LIMIT: len(seen.customers_at_limit)})
    working -= len(seen.customers_at_limit)
    for group in seen.groups:
        if not any(row.target.group == group.name for row in seen.rows):
            working += (
                group.counts[AccessState.ACTIVE]
                - len(group.without_key)
                - group.pending_first_keys[0]
            )
            counts += Counter(
                {TargetState(each): group.counts[each] for each in _DEACTIVATED_ACCESS}
            )
    declared = "".join(
        f"; {count} {_INTENTIONAL_REJECTION_LABELS[state]}" for state, count in counts.items()
    )
    if unread := [row.target.name for row in seen.rows if row.is_new and row.has_secret]:
        detail = f"not checked for {format_names(unread)}, because rotator has not adopted their keys yet"
        hint = "`rotator plan` shows what is in Vault. After `rotator run --once`, check again"
        yield CheckResult(_CHECK_NAME, True, detail, hint, warning=True)
    if not working and not troubles and not counts:
        if not unread:
            yield CheckResult(_CHECK_NAME, True, "none yet: see `rotator plan`")
    elif counts or all(result.ok for result in troubles):
        yield CheckResult(
            _CHECK_NAME, True, f"{format_target_count(working)} with a working key{declared}"
        )
    yield from check_upgrade_effects(seen)


def suggest_fix(error: ServiceError, setting: str = "the setting") -> str:
    """Return what to do about a call that failed."""
    if isinstance(error, UnauthorizedError):  # a secret that cannot be read
        return error.advice or "put the secret there, or correct the setting"
    refused = f"correct {setting}, or create that in Vault"
    return error.advice or (refused if isinstance(error, RejectedError) else "try again later")


def _is_wrong_account(seen: StatusReport) -> bool:
    served = [row.view.served.hash for row in seen.rows if row.view.served is not None]
    return (
        bool(served)
        and seen.listing is not None
        and not any(each in seen.listing.keys for each in served)
    )


def _has_usable_key(row: StatusRow) -> bool:
    healthy = row.state is not TargetState.FOREIGN and not row.view.rejections
    return row.view.served is not None and healthy


def _intentional_rejection_state(row: StatusRow) -> TargetState | None:
    """Return the suspension, end or limit for which requests are rejected, even under a graver state."""
    states = {finding.state for finding in row.view.rejections}
    return next((state for state in _INTENTIONAL_REJECTION_LABELS if state in states), None)


def _check_limits(rows: Iterable[StatusRow]) -> Iterator[CheckResult]:
    """Warn about limits that are reached or bypassed. For a customer, reaching the limit is routine."""
    for row in rows:
        name = row.target.name
        for finding in row.view.findings:
            is_reached = finding.state is TargetState.OVER_LIMIT and not row.target.is_customer
            if is_reached or finding.reason is Reason.BYOK_OVER_LIMIT:
                detail = f"{name}: {finding.reason.meaning}"
                yield CheckResult(_CHECK_NAME, True, detail, finding.detail, warning=True)


def _find_key_problem(row: StatusRow) -> CheckResult | None:
    """Return what is wrong with what the applications of a target get."""
    name, seen = row.target.name, row.view
    more = f"`rotator status {name}` says more"
    if row.error is not None:
        hint = suggest_fix(row.error, "its `secret`")
        return CheckResult(_CHECK_NAME, False, f"{name}: {row.error.summary}", hint)
    acts = row.plan.action is not None or row.plan.needs
    if row.state is TargetState.REFUSED:
        found = next(each for each in seen.findings if each.state is TargetState.REFUSED)
        hint = "`rotator run --once` mends it now" if acts else found.detail or more
        why = found.reason.meaning if found in row.plan.findings else seen.consumer_impact
        return CheckResult(_CHECK_NAME, False, f"{name}: {why}", hint, attention=True)
    foreign = seen.ledger.foreign if seen.ledger is not None else None
    if foreign is not None and foreign.manages:
        detail = (
            f"the value of {name} is a management key: everybody who reads it can delete all keys"
        )
        return CheckResult(
            _CHECK_NAME, False, detail, f"`rotator status {name}` says what to do", attention=True
        )
    if row.state is TargetState.UNREADABLE and row.has_working_key is False:
        detail = f"{name}: its key does not work, and rotator cannot read its own ledger of it"
        return CheckResult(_CHECK_NAME, False, detail, more, attention=True)
    empty = seen.ledger is not None and seen.served is None and not row.has_working_key
    if empty and foreign is None and seen.target.access is AccessState.ACTIVE:
        detail = f"{name}: its field is empty, so applications get no key"
        hint = "`rotator run --once` makes one" if acts else more
        return CheckResult(_CHECK_NAME, False, detail, hint, attention=True)
    is_leaked = any(finding.reason is Reason.PUT_BACK_COMPROMISED for finding in seen.findings)
    if seen.served is not None and (is_leaked or seen.served.compromised) and not seen.rejections:
        detail = f"{name}: its served key is compromised, and is not replaced yet"
        hint = f"`rotator rotate {name} --compromised` replaces it; `rotator leaked` stops it even without a replacement"
        return CheckResult(_CHECK_NAME, True, detail, hint, warning=True)
    if row.plan.reason is Reason.EXPIRING and seen.served and (ends := seen.served.expires_at):
        detail = f"{name}: its key ends on {ends:%Y-%m-%d at %H:%M} UTC, and is not replaced yet"
        return CheckResult(
            _CHECK_NAME, True, detail, "`rotator run --once` does it now", warning=True
        )
    return None


def _check_operator_findings(rows: Iterable[StatusRow]) -> Iterator[CheckResult]:
    """Say what only people can put right, once for all targets of which the same is true.

    It harms no application yet, but for a value that is no key.
    """
    names: dict[Finding, tuple[str, ...]] = {}
    for row in rows:
        failure = row.view.failure
        fails = (Finding(failure.reason, failure.detail),) if failure is not None else ()
        for each in (*row.view.attention_findings, *fails):
            if each.reason is not Reason.UNEXPLAINED_KEY:  # has its own line
                names[each] = (*names.get(each, ()), row.target.name)
    for finding, found in names.items():
        hint = finding.detail or f"`rotator status {found[0]}` says more"
        told, foreign = (
            f"{format_names(found)}: {finding.reason.meaning}",
            finding.state is TargetState.FOREIGN,
        )
        yield CheckResult(
            _CHECK_NAME, not foreign, told, hint, warning=not foreign, attention=foreign
        )


def _check_named_targets(
    context: Context, rows: Collection[StatusRow], primary_groups: Collection[str]
) -> Iterator[CheckResult]:
    """Say of each target that a person asks about what it can spend, or who declared that it cannot."""
    on = [
        row.target
        for row in rows
        if _has_usable_key(row) or _intentional_rejection_state(row) is TargetState.OVER_LIMIT
    ]
    uses = (
        {
            each.target.name: compute_budget_usage(each)
            for each in observe_targets_with_listing(context, on)
        }
        if on
        else {}
    )
    for row in rows:
        name, use = row.target.name, uses.get(row.target.name)
        declared = _intentional_rejection_state(row)
        is_off = declared in (TargetState.SUSPENDED, TargetState.ENDED)
        access = AccessState(str(declared)) if is_off else row.target.access
        if access is not AccessState.ACTIVE:
            detail = f"{name} is {access}, so all its keys are off"
            resume = f"`rotator member resume {name}` enables them"
            hint = f"`rotator history {name}` says who did that, and {resume}"
            if not row.target.is_customer:
                hint = (
                    "write a later day into `ends` of its `key`, or none, and it gets a key again"
                )
            yield CheckResult(_CHECK_NAME, True, detail, hint, warning=True)
        elif use is not None and not use.remaining:
            detail = f"{name} has spent its limit"
            if use.limit is not None:
                spent = f"{format_money(use.spent_against_limit)} of {format_money(use.limit)}"
                detail = f"{name} has spent {spent}: refused {format_until_reset(use.resets_at)}"
            if use.limit == 0:
                detail = f"{name} may spend nothing: its limit is $0"
            hint = "raise its `limit` in the configuration"
            if row.target.key.limit is None:
                hint = "raise the key's limit at OpenRouter, or set `limit` in the configuration"
            if row.target.group in primary_groups:
                hint = f"`rotator member set {name} --limit USD --until DAY` lets it spend more"
            yield CheckResult(_CHECK_NAME, True, detail, hint, warning=True)
        elif use is not None:
            left = (
                "no limit"
                if use.remaining == inf
                else f"{format_money(use.remaining)} left to spend"
            )
            hint = ""
            if use.remaining < _LOW_BUDGET_USD:
                hint = "OpenRouter refuses a call that could cost more: lower its max_tokens, or raise the limit"
            detail = f"{name}: its key is on, with {left}"
            yield CheckResult(_CHECK_NAME, True, detail, hint, warning=bool(hint))


def _probe_keys(context: Context, rows: Iterable[StatusRow]) -> Iterator[CheckResult]:
    """Ask some keys about themselves, one by one. One refusal proves little, two are no accident."""
    refused: list[str] = []
    for name, row in {row.target.name: row for row in rows if _has_usable_key(row)}.items():
        try:
            caller = _probe_served_key(context, row)
        except TransientError as error:
            yield CheckResult(
                _CHECK_NAME, True, f"keys not asked about their budgets: {error}", warning=True
            )
            return
        except RejectedError as error:
            if error.service == "vault":
                yield CheckResult(
                    _CHECK_NAME, True, f"key of {name} not asked: {error}", warning=True
                )
                return
            refused.append(f"{name} ({error.detail})")
            continue
        except ServiceError as error:
            refused.append(f"{name} ({error})")
            continue
        if caller is None:
            refused.append(name)
        elif caller.exhausted_budget:
            detail = (
                f"{name}: OpenRouter refuses its key, because {caller.exhausted_budget} is spent"
            )
            yield CheckResult(
                _CHECK_NAME, False, detail, "raise that budget at OpenRouter", attention=True
            )
    if refused:
        detail = f"OpenRouter refuses keys that the account shows enabled: {', '.join(refused)}"
        hint = "look for an outage, and at the account's rules for addresses and key lifetimes"
        several = len(refused) > 1
        yield CheckResult(
            _CHECK_NAME, not several, detail, hint, warning=not several, attention=several
        )


def _sample_one_per_workspace(rows: Iterable[StatusRow]) -> tuple[StatusRow, ...]:
    found: dict[str | None, StatusRow] = {}
    for row in rows:
        if row.view.served is not None and _has_usable_key(row):
            found.setdefault(row.view.served.workspace, row)
    return tuple(found.values())[:_MAX_PROBED_WORKSPACES]


def _probe_served_key(context: Context, row: StatusRow) -> KeySelfInfo | None:
    """Ask the served key about itself. Another value is not sent."""
    assert row.view.served is not None
    secret = row.target.secret
    value = extract_key(context.secrets.read(secret.path).fields, secret)
    if value is None or value.sha256() != row.view.served.value_sha256:
        return KeySelfInfo(is_management_key=False)  # it changed just now
    return context.issuer.whoami(value)
