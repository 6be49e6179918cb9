"""The read-only status query on which ``status``, ``plan`` and ``check`` are built."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial

from rotator.config import Config
from rotator.core.customers.settings import Customer
from rotator.core.formatting import format_names
from rotator.core.keys.attachments import Attachment
from rotator.core.keys.model import find_invalid_reason
from rotator.core.model.actions import NeedKeyLookup, NeedSecretValue, Plan, UpdateLedger
from rotator.core.model.incidents import Incident
from rotator.core.model.liveness import LastRun, RunDescription
from rotator.core.model.request import OperatorRequest
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.drift import has_secret_drifted
from rotator.core.planner.late_steps import has_late_step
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
from rotator.engine.observation.inheritance import find_failed_reads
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
from rotator.engine.observation.peer_ledgers import select_possible_peers
from rotator.engine.observation.removed_targets import find_removed_targets_past_deadline
from rotator.engine.observation.resolve_plan import resolve_plan
from rotator.engine.spend_monitor import find_current_spend_anomalies, read_credit
from rotator.engine.storage.incidents import read_incidents
from rotator.engine.storage.liveness import read_last_run
from rotator.engine.storage.usage_reports import load_usage
from rotator.engine.storage.write_quota import check_write_quota
from rotator.engine.usage import update_usage
from rotator.errors import Problem, ServiceError
from rotator.services.common.connection import Caller, map_in_threads, open_runtime
from rotator.services.common.selection import (
    describe_unserved_customers,
    resolve_targets,
    validate_target_names,
)
from rotator.services.customers.group_summary import (
    MAX_CUSTOMER_LOOKUPS,
    GroupSummary,
    find_targets_with_working_key,
    find_working_key,
    is_at_limit,
    read_customer_statuses,
    summarize_group,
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
        has_enabled_key: whether any key in the ledger, served or old, was seen to work.
        has_late_step: whether a step has been due for more than a day.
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
    has_enabled_key: bool = False
    has_late_step: bool = False

    @property
    def target(self) -> Target:
        return self.view.target

    @property
    def state(self) -> TargetState:
        return self.view.state

    @property
    def has_usable_key(self) -> bool:
        """Whether the target serves a key, and nothing is known to reject its requests."""
        healthy = self.state is not TargetState.FOREIGN and not self.view.rejections
        return self.view.served is not None and healthy

    @property
    def is_at_limit(self) -> bool:
        """Whether an active target has reached its limit, which its state may not show."""
        is_spent = any(finding.state is TargetState.OVER_LIMIT for finding in self.view.rejections)
        return is_spent and self.view.access is AccessState.ACTIVE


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
        named_rows: the rows of the named targets. In `check`, `rows` may lack named customers.
        failed_reads: in `check`, the failed reads that would stop a routine rotation.
        stopped_schedule: in `status`, a warning that steps are late because the daemon or the
            schedule has stopped, or None.
    """

    rows: list[StatusRow]
    now: datetime
    openrouter_error: ServiceError | None
    is_incomplete: bool
    listing: AccountListing | None
    groups: tuple[GroupSummary, ...] = ()
    missing_group_warning: Problem | None = None
    customer_settings: Mapping[str, Customer] = field(default_factory=dict)
    question: str | None = None
    quota_warning: str | None = None
    last_run: tuple[LastRun | None, RunDescription] | None = None
    credit: CreditBalance | None = None
    attachment_error: str | None = None
    spend_anomalies: Mapping[str, str] = field(default_factory=dict)
    customers_at_limit: tuple[str, ...] = ()
    incidents: tuple[Incident, ...] = ()
    named_rows: tuple[StatusRow, ...] = ()
    failed_reads: tuple[ServiceError, ...] = ()
    stopped_schedule: Problem | None = None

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

    Unless the request has names or `all_customers`, customers in a routine state get no row, except
    in a preview if a change of their keys is due. An unreadable target or a failed key lookup is
    reported in the result, not raised.

    Raises:
        InvalidRequestError: a name is not that of a target or a customer.
    """
    names = request.names
    validate_target_names(config, names)
    with open_runtime(config, Mode.PLAN if request.preview else Mode.STATUS, caller) as runtime:
        quota = check_write_quota(runtime.ledgers, config.openrouter.writes_per_day)
        liveness = read_last_run(runtime.ledgers, config.rules)
        if liveness is not None and liveness[0] is None:
            # Rarely needed, and importing the schedulers would slow down `status` and `rotate`.
            from rotator.services.schedule.lookup import add_schedule_advice

            liveness = None, add_schedule_advice(config.source, liveness[1])
        status = _build_status_report(runtime, caller.warn, request)
        status = replace(status, quota_warning=quota, last_run=liveness)
        if not request.preview:
            incidents = (
                incident
                for incident in read_incidents(runtime.ledgers) or ()
                if not names or any(incident.concerns(row.target) for row in status.rows)
            )
            status = replace(status, incidents=tuple(incidents))
            status = _add_stopped_schedule(config, status)
        if not names:
            status = _add_account_warnings(runtime.context(), status)
        if status.openrouter_error is None:
            with suppress(ServiceError):  # the management key may lack this permission
                status = replace(status, credit=read_credit(runtime.issuer, runtime.clock))
    if names or request.all_customers:
        return status
    configured = {target.name for target in config.targets}
    rows = [
        row
        for row in status.rows
        if row.target.name in configured
        or _is_noteworthy(row)
        or (request.preview and _has_planned_change(row))
    ]
    return replace(status, rows=rows)


def _add_stopped_schedule(config: Config, status: StatusReport) -> StatusReport:
    """Add a warning if steps are late because the daemon or the schedule has stopped."""
    late_targets = [row.target.name for row in status.rows if row.has_late_step]
    if not late_targets or status.last_run is None:
        return status
    # Imported here for the same reason as `add_schedule_advice`.
    from rotator.services.schedule.stopped import find_stopped_schedule

    problem = find_stopped_schedule(config.source, status.last_run[0], late_targets, status.now)
    return replace(status, stopped_schedule=problem)


def _add_account_warnings(context: Context, status: StatusReport) -> StatusReport:
    """Add missing guardrail permissions and spend anomalies to the status of all targets.

    Returns a new report. If the usage cannot be read, the anomalies are silently left out.
    """
    if not status.attachment_error and (problem := describe_missing_permissions(context)):
        status = replace(status, attachment_error=str(problem))
    with suppress(ServiceError):
        if status.listing is not None and load_usage(context) is not None:
            update_usage(context, (), status.listing)
            status = replace(status, spend_anomalies=find_current_spend_anomalies(context))
    return status


def observe_targets(
    context: Context, config: Config, targets: Sequence[Target], names: Collection[str] = ()
) -> StatusReport:
    """Return the rows of `status`, which needs no permission to read values. Changes nothing.

    Failed requests are not raised. An unreadable target gets an `UNREACHABLE` row, and the first
    failed lookups are in `openrouter_error` and `attachment_error`.

    Args:
        targets: the targets to observe, which may share keys with the named targets.
        names: the targets to report. Their keys are looked up individually. If empty, all targets
            are reported, based on one key listing.
    """
    reported = names or [target.name for target in targets]
    shared = _SharedObservation(context, config, targets, names, reported=reported)
    shared.read_targets()
    if not names:
        shared.list_keys()
    shared.look_up_keys(_resolve_for_status)
    return shared.build_report()


def preview_targets(
    context: Context,
    config: Config,
    targets: Sequence[Target],
    names: Collection[str] = (),
    rotation: OperatorRequest | None = None,
) -> StatusReport:
    """Return the rows of `plan` and `--dry-run`. Otherwise like `observe_targets`.

    This also reads the secrets of new targets, to plan their first action, and works out what each
    target's next key will be attached to.

    Args:
        rotation: a manual rotation to plan for the reported targets.
    """
    reported = names or [target.name for target in targets]
    shared = _SharedObservation(context, config, targets, names, reported=reported)
    shared.read_targets(rotation)
    shared.read_new_secrets()
    if not names:
        shared.list_keys()
    shared.look_up_keys(_resolve_for_preview)
    shared.look_up_attachments()
    shared.predict_next_attachments()
    return shared.build_report()


def check_targets(
    context: Context,
    config: Config,
    targets: Sequence[Target],
    names: Collection[str] = (),
    peers: Iterable[Target] = (),
) -> StatusReport:
    """Return the rows of `check`, one for each of `targets`. Otherwise like `observe_targets`.

    This also reads the secrets that changed outside rotator, to find out which key applications
    get.

    Args:
        names: the targets for `named_rows`. Their keys are also looked up individually.
        peers: further targets to observe without a row: named customers, and the targets that
            may share their keys.
    """
    reported = {target.name for target in targets}
    observed = (*targets, *(peer for peer in peers if peer.name not in reported))
    shared = _SharedObservation(context, config, observed, names, reported=reported)
    shared.read_targets()
    shared.list_keys()
    shared.look_up_keys(_resolve_for_check)
    shared.look_up_attachments()
    return replace(shared.build_report(), failed_reads=shared.find_failed_reads())


@dataclass(slots=True)
class _ObservedTarget:
    """A readable target's observation, which the steps of `_SharedObservation` complete.

    Attributes:
        stored: the snapshot before any step previewed a change of the ledger.
        next_attachments: the attachments that the next key will get.
    """

    observation: Observation
    stored: Snapshot
    next_attachments: tuple[Attachment, ...] = ()

    @property
    def name(self) -> str:
        return self.stored.target.name


class _SharedObservation:
    """One observation of several targets, in steps that each command combines as it needs.

    A step ends for all targets before the next one starts, because a target's plan depends on the
    keys of other targets. After one lookup has failed, the other targets skip their optional
    lookups, so that an outage does not cost a timeout for each target.
    """

    def __init__(
        self,
        context: Context,
        config: Config,
        targets: Sequence[Target],
        names: Collection[str],
        *,
        reported: Collection[str],
    ) -> None:
        """Prepare the observation of `targets`, without reading anything.

        Args:
            names: the targets whose keys and guardrail policies are looked up individually.
            reported: the targets that get a row.
        """
        self._context = context
        self._config = config
        self._targets = targets
        self._names = frozenset(names)
        self._reported = frozenset(reported)
        self._readable: list[_ObservedTarget] = []
        self._unreadable: dict[str, StatusRow] = {}
        self._listing: AccountListing | None = None
        self._lookup_errors: list[ServiceError] = []
        self._attachment_errors: list[ServiceError] = []

    def read_targets(self, rotation: OperatorRequest | None = None) -> None:
        """Read each target's ledger and secret metadata. Reported targets get the `rotation`."""
        read = partial(self._read_target, rotation=rotation)
        for result in map_in_threads(self._config.daemon.workers, read, self._targets):
            if isinstance(result, StatusRow):
                self._unreadable[result.target.name] = result
            else:
                self._readable.append(result)

    def _read_target(
        self, target: Target, rotation: OperatorRequest | None
    ) -> _ObservedTarget | StatusRow:
        """Return a target's observation, or its `UNREACHABLE` row."""
        request = rotation if target.name in self._reported else None
        try:
            observation = observe(self._context, target, request=request, may_read_values=False)
        except ServiceError as error:
            status = TargetStatus(target, TargetState.UNREACHABLE)
            return StatusRow(status, Plan(Reason.UNAVAILABLE), error)
        return _ObservedTarget(observation, observation.snapshot)

    def read_new_secrets(self) -> None:
        """Read the values of targets without a ledger, so that the fleet knows their keys."""
        new = (target for target in self._readable if target.stored.observed_ledger.ledger is None)
        map_in_threads(self._config.daemon.workers, self._read_new_secret, new)

    def _read_new_secret(self, target: _ObservedTarget) -> None:
        with suppress(ServiceError):  # `look_up_keys` repeats a failed read
            read_secret_value(self._context, target.observation)
            target.stored = target.observation.snapshot

    def list_keys(self) -> None:
        """List the keys in the targets' workspaces, and give each target its part of the listing.

        Also records in the fleet which served keys are invalid, and which workspaces are gone.
        """
        snapshots = [target.stored for target in self._readable]
        workspaces = {
            workspace for snapshot in snapshots for workspace in snapshot.list_workspaces()
        }
        workspaces |= {
            group.key.workspace_id
            for group in self._config.groups
            if group.key.workspace_id is not None
        }
        try:
            self._listing = list_account_keys(self._context, frozenset(workspaces))
        except ServiceError as error:
            self._lookup_errors.append(error)
            return
        update_dead_keys(self._context, snapshots, self._listing)
        for target in self._readable:
            target.observation.apply_listing(self._listing, fresh=True)

    def look_up_keys(self, resolve: Callable[[Context, Observation], None]) -> None:
        """Look up the named targets' keys, and let `resolve` fetch what each plan still needs."""
        look_up = partial(self._look_up_keys, resolve=resolve, blocking=self._find_blocking())
        map_in_threads(self._config.daemon.workers, look_up, self._readable)

    def _look_up_keys(
        self,
        target: _ObservedTarget,
        resolve: Callable[[Context, Observation], None],
        blocking: tuple[str, ...],
    ) -> None:
        observation = target.observation
        observation.snapshot = replace(
            sync_with_fleet(self._context, observation.snapshot), unreadable_peers=blocking
        )
        try:
            if target.name in self._names:
                _look_up_enabled_keys(self._context, observation)
            if not self._lookup_errors:
                resolve(self._context, observation)
        except ServiceError as error:
            self._lookup_errors.append(error)

    def _find_blocking(self) -> tuple[str, ...]:
        """Return the unreadable targets whose served keys are unknown, even from their ledgers.

        Such a target may serve any old key, so it blocks the removal of other targets' old keys.
        """
        since = self._context.clock.monotonic() - self._context.settings.resync.total_seconds()
        unknown = self._context.fleet.index.targets_not_observed_since(since)
        unknown_names = {target.name for target in unknown}
        return tuple(name for name in self._unreadable if name in unknown_names)

    def look_up_attachments(self) -> None:
        """Look up the guardrails and allowlists of the keys of all targets that get a row."""
        map_in_threads(self._config.daemon.workers, self._look_up_attachments, self._with_row())

    def _look_up_attachments(self, target: _ObservedTarget) -> None:
        if self._lookup_errors or self._attachment_errors:
            return
        include_policies = target.name in self._names or len(self._reported) <= MAX_POLICY_LOOKUPS
        try:
            target.observation.snapshot = with_current_attachments(
                self._context, target.observation.snapshot, include_policies=include_policies
            )
        except ServiceError as error:
            self._attachment_errors.append(error)

    def find_failed_reads(self) -> tuple[ServiceError, ...]:
        """Return the failed reads that would stop a rotation. Call `look_up_attachments` first."""
        if self._listing is None:
            return ()
        snapshots = [target.observation.snapshot for target in self._with_row()]
        # Before the first run, no ledger names a workspace, and the listing has the default one.
        listed = {key.workspace_id for key in self._listing.keys.values()}
        workspaces = self._listing.workspaces or listed or {None}
        probed = sorted(snapshots, key=lambda snapshot: snapshot.target.name not in self._names)
        errors = find_failed_reads(
            self._context, sorted(workspaces, key=str), probed[:MAX_POLICY_LOOKUPS]
        )
        return tuple(errors or self._attachment_errors[:1])

    def predict_next_attachments(self) -> None:
        """Work out what each target's next key will be attached to, unless a lookup failed."""
        if self._attachment_errors:
            return
        for target in self._with_row():
            snapshot = target.observation.snapshot
            if snapshot.observed_ledger.ledger is not None:
                target.next_attachments = compute_next_key_attachments(
                    snapshot.ledger, snapshot.target.key, snapshot.attachments
                )

    def build_report(self) -> StatusReport:
        """Plan each reported or named target, and return the rows, the most serious state first."""
        rows = [*map(_build_row, self._with_row()), *self._unreadable.values()]
        rows.sort(key=_get_sort_key)
        return StatusReport(
            [row for row in rows if row.target.name in self._reported],
            self._context.clock.now(),
            next(iter(self._lookup_errors), None),
            not self._context.fleet.index.is_complete,
            self._listing,
            attachment_error=next(
                (
                    f"Failed to look up the keys' guardrails and allowlists: {error}"
                    for error in self._attachment_errors
                ),
                None,
            ),
            named_rows=tuple(row for row in rows if row.target.name in self._names),
        )

    def _with_row(self) -> list[_ObservedTarget]:
        """Return the readable targets that are reported or named, and not just their peers."""
        names = self._reported | self._names
        return [target for target in self._readable if target.name in names]


