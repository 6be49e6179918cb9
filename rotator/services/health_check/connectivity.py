"""The checks of both services, each with what to do if it fails."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from importlib.util import find_spec

from rotator.adapters.audit.writer import is_disk_full
from rotator.adapters.hooks import describe_missing_program
from rotator.adapters.notify import APPRISE_INSTALL_HINT
from rotator.core.formatting import format_age, format_money, format_names
from rotator.core.keys.installation import INSTALLATION_DOCUMENT as INSTALLATION
from rotator.core.keys.model import KeySelfInfo
from rotator.core.model.snapshot import MAX_CLOCK_SKEW
from rotator.core.reasons import Reason
from rotator.engine.observation.attachments import (
    describe_missing_permissions,
    find_full_allowlists,
)
from rotator.engine.observation.key_listing import AccountListing
from rotator.engine.spend_monitor import read_credit
from rotator.engine.storage.liveness import read_last_run
from rotator.engine.storage.write_quota import QUOTA_WARNING_FRACTION, read_todays_write_count
from rotator.errors import ConfigurationError, RejectedError, ServiceError, UnauthorizedError
from rotator.services.health_check.inheritance import check_inheritance
from rotator.services.health_check.result import CheckResult
from rotator.services.health_check.served_keys import check_served_keys, suggest_fix
from rotator.services.status_query import StatusReport, build_status_report
from rotator.wiring import Runtime, credential_sources, on_demand_secret_sources
from rotator.wiring.vault_capabilities import (
    DATA_FOLDER_PURPOSE,
    OWN_TOKEN_PURPOSE,
    VaultPolicyRule,
    peer_ledger_rules,
    required_rules,
)

_EXPIRY_WARNING_PERIOD = timedelta(days=14)
_CAPABILITY_BATCH_SIZE = 100
_CAPABILITY_LOOKUP_OPERATION = "look up own rights"
_NEEDED_IF_SECRET_MISSING = ("create", "the secret does not exist")
_NEEDED_IF_VAULT_RESTORED = ("update", "Vault is restored, moved or copied")
"""A right that can be missing, and what for it is needed."""


def run_online_checks(
    services: Runtime, names: Collection[str], warn: Callable[[str], None]
) -> list[CheckResult]:
    results = [
        *_check_secret_references(services),
        *_check_notifications(services),
        *_check_hooks(services),
        _check_audit_file(services),
    ]
    results.append(_check_vault_health(services))
    if results[-1].ok:
        results.append(_check_vault_token(services))
    vault_usable = results[-1].ok
    if vault_usable:
        results += _check_vault_capabilities(services)
        if services.config.groups:
            results += _check_customers(services)
    key, openrouter_time = _check_management_key(services)
    results.append(key)
    if key.ok:
        results += _check_credit(services)
    if vault_usable:
        results += [
            _check_clock_skew(services, openrouter_time),
            _check_write_quota(services),
            *_check_last_run(services),
        ]
    if key.ok and vault_usable:
        results += _check_targets(services, names, warn)
    return results


def _check_secret_references(services: Runtime) -> Iterator[CheckResult]:
    config = services.config
    for setting, source in (*credential_sources(config), *on_demand_secret_sources(config)):
        if source.vault is not None:
            continue  # the check of the management key reads it
        try:
            services.secret_resolver.read(source, setting)
        except ConfigurationError as error:
            told, _, to_do = str(error).removeprefix(f"{setting}: ").partition("\n")
            to_do = to_do or "put the secret there, or correct the setting"
            yield CheckResult(setting, False, told, to_do)
        else:
            yield CheckResult(setting, True, f"read from {source}")


def _check_notifications(services: Runtime) -> Iterator[CheckResult]:
    """Say which receivers get no message, as far as that shows without sending one."""
    if services.notifier is None:
        return
    name, test = "notify", "`rotator notify test` sends a message"
    if find_spec("apprise") is None:
        yield CheckResult(
            name, False, "apprise is missing, so no message is sent", APPRISE_INSTALL_HINT
        )
        return
    with suppress(RejectedError):  # a reference that cannot be read has its own line
        failed = list(services.notifier.probe_destinations())
        for each in failed:
            yield CheckResult(name, False, each, f"correct its URL in `notify.to`; then {test}")
        if not failed:
            yield CheckResult(name, True, f"nothing is wrong with the receivers' URLs; {test}")


def _check_hooks(services: Runtime) -> Iterator[CheckResult]:
    """Say which hooks cannot run here. The service may be on another machine, or have another PATH."""
    for hook in services.config.hooks:
        if isinstance(hook.call, tuple) and (told := describe_missing_program(hook.call[0])):
            hint = "otherwise no old key is disabled after a rotation"
            yield CheckResult("hook", True, f"{hook.call[0]}: {told}", hint, warning=True)
    if services.config.hooks:
        yield CheckResult(
            "hooks", True, "not called by this check; `rotator rotate NAME` tries them"
        )


def _check_audit_file(services: Runtime) -> CheckResult:
    path = services.config.audit.path
    if path is None:
        return CheckResult("audit trail", True, "on standard output")
    usable = path if path.exists() else path.parent
    if not path.parent.is_dir():
        hint = (
            f"create it for the account that runs rotator: mkdir -p {shlex.quote(str(path.parent))}"
        )
        return CheckResult("audit trail", False, f"{path.parent} is not a directory", hint)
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
        return CheckResult("audit trail", False, f"this account cannot write {usable}", hint)
    if usable.stat().st_uid == 0 != folder:  # root itself can write it
        told = f"{path} belongs to root, so the service may not be able to write it"
        return CheckResult("audit trail", True, told, f"give it back: {like_folder}", warning=True)
    if is_disk_full(usable):
        hint = "make room there: until then, no key is changed"
        return CheckResult("audit trail", True, f"the disk with {path} is full", hint, warning=True)
    return CheckResult("audit trail", True, str(path))


def _check_vault_health(services: Runtime) -> CheckResult:
    address = services.config.vault.address
    try:
        health = services.vault.check()
    except ServiceError as error:
        return CheckResult("Vault", False, error.detail, suggest_fix(error))
    if health.sealed:
        return CheckResult(
            "Vault", False, f"{address} is sealed", "unseal it: vault operator unseal"
        )
    role = "standby" if health.standby else "active"
    detail = f"{address}: version {health.version}, {role}"
    if health.skipped_node:
        detail += "; another node at this address is sealed or not initialised"
        hint = "rotator uses the working nodes; run `vault status` on each node to find that one"
        return CheckResult("Vault", True, detail, hint, warning=True)
    return CheckResult("Vault", True, detail)


def _check_vault_token(services: Runtime) -> CheckResult:
    try:
        token = services.vault.token()
    except ServiceError as error:
        return CheckResult("Vault token", False, error.detail, suggest_fix(error))
    life = (
        "does not expire" if token.ttl is None else f"{format_age(token.ttl.total_seconds())} left"
    )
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
    if ends is not None and (left := ends - services.clock.now()) < _EXPIRY_WARNING_PERIOD:
        told += f"; the secret id ends in {format_age(left.total_seconds())}"
        make = (
            f"`vault write -f auth/{getattr(auth, 'mount', 'approle')}/role/{token.role}/secret-id`"
        )
        hint = f"{hint}; make" if hint else "make"
        hint += f" a new secret id before that: {make}"
    return CheckResult("Vault token", True, told, hint, warning=bool(hint))


def _check_vault_capabilities(services: Runtime) -> list[CheckResult]:
    try:
        every = required_rules(services.config, services.vault.locate)
        wanted = [
            each for each in every if each.purposes not in (OWN_TOKEN_PURPOSE, DATA_FOLDER_PURPOSE)
        ]
        paths = list(dict.fromkeys(each.path for each in wanted))
        found: dict[str, frozenset[str]] = {}
        for index in range(0, len(paths), _CAPABILITY_BATCH_SIZE):
            granted = services.vault.capabilities(paths[index : index + _CAPABILITY_BATCH_SIZE])
            if granted is None:
                hint = 'allow "update" on sys/capabilities-self, then this is checked too'
                detail = "not checked: the token may not ask for its own rights"
                return [CheckResult("Vault rights", True, detail, hint, warning=True)]
            found |= granted
    except ServiceError as error:
        if (
            isinstance(error, RejectedError)
            and error.operation == _CAPABILITY_LOOKUP_OPERATION
            and error.status == 404
        ):
            detail = f"not checked: this server does not show them ({error.detail})"
            return [CheckResult("Vault rights", True, detail, warning=True)]
        hint = "each path must be in a KV version 2 engine that the token may use"
        return [CheckResult("Vault rights", False, error.summary, error.advice or hint)]
    locate, state = services.vault.locate, services.config.vault.state
    spare = {
        locate(each.secret.path).data: _NEEDED_IF_SECRET_MISSING for each in services.config.targets
    }
    spare[locate(f"{state}/{INSTALLATION}").data] = _NEEDED_IF_VAULT_RESTORED
    missing = [
        _describe_missing_capabilities(each, lacks, spare.get(each.path))
        for each in wanted
        if "root" not in found[each.path] and (lacks := {*each.capabilities} - found[each.path])
    ]
    return missing or [CheckResult("Vault rights", True, f"all on {len(found)} paths")]


def _describe_missing_capabilities(
    right: VaultPolicyRule, missing: set[str], optional: tuple[str, str] | None
) -> CheckResult:
    name, path = f"Vault rights, {', '.join(right.purposes)}", right.path
    quoted = ", ".join(f'"{each}"' for each in sorted({*right.capabilities}))
    hint = f'add to a policy: path "{path}" {{ capabilities = [{quoted}] }}'
    if optional is not None and missing == {optional[0]}:
        detail = f"{path} lacks {optional[0]}, which is only needed if {optional[1]}"
        return CheckResult(name, True, detail, hint, warning=True)
    return CheckResult(name, False, f"{path} lacks {', '.join(sorted(missing))}", hint)


def _check_customers(services: Runtime) -> Iterator[CheckResult]:
    try:
        services.customers.sync(services.context())
    except ServiceError as error:
        yield CheckResult(
            "customers",
            False,
            error.summary,
            suggest_fix(error, "`members` of the [[group]]"),
        )
        return
    leading = (group for group in services.config.groups if group.is_primary)
    count = sum(len(services.customers.roster(group).customers) for group in leading)
    new = [each.path for each in services.customers.customer_lists() if not each.version]
    yield CheckResult(
        "customers", True, f"{count} found{f'; {format_names(new)} does not exist yet' * bool(new)}"
    )
    for found in services.customers.customer_lists():
        for note in found.warnings():
            detail = f"{found.group.name}: {note.message}".removeprefix("customers: ")
            yield CheckResult("customers", True, detail, note.next_step, warning=True)
        for warning in found.ignored_stop_warnings():
            detail = f"{found.group.name}: {warning}".removeprefix("customers: ")
            yield CheckResult("customers", True, detail, warning=True)
    for group in services.config.groups:
        members = services.customers.roster(group).customers
        if more := [name for name in members if group.exceeds_cap(members[name])]:
            named = format_names([f"{group.name}/{name}" for name in more])
            told = f"{named} may spend more than `max_limit` gives new customers, as before"
            most = group.max_limit_for_period(
                group.resolve_key_settings(members[more[0]]).limit_reset
            )
            hint = f"to lower it: `rotator member set {more[0]} --limit {most:.2f}`"
            yield CheckResult("customers", True, told, hint, warning=True)


def _check_management_key(services: Runtime) -> tuple[CheckResult, datetime | None]:
    """Return what is to be said of the key, and OpenRouter's time."""
    name = "management key"
    try:
        caller = services.issuer.whoami_management()
        if caller.is_management_key and not services.issuer.may_change_keys():
            hint = (
                "at OpenRouter, give it the permission to read and write API keys, or make another"
            )
            told = "it may not change keys, so no target gets one"
            return CheckResult(name, False, told, hint, attention=True), caller.server_time
    except ServiceError as error:
        refused = isinstance(error, UnauthorizedError) and error.status is not None
        return CheckResult(name, False, error.detail, suggest_fix(error), attention=refused), None
    return _evaluate_management_key(name, caller, services.clock.now()), caller.server_time


