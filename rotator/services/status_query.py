"""The read-only status query on which ``status``, ``plan`` and ``check`` are built."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime

from rotator.config import Config
from rotator.core.customers.settings import Member
from rotator.core.formatting import few
from rotator.core.keys.attachments import Attachment
from rotator.core.keys.model import cause_of_death
from rotator.core.model.actions import NeedLook, NeedValue, Plan, Record
from rotator.core.model.liveness import LastRun
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.drift import has_moved
from rotator.core.planner.plan import after
from rotator.core.planner.plan import plan as plan_for
from rotator.core.planner.status import TargetView, view
from rotator.core.reasons import Reason, State
from rotator.core.rules.guardrails import next_has
from rotator.core.spending.credit import Credit
from rotator.core.target import Access, Target, parse_customer_ref
from rotator.engine.context import Context
from rotator.engine.observation.attachments import missing_rights, with_attached
from rotator.engine.observation.key_listing import Account, list_account
from rotator.engine.observation.key_watch import count_dead
from rotator.engine.observation.observe import (
    Observation,
    observe,
    read_value,
    satisfy,
    with_others,
)
from rotator.engine.observation.resolve_plan import settled_plan
from rotator.engine.storage.credit import read_credit, runaways_now
from rotator.engine.storage.liveness import last_run
from rotator.engine.storage.quota import warning
from rotator.engine.storage.usage_reports import open_books
from rotator.engine.usage import take_stock
from rotator.errors import ServiceError
from rotator.services.connection import Caller, in_threads, open_runtime
from rotator.services.group_summary import FEW_CUSTOMERS, GroupSum, summed_up, with_working_key
from rotator.services.selection import named_targets, not_served, refuse_unknown
from rotator.wiring import Services

_AS_IT_SHOULD_BE = frozenset({State.OK, State.NEW, State.SUSPENDED, State.ENDED})
"""Customers in these states are only counted."""
_LOST = "if its table was lost, `rotator --config new.toml init` writes it"
_WEIGHT = {state: index for index, state in enumerate(State)}

MOST_POLICY_LOOKUPS = 200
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
class Row:
    """One target as it was observed, or why it could not be.

    Attributes:
        seen: how it is.
        plan: what is done about it next.
        error: why it could not be observed, or None.
        is_new: whether rotator has not seen it yet.
        has_secret: whether its secret has a version that can be read.
        ends_at: when Vault deletes the secret's version by itself, or None.
        was_foreign: whether an earlier version of rotator took the field's key for somebody else's value.
        next_has: what its next key is attached to from the start, if that was asked for.
        works: whether its field holds a working key, whatever the ledger says. None if it was not read,
            or if no key of the account explains its value.
    """

    seen: TargetView
    plan: Plan
    error: ServiceError | None = None
    is_new: bool = False
    next_has: tuple[Attachment, ...] = ()
    works: bool | None = None
    ends_at: datetime | None = None
    was_foreign: bool = False
    has_secret: bool = False

    @property
    def target(self) -> Target:
        return self.seen.target

    @property
    def state(self) -> State:
        return self.seen.state


@dataclass(frozen=True, slots=True)
class Overview:
    """All targets, the most serious state first.

    Attributes:
        now: when they were looked at.
        unasked: why OpenRouter could not be asked which keys work, or None.
        incomplete: the configuration has mistakes, so targets may be missing.
        account: the listing that was made, or None.
        groups: customers, who have no rows of their own unless they are named.
        groupless: which customers have a key that works, but no group, and what to do, or None.
        members: the settings of those that are named, by target.
        question: what only a person can answer before any key is changed, or None.
        quota: that few of the day's key changes are left, or None.
        last_run: the last sign of life, and what it means, or None.
        credit: what is left of the account's credit, or None if it bought none or could not be asked.
        guardrails: why it is not known what keys are attached to, or None.
        runaways: by target, that it spends far more than before.
        at_limit: customers without a row whose keys have nothing left to spend.
    """

    rows: list[Row]
    now: datetime
    unasked: ServiceError | None
    incomplete: bool
    account: Account | None
    groups: tuple[GroupSum, ...] = ()
    groupless: str | None = None
    members: Mapping[str, Member] = field(default_factory=dict)
    question: str | None = None
    quota: str | None = None
    last_run: tuple[LastRun | None, str] | None = None
    credit: Credit | None = None
    guardrails: str | None = None
    runaways: Mapping[str, str] = field(default_factory=dict)
    at_limit: tuple[str, ...] = ()

    def pause_ends(self) -> datetime | None:
        """Return when targets go on that OpenRouter asked to wait (HTTP 429), or None."""
        failures = (row.seen.failure for row in self.rows)
        limited = [each for each in failures if each and each.reason is Reason.RATE_LIMITED]
        ends = max((each.next_try for each in limited), default=self.now)
        return ends if ends > self.now else None

    def credit_has_ended(self) -> bool:
        return self.credit is not None and self.credit.has_ended


def query_status(config: Config, request: StatusRequest, caller: Caller) -> Overview:
    """Return the current state of the requested targets and of the account. Changes nothing.

    Raises:
        InvalidRequestError: a name is not that of a target or a customer.
    """
    names = request.names
    refuse_unknown(config, names)
    with open_runtime(config, "plan" if request.preview else "status", caller) as runtime:
        quota = warning(runtime.ledgers, config.openrouter.writes_per_day)
        liveness = last_run(runtime.ledgers, config.rules)
        status = overview(runtime, caller.warn, names, everything=request.all_customers)
        status = replace(status, quota=quota, last_run=liveness)
        if not names:
            status = _add_account_warnings(runtime.context(), status)
        if status.unasked is None:
            with suppress(ServiceError):  # the management key may lack this permission
                status = replace(status, credit=read_credit(runtime.issuer, runtime.clock))
    if names or request.all_customers:
        return status
    configured = {target.name for target in config.targets}
    rows = [row for row in status.rows if row.target.name in configured or _is_noteworthy(row)]
    return replace(status, rows=rows)


def _add_account_warnings(context: Context, status: Overview) -> Overview:
    """Add missing guardrail permissions and spend anomalies to the status of all targets."""
    status = replace(status, guardrails=status.guardrails or missing_rights(context))
    with suppress(ServiceError):
        if status.account is not None and open_books(context) is not None:
            take_stock(context, (), status.account)
            status = replace(status, runaways=runaways_now(context))
    return status


def look_at_all(
    context: Context,
    config: Config,
    targets: tuple[Target, ...],
    names: Collection[str] = (),
    *,
    foresee: bool = False,
    reads: bool = False,
) -> Overview:
    """Observe every target, and change nothing.

    Args:
        names: the targets to return; OpenRouter is asked for their working keys only. Without
            names it is asked for a list of all keys.
        foresee: find out what rotator will do with targets that it has not seen yet, by their
            values.
        reads: find out what applications get from secrets that have changed, by their values.
    """
    unasked: list[ServiceError] = []
    unattached: list[str] = []

    def read(target: Target) -> Observation | ServiceError:
        try:
            observation = observe(context, target, may_read_values=False)
        except ServiceError as error:
            return error
        if foresee and observation.snapshot.stored.ledger is None:
            with suppress(ServiceError):  # whoever judges it asks again
                read_value(context, observation)  # others may have the same key
        return observation

    def judge(target: Target, observation: Observation | ServiceError) -> Row:
        if isinstance(observation, ServiceError):
            return Row(TargetView(target, State.UNREACHABLE), Plan(Reason.UNAVAILABLE), observation)
        if account is not None:
            observation.take_listing(account, fresh=True)
        observation.snapshot = replace(with_others(context, observation.snapshot), unread=unread)
        ledger, live = observation.snapshot.stored.ledger, observation.snapshot.secret.live
        served = ledger.served if ledger is not None else None
        foreign = ledger is not None and ledger.foreign is not None
        try:
            if target.name in names and ledger is not None:
                old = (each for each in ledger.retiring if each.disabled_at is None)
                keys = (each for each in (served, *old) if each is not None)
                satisfy(context, observation, tuple(NeedLook(each.hash) for each in keys))
            changed = ledger is not None and live and (foreign or has_moved(observation.snapshot))
            if not unasked and ((foresee and ledger is None) or (reads and changed)):
                observation.snapshot = replace(observation.snapshot, may_read_values=True)
                while isinstance((chosen := settled_plan(context, observation)).change, Record):
                    observation.snapshot = after(observation.snapshot, chosen.change)
            elif not unasked:
                if reads and observation.snapshot.stored.trouble is not None:
                    satisfy(context, observation, (NeedValue(),))
                while looks := _looks(plan_for(observation.snapshot)):
                    satisfy(context, observation, looks)
                if served and account is not None and not observation.snapshot.look(served.hash):
                    # A change that was interrupted is planned for first, but applications may be refused.
                    satisfy(context, observation, (NeedLook(served.hash),))
        except ServiceError as error:
            unasked.append(error)
        if (foresee or reads) and not unasked and not unattached:
            try:
                ask = target.name in names or (not names and len(targets) <= MOST_POLICY_LOOKUPS)
                observation.snapshot = with_attached(
                    context, observation.snapshot, ask_for_policies=ask
                )
            except ServiceError as error:
                unattached.append(f"It is not known what keys are attached to: {error}")
        chosen = plan_for(observation.snapshot)
        seen = view(observation.snapshot, chosen)
        replaced = foresee and seen.next_due is not None and not unattached
        return Row(
            seen,
            chosen,
            is_new=ledger is None,
            has_secret=live,
            next_has=next_has(observation.snapshot) if replaced else (),
            works=_works(observation.snapshot),
            ends_at=observation.snapshot.secret.deletion_time if live else None,
            was_foreign=foreign and seen.served is not None,
        )

    threads = config.daemon.workers
    found = in_threads(threads, read, targets)
    unread = _holding_up_others(context, zip(targets, found, strict=True))
    account = None if names else _list(context, config, found, unasked)
    rows = in_threads(threads, lambda pair: judge(*pair), zip(targets, found, strict=True))
    rows = [row for row in rows if not names or row.target.name in names]
    rows.sort(key=lambda row: (_WEIGHT[row.state], row.target.name))
    first = unasked[0] if unasked else None
    unknown, complete = next(iter(unattached), None), context.fleet.index.is_complete
    return Overview(rows, context.clock.now(), first, not complete, account, guardrails=unknown)


def _works(snapshot: Snapshot) -> bool | None:
    value = snapshot.secret.value
    if value is None or value.sha256 is None:
        return None if value is None else False
    look = snapshot.look(value.sha256)
    if look is None or look.key is None:
        return None
    return cause_of_death(look.key, snapshot.vault_now) is None


def _holding_up_others(
    context: Context, observed: Iterable[tuple[Target, Observation | ServiceError]]
) -> tuple[str, ...]:
    """Return the targets that cannot be read, and of which not even their ledger says enough."""
    since = context.clock.monotonic() - context.settings.resync.total_seconds()
    unknown = {each.name for each in context.fleet.index.targets_not_observed_since(since)}
    failed = (target.name for target, seen in observed if isinstance(seen, ServiceError))
    return tuple(name for name in failed if name in unknown)


def _list(
    context: Context,
    config: Config,
    observed: Iterable[Observation | ServiceError],
    unasked: list[ServiceError],
) -> Account | None:
    snapshots = [each.snapshot for each in observed if isinstance(each, Observation)]
    named = frozenset(workspace for each in snapshots for workspace in each.workspaces())
    named |= {each.key.workspace_id for each in config.groups if each.key.workspace_id is not None}
    try:
        account = list_account(context, named)
    except ServiceError as error:
        unasked.append(error)
        return None
    count_dead(context, snapshots, account)
    return account


def _looks(chosen: Plan) -> tuple[NeedLook, ...]:
    return tuple(need for need in chosen.needs if isinstance(need, NeedLook))


def _is_noteworthy(row: Row) -> bool:
    """Return whether a customer gets a row instead of only being counted."""
    exceeds_limit = any(found.reason is Reason.BYOK_OVER_LIMIT for found in row.seen.findings)
    return exceeds_limit or row.state not in _AS_IT_SHOULD_BE


def _customers_at_limit(
    account: Account, targets: Iterable[Target], now: datetime
) -> Iterator[str]:
    """Yield the active customers whose newest working key has nothing left, by the listing alone."""
    for target in targets:
        keys = (account.keys[key_hash] for key_hash in account.marked.get(target.name, ()))
        working = [key for key in keys if cause_of_death(key, now) is None]
        if working and target.access is Access.ACTIVE:
            newest = max(working, key=lambda key: key.created_at or now)
            if newest.has_nothing_left:
                yield target.name


def overview(
    services: Services,
    warn: Callable[[str], None],
    names: Collection[str] = (),
    *,
    everything: bool = False,
) -> Overview:
    """Look at some targets, or at all. Many customers are only summed up."""
    config, mode = services.config, services.mode
    context, targets = services.with_members(services.context(), warn)
    named_targets(config, targets, names, not_served(services))
    each = everything or len(targets) - len(config.targets) <= FEW_CUSTOMERS
    if not names and not each:
        targets = config.targets
    seen = look_at_all(
        context, config, targets, names, foresee=mode == "plan", reads=mode == "check"
    )
    seen = replace(seen, question=services.question(context, seen.account))
    if names:
        named = {
            f"{each.group.name}/{name}": member
            for each in services.groups.members()
            if each.group.leads  # of any other group, these settings do not count
            for name, member in each.followed.roster.members.items()
            if f"{each.group.name}/{name}" in names
        }
        return replace(seen, members=named)
    if seen.account is not None:
        known = {each.name for each in config.groups}
        known |= {target.customer_id for target in services.groups.targets() if target.customer_id}
        found = with_working_key(seen.account, seen.now)
        customers = (ref for ref in map(parse_customer_ref, found) if ref is not None)
        left = [str(ref) for ref in customers if not known & {ref.group, ref.customer_id}]
        told = f"No [[group]] of this file is for {few(sorted(left))}: {_LOST}"
        seen = replace(seen, groupless=told if left else None)
    working: frozenset[str] | None = None
    rows = seen.rows
    if each:
        working = frozenset(row.target.name for row in rows if row.state is not State.NEW)
    elif seen.account is not None:
        working = with_working_key(seen.account, seen.now)
        at_limit = _customers_at_limit(seen.account, services.groups.targets(), seen.now)
        seen = replace(seen, at_limit=tuple(at_limit))
        active = (each for each in services.groups.targets() if each.access is Access.ACTIVE)
        silent = {each.name: each for each in active if each.name not in working}
        # A person suspended them, or their key was another group's.
        if 0 < len(silent) <= FEW_CUSTOMERS:
            rows = look_at_all(context, config, tuple(silent.values()), silent).rows
            fine = _AS_IT_SHOULD_BE - {State.NEW}
            working |= {row.target.name for row in rows if row.state in fine}
    members, pace = services.groups.members(), config.openrouter.writes_per_minute
    off = {row.target.name for row in rows if row.state is State.SUSPENDED}
    others = services.groups.elsewhere()
    groups = (summed_up(each, working, seen.now, pace, others, off) for each in members)
    return replace(seen, groups=tuple(groups))