def _resolve_for_status(context: Context, observation: Observation) -> None:
    """Fetch what the plan needs. A value counts only if it is an old key that no longer works."""
    if _has_changed_secret(observation.snapshot) and _has_invalid_old_key(context, observation):
        _resolve_with_values(context, observation)
    else:
        _resolve_without_values(context, observation)


def _resolve_for_preview(context: Context, observation: Observation) -> None:
    """Fetch what the plan needs, including the value of a new target or of one to be rotated."""
    snapshot = observation.snapshot
    if snapshot.observed_ledger.ledger is None or snapshot.request is not None:
        _resolve_with_values(context, observation)
    else:
        _resolve_for_status(context, observation)


def _resolve_for_check(context: Context, observation: Observation) -> None:
    """Fetch what the plan needs, including each value that the ledger does not account for."""
    if _has_changed_secret(observation.snapshot):
        _resolve_with_values(context, observation)
        return
    if observation.snapshot.observed_ledger.error is not None:
        satisfy_needs(context, observation, (NeedSecretValue(),))
    _resolve_without_values(context, observation)


def _resolve_with_values(context: Context, observation: Observation) -> None:
    """Make all reads that the planner requests, up to the first action that changes a key.

    Steps that change only the ledger are applied in memory.
    """
    observation.snapshot = replace(observation.snapshot, may_read_values=True)
    while isinstance((plan := resolve_plan(context, observation)).action, UpdateLedger):
        observation.snapshot = preview_ledger_update(observation.snapshot, plan.action)


