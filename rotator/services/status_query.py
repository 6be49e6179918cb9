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
from rotator.core.model.liveness import LastRun
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.drift import has_secret_drifted
from rotator.core.planner.plan import plan_target as plan_for
from rotator.core.planner.plan import preview_ledger_update
from rotator.core.planner.status import TargetStatus, build_target_status
from rotator.core.reasons import Reason, TargetState
from rotator.core.rules.attachment_inheritance import compute_next_key_attachments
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
    observe,
    read_secret_value,
    satisfy_needs,
    sync_with_fleet,
)
from rotator.engine.observation.resolve_plan import resolve_plan
from rotator.engine.spend_monitor import find_current_spend_anomalies, read_credit
from rotator.engine.storage.liveness import read_last_run
from rotator.engine.storage.usage_reports import load_usage
from rotator.engine.storage.write_quota import check_write_quota
from rotator.engine.usage import update_usage
from rotator.errors import ServiceError
from rotator.services.connection import Caller, map_in_threads, open_runtime
from rotator.services.group_summary import (
    MAX_CUSTOMER_LOOKUPS,
    GroupSummary,
    find_targets_with_working_key,
    summarize_group,
)
from rotator.services.selection import (
    describe_unserved_customers,
    resolve_targets,
    validate_target_names,
)
from rotator.wiring import Runtime

_ROUTINE_STATES = frozenset(
    {TargetState.OK, TargetState.NEW, TargetState.SUSPENDED, TargetState.ENDED}
)
"""Customers in these states are only counted."""
_LOST_GROUP_HINT = "if its table was lost, `rotator --config new.toml init` writes it"
_STATE_SORT_ORDER = {state: index for index, state in enumerate(TargetState)}

MAX_POLICY_LOOKUPS = 200
"""With more targets, guardrail policies are looked up only for named targets: each takes calls."""


@dataclass(frozen=True, slots=True)
class StatusRequest:
    """The scope of a status query.

    Attributes:
        names: the targets to report in full. If empty, all targets are reported.
        all_customers: whether every customer gets a row, instead of only those with a problem.
        preview: whether to work out the first action for new targets, which reads their secrets,
            and what each target's next key will be attached to.
    """

    names: Collection[str] = ()
    all_customers: bool = False
    preview: bool = False


@dataclass(frozen=True, slots=True)
class StatusRow:
    """One target as it was observed, or why it could not be.

    Attributes:
        view: how it is.
        plan: what is done about it next.
        error: why it could not be observed, or None.
        is_new: whether rotator has not seen it yet.
        has_secret: whether its secret has a version that can be read.
        secret_deletion_time: when Vault deletes the secret's version by itself, or None.
        was_foreign: whether an earlier version of rotator took the field's key for somebody else's value.
        next_attachments: what its next key is attached to from the start, if that was asked for.
        has_working_key: whether its field holds a working key, whatever the ledger says. None if it was not read,
            or if no key of the account explains its value.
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
    """All targets, the most serious state first.

    Attributes:
        now: when they were looked at.
        openrouter_error: why OpenRouter could not be asked which keys work, or None.
        is_incomplete: the configuration has mistakes, so targets may be missing.
        listing: the listing that was made, or None.
        groups: customers, who have no rows of their own unless they are named.
        missing_group_warning: which customers have a key that works, but no group, and what to do, or None.
        customer_settings: the settings of those that are named, by target.
        question: what only a person can answer before any key is changed, or None.
        quota_warning: that few of the day's key changes are left, or None.
        last_run: the last sign of life, and what it means, or None.
        credit: what is left of the account's credit, or None if it bought none or could not be asked.
        attachment_error: why it is not known what keys are attached to, or None.
        spend_anomalies: by target, that it spends far more than before.
        customers_at_limit: customers without a row whose keys have nothing left to spend.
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

    def throttled_until(self) -> datetime | None:
        """Return when targets go on that OpenRouter asked to wait (HTTP 429), or None."""
        failures = (row.view.failure for row in self.rows)
        limited = [each for each in failures if each and each.reason is Reason.RATE_LIMITED]
        ends = max((each.next_try for each in limited), default=self.now)
        return ends if ends > self.now else None

    def is_credit_exhausted(self) -> bool:
        return self.credit is not None and self.credit.is_exhausted


