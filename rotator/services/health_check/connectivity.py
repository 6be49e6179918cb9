"""The online checks: credentials, permissions, Vault, OpenRouter and the targets.

Each failed check comes with a hint that says how to fix the problem.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from importlib.util import find_spec
from itertools import chain

from rotator.adapters.audit.writer import find_audit_file_problem, is_disk_full
from rotator.adapters.embedded.database import Database
from rotator.adapters.hooks import describe_missing_program
from rotator.adapters.notify import APPRISE_INSTALL_HINT
from rotator.core.formatting import format_age, format_money, format_names
from rotator.core.keys.installation import INSTALLATION_DOCUMENT
from rotator.core.keys.model import KeySelfInfo
from rotator.core.model.liveness import NOT_STARTED
from rotator.core.model.snapshot import MAX_CLOCK_SKEW
from rotator.core.reasons import Reason
from rotator.engine.context import ledger_document_name
from rotator.engine.observation.attachments import (
    describe_missing_permissions,
    find_full_allowlists,
)
from rotator.engine.observation.key_listing import AccountListing
from rotator.engine.observation.observe import parse_ledger_record
from rotator.engine.rate_limiter import SCHEDULED_QUOTA_FRACTION
from rotator.engine.spend_monitor import read_credit
from rotator.engine.storage.liveness import read_last_run
from rotator.engine.storage.write_quota import QUOTA_WARNING_FRACTION, read_todays_write_count
from rotator.errors import RejectedError, ServiceError, UnauthorizedError, UnreadableSecretError
from rotator.services.health_check.application_files import check_application_files
from rotator.services.health_check.embedded_store import (
    check_database,
    check_file_system,
    check_secret_files,
    check_store_permissions,
)
from rotator.services.health_check.inheritance import check_inheritance
from rotator.services.health_check.result import CheckResult
from rotator.services.health_check.served_keys import check_served_keys, suggest_fix
from rotator.services.schedule.lookup import add_schedule_advice
from rotator.services.status_query import StatusReport, build_check_report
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
_CAPABILITY_LOOKUP_OPERATION = "look up own capabilities"

# Capabilities that may be missing, each with the only situation in which rotator needs it.
_NEEDED_IF_SECRET_MISSING = ("create", "the secret does not exist")
_NEEDED_IF_VAULT_RESTORED = ("update", "Vault is restored, moved or copied")


def run_online_checks(
    runtime: Runtime, names: Collection[str], warn: Callable[[str], None]
) -> list[CheckResult]:
    """Run every check that needs a connection or a file, and return the results.

    A check whose prerequisite failed is skipped, and has no result.

    Args:
        names: the targets whose served keys are tested individually.
    """
    results = [
        *_check_secret_references(runtime),
        *_check_notifications(runtime),
        *_check_hooks(runtime),
        *check_application_files(runtime.files, runtime.config.targets),
        _check_audit_file(runtime),
    ]
    database = runtime.database
    store_results, store_usable = (
        _check_vault(runtime) if database is None else _check_embedded_store(database)
    )
    results += store_results
    if store_usable and runtime.config.groups:
        results += _check_customers(runtime)
    if store_usable and database is not None:
        results += check_secret_files(runtime, database)
    key_result, openrouter_time = _check_management_key(runtime)
    results.append(key_result)
    if key_result.ok:
        results += _check_credit(runtime)
    if store_usable:
        results += [
            _check_clock_skew(runtime, openrouter_time),
            _check_write_quota(runtime),
            *_check_last_run(runtime),
        ]
    if key_result.ok and store_usable:
        results += _check_targets(runtime, names, warn)
    return results


def _check_vault(runtime: Runtime) -> tuple[list[CheckResult], bool]:
    """Return the results of Vault's own checks, and whether later checks can use Vault."""
    results = [_check_vault_health(runtime)]
    if results[-1].ok:
        results.append(_check_vault_token(runtime))
    if not results[-1].ok:
        return results, False
    return [*results, *_check_vault_capabilities(runtime)], True