def _resolve_without_values(context: Context, observation: Observation) -> None:
    """Make only the key lookups that the planner requests."""
    while lookups := _needed_lookups(plan_target(observation.snapshot)):
        satisfy_needs(context, observation, lookups)
    snapshot = observation.snapshot
    served = snapshot.served
    if served and observation.account_listing is not None and not snapshot.find_lookup(served.hash):
        # The planner handles an interrupted change before it looks up the served key, but the
        # status must show whether that key is rejected.
        satisfy_needs(context, observation, (NeedKeyLookup(served.hash),))


def _look_up_enabled_keys(context: Context, observation: Observation) -> None:
    """Look up the served key, and the retiring keys that rotator has not disabled yet."""
    if (ledger := observation.snapshot.observed_ledger.ledger) is not None:
        enabled_old_keys = (key for key in ledger.retiring if key.disabled_at is None)
        keys = (key for key in (ledger.served, *enabled_old_keys) if key is not None)
        satisfy_needs(context, observation, tuple(NeedKeyLookup(key.hash) for key in keys))


def _has_changed_secret(snapshot: Snapshot) -> bool:
    """Return whether the secret may contain another value than the served key of its ledger."""
    ledger = snapshot.observed_ledger.ledger
    if ledger is None or not snapshot.secret.live:
        return False
    return ledger.foreign is not None or has_secret_drifted(snapshot)


