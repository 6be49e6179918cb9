"""Collects the whole account's spending for the status page.

Nothing is collected unless the page may show it, so a page on a public address cannot reveal it.
"""

import logging
from collections.abc import Callable, Iterable
from math import inf

from rotator.core.spending.account import summarize_account
from rotator.core.spending.activity import ActivityRow, build_activity_report
from rotator.daemon.controller.state import DaemonState
from rotator.daemon.jobs import Job, JobSet
from rotator.engine.context import Context
from rotator.engine.observation.key_listing import AccountListing
from rotator.engine.usage import compute_listed_usage, update_usage
from rotator.errors import ConfigurationError, ServiceError

_log = logging.getLogger(__name__)

_ACTIVITY_INTERVAL_SECONDS = 3600.0


class SpendingWatcher:
    """Summarizes each key listing, and requests the activity at most once an hour.

    The request has a thread of its own, and bypasses the rate limiter and the watchdog's deadlines,
    so that its failure neither delays a rotation nor raises an alert.
    """

    def __init__(
        self, state: DaemonState, jobs: JobSet, fetch: Callable[[], Iterable[ActivityRow]]
    ) -> None:
        self._state = state
        self._fetch_activity = fetch
        self._next_request_at = -inf
        self._activity_job = jobs.bind(Job.ACTIVITY, self._poll_activity)

    def record_listing(self, context: Context, listing: AccountListing, *, is_resync: bool) -> None:
        """Publish the spending in a listing (listing and resync jobs)."""
        state = self._state
        if state.config.http is None or not state.config.http.shows_account:
            return
        if state.resynced_at is None:  # Until then, adopted keys would seem to be unmanaged.
            return
        # OpenRouter has just responded, so an outage does not use up this hour's request.
        self._activity_job.start()
        snapshots = state.registry.snapshots()
        if state.budget_usage_at is None:  # The listing job first runs a minute after the start.
            state.budget_usage = update_usage(context, snapshots, listing)
            state.budget_usage_at = listing.started_at
        spending = summarize_account(
            listing.keys.values(),
            compute_listed_usage(context, snapshots, listing),
            {target.name for target in state.registry.targets()},
            context.identity.installation,
            listing.workspaces,
            is_complete=listing.is_complete,
        )
        # Only a resync lists the workspaces that no target uses.
        if state.account_spending is not None and (listing.workspace_errors or not is_resync):
            spending = spending.with_unlisted_workspaces(state.account_spending)
        state.account_spending = spending

    def _poll_activity(self) -> None:
        """Request the activity if that is due. A failure keeps the last report (activity job)."""
        state = self._state
        if state.clock.monotonic() < self._next_request_at or state.stop.is_set():
            return
        self._next_request_at = state.clock.monotonic() + _ACTIVITY_INTERVAL_SECONDS
        try:
            rows = self._fetch_activity()
        except (ServiceError, ConfigurationError) as error:
            _log.info("failed to read the activity for the status page, will retry: %s", error)
            state.activity_error = str(error)
        else:
            state.activity = build_activity_report(rows, state.clock.now())
            state.activity_error = None