def _check_embedded_store(database: Database) -> tuple[list[CheckResult], bool]:
    """Return the results of the embedded store's checks, and whether later checks can use it."""
    result = check_database(database)
    return [result, *check_file_system(database), *check_store_permissions(database)], result.ok


def _check_secret_references(runtime: Runtime) -> Iterator[CheckResult]:
    """Check that each secret that is configured as a file or a variable can be read.

    Yields a passing or a failing result for each. References to Vault are skipped.
    """
    config = runtime.config
    for setting, source in (*credential_sources(config), *on_demand_secret_sources(config)):
        if source.vault is not None:
            continue  # the management key's check reads a reference to Vault
        try:
            runtime.secret_resolver.read(source, setting)
        except UnreadableSecretError as error:
            hint = error.advice or "put the secret there, or correct the setting"
            yield CheckResult(setting, False, error.detail, hint)
        else:
            yield CheckResult(setting, True, f"read from {source}")


def _check_notifications(runtime: Runtime) -> Iterator[CheckResult]:
    """Check the notification destinations, as far as possible without sending a notification.

    Yields a failure if apprise is missing, and otherwise a failure for each faulty destination or
    one passing result. Yields nothing if notifications are not configured or a URL is unreadable.
    """
    if runtime.notifier is None:
        return
    name, test_hint = "notify", "`rotator notify test` sends a test notification"
    if find_spec("apprise") is None:
        yield CheckResult(
            name,
            False,
            "apprise is not installed, so no notification is sent",
            APPRISE_INSTALL_HINT,
        )
        return
    with suppress(RejectedError):  # `_check_secret_references` reports an unreadable URL
        failures = list(runtime.notifier.probe_destinations())
        for failure in failures:
            yield CheckResult(
                name, False, failure, f"correct its URL in `notify.to`; then {test_hint}"
            )
        if not failures:
            yield CheckResult(name, True, f"no problem found in the destination URLs; {test_hint}")


def _check_hooks(runtime: Runtime) -> Iterator[CheckResult]:
    """Yield a warning for each hook executable that is missing on this machine.

    This is not a failure, because the daemon may run on another machine or with another PATH.
    If any hook is configured, a final passing result says that the check does not run hooks.
    """
    for hook in runtime.config.hooks:
        if not isinstance(hook.call, tuple):
            continue
        hint = "otherwise no old key is disabled after a rotation"
        if hook.directory is not None and not os.path.isdir(hook.directory):  # noqa: PTH112 - never raises
            detail = f"its `directory` {hook.directory} does not exist"
            yield CheckResult("hook", True, detail, hint, warning=True)
        elif problem := describe_missing_program(hook.call[0], hook.directory, hook.path):
            yield CheckResult("hook", True, f"{hook.call[0]}: {problem}", hint, warning=True)
    if runtime.config.hooks:
        yield CheckResult("hooks", True, "not run by this check; `rotator deliver NAME` runs them")


def _check_audit_file(runtime: Runtime) -> CheckResult:
    """Return the result of checking the audit file's writability, owner and free disk space.

    A missing directory, an unwritable file and a file that is no audit trail are failures. A file
    of root's in another user's directory and a full disk are warnings. A missing file passes if its
    directory is writable, and an audit trail on standard output always passes.
    """
    path = runtime.config.audit.path
    if path is None:
        return CheckResult("audit trail", True, "on standard output")
    existing_path = path if path.exists() else path.parent
    if not path.parent.is_dir():
        hint = (
            f"create it for the account that runs rotator: mkdir -p {shlex.quote(str(path.parent))}"
        )
        return CheckResult("audit trail", False, f"{path.parent} is not a directory", hint)
    folder_owner = path.parent.stat().st_uid
    chown_command = shlex.join(("chown", f"--reference={path.parent}", str(path)))
    if not os.access(existing_path, os.W_OK):
        # Suggest `chown` only if this account owns the directory. Otherwise the command could take
        # the file away from the service account, or change the owner of /var/log.
        hint = (
            "run this command as the service account; if this is that account, set `audit.path` to a file in a "
            "directory that it can write"
        )
        if folder_owner == os.getuid() and existing_path == path:
            hint = f"make this account its owner: {chown_command}"
        return CheckResult("audit trail", False, f"this account cannot write {existing_path}", hint)
    if existing_path == path and (problem := find_audit_file_problem(path)):
        hint = "no key is changed until `audit.path` names a file that only rotator writes"
        return CheckResult("audit trail", False, f"{path}: {problem}", hint)
    # If root runs this check, the file may be writable now, but not for the service account.
    if existing_path.stat().st_uid == 0 != folder_owner:
        detail = f"{path} belongs to root, so the service may not be able to write it"
        return CheckResult(
            "audit trail", True, detail, f"restore its owner: {chown_command}", warning=True
        )
    if is_disk_full(existing_path):
        hint = "free some disk space: no key is changed until then"
        return CheckResult("audit trail", True, f"the disk with {path} is full", hint, warning=True)
    return CheckResult("audit trail", True, str(path))


