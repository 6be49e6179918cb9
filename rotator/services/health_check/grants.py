"""The check of the management key's access level and grants."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain

from rotator.core.formatting import format_names
from rotator.core.keys.grants import Grant
from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey
from rotator.core.target import Target
from rotator.engine.observation.account_type import is_personal_account, read_served_key
from rotator.engine.observation.grants import find_unreplaceable_keys, lacks_grant
from rotator.engine.observation.secret_fields import extract_key
from rotator.errors import ServiceError
from rotator.ports import KeyIssuer
from rotator.secret import Secret
from rotator.services.common.account_keys import fetch_keys_by_hash, warn_about_unreplaceable_keys
from rotator.services.health_check.result import CheckResult
from rotator.services.status.permissions import list_guardrail_dependents
from rotator.services.status.report import StatusRow
from rotator.wiring import Runtime

_PURPOSES = {
    Grant.ACTIVITY: "see an old key's free requests, or spending by day and model",
    Grant.WORKSPACES: "find the keys in every workspace",
    Grant.BUDGETS: "notice a workspace's spent budget",
    Grant.MEMBERS: "see whether a member of an organization owns a key",
}
"""The grants that no other check reports, and without which rotator still works."""


def check_grants(runtime: Runtime, rows: Collection[StatusRow]) -> Iterator[CheckResult]:
    """Fail if a served or adoptable key cannot be replaced, and note each optional grant that is missing."""
    issuer = runtime.issuer
    context = runtime.context()
    values = (
        read_served_key(context, row.target.secret, row.view.served)
        for row in rows
        if row.has_key_to_probe
    )
    try:
        new = [row.target for row in rows if row.is_new and row.has_secret]
        new_values, unread = _read_new_values(runtime, new)
        listed = fetch_keys_by_hash(issuer, lambda _: None) if new_values or unread else {}
        new_values = {target: key for target, key in new_values.items() if key.sha256() in listed}
        adoptable = {target: listed[value.sha256()] for target, value in new_values.items()}
        keys, may_have_creator = _collect_keys_to_replace(rows, adoptable)
        read_key = partial(next, chain(filter(None, values), new_values.values()), None)
        is_personal = partial(is_personal_account, context, read_key)
        problems = find_unreplaceable_keys(issuer, keys, may_have_creator, is_personal=is_personal)
        for names, problem in problems:
            if names or list_guardrail_dependents(runtime.config):
                subject = format_names(names) if names else "restricted keys"
                detail = f"routine rotations of {subject} fail, because {problem.cause}"
                yield CheckResult("rotation", not names, detail, problem.advice, warning=not names)
        yield from _check_unreadable_secrets(issuer, unread, listed, keys.values())
        for grant, purpose in _PURPOSES.items():
            if lacks_grant(issuer, grant) and not (grant is Grant.MEMBERS and is_personal()):
                yield CheckResult("grants", True, f"rotator cannot {purpose}", grant.advice)
    except ServiceError as error:
        yield CheckResult("grants", True, f"not checked: {error.summary}", "try again later")


def _collect_keys_to_replace(
    rows: Iterable[StatusRow], adoptable: Mapping[Target, IssuedKey]
) -> tuple[dict[str, IssuedKey], Collection[str]]:
    """Return the keys by target name, and the names whose next key may inherit a creator."""
    keys = {}
    may_have_creator: dict[str, None] = {}
    for row in rows:
        if row.served_key is not None:
            keys[row.target.name] = row.served_key
            served = row.view.ledger.served if row.view.ledger is not None else None
            if row.target.key.inherit_creator and (served is None or served.may_have_creator):
                may_have_creator[row.target.name] = None
    for target, key in adoptable.items():
        keys[target.name] = key
        if target.key.inherit_creator and (key.creator_user_id or not parse_marker(key.name)):
            may_have_creator[target.name] = None
    return keys, may_have_creator


def _check_unreadable_secrets(
    issuer: KeyIssuer,
    unread: Iterable[Target],
    listed: Mapping[str, IssuedKey],
    checked: Iterable[IssuedKey],
) -> Iterator[CheckResult]:
    """Warn if an unreadable secret may have one of the other listed keys that cannot be replaced."""
    if names := [target.name for target in unread if target.key.inherit_creator]:
        known = {key.hash for key in checked}
        others = (key for key in listed.values() if key.hash not in known and not key.disabled)
        warnings: list[str] = []
        warn_about_unreplaceable_keys(issuer, others, warnings.append)
        for warning in warnings:
            detail = f"the unreadable secret of {format_names(names)} may have such a key"
            yield CheckResult("rotation", True, warning, detail, warning=True)


def _read_new_values(
    runtime: Runtime, targets: Collection[Target]
) -> tuple[dict[Target, Secret], list[Target]]:
    """Return the values that the first run will adopt, and the targets whose value is unreadable."""
    values = {}
    unread = []
    for target in targets:
        try:
            if value := extract_key(runtime.secrets.read(target.secret.path).fields, target.secret):
                values[target] = value
        except ServiceError:  # A monitoring token may not read values.
            unread.append(target)
    return values, unread