def _check_credit(services: Runtime) -> Iterator[CheckResult]:
    try:
        credit = read_credit(services.issuer, services.clock)
    except ServiceError as error:
        hint = "let the management key read credits, then this is checked, too"
        yield CheckResult("credit", True, f"not checked: {error.summary}", hint, warning=True)
        return
    if credit is None:
        return  # the account bought none
    if credit.is_exhausted:
        detail = "the account's credit has ended, so OpenRouter refuses all calls"
        yield CheckResult("credit", False, detail, "buy credits at OpenRouter", attention=True)
    else:
        yield CheckResult("credit", True, f"{format_money(credit.remaining)} left")


def _check_attachments(services: Runtime) -> Iterator[CheckResult]:
    """Say what a new key will lack: for want of a right, because a list is full, or as no API adds it."""
    context = services.context()
    if told := describe_missing_permissions(context):
        what, _, hint = told.partition(": ")
        yield CheckResult("guardrails", True, what, hint, warning=True)
    for place in find_full_allowlists(context):
        detail = f"the list of the {place} is full, so no key on it is replaced"
        hint = "at OpenRouter, remove keys from it, or open it to all keys, which lets every key of the workspace use it"
        yield CheckResult("lists", True, detail, hint, warning=True)
    try:
        workspaces = services.issuer.list_workspaces().values()
    except ServiceError:
        return  # a management key may lack this right
    for workspace in (each for each in workspaces if each.logs_selected_keys):
        detail = f"workspace {workspace.name} logs input and output of selected keys only"
        hint = "at OpenRouter, select each new key there after a rotation, or log all keys, which stores the prompts of every key in the workspace"
        yield CheckResult("logs", True, detail, hint, warning=True)