def _check_vault_health(runtime: Runtime) -> CheckResult:
    """Return a passing result if Vault is reachable and unsealed, or else a failing result.

    A standby node passes. If a faulty node at the same address was skipped, the result is a
    warning.
    """
    address = runtime.config.require_vault().address
    try:
        health = runtime.require_vault().check()
    except ServiceError as error:
        return CheckResult("Vault", False, error.detail, suggest_fix(error))
    if health.sealed:
        return CheckResult(
            "Vault", False, f"{address} is sealed", "unseal it: vault operator unseal"
        )
    role = "standby" if health.standby else "active"
    detail = f"{address}: version {health.version}, {role}"
    if health.skipped_node:
        detail += "; another node at this address is sealed or not initialized"
        hint = "rotator uses the working nodes; run `vault status` on each node to find the faulty node"
        return CheckResult("Vault", True, detail, hint, warning=True)
    return CheckResult("Vault", True, detail)


def _check_vault_token(runtime: Runtime) -> CheckResult:
    """Return a failing result if rotator cannot log in to Vault, or else describe the token.

    The result is a warning if the login will stop working. If the login uses a wrapped secret id,
    this check uses it up.
    """
    try:
        token = runtime.require_vault().token()
    except ServiceError as error:
        return CheckResult("Vault token", False, error.detail, suggest_fix(error))
    lifetime = (
        "does not expire" if token.ttl is None else f"{format_age(token.ttl.total_seconds())} left"
    )
    policies = ", ".join(sorted(token.policies)) or "none"
    detail = f"by {runtime.config.require_vault().auth.method}: {lifetime}, policies: {policies}"
    hints: list[str] = []
    auth = runtime.config.require_vault().auth
    if getattr(auth, "wrapped", False):
        hints.append(
            "this check used up the wrapped secret id: provide a new one before the next start"
        )
    if "root" in token.policies:
        detail += "; a daemon should not use a root token: see `rotator docs security`"
    if token.has_parent:
        hints.append(
            "the token is revoked when its parent token expires: for a service, use `vault token create -orphan`"
        )
    if token.uses is not None:
        detail += f"; the token has only {token.uses} uses left, and each request takes one"
        hints.append("issue tokens with unlimited uses: set `token_num_uses=0` on the role")
    secret_id_expiry = token.secret_id_ends
    if (
        secret_id_expiry is not None
        and (remaining := secret_id_expiry - runtime.clock.now()) < _EXPIRY_WARNING_PERIOD
    ):
        detail += f"; the secret id expires in {format_age(remaining.total_seconds())}"
        command = (
            f"`vault write -f auth/{getattr(auth, 'mount', 'approle')}/role/{token.role}/secret-id`"
        )
        hints.append(f"create a new secret id before it expires: {command}")
    return CheckResult("Vault token", True, detail, "; ".join(hints), warning=bool(hints))