def _build_row(target: _ObservedTarget) -> StatusRow:
    """Plan a target whose observation is complete, and return its row."""
    snapshot = target.observation.snapshot
    plan = plan_target(snapshot)
    status = build_target_status(snapshot, plan)
    ledger = target.stored.observed_ledger.ledger
    has_secret = target.stored.secret.live
    keys = status.ledger.list_tracked_keys() if status.ledger is not None else ()
    return StatusRow(
        status,
        plan,
        is_new=ledger is None,
        has_secret=has_secret,
        has_enabled_key=any(snapshot.is_key_valid(key.hash) for key in keys),
        has_late_step=has_late_step(snapshot),
        next_attachments=target.next_attachments if status.next_due is not None else (),
        has_working_key=_has_working_key(snapshot),
        secret_deletion_time=snapshot.secret.deletion_time if has_secret else None,
        was_foreign=ledger is not None and ledger.foreign is not None and status.served is not None,
    )


def _has_invalid_old_key(context: Context, observation: Observation) -> bool:
    """Return whether an old key that no longer works was written into a file of the embedded store.

    That store has read the file anyway. With Vault, `status` needs no permission to read values, so
    the result is False.
    """
    snapshot = observation.snapshot
    secret = snapshot.target.secret
    if context.locate_file(secret.path) is None:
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


