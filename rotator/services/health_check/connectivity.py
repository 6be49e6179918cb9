"""The checks of both services, each with what to do if it fails."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from importlib.util import find_spec

from rotator.adapters.audit.writer import is_full
from rotator.adapters.hooks import not_found
from rotator.adapters.notify import HOW_TO_INSTALL
from rotator.core.formatting import few, money, span
from rotator.core.keys.installation import DOCUMENT as INSTALLATION
from rotator.core.keys.model import CallerKey
from rotator.core.model.snapshot import MAX_CLOCK_DIFFERENCE
from rotator.core.reasons import Reason
from rotator.engine.observation.attachments import full_lists, missing_rights
from rotator.engine.observation.key_listing import Account
from rotator.engine.storage.credit import read_credit
from rotator.engine.storage.liveness import last_run
from rotator.engine.storage.quota import MUCH, changes_today
from rotator.errors import ConfigurationError, Refused, ServiceError, Unauthorised
from rotator.services.health_check.inheritance import inheritance_checks
from rotator.services.health_check.result import Result
from rotator.services.health_check.served_keys import application_checks, what_to_correct
from rotator.services.status_query import Overview, overview
from rotator.wiring import Services, own_secrets, secrets_at_use
from rotator.wiring.vault_capabilities import (
    FOLDER_DATA,
    OWN_LOGIN,
    Right,
    needed,
    needed_beside_others,
)

_SOON = timedelta(days=14)
_AT_ONCE = 100
_ASKING = "look up own rights"
_IF_MISSING = ("create", "the secret does not exist")
_IF_RESTORED = ("update", "Vault is restored, moved or copied")
"""A right that can be missing, and what for it is needed."""


def service_checks(
    services: Services, names: Collection[str], warn: Callable[[str], None]
) -> list[Result]:
    results = [*_references(services), *_messages(services), *_hooks(services), _audit(services)]
    results.append(_vault_health(services))
    if results[-1].ok:
        results.append(_token(services))
    vault_usable = results[-1].ok
    if vault_usable:
        results += _rights(services)
        if services.config.groups:
            results += _customers(services)
    key, openrouter_time = _management_key(services)
    results.append(key)
    if key.ok:
        results += _credit(services)
    if vault_usable:
        results += [_clocks(services, openrouter_time), _changes(services), *_last_run(services)]
    if key.ok and vault_usable:
        results += _applications(services, names, warn)
    return results


def _references(services: Services) -> Iterator[Result]:
    config = services.config
    for setting, source in (*own_secrets(config), *secrets_at_use(config)):
        if source.vault is not None:
            continue  # the check of the management key reads it
        try:
            services.references.read(source, setting)
        except ConfigurationError as error:
            told, _, to_do = str(error).removeprefix(f"{setting}: ").partition("\n")
            to_do = to_do or "put the secret there, or correct the setting"
            yield Result(setting, False, told, to_do)
        else:
            yield Result(setting, True, f"read from {source}")


def _messages(services: Services) -> Iterator[Result]:
    """Say which receivers get no message, as far as that shows without sending one."""
    if services.notifier is None:
        return
    name, test = "notify", "`rotator notify test` sends a message"
    if find_spec("apprise") is None:
        yield Result(name, False, "apprise is missing, so no message is sent", HOW_TO_INSTALL)
        return
    with suppress(Refused):  # a reference that cannot be read has its own line
        failed = list(services.notifier.unreachable())
        for each in failed:
            yield Result(name, False, each, f"correct its URL in `notify.to`; then {test}")
        if not failed:
            yield Result(name, True, f"nothing is wrong with the receivers' URLs; {test}")


def _hooks(services: Services) -> Iterator[Result]:
    """Say which hooks cannot run here. The service may be on another machine, or have another PATH."""
    for hook in services.config.hooks:
        if isinstance(hook.call, tuple) and (told := not_found(hook.call[0])):
            hint = "otherwise no old key is disabled after a rotation"
            yield Result("hook", True, f"{hook.call[0]}: {told}", hint, warning=True)
    if services.config.hooks:
        yield Result("hooks", True, "not called by this check; `rotator rotate NAME` tries them")


def _audit(services: Services) -> Result:
    path = services.config.audit.path
    if path is None:
        return Result("audit trail", True, "on standard output")
    usable = path if path.exists() else path.parent
    if not path.parent.is_dir():
        hint = (
            f"create it for the account that runs rotator: mkdir -p {shlex.quote(str(path.parent))}"
        )
        return Result("audit trail", False, f"{path.parent} is not a directory", hint)
    folder = path.parent.stat().st_uid
    like_folder = shlex.join(("chown", f"--reference={path.parent}", str(path)))
    if not os.access(usable, os.W_OK):
        # A `chown` to this account could take the file from the service, or take over /var/log.
        hint = (
            "run this as the account of the service; if this is that account, set `audit.path` to a file in a "
            "directory that it can write"
        )
        if folder == os.getuid() and usable == path:
            hint = f"give it to this account: {like_folder}"
        return Result("audit trail", False, f"this account cannot write {usable}", hint)
    if usable.stat().st_uid == 0 != folder:  # root itself can write it
        told = f"{path} belongs to root, so the service may not be able to write it"
        return Result("audit trail", True, told, f"give it back: {like_folder}", warning=True)
    if is_full(usable):
        hint = "make room there: until then, no key is changed"
        return Result("audit trail", True, f"the disk with {path} is full", hint, warning=True)
    return Result("audit trail", True, str(path))


def _vault_health(services: Services) -> Result:
    address = services.config.vault.address
    try:
        health = services.vault.check()
    except ServiceError as error:
        return Result("Vault", False, error.detail, what_to_correct(error))
    if health.sealed:
        return Result("Vault", False, f"{address} is sealed", "unseal it: vault operator unseal")
    role = "standby" if health.standby else "active"
    detail = f"{address}: version {health.version}, {role}"
    if health.skipped_node:
        detail += "; another node at this address is sealed or not initialised"
        hint = "rotator uses the working nodes; run `vault status` on each node to find that one"
        return Result("Vault", True, detail, hint, warning=True)
    return Result("Vault", True, detail)


def _token(services: Services) -> Result:
    try:
        token = services.vault.token()
    except ServiceError as error:
        return Result("Vault token", False, error.detail, what_to_correct(error))
    life = "does not expire" if token.ttl is None else f"{span(token.ttl.total_seconds())} left"
    names = ", ".join(sorted(token.policies)) or "none"
    told = f"by {services.config.vault.auth.method}: {life}, policies: {names}"
    hint, auth = "", services.config.vault.auth
    if getattr(auth, "wrapped", False):
        hint = "this check used up the wrapped secret id: put a new one there before the next start"
    if "root" in token.policies:
        told += "; a daemon should not keep this: docs/security.md#a-login-for-rotator"
    if token.has_parent:
        hint = "it ends with its maker's login: for a service, use `vault token create -orphan`"
    if token.uses is not None:
        told += f"; Vault takes it only {token.uses} more times, and each call counts"
        hint = "make tokens without a number of uses: `token_num_uses=0` for the role"
    ends = token.secret_id_ends
    if ends is not None and (left := ends - services.clock.now()) < _SOON:
        told += f"; the secret id ends in {span(left.total_seconds())}"
        make = (
            f"`vault write -f auth/{getattr(auth, 'mount', 'approle')}/role/{token.role}/secret-id`"
        )
        hint = f"{hint}; make" if hint else "make"
        hint += f" a new secret id before that: {make}"
    return Result("Vault token", True, told, hint, warning=bool(hint))


def _rights(services: Services) -> list[Result]:
    try:
        every = needed(services.config, services.vault.locate)
        wanted = [each for each in every if each.purposes not in (OWN_LOGIN, FOLDER_DATA)]
        paths = list(dict.fromkeys(each.path for each in wanted))
        found: dict[str, frozenset[str]] = {}
        for index in range(0, len(paths), _AT_ONCE):
            granted = services.vault.capabilities(paths[index : index + _AT_ONCE])
            if granted is None:
                hint = 'allow "update" on sys/capabilities-self, then this is checked too'
                detail = "not checked: the token may not ask for its own rights"
                return [Result("Vault rights", True, detail, hint, warning=True)]
            found |= granted
    except ServiceError as error:
        if isinstance(error, Refused) and error.operation == _ASKING and error.status == 404:
            detail = f"not checked: this server does not show them ({error.detail})"
            return [Result("Vault rights", True, detail, warning=True)]
        hint = "each path must be in a KV version 2 engine that the token may use"
        return [Result("Vault rights", False, error.what, error.to_do or hint)]
    locate, state = services.vault.locate, services.config.vault.state
    spare = {locate(each.secret.path).data: _IF_MISSING for each in services.config.targets}
    spare[locate(f"{state}/{INSTALLATION}").data] = _IF_RESTORED
    missing = [
        _lacking(each, lacks, spare.get(each.path))
        for each in wanted
        if "root" not in found[each.path] and (lacks := {*each.capabilities} - found[each.path])
    ]
    return missing or [Result("Vault rights", True, f"all on {len(found)} paths")]


def _lacking(right: Right, lacks: set[str], spare: tuple[str, str] | None) -> Result:
    name, path = f"Vault rights, {', '.join(right.purposes)}", right.path
    quoted = ", ".join(f'"{each}"' for each in sorted({*right.capabilities}))
    hint = f'add to a policy: path "{path}" {{ capabilities = [{quoted}] }}'
    if spare is not None and lacks == {spare[0]}:
        detail = f"{path} lacks {spare[0]}, which is only needed if {spare[1]}"
        return Result(name, True, detail, hint, warning=True)
    return Result(name, False, f"{path} lacks {', '.join(sorted(lacks))}", hint)


def _customers(services: Services) -> Iterator[Result]:
    try:
        services.groups.follow(services.context())
    except ServiceError as error:
        yield Result(
            "customers",
            False,
            error.what,
            what_to_correct(error, "`members` of the [[group]]"),
        )
        return
    leading = (group for group in services.config.groups if group.leads)
    count = sum(len(services.groups.roster(group).members) for group in leading)
    new = [each.path for each in services.groups.members() if not each.version]
    yield Result(
        "customers", True, f"{count} found{f'; {few(new)} does not exist yet' * bool(new)}"
    )
    for found in services.groups.members():
        for note in found.notes():
            detail = f"{found.group.name}: {note.what}".removeprefix("customers: ")
            yield Result("customers", True, detail, note.to_do, warning=True)
        for warning in found.ignored_stop_warnings():
            detail = f"{found.group.name}: {warning}".removeprefix("customers: ")
            yield Result("customers", True, detail, warning=True)
    for group in services.config.groups:
        members = services.groups.roster(group).members
        if more := [name for name in members if group.exceeds(members[name])]:
            named = few([f"{group.name}/{name}" for name in more])
            told = f"{named} may spend more than `max_limit` gives new customers, as before"
            most = group.most(group.key_of(members[more[0]]).limit_reset)
            hint = f"to lower it: `rotator member set {more[0]} --limit {most:.2f}`"
            yield Result("customers", True, told, hint, warning=True)


def _management_key(services: Services) -> tuple[Result, datetime | None]:
    """Return what is to be said of the key, and OpenRouter's time."""
    name = "management key"
    try:
        caller = services.issuer.whoami_management()
        if caller.is_management_key and not services.issuer.may_change_keys():
            hint = (
                "at OpenRouter, give it the permission to read and write API keys, or make another"
            )
            told = "it may not change keys, so no target gets one"
            return Result(name, False, told, hint, attention=True), caller.at
    except ServiceError as error:
        refused = isinstance(error, Unauthorised) and error.status is not None
        return Result(name, False, error.detail, what_to_correct(error), attention=refused), None
    return _judged(name, caller, services.clock.now()), caller.at