def _check_vault_capabilities(runtime: Runtime) -> list[CheckResult]:
    """Compare the token's capabilities with the least-privilege policy, path by path.

    Returns a failure or a warning for each rule that lacks capabilities, or else one passing
    result. If the token or the server does not support the lookup, the only result is a warning.
    Any other failed request is a failure.
    """
    try:
        all_rules = required_rules(runtime.config, runtime.require_vault().locate)
        rules = [
            rule
            for rule in all_rules
            if rule.purposes not in (OWN_TOKEN_PURPOSE, DATA_FOLDER_PURPOSE)
        ]
        paths = list(dict.fromkeys(rule.path for rule in rules))
        capabilities: dict[str, frozenset[str]] = {}
        for index in range(0, len(paths), _CAPABILITY_BATCH_SIZE):
            granted = runtime.require_vault().capabilities(
                paths[index : index + _CAPABILITY_BATCH_SIZE]
            )
            if granted is None:
                hint = 'allow "update" on sys/capabilities-self to enable this check'
                detail = "not checked: the token may not look up its own capabilities"
                return [CheckResult("Vault rights", True, detail, hint, warning=True)]
            capabilities |= granted
    except ServiceError as error:
        if (
            isinstance(error, RejectedError)
            and error.operation == _CAPABILITY_LOOKUP_OPERATION
            and error.status == 404
        ):
            detail = f"not checked: this server does not report capabilities ({error.detail})"
            return [CheckResult("Vault rights", True, detail, warning=True)]
        hint = "each path must be in a KV version 2 engine that the token may use"
        return [CheckResult("Vault rights", False, error.summary, error.advice or hint)]
    locate, state = runtime.require_vault().locate, runtime.config.require_vault().state
    optional = {
        locate(target.secret.path).data: _NEEDED_IF_SECRET_MISSING
        for target in runtime.config.targets
    }
    optional[locate(f"{state}/{INSTALLATION_DOCUMENT}").data] = _NEEDED_IF_VAULT_RESTORED
    problems = [
        _describe_missing_capabilities(rule, lacking, optional.get(rule.path))
        for rule in rules
        if "root" not in capabilities[rule.path]
        and (lacking := {*rule.capabilities} - capabilities[rule.path])
    ]
    return problems or [
        CheckResult("Vault rights", True, f"all required capabilities on {len(capabilities)} paths")
    ]


def _describe_missing_capabilities(
    rule: VaultPolicyRule, missing: set[str], optional: tuple[str, str] | None
) -> CheckResult:
    """Return a failure for a path that lacks capabilities, or a warning if they are optional.

    Args:
        optional: a capability that may be missing, and the situation in which it is needed.
    """
    name, path = f"Vault rights, {', '.join(rule.purposes)}", rule.path
    quoted = ", ".join(f'"{capability}"' for capability in sorted({*rule.capabilities}))
    hint = f'add to a policy: path "{path}" {{ capabilities = [{quoted}] }}'
    if optional is not None and missing == {optional[0]}:
        detail = f"{path} lacks {optional[0]}, which is only needed if {optional[1]}"
        return CheckResult(name, True, detail, hint, warning=True)
    return CheckResult(name, False, f"{path} lacks {', '.join(sorted(missing))}", hint)