def query_status(config: Config, request: StatusRequest, caller: Caller) -> StatusReport:
    """Return the current state of the requested targets and of the account. Changes nothing.

    Raises:
        InvalidRequestError: a name is not that of a target or a customer.
    """
    names = request.names
    validate_target_names(config, names)
    with open_runtime(config, "plan" if request.preview else "status", caller) as runtime:
        quota = check_write_quota(runtime.ledgers, config.openrouter.writes_per_day)
        liveness = read_last_run(runtime.ledgers, config.rules)
        status = build_status_report(
            runtime, caller.warn, names, all_customers=request.all_customers
        )
        status = replace(status, quota_warning=quota, last_run=liveness)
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
    """Add missing guardrail permissions and spend anomalies to the status of all targets."""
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
) -> StatusReport:
    """Observe every target, and change nothing.

    Args:
        names: the targets to return; OpenRouter is asked for their working keys only. Without
            names it is asked for a list of all keys.
        preview: find out what rotator will do with targets that it has not seen yet, by their
            values.
        read_changed_secrets: find out what applications get from secrets that have changed, by their values.
    """
    unasked: list[ServiceError] = []
    unattached: list[str] = []

    def read(target: Target) -> Observation | ServiceError:
        try:
            observation = observe(context, target, may_read_values=False)
        except ServiceError as error:
            return error
        if preview and observation.snapshot.observed_ledger.ledger is None:
            with suppress(ServiceError):  # whoever judges it asks again
                read_secret_value(context, observation)  # others may have the same key
        return observation

    def judge(target: Target, observation: Observation | ServiceError) -> StatusRow:
        if isinstance(observation, ServiceError):
            return StatusRow(
                TargetStatus(target, TargetState.UNREACHABLE), Plan(Reason.UNAVAILABLE), observation
            )
        if account is not None:
            observation.apply_listing(account, fresh=True)
        observation.snapshot = replace(
            sync_with_fleet(context, observation.snapshot), unreadable_peers=unread
        )
        ledger, live = observation.snapshot.observed_ledger.ledger, observation.snapshot.secret.live
        served = ledger.served if ledger is not None else None
        foreign = ledger is not None and ledger.foreign is not None
        try:
            if target.name in names and ledger is not None:
                old = (each for each in ledger.retiring if each.disabled_at is None)
                keys = (each for each in (served, *old) if each is not None)
                satisfy_needs(
                    context, observation, tuple(NeedKeyLookup(each.hash) for each in keys)
                )
            changed = (
                ledger is not None
                and live
                and (foreign or has_secret_drifted(observation.snapshot))
            )
            if not unasked and ((preview and ledger is None) or (read_changed_secrets and changed)):
                observation.snapshot = replace(observation.snapshot, may_read_values=True)
                while isinstance(
                    (chosen := resolve_plan(context, observation)).action, UpdateLedger
                ):
                    observation.snapshot = preview_ledger_update(
                        observation.snapshot, chosen.action
                    )
            elif not unasked:
                if read_changed_secrets and observation.snapshot.observed_ledger.error is not None:
                    satisfy_needs(context, observation, (NeedSecretValue(),))
                while looks := _needed_lookups(plan_for(observation.snapshot)):
                    satisfy_needs(context, observation, looks)
                if (
                    served
                    and account is not None
                    and not observation.snapshot.find_lookup(served.hash)
                ):
                    # A change that was interrupted is planned for first, but applications may be refused.
                    satisfy_needs(context, observation, (NeedKeyLookup(served.hash),))
        except ServiceError as error:
            unasked.append(error)
        if (preview or read_changed_secrets) and not unasked and not unattached:
            try:
                ask = target.name in names or (not names and len(targets) <= MAX_POLICY_LOOKUPS)
                observation.snapshot = with_current_attachments(
                    context, observation.snapshot, include_policies=ask
                )
            except ServiceError as error:
                unattached.append(f"It is not known what keys are attached to: {error}")
        chosen = plan_for(observation.snapshot)
        seen = build_target_status(observation.snapshot, chosen)
        replaced = preview and seen.next_due is not None and not unattached
        return StatusRow(
            seen,
            chosen,
            is_new=ledger is None,
            has_secret=live,
            next_attachments=compute_next_key_attachments(observation.snapshot) if replaced else (),
            has_working_key=_has_working_key(observation.snapshot),
            secret_deletion_time=observation.snapshot.secret.deletion_time if live else None,
            was_foreign=foreign and seen.served is not None,
        )

    threads = config.daemon.workers
    found = map_in_threads(threads, read, targets)
    unread = _find_blocking_targets(context, zip(targets, found, strict=True))
    account = None if names else _fetch_key_listing(context, config, found, unasked)
    rows = map_in_threads(threads, lambda pair: judge(*pair), zip(targets, found, strict=True))
    rows = [row for row in rows if not names or row.target.name in names]
    rows.sort(key=lambda row: (_STATE_SORT_ORDER[row.state], row.target.name))
    first = unasked[0] if unasked else None
    unknown, complete = next(iter(unattached), None), context.fleet.index.is_complete
    return StatusReport(
        rows, context.clock.now(), first, not complete, account, attachment_error=unknown
    )


def _has_working_key(snapshot: Snapshot) -> bool | None:
    value = snapshot.secret.value
    if value is None or value.sha256 is None:
        return None if value is None else False
    look = snapshot.find_lookup(value.sha256)
    if look is None or look.key is None:
        return None
    return find_invalid_reason(look.key, snapshot.vault_now) is None