def _needed_lookups(plan: Plan) -> tuple[NeedKeyLookup, ...]:
    """Return only the key lookups among the plan's needs, and not, for example, secret reads."""
    return tuple(need for need in plan.needs if isinstance(need, NeedKeyLookup))


def _is_noteworthy(row: StatusRow) -> bool:
    """Return whether a customer gets a row instead of only being counted.

    That is the case outside `_ROUTINE_STATES`, or if BYOK spending exceeds the limit.
    """
    exceeds_limit = any(finding.reason is Reason.BYOK_OVER_LIMIT for finding in row.view.findings)
    return exceeds_limit or row.state not in _ROUTINE_STATES


def _has_planned_change(row: StatusRow) -> bool:
    """Return whether the next run changes more than the ledger. First keys are only counted."""
    return not row.is_new and not isinstance(row.plan.action, UpdateLedger | None)


def _build_status_report(
    runtime: Runtime, warn: Callable[[str], None], request: StatusRequest
) -> StatusReport:
    """Return the report of `status`, `plan` or `--dry-run`, using an open runtime.

    Without names, the report also summarizes each group.

    Raises:
        InvalidRequestError: a name is not that of a target or a customer.
    """
    config = runtime.config
    names = request.names
    context, targets = _load_targets(runtime, warn, names)
    observes_all = request.all_customers or _has_few_customers(config, targets)
    if names:
        targets = select_possible_peers(context, targets, names=names)
    elif not observes_all:
        targets = config.targets
    if request.preview:
        report = preview_targets(context, config, targets, names, request.rotation)
    else:
        report = observe_targets(context, config, targets, names)
    report = replace(report, question=runtime.question(context, report.listing))
    if names:
        return replace(report, customer_settings=_find_customer_settings(runtime, names))
    report = _summarize_customers(runtime, context, report, warn, observes_all=observes_all)
    return report if request.preview else _add_removed_targets(context, config, report)