def _credit(services: Services) -> Iterator[Result]:
    try:
        credit = read_credit(services.issuer, services.clock)
    except ServiceError as error:
        hint = "let the management key read credits, then this is checked, too"
        yield Result("credit", True, f"not checked: {error.what}", hint, warning=True)
        return
    if credit is None:
        return  # the account bought none
    if credit.has_ended:
        detail = "the account's credit has ended, so OpenRouter refuses all calls"
        yield Result("credit", False, detail, "buy credits at OpenRouter", attention=True)
    else:
        yield Result("credit", True, f"{money(credit.left)} left")


def _attachments(services: Services) -> Iterator[Result]:
    """Say what a new key will lack: for want of a right, because a list is full, or as no API adds it."""
    context = services.context()
    if told := missing_rights(context):
        what, _, hint = told.partition(": ")
        yield Result("guardrails", True, what, hint, warning=True)
    for place in full_lists(context):
        detail = f"the list of the {place} is full, so no key on it is replaced"
        hint = "at OpenRouter, remove keys from it, or open it to all keys, which lets every key of the workspace use it"
        yield Result("lists", True, detail, hint, warning=True)
    try:
        workspaces = services.issuer.list_workspaces().values()
    except ServiceError:
        return  # a management key may lack this right
    for workspace in (each for each in workspaces if each.selects_keys):
        detail = f"workspace {workspace.name} logs input and output of selected keys only"
        hint = "at OpenRouter, select each new key there after a rotation, or log all keys, which stores the prompts of every key in the workspace"
        yield Result("logs", True, detail, hint, warning=True)