def _check_clock_skew(services: Runtime, openrouter: datetime | None) -> CheckResult:
    """Compare the three clocks by which keys are made, replaced and removed."""
    now = services.clock.now()
    try:
        vault = services.ledgers.read(INSTALLATION).vault_time
    except ServiceError as error:
        return CheckResult("clocks", False, error.summary, suggest_fix(error, "vault.state"))
    others = {"Vault": vault, "OpenRouter": openrouter}
    apart = [
        f"{name}'s is {format_age(abs(now - at).total_seconds())} {'behind' if at < now else 'ahead'}"
        for name, at in others.items()
        if at is not None and abs(now - at) > MAX_CLOCK_SKEW
    ]
    if not apart:
        return CheckResult("clocks", True, "this machine's, Vault's and OpenRouter's agree")
    hint = "correct them: while this machine's and Vault's differ, no old key is disabled"
    return CheckResult("clocks", True, f"{', '.join(apart)} of this machine's", hint, warning=True)


def _check_write_quota(services: Runtime) -> CheckResult:
    """Say how many key changes the account has made today."""
    name, most = "key changes", services.config.openrouter.writes_per_day
    try:
        made = read_todays_write_count(services.ledgers)
    except ServiceError as error:
        hint = suggest_fix(error, "vault.state")
        return CheckResult(name, True, f"not checked: {error.summary}", hint, warning=True)
    told = f"{made:,} of {most:,} that OpenRouter allows today"
    if made < QUOTA_WARNING_FRACTION * most:
        return CheckResult(name, True, told)
    hint = (
        "`rotator plan --horizon 7d` shows the next days; the last tenth is only for what is urgent"
    )
    return CheckResult(name, True, told, hint, warning=True)


