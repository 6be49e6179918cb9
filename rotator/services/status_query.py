"""The read-only status query on which ``status``, ``plan`` and ``check`` are built."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime

from rotator.config import Config
from rotator.core.customers.settings import Customer
from rotator.core.formatting import format_names
from rotator.core.keys.attachments import Attachment
from rotator.core.keys.model import find_invalid_reason
from rotator.core.model.actions import NeedKeyLookup, NeedSecretValue, Plan, UpdateLedger
from rotator.core.model.incidents import Incident
from rotator.core.model.liveness import LastRun
from rotator.core.model.request import OperatorRequest
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.drift import has_secret_drifted
from rotator.core.planner.plan import plan_target, preview_ledger_update
from rotator.core.planner.status import TargetStatus, build_target_status
from rotator.core.reasons import Reason, TargetState
from rotator.core.rules.attachment_inheritance import compute_next_key_attachments
from rotator.core.rules.known_files import is_known_invalid
from rotator.core.spending.credit import CreditBalance
from rotator.core.target import AccessState, Target, parse_customer_ref
from rotator.engine.context import Context
from rotator.engine.observation.attachments import (
    describe_missing_permissions,
    with_current_attachments,
)
from rotator.engine.observation.key_listing import AccountListing, list_account_keys
from rotator.engine.observation.key_watch import update_dead_keys
from rotator.engine.observation.observe import (
    Observation,
    extract_key,
    observe,
    read_secret_value,
    satisfy_needs,
    sync_with_fleet,
)
from rotator.engine.observation.resolve_plan import resolve_plan
from rotator.engine.spend_monitor import find_current_spend_anomalies, read_credit
from rotator.engine.storage.incidents import read_incidents
from rotator.engine.storage.liveness import read_last_run
from rotator.engine.storage.usage_reports import load_usage
from rotator.engine.storage.write_quota import check_write_quota
from rotator.engine.usage import update_usage
from rotator.errors import ServiceError
from rotator.services.connection import Caller, map_in_threads, open_runtime
from rotator.services.customers.group_summary import (
    MAX_CUSTOMER_LOOKUPS,
    GroupSummary,
    find_targets_with_working_key,
    summarize_group,
)
from rotator.services.schedule.lookup import add_schedule_advice
from rotator.services.selection import (
    describe_unserved_customers,
    resolve_targets,
    validate_target_names,
)
from rotator.wiring import Runtime
from rotator.wiring.mode import Mode

_ROUTINE_STATES = frozenset(
    {TargetState.OK, TargetState.NEW, TargetState.SUSPENDED, TargetState.ENDED}
)
"""Customers in these states are only counted, and get no row of their own."""
_LOST_GROUP_HINT = "if the [[group]] was lost, `rotator --config new.toml init` regenerates it"
_STATE_SORT_ORDER = {state: index for index, state in enumerate(TargetState)}

MAX_POLICY_LOOKUPS = 200
"""With more targets, guardrail policies are read only for named targets, to limit the requests."""


@dataclass(frozen=True, slots=True)
class StatusRequest:
    """The scope of a status query.

    Attributes:
        names: the targets to report in full. If empty, all targets are reported.
        all_customers: whether every customer gets a row, instead of only those with a problem.
        preview: whether to work out the first action for new targets, which reads their secrets,
            and what each target's next key will be attached to.
        rotation: a manual rotation to plan instead of the daemon's next step. Needs `preview`.
    """

    names: Collection[str] = ()
    all_customers: bool = False
    preview: bool = False
    rotation: OperatorRequest | None = None


@dataclass(frozen=True, slots=True)
class StatusRow:
    """The observed status of one target, or the error that prevented the observation.

    Attributes:
        view: the target's status.
        plan: the next step that a reconcile would take.
        error: why the target could not be observed, or None.
        is_new: whether the target has no readable ledger, as before its first reconcile.
        next_attachments: the attachments that the next key will get. Only set in a preview.
        has_working_key: whether the field contains a working key, regardless of the ledger. None
            if the value was not read, or matches no key of the account.
        secret_deletion_time: when Vault will automatically delete the secret's version, or None.
        was_foreign: whether an earlier release recorded the field's value as foreign, although it
            contains a key that this release manages.
        has_secret: whether the secret has a readable version.
    """

    view: TargetStatus
    plan: Plan
    error: ServiceError | None = None
    is_new: bool = False
    next_attachments: tuple[Attachment, ...] = ()
    has_working_key: bool | None = None
    secret_deletion_time: datetime | None = None
    was_foreign: bool = False
    has_secret: bool = False

    @property
    def target(self) -> Target:
        return self.view.target

    @property
    def state(self) -> TargetState:
        return self.view.state


@dataclass(frozen=True, slots=True)
class StatusReport:
    """The status of the requested targets and of the account.

    Attributes:
        rows: one for each target, the most serious state first.
        now: when the targets were observed.
        openrouter_error: why the keys could not be looked up at OpenRouter, or None.
        is_incomplete: whether targets may be missing, because the configuration has errors.
        listing: the key listing, or None if none was fetched.
        groups: summaries of the customers, most of whom have no row of their own.
        missing_group_warning: a warning about customers who have a working key but no configured
            group, or None.
        customer_settings: by target name, the settings of the customers that the request names.
        question: a decision that an operator must make before any key is changed, or None.
        quota_warning: a warning that the daily write quota is nearly used up, or None.
        last_run: the liveness record and its description, as `read_last_run` returns them.
        credit: the account's credit balance, or None if the account has never bought credits or
            the lookup failed.
        attachment_error: why the keys' attachments are unknown, or None.
        spend_anomalies: by target name, a message about unusually high spending.
        customers_at_limit: customers who have no row and have reached their spending limit.
        incidents: the recent problems that rotator has repaired, the oldest first.
    """

    rows: list[StatusRow]
    now: datetime
    openrouter_error: ServiceError | None
    is_incomplete: bool
    listing: AccountListing | None
    groups: tuple[GroupSummary, ...] = ()
    missing_group_warning: str | None = None
    customer_settings: Mapping[str, Customer] = field(default_factory=dict)
    question: str | None = None
    quota_warning: str | None = None
    last_run: tuple[LastRun | None, str] | None = None
    credit: CreditBalance | None = None
    attachment_error: str | None = None
    spend_anomalies: Mapping[str, str] = field(default_factory=dict)
    customers_at_limit: tuple[str, ...] = ()
    incidents: tuple[Incident, ...] = ()

    def throttled_until(self) -> datetime | None:
        """Return when the last target that got an HTTP 429 will retry, or None if none waits."""
        failures = (row.view.failure for row in self.rows)
        throttled = [
            failure for failure in failures if failure and failure.reason is Reason.RATE_LIMITED
        ]
        retry_at = max((failure.next_try for failure in throttled), default=self.now)
        return retry_at if retry_at > self.now else None

    def is_audit_failing(self) -> bool:
        """Return whether the last run could not write its audit trail, and so changed no key."""
        last_run, _ = self.last_run or (None, "")
        return last_run is not None and not last_run.can_write_audit

    def is_credit_exhausted(self) -> bool:
        """Return whether credits are exhausted, or False if the balance is unknown."""
        return self.credit is not None and self.credit.is_exhausted


def query_status(config: Config, request: StatusRequest, caller: Caller) -> StatusReport:
    """Return the current state of the requested targets and of the account. Changes nothing.

    Unless the request has names or `all_customers`, customers in a routine state get no row. An
    unreadable target or a failed key lookup is reported in the result, not raised.

    Raises:
        InvalidRequestError: a name is not that of a target or a customer.
    """
    names = request.names
    validate_target_names(config, names)
    with open_runtime(config, Mode.PLAN if request.preview else Mode.STATUS, caller) as runtime:
        quota = check_write_quota(runtime.ledgers, config.openrouter.writes_per_day)
        liveness = read_last_run(runtime.ledgers, config.rules)
        if liveness is not None and liveness[0] is None:
            liveness = None, add_schedule_advice(config.source, liveness[1])
        status = build_status_report(
            runtime,
            caller.warn,
            names,
            all_customers=request.all_customers,
            rotation=request.rotation,
        )
        status = replace(status, quota_warning=quota, last_run=liveness)
        if not request.preview:
            incidents = (
                incident
                for incident in read_incidents(runtime.ledgers) or ()
                if not names or any(incident.concerns(row.target) for row in status.rows)
            )
            status = replace(status, incidents=tuple(incidents))
        if not names:
            status = _add_account_warnings(runtime.context(), status)
        if status.openrouter_error is None:
            with suppress(ServiceError):  # the management key may lack this permission
                status = replace(status, credit=read_credit(runtime.issuer, runtime.clock))
    if names or request.all_customers:
        return status
    configured = {target.name for target in config.targets}
    rows = [row for row in status.rows if row.target.name in configured or _is_noteworthy(row)]
    return replace(status, rows=rows)


def _add_account_warnings(context: Context, status: StatusReport) -> StatusReport:
    """Add missing guardrail permissions and spend anomalies to the status of all targets.

    Returns a new report. If the usage cannot be read, the anomalies are silently left out.
    """
    status = replace(
        status, attachment_error=status.attachment_error or describe_missing_permissions(context)
    )
    with suppress(ServiceError):
        if status.listing is not None and load_usage(context) is not None:
            update_usage(context, (), status.listing)
            status = replace(status, spend_anomalies=find_current_spend_anomalies(context))
    return status


def observe_targets(
    context: Context,
    config: Config,
    targets: tuple[Target, ...],
    names: Collection[str] = (),
    *,
    preview: bool = False,
    read_changed_secrets: bool = False,
    rotation: OperatorRequest | None = None,
) -> StatusReport:
    """Observe the targets in parallel, and return a report with a row for each. Changes nothing.

    Failed requests are not raised. An unreadable target gets an `UNREACHABLE` row, and the first
    failed lookups are in `openrouter_error` and `attachment_error`.

    Args:
        targets: the targets to observe, which may share keys with the named targets.
        names: the targets to report. Their keys are looked up individually. If empty, all targets
            are reported, based on one key listing.
        preview: whether to read the secrets of new targets, to plan their first action.
        read_changed_secrets: whether to read the secrets that changed outside rotator, to find
            out which key applications get.
        rotation: a manual rotation to plan for the reported targets.
    """
    lookup_errors: list[ServiceError] = []
    attachment_errors: list[str] = []

    def observe_target(target: Target) -> Observation | ServiceError:
        """Read one target's ledger and secret metadata. Return an error instead of raising it."""
        request = rotation if not names or target.name in names else None
        try:
            observation = observe(context, target, request=request, may_read_values=False)
        except ServiceError as error:
            return error
        if preview and observation.snapshot.observed_ledger.ledger is None:
            # Read the value now, so that the fleet knows if other targets serve the same key.
            with suppress(ServiceError):  # `build_row` repeats a failed read
                read_secret_value(context, observation)
        return observation

    def build_row(target: Target, observation: Observation | ServiceError) -> StatusRow:
        """Fetch what the planner still needs for one target, and return the target's row.

        After one lookup has failed, the other targets skip their optional lookups, so that an
        outage does not cost a timeout for each target. If `observation` is an error, the row is
        `UNREACHABLE`.
        """
        if isinstance(observation, ServiceError):
            return StatusRow(
                TargetStatus(target, TargetState.UNREACHABLE), Plan(Reason.UNAVAILABLE), observation
            )
        if listing is not None:
            observation.apply_listing(listing, fresh=True)
        observation.snapshot = replace(
            sync_with_fleet(context, observation.snapshot), unreadable_peers=unreadable
        )
        ledger, has_secret = (
            observation.snapshot.observed_ledger.ledger,
            observation.snapshot.secret.live,
        )
        served = ledger.served if ledger is not None else None
        is_foreign = ledger is not None and ledger.foreign is not None
        try:
            if target.name in names and ledger is not None:
                enabled_old_keys = (key for key in ledger.retiring if key.disabled_at is None)
                keys = (key for key in (served, *enabled_old_keys) if key is not None)
                satisfy_needs(context, observation, tuple(NeedKeyLookup(key.hash) for key in keys))
            has_changed = (
                ledger is not None
                and has_secret
                and (is_foreign or has_secret_drifted(observation.snapshot))
            )
            if not lookup_errors and (
                (preview and ledger is None)
                or (
                    has_changed
                    and (read_changed_secrets or _has_invalid_old_key(context, observation))
                )
                or observation.snapshot.request is not None
            ):
                observation.snapshot = replace(observation.snapshot, may_read_values=True)
                # Apply ledger-only steps in memory, to reach the first action that changes a key.
                while isinstance((plan := resolve_plan(context, observation)).action, UpdateLedger):
                    observation.snapshot = preview_ledger_update(observation.snapshot, plan.action)
            elif not lookup_errors:
                if read_changed_secrets and observation.snapshot.observed_ledger.error is not None:
                    satisfy_needs(context, observation, (NeedSecretValue(),))
                while lookups := _needed_lookups(plan_target(observation.snapshot)):
                    satisfy_needs(context, observation, lookups)
                if (
                    served
                    and listing is not None
                    and not observation.snapshot.find_lookup(served.hash)
                ):
                    # The planner handles an interrupted change before it looks up the served key,
                    # but the status must show whether that key is rejected.
                    satisfy_needs(context, observation, (NeedKeyLookup(served.hash),))
        except ServiceError as error:
            lookup_errors.append(error)
        if (preview or read_changed_secrets) and not lookup_errors and not attachment_errors:
            try:
                include_policies = target.name in names or (
                    not names and len(targets) <= MAX_POLICY_LOOKUPS
                )
                observation.snapshot = with_current_attachments(
                    context, observation.snapshot, include_policies=include_policies
                )
            except ServiceError as error:
                attachment_errors.append(
                    f"Failed to look up the keys' guardrails and allowlists: {error}"
                )
        plan = plan_target(observation.snapshot)
        status = build_target_status(observation.snapshot, plan)
        will_rotate = preview and status.next_due is not None and not attachment_errors
        return StatusRow(
            status,
            plan,
            is_new=ledger is None,
            has_secret=has_secret,
            next_attachments=compute_next_key_attachments(observation.snapshot)
            if will_rotate
            else (),
            has_working_key=_has_working_key(observation.snapshot),
            secret_deletion_time=observation.snapshot.secret.deletion_time if has_secret else None,
            was_foreign=is_foreign and status.served is not None,
        )

    # Observe all targets before planning any, because a plan depends on the keys of other targets.
    threads = config.daemon.workers
    observations = map_in_threads(threads, observe_target, targets)
    unreadable = _find_blocking_targets(context, zip(targets, observations, strict=True))
    listing = None if names else _fetch_key_listing(context, config, observations, lookup_errors)
    rows = map_in_threads(
        threads, lambda pair: build_row(*pair), zip(targets, observations, strict=True)
    )
    rows = [row for row in rows if not names or row.target.name in names]
    rows.sort(key=lambda row: (_STATE_SORT_ORDER[row.state], row.target.name))
    first_error = lookup_errors[0] if lookup_errors else None
    attachment_error, is_complete = (
        next(iter(attachment_errors), None),
        context.fleet.index.is_complete,
    )
    return StatusReport(
        rows,
        context.clock.now(),
        first_error,
        not is_complete,
        listing,
        attachment_error=attachment_error,
    )


