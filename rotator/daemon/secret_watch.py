"""Looks at the secrets that applications read as often as at the account, to see what others wrote."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterable

from rotator.core.customers.group import Group
from rotator.core.keys import installation
from rotator.daemon import notifications
from rotator.daemon.controller.reconciler import Reconciler
from rotator.daemon.controller.state import State
from rotator.daemon.jobs import Job
from rotator.engine.context import Context
from rotator.engine.customers import store
from rotator.engine.observation.secret_watch import SecretWatch
from rotator.engine.storage import usage_reports
from rotator.engine.storage.documents import write_documents_again
from rotator.engine.storage.ledger_changes import is_outdated, read_ledger_changes
from rotator.errors import ServiceError

_log = logging.getLogger(__name__)

CALLS_A_SECOND = 5
"""How many secrets Vault is asked for, so that many targets are no burden to it."""


def keep_documents(context: Context, groups: Iterable[Group]) -> None:
    """Keep Vault from deleting the documents that belong to no single target."""
    lists = (store.document_name(group, path) for group in groups for path in group.members)
    others = (*usage_reports.documents(context.clock.now()), notifications.DOCUMENT)
    write_documents_again(context, (installation.DOCUMENT, *others, *lists))


class SecretsJob(Job):
    """Asks for each secret, and looks at the targets for which it holds something else."""

    def __init__(self, state: State, reconciler: Reconciler) -> None:
        super().__init__("secrets", self._look, state.progress)
        self._state = state
        self._reconciler = reconciler
        self._watch = SecretWatch()

    def _queue_changed_ledgers(self, context: Context) -> None:
        """Reconcile the targets whose ledgers a command changed, such as by a hold."""
        if self._state.stop.wait(1 / CALLS_A_SECOND):
            return
        try:
            changes = read_ledger_changes(context)
        except ServiceError as error:
            _log.info("failed to read the index of changed ledgers, will retry: %s", error)
            return
        for snapshot in self._state.table.snapshots(changes):
            if is_outdated(snapshot, changes):
                self._reconciler.queue(snapshot.target.name)

    def _look(self) -> None:
        """Ask for as many secrets as there is time for; the next run goes on with the others."""
        state, context = self._state, self._state.context
        if context is None or not state.may_act():
            return
        keep_documents(context, state.config.groups)
        self._queue_changed_ledgers(context)
        by_path: dict[str, list[str]] = defaultdict(list)
        for target in state.table.targets():
            by_path[target.secret.path].append(target.name)
        until = state.clock.monotonic() + state.config.daemon.watch.total_seconds()
        for path in self._watch.in_turn(by_path.keys()):
            if state.clock.monotonic() > until or state.stop.wait(1 / CALLS_A_SECOND):
                return
            seen = state.table.snapshots(by_path[path])
            try:
                news = self._watch.news(context, path, seen) if seen else ()
            except ServiceError as error:  # the next look at its targets says so to people
                _log.info("cannot see if a secret has changed: %s", error)
                continue
            for name in news:
                self._reconciler.queue(name)