def _check_last_run(services: Runtime) -> Iterator[CheckResult]:
    """Say who looks after the targets. A laptop has no daemon, so it is no failure if nobody does."""
    if (found := read_last_run(services.ledgers, services.config.rules)) is None:
        return
    told, _, hint = found[1].removeprefix("rotator ").removeprefix("last ran ").partition(": ")
    yield CheckResult("last run", True, told, hint, warning=bool(hint))


def _check_targets(
    services: Runtime, names: Collection[str], warn: Callable[[str], None]
) -> Iterator[CheckResult]:
    try:
        named = build_status_report(services, warn, names).rows if names else ()
        seen = build_status_report(services, warn)
        yield from _check_attachments(services)
        yield from check_inheritance(services, seen, named)
        if question := _find_operator_question(seen):
            yield CheckResult("installation", False, question, attention=True)
        if seen.listing is not None:
            yield from _check_peer_ledger_access(services, seen.listing)
        if seen.missing_group_warning is not None:
            told, _, hint = seen.missing_group_warning.partition(": ")
            yield CheckResult("customers", True, told, hint, warning=True)
        leading = [group.name for group in services.config.groups if group.is_primary]
        yield from check_served_keys(services.context(), seen, named, leading)
    except ServiceError as error:
        yield CheckResult("served keys", False, error.summary, suggest_fix(error, "vault.state"))


def _check_peer_ledger_access(services: Runtime, account: AccountListing) -> Iterator[CheckResult]:
    """Ask for the right to see other ledgers if there are keys of targets that are not configured."""
    names = services.fleet.index.unconfigured_names(
        name
        for name, keys in account.keys_by_target.items()
        if any(not account.keys[each].disabled for each in keys)
    )
    if not names:
        return
    wanted = peer_ledger_rules(services.config, services.vault.locate)
    found = services.vault.capabilities([right.path for right in wanted]) or {}
    if all(found.get(each.path, frozenset()) & {*each.capabilities, "root"} for each in wanted):
        return
    told = f"keys of targets that this configuration does not name: {format_names(names)}"
    hint = (
        "if another configuration with the same vault.state names them, add the rights to see its "
        "ledgers, which `rotator vault-policy` prints last"
    )
    yield CheckResult("Vault rights, other ledgers", True, told, hint, warning=True)


def _find_operator_question(seen: StatusReport) -> str | None:
    """Return what only a person can answer, so that old keys can go, or None."""
    found = {
        row.target.name: finding.sentence
        for row in seen.rows
        for finding in row.view.findings
        if finding.reason is Reason.UNEXPLAINED_KEY
    }
    some = f"{format_names(tuple(found))}: {next(iter(found.values()))}" if found else None
    return seen.question or some


def _evaluate_management_key(name: str, caller: KeySelfInfo, now: datetime) -> CheckResult:
    if not caller.is_management_key:
        hint = "an ordinary API key cannot create keys: create a management key at OpenRouter"
        return CheckResult(name, False, "this is not a management key", hint, attention=True)
    if caller.expires_at is None:
        return CheckResult(name, True, "accepted, does not expire")
    left = caller.expires_at - now
    told = f"accepted, expires in {format_age(left.total_seconds())}"
    hint = "create a new one before that" if left < _EXPIRY_WARNING_PERIOD else ""
    return CheckResult(name, True, told, hint, warning=left < _EXPIRY_WARNING_PERIOD)