def _has_invalid_old_key(context: Context, observation: Observation) -> bool:
    """Return whether an old key that no longer works was written into a file of the embedded store.

    That store has read the file anyway. With Vault, `status` needs no permission to read values, so
    the result is False.
    """
    snapshot = observation.snapshot
    secret = snapshot.target.secret
    if snapshot.settings.uses_vault:
        return False
    key = extract_key(context.secrets.read(secret.path).fields, secret)
    return key is not None and any(
        entry.value_sha256 == key.sha256() and is_known_invalid(snapshot, entry)
        for entry in (*snapshot.ledger.retiring, *snapshot.ledger.deleted)
    )


def _has_working_key(snapshot: Snapshot) -> bool | None:
    """Return whether the target's field contains a working key, or None if that is unknown.

    A field without a key gives False. None means that the value was not read, or that no lookup has
    found its key.
    """
    value = snapshot.secret.value
    if value is None or value.sha256 is None:
        return None if value is None else False
    lookup = snapshot.find_lookup(value.sha256)
    if lookup is None or lookup.key is None:
        return None
    return find_invalid_reason(lookup.key, snapshot.vault_now) is None


def _find_blocking_targets(
    context: Context, observed: Iterable[tuple[Target, Observation | ServiceError]]
) -> tuple[str, ...]:
    """Return the unreadable targets whose served keys are unknown, even from their ledgers.

    Such a target may serve any old key, so it blocks the removal of other targets' old keys.
    """
    since = context.clock.monotonic() - context.settings.resync.total_seconds()
    unknown = {target.name for target in context.fleet.index.targets_not_observed_since(since)}
    failed = (
        target.name for target, observation in observed if isinstance(observation, ServiceError)
    )
    return tuple(name for name in failed if name in unknown)


