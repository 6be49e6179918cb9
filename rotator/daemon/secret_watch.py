"""Looks at the secrets that applications read as often as at the account, to see what others wrote."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterable

from rotator.core.customers.group import Group
from rotator.core.keys import installation
from rotator.daemon import notifications
from rotator.daemon.controller.reconciler import Reconciler
from rotator.daemon.controller.state import DaemonState
from rotator.daemon.jobs import BackgroundJob
from rotator.engine.context import Context
from rotator.engine.customers import store
from rotator.engine.observation.secret_watch import SecretChangeDetector
from rotator.engine.storage import usage_reports
from rotator.engine.storage.documents import refresh_expiring_documents
from rotator.engine.storage.ledger_changes import is_snapshot_outdated, read_ledger_changes
from rotator.errors import ServiceError

_log = logging.getLogger(__name__)

MAX_VAULT_REQUESTS_PER_SECOND = 5
"""How many secrets Vault is asked for, so that many targets are no burden to it."""


def refresh_shared_documents(context: Context, groups: Iterable[Group]) -> None:
    """Keep Vault from deleting the documents that belong to no single target."""
    lists = (store.roster_document_name(group, path) for group in groups for path in group.members)
    others = (
        *usage_reports.iter_spend_document_names(context.clock.now()),
        notifications.SENT_ALERTS_DOCUMENT,
    )
    refresh_expiring_documents(context, (installation.INSTALLATION_DOCUMENT, *others, *lists))


class SecretWatchJob(BackgroundJob):
    """Asks for each secret, and looks at the targets for which it holds something else."""

    def __init__(self, state: DaemonState, reconciler: Reconciler) -> None:
        super().__init__("secrets", self._poll_secrets, state.watchdog)
        self._state = state
        self._reconciler = reconciler
        self._watch = SecretChangeDetector()

    def _queue_changed_ledgers(self, context: Context) -> None:
        """Reconcile the targets whose ledgers a command changed, such as by a hold."""
        if self._state.stop.wait(1 / MAX_VAULT_REQUESTS_PER_SECOND):
            return
        try:
            changes = read_ledger_changes(context)
        except ServiceError as error:
            _log.info("failed to read the index of changed ledgers, will retry: %s", error)
            return
        for snapshot in self._state.registry.snapshots(changes):
            if is_snapshot_outdated(snapshot, changes):
                self._reconciler.enqueue(snapshot.target.name)

    def _poll_secrets(self) -> None:
        """Ask for as many secrets as there is time for; the next run goes on with the others."""
        state, context = self._state, self._state.context
        if context is None or not state.may_act():
            return
        refresh_shared_documents(context, state.config.groups)
        self._queue_changed_ledgers(context)
        by_path: dict[str, list[str]] = defaultdict(list)
        for target in state.registry.targets():
            by_path[target.secret.path].append(target.name)
        until = state.clock.monotonic() + state.config.daemon.watch.total_seconds()
        for path in self._watch.order_for_polling(by_path.keys()):
            if state.clock.monotonic() > until or state.stop.wait(
                1 / MAX_VAULT_REQUESTS_PER_SECOND
            ):
                return
            seen = state.registry.snapshots(by_path[path])
            try:
                news = self._watch.find_changed_targets(context, path, seen) if seen else ()
            except ServiceError as error:  # the next look at its targets says so to people
                _log.info("cannot see if a secret has changed: %s", error)
                continue
            for name in news:
                self._reconciler.enqueue(name)