def _clocks(services: Services, openrouter: datetime | None) -> Result:
    """Compare the three clocks by which keys are made, replaced and removed."""
    now = services.clock.now()
    try:
        vault = services.ledgers.read(INSTALLATION).vault_time
    except ServiceError as error:
        return Result("clocks", False, error.what, what_to_correct(error, "vault.state"))
    others = {"Vault": vault, "OpenRouter": openrouter}
    apart = [
        f"{name}'s is {span(abs(now - at).total_seconds())} {'behind' if at < now else 'ahead'}"
        for name, at in others.items()
        if at is not None and abs(now - at) > MAX_CLOCK_DIFFERENCE
    ]
    if not apart:
        return Result("clocks", True, "this machine's, Vault's and OpenRouter's agree")
    hint = "correct them: while this machine's and Vault's differ, no old key is disabled"
    return Result("clocks", True, f"{', '.join(apart)} of this machine's", hint, warning=True)


def _changes(services: Services) -> Result:
    """Say how many key changes the account has made today."""
    name, most = "key changes", services.config.openrouter.writes_per_day
    try:
        made = changes_today(services.ledgers)
    except ServiceError as error:
        hint = what_to_correct(error, "vault.state")
        return Result(name, True, f"not checked: {error.what}", hint, warning=True)
    told = f"{made:,} of {most:,} that OpenRouter allows today"
    if made < MUCH * most:
        return Result(name, True, told)
    hint = (
        "`rotator plan --horizon 7d` shows the next days; the last tenth is only for what is urgent"
    )
    return Result(name, True, told, hint, warning=True)