def _fetch_key_listing(
    context: Context,
    config: Config,
    observed: Iterable[Observation | ServiceError],
    errors: list[ServiceError],
) -> AccountListing | None:
    """List the keys in the targets' workspaces. On failure, append to `errors` and return None.

    Also records in the fleet which served keys are invalid, and which workspaces are gone.
    """
    snapshots = [result.snapshot for result in observed if isinstance(result, Observation)]
    workspaces = frozenset(
        workspace for snapshot in snapshots for workspace in snapshot.list_workspaces()
    )
    workspaces |= {
        group.key.workspace_id for group in config.groups if group.key.workspace_id is not None
    }
    try:
        listing = list_account_keys(context, workspaces)
    except ServiceError as error:
        errors.append(error)
        return None
    update_dead_keys(context, snapshots, listing)
    return listing


def _needed_lookups(plan: Plan) -> tuple[NeedKeyLookup, ...]:
    """Return only the key lookups among the plan's needs, and not, for example, secret reads."""
    return tuple(need for need in plan.needs if isinstance(need, NeedKeyLookup))


def _is_noteworthy(row: StatusRow) -> bool:
    """Return whether a customer gets a row instead of only being counted.

    That is the case outside `_ROUTINE_STATES`, or if BYOK spending exceeds the limit.
    """
    exceeds_limit = any(finding.reason is Reason.BYOK_OVER_LIMIT for finding in row.view.findings)
    return exceeds_limit or row.state not in _ROUTINE_STATES


