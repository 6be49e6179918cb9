"""Compares the account with the targets: a quick listing every minute, a full resync every hour."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial

from rotator.adapters.logs.format import log_context
from rotator.core.model.snapshot import ProcessIdentity, Snapshot
from rotator.daemon.controller.reconciler import Reconciler
from rotator.daemon.controller.state import DaemonState
from rotator.daemon.jobs import BackgroundJob
from rotator.engine.context import Context
from rotator.engine.observation.key_watch import poll_key_listing
from rotator.engine.resync import ResyncReport, close_interrupted_intents, resync
from rotator.engine.storage.write_quota import sync_write_count
from rotator.engine.usage import update_usage
from rotator.errors import (
    AuditUnavailableError,
    OperatorActionRequiredError,
    ServiceError,
    TransientError,
    UnauthorizedError,
)

_log = logging.getLogger(__name__)

MAX_LISTING_REQUESTS_PER_MINUTE = 20
"""How many calls listings may take on average. One call returns 100 keys."""

_RATE_LIMIT_SLOWDOWN_SECONDS = 3600.0
"""Seconds after a 429 in which listings may take only half as many."""


class AccountWatcher:
    """Notices what others did to the account's keys.

    Attributes:
        listing_job: the job that lists the keys, and looks at targets with news.
        resync_job: the job that looks at every target.
    """

    def __init__(
        self,
        state: DaemonState,
        reconciler: Reconciler,
        identity: Callable[[], ProcessIdentity],
        find_members: Callable[[], object] = lambda: None,
    ) -> None:
        self._state = state
        self._sync_customers = find_members
        self._reconciler = reconciler
        self._read_identity = identity
        self._next_listing_at = self._rate_limited_at = float("-inf")
        self._resync_retry_pending = False
        self._last_key_counts: dict[str, int] = {}
        self._last_listing_error = ""
        self.listing_job = BackgroundJob("listing", self._poll_key_listing, state.watchdog)
        self.resync_job = BackgroundJob("resync", self._run_resync, state.watchdog)

    def _refresh_identity_if_untracked(self, context: Context, seen: Iterable[Snapshot]) -> Context:
        """Find out if a person has said whose the keys are that Vault does not know."""
        if not any(
            each.observed_ledger.ledger and each.observed_ledger.ledger.unexplained for each in seen
        ):
            return context
        try:
            identity = self._read_identity()
        except (ServiceError, OperatorActionRequiredError) as error:
            _log.warning("cannot find out whose the unexplained keys are: %s", error)
            return context
        if identity.installation != context.identity.installation:
            return context  # this process ends soon: its configuration is another one
        self._state.context = replace(context, identity=identity)
        return self._state.context

    def _poll_key_listing(self) -> None:
        """List the account's keys, and look at each target that the listing has news about."""
        state, context = self._state, self._state.context
        if context is None or not state.may_act():
            return
        if context.rate_limiter.unsynced_writes()[1]:
            sync_write_count(context)
        refused, began = context.rate_limiter.blocked_reason(), state.clock.monotonic()
        if began < self._next_listing_at and refused is None:
            return
        seen = state.registry.snapshots()
        context = self._refresh_identity_if_untracked(context, seen)
        try:
            account, news = poll_key_listing(context, seen)
        except ServiceError as error:
            error.already_logged, self._last_listing_error = (
                error.detail == self._last_listing_error,
                error.detail,
            )
            if isinstance(error, UnauthorizedError):
                context.rate_limiter.block_writes(str(error))
                _log.error("all changes are stopped: %s", error)
            else:
                _log.warning("cannot list the account's keys, trying again: %s", error)
            if isinstance(error, TransientError) and error.pauses_writes:
                self._rate_limited_at = began
                self._next_listing_at = began + (error.retry_after or 0.0)
            return
        if self._last_listing_error and refused is None:
            _log.warning("the account's keys can be listed again")
        self._last_listing_error = ""
        state.listing = account if context.fleet.dead_keys.dead_targets() else None
        state.budget_usage, state.budget_usage_at = (
            update_usage(context, seen, account),
            account.started_at,
        )
        calls = 1 + len(account.workspaces) + len(account.keys) // 100
        if context.rate_limiter.throttled_until() is not None:
            self._rate_limited_at = began
        slower = 2 if began - self._rate_limited_at < _RATE_LIMIT_SLOWDOWN_SECONDS else 1
        self._next_listing_at = began + 60 * calls * slower / MAX_LISTING_REQUESTS_PER_MINUTE
        if refused is not None:
            context.rate_limiter.unblock_writes()
            _log.warning("OpenRouter accepts the management key again, so changes continue")
        if refused is not None or self._resync_retry_pending:
            self.resync_job.start()
            return
        for name in news:
            self._reconciler.enqueue(name, account)

    def _run_resync(self) -> None:
        """Compare account, configuration and ledgers in full."""
        state, context = self._state, self._state.context
        if context is None or not state.may_act():
            return
        with log_context(job="resync"):
            self._sync_customers()  # so that a plan's new price holds for each key that is looked at
            try:
                done = self._resync_all_targets(context)
            except Exception as error:
                state.resync_error = type(error).__name__
                raise
        self._resync_retry_pending, state.resync_error = (
            done.listing_error is not None,
            done.listing_error,
        )
        if done.listing_error is not None:
            if not state.stop.is_set():
                _log.warning("the resync is repeated once the account's keys can be listed")
            return
        found = {"listed": done.key_count, "foreign": done.foreign_key_count}
        _log.log(
            logging.DEBUG if found == self._last_key_counts else logging.INFO, "resync", extra=found
        )
        self._last_key_counts = found
        try:
            state.key_expires_at = context.issuer.whoami_management().expires_at
        except ServiceError as error:
            _log.warning("cannot find out when the management key expires: %s", error)
        state.resynced_at = state.clock.now()

    def _resync_all_targets(self, context: Context) -> ResyncReport:
        table = self._state.registry
        try:
            close_interrupted_intents(context, table.targets())
        except (ServiceError, AuditUnavailableError) as error:
            _log.error("cannot settle the audit trail yet: %s", error)
        demands = table.pending_requests()

        done = resync(
            context,
            table.targets(),
            map_targets=partial(self._reconciler.map_targets, demands=demands),
            previous_failures=table.failures(),
            get_request=lambda target: demands.get(target.name),
        )
        if done.listing_error is None:
            removed = [
                (each.snapshot.target, each)
                for each in done.reports
                if each.snapshot is not None and not each.snapshot.target.is_configured
            ]
            table.set_removed_targets(target for target, _ in removed)
            for target, report in removed:
                self._reconciler.record_report(target, report)
        return done