def _add_removed_targets(context: Context, config: Config, report: StatusReport) -> StatusReport:
    """Add a row for each unconfigured target whose old key stays enabled after its deadline."""
    if report.listing is None or report.is_incomplete:
        return report
    targets = find_removed_targets_past_deadline(context, report.listing)
    if not targets:
        return report
    observed = observe_targets(context, config, targets, [target.name for target in targets])
    rows = [
        replace(
            row, view=replace(row.view, state=TargetState.BLOCKED, findings=blocked, failure=None)
        )
        for row in observed.rows
        if (blocked := row.view.blocked_findings)
    ]
    return replace(report, rows=sorted((*report.rows, *rows), key=_get_sort_key))


def _get_sort_key(row: StatusRow) -> tuple[int, str]:
    return _STATE_SORT_ORDER[row.state], row.target.name


def build_check_report(
    runtime: Runtime, warn: Callable[[str], None], names: Collection[str] = ()
) -> StatusReport:
    """Return the report of `check` on all targets and groups, using an open runtime.

    The rows of the targets in `names` come from the same observation, and are in `named_rows`.

    Raises:
        InvalidRequestError: a name is not that of a target or a customer.
    """
    config = runtime.config
    context, targets = _load_targets(runtime, warn, names)
    observes_all = _has_few_customers(config, targets)
    if observes_all:
        report = check_targets(context, config, targets, names)
    else:
        peers = select_possible_peers(context, targets, names=names) if names else ()
        report = check_targets(context, config, config.targets, names, peers)
    report = replace(report, question=runtime.question(context, report.listing))
    return _summarize_customers(runtime, context, report, warn, observes_all=observes_all)