def _customers_at_limit(
    listing: AccountListing, targets: Iterable[Target], now: datetime
) -> Iterator[str]:
    """Yield the active customers whose newest working key in the listing has reached its limit."""
    for target in targets:
        keys = (listing.keys[key_hash] for key_hash in listing.keys_by_target.get(target.name, ()))
        working = [key for key in keys if find_invalid_reason(key, now) is None]
        if working and target.access is AccessState.ACTIVE:
            newest = max(working, key=lambda key: key.created_at or now)
            if newest.is_limit_exhausted:
                yield target.name


def build_status_report(
    runtime: Runtime,
    warn: Callable[[str], None],
    names: Collection[str] = (),
    *,
    all_customers: bool = False,
    rotation: OperatorRequest | None = None,
) -> StatusReport:
    """Return a status report on the named targets, or else all targets, using an open runtime.

    Without names, the report also summarizes each group. If there are more than
    `MAX_CUSTOMER_LOOKUPS` customers, they get no rows, and the summary relies on the key listing.

    Args:
        all_customers: whether to observe every customer, regardless of their number.
        rotation: as for `observe_targets`.

    Raises:
        InvalidRequestError: a name is not that of a target or a customer.
    """
    config, mode = runtime.config, runtime.mode
    context, targets = runtime.load_targets(runtime.context(), warn)
    resolve_targets(config, targets, names, describe_unserved_customers(runtime))
    observes_all = all_customers or len(targets) - len(config.targets) <= MAX_CUSTOMER_LOOKUPS
    if not names and not observes_all:
        targets = config.targets
    report = observe_targets(
        context,
        config,
        targets,
        names,
        preview=mode == Mode.PLAN,
        read_changed_secrets=mode == Mode.CHECK,
        rotation=rotation,
    )
    report = replace(report, question=runtime.question(context, report.listing))
    if names:
        settings_by_target = {
            f"{customer_list.group.name}/{customer}": settings
            for customer_list in runtime.customers.customer_lists()
            if customer_list.group.is_primary  # other groups use only the state
            for customer, settings in customer_list.sync_result.roster.customers.items()
            if f"{customer_list.group.name}/{customer}" in names
        }
        return replace(report, customer_settings=settings_by_target)
    if report.listing is not None:
        group_names = {group.name for group in config.groups}
        # A customer who is in a configured group's list has moved there, and is not lost.
        customer_ids = {target.customer_id for target in runtime.customers.targets()}
        with_key = find_targets_with_working_key(report.listing, report.now)
        customers = (ref for ref in map(parse_customer_ref, with_key) if ref is not None)
        without_group = [
            str(ref)
            for ref in customers
            if ref.group not in group_names and ref.customer_id not in customer_ids
        ]
        warning = f"The configuration has no [[group]] for {format_names(sorted(without_group))}: {_LOST_GROUP_HINT}"
        report = replace(report, missing_group_warning=warning if without_group else None)
    working: frozenset[str] | None = None
    rows = report.rows
    if observes_all:
        working = frozenset(row.target.name for row in rows if row.state is not TargetState.NEW)
    elif report.listing is not None:
        working = find_targets_with_working_key(report.listing, report.now)
        at_limit = _customers_at_limit(report.listing, runtime.customers.targets(), report.now)
        report = replace(report, customers_at_limit=tuple(at_limit))
        active = (
            target for target in runtime.customers.targets() if target.access is AccessState.ACTIVE
        )
        unexplained = {target.name: target for target in active if target.name not in working}
        # The listing cannot show that an operator suspended a customer, or that the customer's key
        # was created for another group, so observe these customers individually.
        if 0 < len(unexplained) <= MAX_CUSTOMER_LOOKUPS:
            rows = observe_targets(context, config, tuple(unexplained.values()), unexplained).rows
            explained_states = _ROUTINE_STATES - {TargetState.NEW}
            working |= {row.target.name for row in rows if row.state in explained_states}
    customer_lists, writes_per_minute = (
        runtime.customers.customer_lists(),
        config.openrouter.writes_per_minute,
    )
    suspended = {row.target.name for row in rows if row.state is TargetState.SUSPENDED}
    served_by = runtime.customers.served_by_siblings()
    groups = (
        summarize_group(customer_list, working, report.now, writes_per_minute, served_by, suspended)
        for customer_list in customer_lists
    )
    return replace(report, groups=tuple(groups))
