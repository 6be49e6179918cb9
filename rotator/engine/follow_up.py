"""The warnings, incidents and bookkeeping that follow from a reconcile's actions.

Most of this work waits until the loop has ended, so that it can neither delay nor fail an action,
such as the disabling of a leaked key. The planner has no part in it, and it changes no key.
"""

from collections.abc import Callable
from contextlib import suppress
from math import inf

from rotator.core.keys.model import KeyLimit
from rotator.core.ledger.model import RetiringKey
from rotator.core.model.actions import (
    Finding,
    Plan,
    RotateKey,
    SetKeyLimit,
)
from rotator.core.model.request import OperatorRequest, is_emergency
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.rotation import find_predecessor
from rotator.core.reasons import Reason
from rotator.core.rules.switching.evidence import list_newer_old_keys
from rotator.core.rules.switching.losses import (
    build_reported_edit,
    check_cut_off,
    check_unused_successor,
    find_key_disabled_in_use,
)
from rotator.core.status.incidents import find_incident
from rotator.core.status.key_warnings import list_key_warnings
from rotator.core.target import Target
from rotator.engine.actions.attempt import ActionAttempt
from rotator.engine.actions.limits import record_accepted_limits, record_expected_limits
from rotator.engine.context import Context, log
from rotator.engine.observation.observe import Observation, look_up_key
from rotator.engine.reporting import (
    log_keys_in_other_fields,
)
from rotator.engine.storage.incidents import record_incident
from rotator.errors import (
    RotatorError,
    ServiceError,
)
from rotator.structs import Mutable, field


class FollowUp(Mutable):
    """Collects what the actions of one reconcile leave to do, and does that afterwards."""

    key_warnings: tuple[str, ...] = ()
    disabled_in_use: tuple[tuple[Observation, RetiringKey], ...] = ()
    """The disabled keys that may still be in use, each with the observation of that time."""
    recreated_secret: tuple[Snapshot, Finding] | None = None
    """The incident of an emptied secret that an emergency has written again, yet to be recorded."""
    created_first_key: bool = False
    may_have_wrong_field: bool = False
    """Whether an application's first key was published beside another key."""
    set_limits: dict[str, KeyLimit] = field(default_factory=dict)
    """The limits that this reconcile has set, by key. The ledger does not expect them yet."""

    def find_incident(
        self, context: Context, observation: Observation, plan: Plan
    ) -> Finding | None:
        """Return the incident that a plan responds to, unless it corrects rotator's own limit."""
        incident = find_incident(observation.snapshot, plan)
        if incident is None or not isinstance(action := plan.action, SetKeyLimit):
            return incident
        if action.key in self.set_limits:
            return None
        if action.key not in observation.snapshot.lookups:
            # The listing may be older than a limit that another process has set and recorded.
            with suppress(ServiceError):
                look_up_key(context, observation, action.key)
        return find_incident(observation.snapshot, plan)

    def note_attempt(self, before: Snapshot, plan: Plan, attempt: ActionAttempt) -> None:
        """Remember what an action has changed since the snapshot `before`."""
        if (after := attempt.observed_ledger.ledger) is not None:
            self.key_warnings += tuple(list_key_warnings(before, after))
        action = plan.action
        if action is None or attempt.error is not None:
            return
        if isinstance(action, RotateKey) and _has_no_key_yet(before):
            self.created_first_key = True
            # An emergency's command searches the secret itself, after its revocations.
            is_searched = not (before.target.is_customer or is_emergency(before.request))
            self.may_have_wrong_field = is_searched and attempt.has_keys_in_other_fields
        if isinstance(action, SetKeyLimit):
            self.set_limits[action.key] = action.limit
        if entry := find_key_disabled_in_use(attempt.snapshot, action):
            self.disabled_in_use += ((attempt.observation, entry),)

    def note_incident(
        self, attempt: ActionAttempt, incident: Finding, request: OperatorRequest | None
    ) -> None:
        """Record the incident that a successful action has responded to, now or after the loop."""
        # An emergency does not wait for the extra writes, and its operator knows of the problem.
        if not is_emergency(request):
            record_incident(attempt.context, attempt.snapshot, incident)
        elif incident.reason is Reason.WITHDRAWN:
            self.recreated_secret = attempt.snapshot, incident  # but not of the lost fields

    def run(
        self,
        context: Context,
        target: Target,
        latest: Observation | None,
        on_warning: Callable[[str], None],
    ) -> None:
        """Do the collected work. `latest` is the loop's last observation, if it has one."""
        for warning in self.key_warnings:
            log.warning("target %s: %s", target.name, warning)
            on_warning(warning)
        if self.set_limits:
            record_expected_limits(context, target, self.set_limits, latest)
        elif latest is not None:
            record_accepted_limits(context, latest)
        for observed, entry in self.disabled_in_use:
            _look_up_newer_keys(context, observed, entry)
            if incident := check_cut_off(observed.snapshot, entry):
                record_incident(context, observed.snapshot, incident)
                on_warning(incident.detail)
                _mark_reported(context, latest or observed, incident)
        if latest is not None:
            incident = check_unused_successor(latest.snapshot)
            # The ledger's check-and-set comes first, so that only one process reports the incident.
            if incident is not None and _mark_reported(context, latest, incident):
                record_incident(context, latest.snapshot, incident)
        if self.recreated_secret is not None:
            snapshot, incident = self.recreated_secret
            record_incident(context, snapshot, incident)
            on_warning(incident.detail)
        if self.may_have_wrong_field:
            log_keys_in_other_fields(context, target)


def _mark_reported(context: Context, observation: Observation, incident: Finding) -> bool:
    """Record that a revoked key's incident is reported, and return whether this call did so."""
    if edit := build_reported_edit(observation.snapshot.observed_ledger.ledger, incident.key):
        with suppress(RotatorError), context.fleet.shutdown.track_change():
            ActionAttempt.start(context, observation, incident.reason).edit_ledger(edit)
            return True
    return False


def _look_up_newer_keys(context: Context, observation: Observation, entry: RetiringKey) -> None:
    """Look up the keys that replaced an old key. After a failure, their spending stays unknown."""
    snapshot = observation.snapshot

    def look_up(_: Target) -> None:
        with suppress(ServiceError):
            for key in (snapshot.served, *list_newer_old_keys(snapshot, entry)):
                if key is not None and key.hash not in snapshot.lookups:
                    look_up_key(context, observation, key.hash)

    # An emergency has yet to deliver its new key, and needs the rest of its wait budget for that.
    seconds = context.wait_budget.remaining_seconds / 2
    context.run_in_parallel(look_up, [snapshot.target], seconds if seconds < inf else None)


def _has_no_key_yet(snapshot: Snapshot) -> bool:
    return snapshot.ledger.foreign is None and find_predecessor(snapshot.ledger) is None
