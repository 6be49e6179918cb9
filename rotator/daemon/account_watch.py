"""Compares the account with the targets: a quick listing every minute, a full resync every hour."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial

from rotator.adapters.logs.format import log_context
from rotator.core.model.snapshot import Identity, Snapshot
from rotator.daemon.controller.reconciler import Reconciler
from rotator.daemon.controller.state import State
from rotator.daemon.jobs import Job
from rotator.engine.context import Context
from rotator.engine.observation.key_watch import watch
from rotator.engine.resync import ResyncReport, resync, settle_interrupted
from rotator.engine.storage.quota import share_writes
from rotator.engine.usage import take_stock
from rotator.errors import AuditUnavailable, ServiceError, Transient, Unauthorised, Undecided

_log = logging.getLogger(__name__)

CALLS_A_MINUTE = 20
"""How many calls listings may take on average. One call returns 100 keys."""

_SLOWER_FOR = 3600.0
"""Seconds after a 429 in which listings may take only half as many."""


class AccountWatch:
    """Notices what others did to the account's keys.

    Attributes:
        listing: the job that lists the keys, and looks at targets with news.
        resync: the job that looks at every target.
    """

    def __init__(
        self,
        state: State,
        reconciler: Reconciler,
        identity: Callable[[], Identity],
        find_members: Callable[[], object] = lambda: None,
    ) -> None:
        self._state = state
        self._find_members = find_members
        self._reconciler = reconciler
        self._identity = identity
        self._not_before = self._limited_at = float("-inf")
        self._resync_again = False
        self._found: dict[str, int] = {}
        self._failing = ""
        self.listing = Job("listing", self._list, state.progress)
        self.resync = Job("resync", self._resync, state.progress)

    def _hear_answer(self, context: Context, seen: Iterable[Snapshot]) -> Context:
        """Find out if a person has said whose the keys are that Vault does not know."""
        if not any(each.stored.ledger and each.stored.ledger.unexplained for each in seen):
            return context
        try:
            identity = self._identity()
        except (ServiceError, Undecided) as error:
            _log.warning("cannot find out whose the unexplained keys are: %s", error)
            return context
        if identity.installation != context.identity.installation:
            return context  # this process ends soon: its configuration is another one
        self._state.context = replace(context, identity=identity)
        return self._state.context

    def _list(self) -> None:
        """List the account's keys, and look at each target that the listing has news about."""
        state, context = self._state, self._state.context
        if context is None or not state.may_act():
            return
        if context.gate.unshared()[1]:
            share_writes(context)
        refused, began = context.gate.refused(), state.clock.monotonic()
        if began < self._not_before and refused is None:
            return
        seen = state.table.snapshots()
        context = self._hear_answer(context, seen)
        try:
            account, news = watch(context, seen)
        except ServiceError as error:
            error.told, self._failing = error.detail == self._failing, error.detail
            if isinstance(error, Unauthorised):
                context.gate.refuse(str(error))
                _log.error("all changes are stopped: %s", error)
            else:
                _log.warning("cannot list the account's keys, trying again: %s", error)
            if isinstance(error, Transient) and error.pauses_writes:
                self._limited_at = began
                self._not_before = began + (error.retry_after or 0.0)
            return
        if self._failing and refused is None:
            _log.warning("the account's keys can be listed again")
        self._failing = ""
        state.listing = account if context.fleet.dead_keys.dead_targets() else None
        state.uses, state.used_at = take_stock(context, seen, account), account.at
        calls = 1 + len(account.workspaces) + len(account.keys) // 100
        if context.gate.paused_until() is not None:
            self._limited_at = began
        slower = 2 if began - self._limited_at < _SLOWER_FOR else 1
        self._not_before = began + 60 * calls * slower / CALLS_A_MINUTE
        if refused is not None:
            context.gate.accept()
            _log.warning("OpenRouter accepts the management key again, so changes continue")
        if refused is not None or self._resync_again:
            self.resync.start()
            return
        for name in news:
            self._reconciler.queue(name, account)

    def _resync(self) -> None:
        """Compare account, configuration and ledgers in full."""
        state, context = self._state, self._state.context
        if context is None or not state.may_act():
            return
        with log_context(job="resync"):
            self._find_members()  # so that a plan's new price holds for each key that is looked at
            try:
                done = self._compare(context)
            except Exception as error:
                state.resync_error = type(error).__name__
                raise
        self._resync_again, state.resync_error = done.failed is not None, done.failed
        if done.failed is not None:
            if not state.stop.is_set():
                _log.warning("the resync is repeated once the account's keys can be listed")
            return
        found = {"listed": done.keys, "foreign": done.foreign}
        _log.log(logging.DEBUG if found == self._found else logging.INFO, "resync", extra=found)
        self._found = found
        try:
            state.key_expires_at = context.issuer.whoami_management().expires_at
        except ServiceError as error:
            _log.warning("cannot find out when the management key expires: %s", error)
        state.resynced_at = state.clock.now()

    def _compare(self, context: Context) -> ResyncReport:
        table = self._state.table
        try:
            settle_interrupted(context, table.targets())
        except (ServiceError, AuditUnavailable) as error:
            _log.error("cannot settle the audit trail yet: %s", error)
        demands = table.demands()

        done = resync(
            context,
            table.targets(),
            for_each=partial(self._reconciler.for_each, demands=demands),
            earlier=table.failures(),
            demand=lambda target: demands.get(target.name),
        )
        if done.failed is None:
            removed = [
                (each.snapshot.target, each)
                for each in done.reports
                if each.snapshot is not None and not each.snapshot.target.configured
            ]
            table.keep_removed(target for target, _ in removed)
            for target, report in removed:
                self._reconciler.remember(target, report)
        return done