def _check_customers(runtime: Runtime) -> Iterator[CheckResult]:
    """Read the customer lists, and report their warnings and any limits above `max_limit`.

    Also yields a passing result with the number of customers, or only a failure if the lists cannot
    be read.
    """
    try:
        runtime.customers.sync(runtime.context())
    except ServiceError as error:
        yield CheckResult(
            "customers",
            False,
            error.summary,
            suggest_fix(error, "`members` of the [[group]]"),
        )
        return
    primary_groups = (group for group in runtime.config.groups if group.is_primary)
    count = sum(len(runtime.customers.roster(group).customers) for group in primary_groups)
    missing_lists = [
        customer_list.path
        for customer_list in runtime.customers.customer_lists()
        if not customer_list.version
    ]
    yield CheckResult(
        "customers",
        True,
        f"{count} found{f'; {format_names(missing_lists)} does not exist yet' * bool(missing_lists)}",
    )
    for customer_list in runtime.customers.customer_lists():
        # The check's own name already says "customers".
        group_name = customer_list.group.name
        prefix = "" if group_name == "customers" else f"{group_name}: "
        for note in customer_list.warnings():
            detail = f"{prefix}{note.message}"
            yield CheckResult("customers", True, detail, note.next_step, warning=True)
        for warning in customer_list.ignored_stop_warnings():
            yield CheckResult("customers", True, f"{prefix}{warning}", warning=True)
    for group in runtime.config.groups:
        customers = runtime.customers.roster(group).customers
        if over_cap := [
            customer for customer in customers if group.exceeds_cap(customers[customer])
        ]:
            names = format_names([f"{group.name}/{customer}" for customer in over_cap])
            detail = f"{names} kept a limit above `max_limit`, which caps new customers"
            max_limit = group.max_limit_for_period(
                group.resolve_key_settings(customers[over_cap[0]]).limit_reset
            )
            hint = f"to lower it: `rotator customer set {over_cap[0]} --limit {max_limit:.2f}`"
            yield CheckResult("customers", True, detail, hint, warning=True)


def _check_management_key(runtime: Runtime) -> tuple[CheckResult, datetime | None]:
    """Check that the management key works and may change keys. Also return OpenRouter's time.

    The time is None if a request failed, or if the response had no time. A working key that expires
    soon gives a warning.
    """
    name = "management key"
    try:
        key_info = runtime.issuer.whoami_management()
        if key_info.is_management_key and not runtime.issuer.may_change_keys():
            hint = "at OpenRouter, give it permission to read and write API keys, or create another management key"
            detail = "it has no permission to change keys, so no target can get a new key"
            return CheckResult(name, False, detail, hint, attention=True), key_info.server_time
    except ServiceError as error:
        is_rejected = isinstance(error, UnauthorizedError) and error.status is not None
        return CheckResult(
            name, False, error.detail, suggest_fix(error), attention=is_rejected
        ), None
    return _evaluate_management_key(name, key_info, runtime.clock.now()), key_info.server_time


def _check_credit(runtime: Runtime) -> Iterator[CheckResult]:
    """Check that the account's credits are not exhausted.

    Yields a warning if the balance cannot be read, and nothing if the account has never bought
    credits. Exhausted credits are a failure, and any other balance is a passing result.
    """
    try:
        credit = read_credit(runtime.issuer, runtime.clock)
    except ServiceError as error:
        hint = "give the management key permission to read credits to enable this check"
        yield CheckResult("credit", True, f"not checked: {error.summary}", hint, warning=True)
        return
    if credit is None:
        return  # the account has never bought credits
    if credit.is_exhausted:
        detail = "the account's credits are exhausted, so OpenRouter rejects paid requests"
        yield CheckResult("credit", False, detail, "buy credits at OpenRouter", attention=True)
    else:
        yield CheckResult("credit", True, f"{format_money(credit.remaining)} left")


def _check_attachments(runtime: Runtime) -> Iterator[CheckResult]:
    """Yield warnings about attachments that a new key cannot inherit, or nothing if all can be.

    The causes are a missing permission, a full allowlist, or a logging setting that has no API.
    """
    context = runtime.context()
    if problem := describe_missing_permissions(context):
        yield CheckResult("guardrails", True, problem.cause, problem.advice, warning=True)
    for allowlist in find_full_allowlists(context):
        detail = f"the allowlist of the {allowlist} is full, so no key on it is rotated"
        hint = "at OpenRouter, remove keys from the allowlist, or allow all keys, which grants access to every key of the workspace"
        yield CheckResult("lists", True, detail, hint, warning=True)
    try:
        workspaces = runtime.issuer.list_workspaces().values()
    except ServiceError:
        return  # the management key may lack this permission
    for workspace in (workspace for workspace in workspaces if workspace.logs_selected_keys):
        detail = f"workspace {workspace.name} logs input and output of selected keys only"
        hint = "at OpenRouter, select each new key there after a rotation, or log all keys, which stores the prompts of every key in the workspace"
        yield CheckResult("logs", True, detail, hint, warning=True)