def _last_run(services: Services) -> Iterator[Result]:
    """Say who looks after the targets. A laptop has no daemon, so it is no failure if nobody does."""
    if (found := last_run(services.ledgers, services.config.rules)) is None:
        return
    told, _, hint = found[1].removeprefix("rotator ").removeprefix("last ran ").partition(": ")
    yield Result("last run", True, told, hint, warning=bool(hint))


def _applications(
    services: Services, names: Collection[str], warn: Callable[[str], None]
) -> Iterator[Result]:
    try:
        named = overview(services, warn, names).rows if names else ()
        seen = overview(services, warn)
        yield from _attachments(services)
        yield from inheritance_checks(services, seen, named)
        if question := _question(seen):
            yield Result("installation", False, question, attention=True)
        if seen.account is not None:
            yield from _other_configurations(services, seen.account)
        if seen.groupless is not None:
            told, _, hint = seen.groupless.partition(": ")
            yield Result("customers", True, told, hint, warning=True)
        leading = [group.name for group in services.config.groups if group.leads]
        yield from application_checks(services.context(), seen, named, leading)
    except ServiceError as error:
        yield Result("served keys", False, error.what, what_to_correct(error, "vault.state"))


def _other_configurations(services: Services, account: Account) -> Iterator[Result]:
    """Ask for the right to see other ledgers if there are keys of targets that are not configured."""
    names = services.fleet.index.unconfigured_names(
        name
        for name, keys in account.marked.items()
        if any(not account.keys[each].disabled for each in keys)
    )
    if not names:
        return
    wanted = needed_beside_others(services.config, services.vault.locate)
    found = services.vault.capabilities([right.path for right in wanted]) or {}
    if all(found.get(each.path, frozenset()) & {*each.capabilities, "root"} for each in wanted):
        return
    told = f"keys of targets that this configuration does not name: {few(names)}"
    hint = (
        "if another configuration with the same vault.state names them, add the rights to see its "
        "ledgers, which `rotator vault-policy` prints last"
    )
    yield Result("Vault rights, other ledgers", True, told, hint, warning=True)


def _question(seen: Overview) -> str | None:
    """Return what only a person can answer, so that old keys can go, or None."""
    found = {
        row.target.name: finding.sentence
        for row in seen.rows
        for finding in row.seen.findings
        if finding.reason is Reason.UNEXPLAINED_KEY
    }
    some = f"{few(tuple(found))}: {next(iter(found.values()))}" if found else None
    return seen.question or some


def _judged(name: str, caller: CallerKey, now: datetime) -> Result:
    if not caller.is_management_key:
        hint = "an ordinary API key cannot create keys: create a management key at OpenRouter"
        return Result(name, False, "this is not a management key", hint, attention=True)
    if caller.expires_at is None:
        return Result(name, True, "accepted, does not expire")
    left = caller.expires_at - now
    told = f"accepted, expires in {span(left.total_seconds())}"
    hint = "create a new one before that" if left < _SOON else ""
    return Result(name, True, told, hint, warning=left < _SOON)
