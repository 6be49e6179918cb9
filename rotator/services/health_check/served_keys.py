"""Does every application have a working key now? `check` asks OpenRouter and Vault, not the ledgers alone.

It is a failure if an application is refused for a reason that nobody declared. A listing shows most
of that. What it cannot show, such as a spent budget of a workspace, only a key itself can ask.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from math import inf

from rotator.core.formatting import few, money, pluralize, targets, until
from rotator.core.keys.model import CallerKey
from rotator.core.model.actions import Finding
from rotator.core.reasons import Reason, State
from rotator.core.spending.thresholds import use_of
from rotator.core.target import Access
from rotator.engine.context import Context
from rotator.engine.observation.key_watch import look_at
from rotator.engine.observation.observe import secret_of
from rotator.errors import Refused, ServiceError, Transient, Unauthorised
from rotator.services.health_check.result import Result
from rotator.services.health_check.upgrade import changed_by_upgrade
from rotator.services.status_query import Overview, Row

_MOST_ASKED = 10
_LITTLE = 1.0
"""US dollars. A single long answer can cost more."""
_NAME = "served keys"
_DECLARED = {
    State.SUSPENDED: "suspended",
    State.ENDED: "ended",
    State.OVER_LIMIT: "at their spending limit",
}

_OFF = (Access.SUSPENDED, Access.ENDED)


def application_checks(
    context: Context,
    seen: Overview,
    named: Collection[Row] = (),
    may_get_raise: Collection[str] = (),
) -> Iterator[Result]:
    """Yield what is wrong, or that all is well.

    Args:
        seen: all targets, with the values of those that changed.
        named: the targets whose keys are asked about themselves, besides one of each workspace.
        may_get_raise: the groups whose customers `member set` can give a higher limit.
    """
    if seen.unasked is not None:
        detail = f"not checked: {seen.unasked.what}"
        yield Result(_NAME, False, detail, what_to_correct(seen.unasked))
        return
    if _belong_to_others(seen):
        detail = "none of the served keys is in the management key's account"
        hint = "use a management key of the account that the keys belong to"
        yield Result(_NAME, False, detail, hint, attention=True)
        return
    troubles = [each for row in seen.rows if (each := _trouble(row)) is not None]
    troubles += _left_to_people(row for row in seen.rows if _trouble(row) is None)
    yield from troubles
    for group in seen.groups:
        if group.without_key:
            name = f"{group.name}/{group.without_key[0]}"
            detail = (
                f"{pluralize(len(group.without_key), 'customer')} of {group.name} without a key"
            )
            yield Result(_NAME, False, detail, f"`rotator status {name}` says why", attention=True)
    yield from _named(context, named, may_get_raise)
    yield from _asked(context, (*named, *_one_of_each_workspace(seen.rows)))
    if ending := tuple(row.target.name for row in seen.rows if row.ends_at):
        detail = (
            f"Vault deletes the key of {few(ending)} by itself, unless rotator writes it in time"
        )
        hint = "set delete_version_after to 0s for that secret or its engine"
        yield Result(_NAME, True, detail, hint, warning=True)
    working = sum(1 for row in seen.rows if _has_key(row))
    yield from _limit_warnings(seen.rows)
    counts = Counter(state for row in seen.rows if (state := _declared_state(row)) is not None)
    counts += Counter({State.OVER_LIMIT: len(seen.at_limit)})
    working -= len(seen.at_limit)
    for group in seen.groups:
        if not any(row.target.group == group.name for row in seen.rows):
            working += group.counts[Access.ACTIVE] - len(group.without_key) - group.coming[0]
            counts += Counter({State(each): group.counts[each] for each in _OFF})
    declared = "".join(f"; {count} {_DECLARED[state]}" for state, count in counts.items())
    if unread := [row.target.name for row in seen.rows if row.is_new and row.has_secret]:
        detail = f"not checked for {few(unread)}, because rotator has not adopted their keys yet"
        hint = "`rotator plan` shows what is in Vault. After `rotator run --once`, check again"
        yield Result(_NAME, True, detail, hint, warning=True)
    if not working and not troubles and not counts:
        if not unread:
            yield Result(_NAME, True, "none yet: see `rotator plan`")
    elif counts or all(result.ok for result in troubles):
        yield Result(_NAME, True, f"{targets(working)} with a working key{declared}")
    yield from changed_by_upgrade(seen)


def what_to_correct(error: ServiceError, setting: str = "the setting") -> str:
    """Return what to do about a call that failed."""
    if isinstance(error, Unauthorised):  # a secret that cannot be read
        return error.to_do or "put the secret there, or correct the setting"
    refused = f"correct {setting}, or create that in Vault"
    return error.to_do or (refused if isinstance(error, Refused) else "try again later")


def _belong_to_others(seen: Overview) -> bool:
    served = [row.seen.served.hash for row in seen.rows if row.seen.served is not None]
    return (
        bool(served)
        and seen.account is not None
        and not any(each in seen.account.keys for each in served)
    )


def _has_key(row: Row) -> bool:
    healthy = row.state is not State.FOREIGN and not row.seen.rejections
    return row.seen.served is not None and healthy


def _declared_state(row: Row) -> State | None:
    """Return the suspension, end or limit for which requests are rejected, even under a graver state."""
    states = {finding.state for finding in row.seen.rejections}
    return next((state for state in _DECLARED if state in states), None)


def _limit_warnings(rows: Iterable[Row]) -> Iterator[Result]:
    """Warn about limits that are reached or bypassed. For a customer, reaching the limit is routine."""
    for row in rows:
        name = row.target.name
        for finding in row.seen.findings:
            is_reached = finding.state is State.OVER_LIMIT and not row.target.is_customer
            if is_reached or finding.reason is Reason.BYOK_OVER_LIMIT:
                detail = f"{name}: {finding.reason.meaning}"
                yield Result(_NAME, True, detail, finding.detail, warning=True)


def _trouble(row: Row) -> Result | None:
    """Return what is wrong with what the applications of a target get."""
    name, seen = row.target.name, row.seen
    more = f"`rotator status {name}` says more"
    if row.error is not None:
        hint = what_to_correct(row.error, "its `secret`")
        return Result(_NAME, False, f"{name}: {row.error.what}", hint)
    acts = row.plan.change is not None or row.plan.needs
    if row.state is State.REFUSED:
        found = next(each for each in seen.findings if each.state is State.REFUSED)
        hint = "`rotator run --once` mends it now" if acts else found.detail or more
        why = found.reason.meaning if found in row.plan.findings else seen.safe
        return Result(_NAME, False, f"{name}: {why}", hint, attention=True)
    foreign = seen.ledger.foreign if seen.ledger is not None else None
    if foreign is not None and foreign.manages:
        detail = (
            f"the value of {name} is a management key: everybody who reads it can delete all keys"
        )
        return Result(
            _NAME, False, detail, f"`rotator status {name}` says what to do", attention=True
        )
    if row.state is State.UNREADABLE and row.works is False:
        detail = f"{name}: its key does not work, and rotator cannot read its own ledger of it"
        return Result(_NAME, False, detail, more, attention=True)
    empty = seen.ledger is not None and seen.served is None and not row.works
    if empty and foreign is None and seen.target.access is Access.ACTIVE:
        detail = f"{name}: its field is empty, so applications get no key"
        hint = "`rotator run --once` makes one" if acts else more
        return Result(_NAME, False, detail, hint, attention=True)
    is_leaked = any(finding.reason is Reason.PUT_BACK_COMPROMISED for finding in seen.findings)
    if seen.served is not None and (is_leaked or seen.served.compromised) and not seen.rejections:
        detail = f"{name}: its served key is compromised, and is not replaced yet"
        hint = f"`rotator rotate {name} --compromised` replaces it; `rotator leaked` stops it even without a replacement"
        return Result(_NAME, True, detail, hint, warning=True)
    if row.plan.reason is Reason.EXPIRING and seen.served and (ends := seen.served.expires_at):
        detail = f"{name}: its key ends on {ends:%Y-%m-%d at %H:%M} UTC, and is not replaced yet"
        return Result(_NAME, True, detail, "`rotator run --once` does it now", warning=True)
    return None


def _left_to_people(rows: Iterable[Row]) -> Iterator[Result]:
    """Say what only people can put right, once for all targets of which the same is true.

    It harms no application yet, but for a value that is no key.
    """
    names: dict[Finding, tuple[str, ...]] = {}
    for row in rows:
        failure = row.seen.failure
        fails = (Finding(failure.reason, failure.detail),) if failure is not None else ()
        for each in (*row.seen.troubles, *fails):
            if each.reason is not Reason.UNEXPLAINED_KEY:  # has its own line
                names[each] = (*names.get(each, ()), row.target.name)
    for finding, found in names.items():
        hint = finding.detail or f"`rotator status {found[0]}` says more"
        told, foreign = f"{few(found)}: {finding.reason.meaning}", finding.state is State.FOREIGN
        yield Result(_NAME, not foreign, told, hint, warning=not foreign, attention=foreign)


def _named(
    context: Context, rows: Collection[Row], may_get_raise: Collection[str]
) -> Iterator[Result]:
    """Say of each target that a person asks about what it can spend, or who declared that it cannot."""
    on = [row.target for row in rows if _has_key(row) or _declared_state(row) is State.OVER_LIMIT]
    uses = {each.target.name: use_of(each) for each in look_at(context, on)} if on else {}
    for row in rows:
        name, use = row.target.name, uses.get(row.target.name)
        declared = _declared_state(row)
        is_off = declared in (State.SUSPENDED, State.ENDED)
        access = Access(str(declared)) if is_off else row.target.access
        if access is not Access.ACTIVE:
            detail = f"{name} is {access}, so all its keys are off"
            resume = f"`rotator member resume {name}` enables them"
            hint = f"`rotator history {name}` says who did that, and {resume}"
            if not row.target.is_customer:
                hint = (
                    "write a later day into `ends` of its `key`, or none, and it gets a key again"
                )
            yield Result(_NAME, True, detail, hint, warning=True)
        elif use is not None and not use.left:
            detail = f"{name} has spent its limit"
            if use.limit is not None:
                spent = f"{money(use.counted)} of {money(use.limit)}"
                detail = f"{name} has spent {spent}: refused {until(use.until)}"
            if use.limit == 0:
                detail = f"{name} may spend nothing: its limit is $0"
            hint = "raise its `limit` in the configuration"
            if row.target.key.limit is None:
                hint = "raise the key's limit at OpenRouter, or set `limit` in the configuration"
            if row.target.group in may_get_raise:
                hint = f"`rotator member set {name} --limit USD --until DAY` lets it spend more"
            yield Result(_NAME, True, detail, hint, warning=True)
        elif use is not None:
            left = "no limit" if use.left == inf else f"{money(use.left)} left to spend"
            hint = ""
            if use.left < _LITTLE:
                hint = "OpenRouter refuses a call that could cost more: lower its max_tokens, or raise the limit"
            detail = f"{name}: its key is on, with {left}"
            yield Result(_NAME, True, detail, hint, warning=bool(hint))


def _asked(context: Context, rows: Iterable[Row]) -> Iterator[Result]:
    """Ask some keys about themselves, one by one. One refusal proves little, two are no accident."""
    refused: list[str] = []
    for name, row in {row.target.name: row for row in rows if _has_key(row)}.items():
        try:
            caller = _ask(context, row)
        except Transient as error:
            yield Result(_NAME, True, f"keys not asked about their budgets: {error}", warning=True)
            return
        except Refused as error:
            if error.service == "vault":
                yield Result(_NAME, True, f"key of {name} not asked: {error}", warning=True)
                return
            refused.append(f"{name} ({error.detail})")
            continue
        except ServiceError as error:
            refused.append(f"{name} ({error})")
            continue
        if caller is None:
            refused.append(name)
        elif caller.spent_budget:
            detail = f"{name}: OpenRouter refuses its key, because {caller.spent_budget} is spent"
            yield Result(_NAME, False, detail, "raise that budget at OpenRouter", attention=True)
    if refused:
        detail = f"OpenRouter refuses keys that the account shows enabled: {', '.join(refused)}"
        hint = "look for an outage, and at the account's rules for addresses and key lifetimes"
        several = len(refused) > 1
        yield Result(_NAME, not several, detail, hint, warning=not several, attention=several)


def _one_of_each_workspace(rows: Iterable[Row]) -> tuple[Row, ...]:
    found: dict[str | None, Row] = {}
    for row in rows:
        if row.seen.served is not None and _has_key(row):
            found.setdefault(row.seen.served.workspace, row)
    return tuple(found.values())[:_MOST_ASKED]


def _ask(context: Context, row: Row) -> CallerKey | None:
    """Ask the served key about itself. Another value is not sent."""
    assert row.seen.served is not None
    secret = row.target.secret
    value = secret_of(context.secrets.read(secret.path).fields, secret)
    if value is None or value.sha256() != row.seen.served.value_sha256:
        return CallerKey(is_management_key=False)  # it changed just now
    return context.issuer.whoami(value)
