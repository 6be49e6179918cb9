"""Runs the `threshold` hooks outside every reconcile, so that a slow hook delays no change of a key.

A process reserves a hook before a batch of events, so that replicas do not repeat each other, and
records the results afterwards. After a crash, the reservation expires and the batch is repeated.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial

from rotator.core.model.snapshot import Snapshot
from rotator.core.monitoring.account_problems import (
    AccountProblem,
    AccountReport,
    AlertId,
    ProblemKind,
)
from rotator.core.monitoring.alerts import AlertSet
from rotator.core.spending.budget_usage import BudgetUsage
from rotator.core.spending.threshold_events import (
    ThresholdEvent,
    ThresholdRecord,
    plan_events,
)
from rotator.core.target import AccessState, ThresholdHook
from rotator.engine.context import Context, log
from rotator.engine.storage.threshold_records import (
    HookState,
    StoredThresholds,
    read_hook_states,
    read_thresholds,
    write_thresholds,
)
from rotator.errors import (
    STORE,
    AuditUnavailableError,
    CommandFailedError,
    ServiceError,
    TransientError,
)

_BATCH_SECONDS = 60
_MAX_CONSECUTIVE_FAILURES = 3
_RETRY_SECONDS = 300
_REPORTED_AFTER_SECONDS = 900
_MAX_WRITE_ATTEMPTS = 5
_ALERT_SUBJECT = "*threshold hooks"
_ADVICE = "fix its receiver or command. The log names the targets, whose events are retried"


class ThresholdDispatcher:
    """Delivers the due events. It remembers the document, so that most polls need not read it."""

    def __init__(self) -> None:
        self._stored: StoredThresholds | None = None

    def run(
        self,
        context: Context,
        snapshots: Iterable[Snapshot],
        usages: Mapping[str, BudgetUsage],
        listed_at: datetime,
    ) -> bool:
        """Run one batch for each hook, and return whether another could follow. Errors are logged."""
        if not (hooks := context.hooks.list_threshold_hooks()):
            return False
        now = context.clock.now()
        targets = {
            snapshot.target.name: snapshot.target
            for snapshot in snapshots
            if snapshot.access is AccessState.ACTIVE and (usage := usages.get(snapshot.target.name))
            # If listings fail, the figures can outlast their period, whose records are dropped.
            if usage.resets_at is None or now < usage.resets_at
        }
        active = {name: usages[name] for name in targets}

        def is_outdated(name: str) -> bool:
            """Return whether another process has changed the limit since the figures were read."""
            return context.refresh_target(targets[name]).key.limit != active[name].configured_limit

        has_more = False
        for hook in hooks:
            known = self._stored
            plan = partial(plan_events, hook, active, listed_at)
            if known and not (hook.info.id in known.hooks or any(plan(known.select(hook)))):
                continue
            try:
                self._stored = stored = read_thresholds(context)
                records = stored.select(hook)
                # A payment that another process has recorded must not seem to be taken back.
                current = {
                    name: usage
                    for name, usage in active.items()
                    if not (
                        name in records and records[name].limit != usage.limit and is_outdated(name)
                    )
                }
                events, renewals = plan_events(hook, current, listed_at, records)
                # A shutdown waits for the results to be recorded, or a restart would repeat them.
                with context.fleet.shutdown.track_change():
                    has_more |= self._run_batch(
                        context, hook, stored, events, renewals, is_outdated
                    )
            except (ServiceError, AuditUnavailableError) as error:
                log.warning("failed to record threshold events, will retry: %s", error)
        return has_more

    def _run_batch(
        self,
        context: Context,
        hook: ThresholdHook,
        stored: StoredThresholds,
        events: Sequence[ThresholdEvent],
        renewals: dict[str, ThresholdRecord],
        is_outdated: Callable[[str], bool],
    ) -> bool:
        hook_id = hook.info.id
        state = stored.hooks.get(hook_id, HookState())
        # The last event can start at the end of the batch, and then take the whole timeout.
        reservation = _RETRY_SECONDS + int(hook.timeout.total_seconds())
        # A reservation from the distant future would outlast the correction of a wrong clock.
        is_reserved = stored.now < state.reserved_until <= stored.now + 2 * reservation
        if is_reserved or not (events or renewals or hook_id in stored.hooks):
            return False
        reserved = (
            state._replace(reserved_until=stored.now + reservation) if events else HookState()
        )
        if not write_thresholds(context, stored, hook_id, reserved, renewals):
            return False
        if not events:
            self._stored = read_thresholds(context)
            return False
        results, errors = _deliver(context, hook, events, is_outdated)
        has_more = len(results) < len(events) and not errors
        for _ in range(_MAX_WRITE_ATTEMPTS):
            latest = read_thresholds(context)
            now = latest.now
            if errors:
                # If nothing was accepted, the receiver is probably down, and must get no flood.
                retry_at = now + (_RETRY_SECONDS if len(errors) == len(results) else 0)
                outcome = HookState(retry_at, errors[0], state.first_failed_at or now, now)
            else:  # Events that failed earlier are last, so an unfinished batch has not tried them.
                outcome = state._replace(reserved_until=now) if has_more else HookState()
            if write_thresholds(context, latest, hook_id, outcome, results):
                self._stored = read_thresholds(context)
                return has_more
        raise TransientError(STORE, "record threshold events", "other processes keep writing them")


def _deliver(
    context: Context,
    hook: ThresholdHook,
    events: Sequence[ThresholdEvent],
    is_outdated: Callable[[str], bool],
) -> tuple[dict[str, ThresholdRecord], list[str]]:
    """Deliver one batch of events, and return the new records by target, and the errors."""
    results = {}
    errors: list[str] = []
    consecutive_failures = 0
    name = hook.info.name
    deadline = context.clock.monotonic() + _BATCH_SECONDS
    for event in events:
        is_over = context.is_stopping() or context.clock.monotonic() > deadline
        if is_over or consecutive_failures == _MAX_CONSECUTIVE_FAILURES:
            break
        # A customer who has just paid must not hear that the former limit is spent. The reread
        # covers all lists of the group, so its failure must not withhold everybody's events.
        with suppress(ServiceError, AuditUnavailableError):
            if is_outdated(event.target):
                results[event.target] = event.failed
                continue
        try:
            context.hooks.run(hook.info, event.facts)
        except ServiceError as error:
            log.warning("target %s: the %s failed, will retry: %s", event.target, name, error)
            # A command's output may contain a secret, so it is neither stored nor notified.
            errors.append(error.cause if isinstance(error, CommandFailedError) else error.detail)
            results[event.target] = event.failed
            consecutive_failures += 1
        else:
            consecutive_failures = 0
            percent = event.delivered.percent
            log.info("target %s: the %s accepted the threshold %d%%", event.target, name, percent)
            results[event.target] = event.delivered
    return results, errors


def report_failing_hooks(context: Context, now: datetime) -> AccountReport | None:
    """Return a problem for each hook that keeps failing, or None if the store cannot be read."""
    hooks = [hook.info for hook in context.hooks.list_threshold_hooks()]
    try:
        states = read_hook_states(context) if hooks else {}
    except ServiceError:
        return None
    problems = tuple(
        AccountProblem(
            kind=ProblemKind.THRESHOLD_HOOK_FAILING,
            summary=f"the {hook.name} keeps failing: {state.error}",
            advice=_ADVICE,
            alert=AlertId(_ALERT_SUBJECT, hook.id, now),
        )
        for hook in hooks
        if (state := states.get(hook.id))
        and state.last_failed_at - state.first_failed_at >= _REPORTED_AFTER_SECONDS
    )
    return AccountReport(problems, {_ALERT_SUBJECT: AlertSet(now)})