def _check_clock_skew(runtime: Runtime, openrouter_time: datetime | None) -> CheckResult:
    """Return a warning if Vault's or OpenRouter's clock differs too much from this machine's.

    Otherwise the result passes, and names the clocks that could be compared. It fails
    only if the store cannot be read. With the embedded store, only OpenRouter's clock is compared.
    """
    now = runtime.clock.now()
    try:
        vault_time = runtime.ledgers.read(INSTALLATION_DOCUMENT).vault_time
    except ServiceError as error:
        return CheckResult(
            "clocks", False, error.summary, suggest_fix(error, _state_setting(runtime))
        )
    remote_times = {"Vault": vault_time, "OpenRouter": openrouter_time}
    clocks, reference = "this machine, Vault and OpenRouter", "Vault"
    if runtime.vault is None:  # The embedded store has no clock, and uses OpenRouter's.
        if openrouter_time is None:
            return CheckResult("clocks", True, "not checked: OpenRouter's time is unknown")
        del remote_times["Vault"]
        clocks, reference = "this machine and OpenRouter", "OpenRouter"
    elif openrouter_time is None:
        clocks = "this machine and Vault"
    skews = [
        f"{name}'s clock is {format_age(abs(now - remote_time).total_seconds())} {'behind' if remote_time < now else 'ahead of'} this machine's"
        for name, remote_time in remote_times.items()
        if remote_time is not None and abs(now - remote_time) > MAX_CLOCK_SKEW
    ]
    if not skews:
        return CheckResult("clocks", True, f"{clocks} agree on the time")
    hint = f"synchronize the clocks: no old key is disabled while this machine and {reference} disagree"
    return CheckResult("clocks", True, ", ".join(skews), hint, warning=True)


def _check_write_quota(runtime: Runtime) -> CheckResult:
    """Return a result with today's use of the write quota: a warning if it is nearly used up.

    The check never fails: a count that cannot be read is a warning too.
    """
    name, quota = "key changes", runtime.config.openrouter.writes_per_day
    try:
        used = read_todays_write_count(runtime.ledgers)
    except ServiceError as error:
        hint = suggest_fix(error, _state_setting(runtime))
        return CheckResult(name, True, f"not checked: {error.summary}", hint, warning=True)
    # The stored count is a lower bound, because short commands do not record small counts.
    detail = (
        f"at least {used:,} of {quota:,} that OpenRouter allows today"
        if used
        else f"none recorded today; OpenRouter allows {quota:,} per day"
    )
    if used < QUOTA_WARNING_FRACTION * quota:
        return CheckResult(name, True, detail)
    hint = (
        "`rotator plan --horizon 7d` forecasts the next days; scheduled rotations stop at "
        f"{SCHEDULED_QUOTA_FRACTION:.0%} of the quota"
    )
    return CheckResult(name, True, detail, hint, warning=True)


def _check_last_run(runtime: Runtime) -> Iterator[CheckResult]:
    """Report when and where rotator last ran.

    A problem is only a warning, because the operator may run rotator manually, without a daemon.
    A new installation gets advice without a warning. Yields nothing if the record cannot be read.
    """
    if (last_run := read_last_run(runtime.ledgers, runtime.config.rules)) is None:
        return
    record, description = last_run
    is_new = description is NOT_STARTED or (record is None and _has_only_imported_keys(runtime))
    if record is None:
        description = add_schedule_advice(runtime.config.source, description)
    hint = description.advice
    yield CheckResult("last run", True, description.state, hint, warning=bool(hint) and not is_new)


def _has_only_imported_keys(runtime: Runtime) -> bool:
    """Return whether rotator has neither created nor retired a key yet, as after `rotator add`."""
    try:
        for target in chain(runtime.config.targets, runtime.customers.targets()):
            record = runtime.ledgers.read(ledger_document_name(target.name))
            ledger = parse_ledger_record(record).ledger
            if ledger and (ledger.retiring or (ledger.served and ledger.served.minted_by_us)):
                return False
    except ServiceError:  # The check of the targets reports the error.
        return False
    return True