def _find_blocking_targets(
    context: Context, observed: Iterable[tuple[Target, Observation | ServiceError]]
) -> tuple[str, ...]:
    """Return the targets that cannot be read, and of which not even their ledger says enough."""
    since = context.clock.monotonic() - context.settings.resync.total_seconds()
    unknown = {each.name for each in context.fleet.index.targets_not_observed_since(since)}
    failed = (target.name for target, seen in observed if isinstance(seen, ServiceError))
    return tuple(name for name in failed if name in unknown)


def _fetch_key_listing(
    context: Context,
    config: Config,
    observed: Iterable[Observation | ServiceError],
    errors: list[ServiceError],
) -> AccountListing | None:
    snapshots = [each.snapshot for each in observed if isinstance(each, Observation)]
    named = frozenset(workspace for each in snapshots for workspace in each.list_workspaces())
    named |= {each.key.workspace_id for each in config.groups if each.key.workspace_id is not None}
    try:
        account = list_account_keys(context, named)
    except ServiceError as error:
        errors.append(error)
        return None
    update_dead_keys(context, snapshots, account)
    return account


def _needed_lookups(chosen: Plan) -> tuple[NeedKeyLookup, ...]:
    return tuple(need for need in chosen.needs if isinstance(need, NeedKeyLookup))


def _is_noteworthy(row: StatusRow) -> bool:
    """Return whether a customer gets a row instead of only being counted."""
    exceeds_limit = any(found.reason is Reason.BYOK_OVER_LIMIT for found in row.view.findings)
    return exceeds_limit or row.state not in _ROUTINE_STATES


def _customers_at_limit(
    account: AccountListing, targets: Iterable[Target], now: datetime
) -> Iterator[str]:
    """Yield the active customers whose newest working key has nothing left, by the listing alone."""
    for target in targets:
        keys = (account.keys[key_hash] for key_hash in account.keys_by_target.get(target.name, ()))
        working = [key for key in keys if find_invalid_reason(key, now) is None]
        if working and target.access is AccessState.ACTIVE:
            newest = max(working, key=lambda key: key.created_at or now)
            if newest.is_limit_exhausted:
                yield target.name


def build_status_report(
    services: Runtime,
    warn: Callable[[str], None],
    names: Collection[str] = (),
    *,
    all_customers: bool = False,
) -> StatusReport:
    """Look at some targets, or at all. Many customers are only summed up."""
    config, mode = services.config, services.mode
    context, targets = services.load_targets(services.context(), warn)
    resolve_targets(config, targets, names, describe_unserved_customers(services))
    each = all_customers or len(targets) - len(config.targets) <= MAX_CUSTOMER_LOOKUPS
    if not names and not each:
        targets = config.targets
    seen = observe_targets(
        context,
        config,
        targets,
        names,
        preview=mode == "plan",
        read_changed_secrets=mode == "check",
    )
    seen = replace(seen, question=services.question(context, seen.listing))
    if names:
        named = {
            f"{each.group.name}/{name}": member
            for each in services.customers.customer_lists()
            if each.group.is_primary  # of any other group, these settings do not count
            for name, member in each.sync_result.roster.customers.items()
            if f"{each.group.name}/{name}" in names
        }
        return replace(seen, customer_settings=named)
    if seen.listing is not None:
        known = {each.name for each in config.groups}
        known |= {
            target.customer_id for target in services.customers.targets() if target.customer_id
        }
        found = find_targets_with_working_key(seen.listing, seen.now)
        customers = (ref for ref in map(parse_customer_ref, found) if ref is not None)
        left = [str(ref) for ref in customers if not known & {ref.group, ref.customer_id}]
        told = f"No [[group]] of this file is for {format_names(sorted(left))}: {_LOST_GROUP_HINT}"
        seen = replace(seen, missing_group_warning=told if left else None)
    working: frozenset[str] | None = None
    rows = seen.rows
    if each:
        working = frozenset(row.target.name for row in rows if row.state is not TargetState.NEW)
    elif seen.listing is not None:
        working = find_targets_with_working_key(seen.listing, seen.now)
        at_limit = _customers_at_limit(seen.listing, services.customers.targets(), seen.now)
        seen = replace(seen, customers_at_limit=tuple(at_limit))
        active = (
            each for each in services.customers.targets() if each.access is AccessState.ACTIVE
        )
        silent = {each.name: each for each in active if each.name not in working}
        # A person suspended them, or their key was another group's.
        if 0 < len(silent) <= MAX_CUSTOMER_LOOKUPS:
            rows = observe_targets(context, config, tuple(silent.values()), silent).rows
            fine = _ROUTINE_STATES - {TargetState.NEW}
            working |= {row.target.name for row in rows if row.state in fine}
    members, pace = services.customers.customer_lists(), config.openrouter.writes_per_minute
    off = {row.target.name for row in rows if row.state is TargetState.SUSPENDED}
    others = services.customers.served_by_siblings()
    groups = (summarize_group(each, working, seen.now, pace, others, off) for each in members)
    return replace(seen, groups=tuple(groups))