def _load_targets(
    runtime: Runtime, warn: Callable[[str], None], names: Collection[str]
) -> tuple[Context, tuple[Target, ...]]:
    """Load the customer lists, and return the context and all targets. Rejects unknown names."""
    context, targets = runtime.load_targets(runtime.context(), warn)
    resolve_targets(runtime.config, targets, names, describe_unserved_customers(runtime))
    return context, targets


def _has_few_customers(config: Config, targets: Collection[Target]) -> bool:
    """Return whether every customer is observed. Otherwise their summary relies on the listing."""
    return len(targets) - len(config.targets) <= MAX_CUSTOMER_LOOKUPS


def _find_customer_settings(runtime: Runtime, names: Collection[str]) -> dict[str, Customer]:
    """Return the settings of the named customers, by target name."""
    return {
        f"{customer_list.group.name}/{customer}": settings
        for customer_list in runtime.customers.customer_lists()
        if customer_list.group.is_primary  # other groups use only the state
        for customer, settings in customer_list.sync_result.roster.customers.items()
        if f"{customer_list.group.name}/{customer}" in names
    }


def _summarize_customers(
    runtime: Runtime,
    context: Context,
    report: StatusReport,
    warn: Callable[[str], None],
    *,
    observes_all: bool,
) -> StatusReport:
    """Add each group's summary, and a warning about customers whose group is not configured.

    Args:
        observes_all: whether the report has a row for every customer.
    """
    config = runtime.config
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
        warning = Problem(
            f"The configuration has no [[group]] for {format_names(sorted(without_group))}",
            _LOST_GROUP_HINT,
        )
        report = replace(report, missing_group_warning=warning if without_group else None)
    working: set[str] | None = None
    if observes_all:
        statuses = {row.target.name: row.view for row in report.rows}
        working = {row.target.name for row in report.rows if row.state is not TargetState.NEW}
    else:
        statuses = read_customer_statuses(
            context, tuple(runtime.customers.targets()), report.listing, config.daemon.workers, warn
        )
        if report.listing is not None:
            # A named customer's row says more than the listing, such as which key is served.
            rows = [row for row in report.named_rows if row.target.is_customer and row.view.ledger]
            observed = {row.target.name: row.view for row in rows}
            others = (status for name, status in statuses.items() if name not in observed)
            working, at_limit = _classify_keys(context, config, others, report.listing, rows)
            statuses |= observed
            report = replace(report, customers_at_limit=at_limit)
    writes_per_minute = config.openrouter.writes_per_minute
    served_by = runtime.customers.served_by_siblings()
    groups = (
        summarize_group(customer_list, statuses, working, report.now, writes_per_minute, served_by)
        for customer_list in runtime.customers.customer_lists()
    )
    return replace(
        report, groups=tuple(replace(group, is_observed=observes_all) for group in groups)
    )


def _classify_keys(
    context: Context,
    config: Config,
    customers: Iterable[TargetStatus],
    listing: AccountListing,
    rows: Sequence[StatusRow],
) -> tuple[set[str], tuple[str, ...]]:
    """Return the customers who have their key, and those of them who are at their limit.

    Args:
        customers: the customers who were not observed, and are classified by the `listing`.
        rows: the customers who were observed.
    """
    now = context.clock.now()
    working: set[str] = set()
    at_limit: list[str] = []
    unlisted: dict[str, Target] = {}
    for status in customers:
        name = status.target.name
        if status.access is not AccessState.ACTIVE:
            continue
        key = find_working_key(status, listing, now)
        if is_at_limit(status, key):
            at_limit.append(name)
        elif key is not None:
            working.add(name)
        elif status.served is not None and status.served.hash not in listing.keys:
            unlisted[name] = status.target
    # A key that the listing lacks was deleted, or is in a workspace that the group no longer uses.
    if 0 < len(unlisted) <= MAX_CUSTOMER_LOOKUPS:
        rows = [*rows, *observe_targets(context, config, tuple(unlisted.values()), unlisted).rows]
    working.update(row.target.name for row in rows if row.has_usable_key)
    at_limit += (row.target.name for row in rows if row.is_at_limit)
    return working.union(at_limit), tuple(at_limit)