def _check_targets(
    runtime: Runtime, names: Collection[str], warn: Callable[[str], None]
) -> Iterator[CheckResult]:
    """Observe the targets, and yield results for their attachments, ownership and served keys.

    Also warns about unreadable peer ledgers, and about customers whose group is not configured. All
    targets are checked. The keys of those in `names` are also probed individually. A failed request
    ends these checks with a failing result, and is not raised.
    """
    try:
        report = build_check_report(runtime, warn, names)
        named_rows = report.named_rows
        yield from _check_attachments(runtime)
        yield from check_inheritance(runtime, report, named_rows)
        if question := _find_operator_question(report):
            yield CheckResult("installation", False, question, attention=True)
        if report.listing is not None and runtime.vault is not None:
            yield from _check_peer_ledger_access(runtime, report.listing)
        if problem := report.missing_group_warning:
            yield CheckResult("customers", True, problem.cause, problem.advice, warning=True)
        primary_groups = [group.name for group in runtime.config.groups if group.is_primary]
        yield from check_served_keys(runtime.context(), report, named_rows, primary_groups)
    except ServiceError as error:
        yield CheckResult(
            "served keys", False, error.summary, suggest_fix(error, _state_setting(runtime))
        )


def _check_peer_ledger_access(runtime: Runtime, listing: AccountListing) -> Iterator[CheckResult]:
    """Yield a warning if unconfigured targets have enabled keys and ledgers the token cannot read.

    A token that may not look up its own capabilities gets the warning too.
    """
    names = runtime.fleet.index.unconfigured_names(
        name
        for name, keys in listing.keys_by_target.items()
        if any(not listing.keys[key_hash].disabled for key_hash in keys)
    )
    if not names:
        return
    rules = peer_ledger_rules(runtime.config, runtime.require_vault().locate)
    capabilities = runtime.require_vault().capabilities([rule.path for rule in rules]) or {}
    if all(
        capabilities.get(rule.path, frozenset()) & {*rule.capabilities, "root"} for rule in rules
    ):
        return
    detail = f"found keys of targets that are not in this configuration: {format_names(names)}"
    hint = (
        "if another configuration with the same vault.state has these targets, add the capabilities to read its "
        "ledgers, which `rotator vault-policy` prints last"
    )
    yield CheckResult("Vault rights, other ledgers", True, detail, hint, warning=True)


def _state_setting(runtime: Runtime) -> str:
    """Return the setting that says where rotator's state is."""
    return "vault.state" if runtime.vault is not None else "store.path"


def _find_operator_question(report: StatusReport) -> str | None:
    """Return a pending operator decision about who owns the account's keys, or None.

    A key that no ledger explains also counts as such a decision.
    """
    untracked = {
        row.target.name: finding.sentence
        for row in report.rows
        for finding in row.view.findings
        if finding.reason is Reason.UNEXPLAINED_KEY
    }
    untracked_message = (
        f"{format_names(tuple(untracked))}: {next(iter(untracked.values()))}" if untracked else None
    )
    return report.question or untracked_message


def _evaluate_management_key(name: str, key_info: KeySelfInfo, now: datetime) -> CheckResult:
    """Return a failure if the key is not a management key, and a warning if it expires soon.

    Otherwise the result passes. `name` is the name of the check, not of the key.
    """
    if not key_info.is_management_key:
        hint = "an ordinary API key cannot create keys: create a management key at OpenRouter"
        return CheckResult(name, False, "this is not a management key", hint, attention=True)
    if key_info.expires_at is None:
        return CheckResult(name, True, "accepted, does not expire")
    remaining = key_info.expires_at - now
    detail = f"accepted, expires in {format_age(remaining.total_seconds())}"
    hint = (
        "create a new management key before this one expires"
        if remaining < _EXPIRY_WARNING_PERIOD
        else ""
    )
    return CheckResult(name, True, detail, hint, warning=remaining < _EXPIRY_WARNING_PERIOD)
