"""Decides whether rotator can do its job, for the daemon and for single runs.

Health needs evidence: the decision asks what has succeeded, and knows no list of faults. Times are
seconds on the caller's clock, which for the daemon stands still while the machine sleeps.
"""

from rotator.structs import Frozen

LASTING_FAILURE_SECONDS = 3600.0


class Attempt(Frozen):
    """The latest attempt to use something that rotator depends on.

    Attributes:
        error: why the attempt failed, or None if it succeeded.
        has_own_alert: whether a faster alert reports this failure.
    """

    at: float
    error: str | None = None
    has_own_alert: bool = False


class Evidence(Frozen):
    """What a process knows about its dependencies. None means that there was no attempt yet.

    Attributes:
        listing: the listing of the account's keys.
        has_undelivered_alerts: whether a whole list of destinations refused a pending notification.
    """

    store: Attempt | None = None
    audit: Attempt | None = None
    listing: Attempt | None = None
    has_undelivered_alerts: bool = False


class Health(Frozen):
    """The result of `assess_health`.

    Attributes:
        can_work: whether rotator can do its job, and so may ping the dead man's switch.
        has_succeeded: whether all attempts succeeded, so that an earlier failure is over.
        failing_since: the first failure since the last success, for the next assessment.
        lasting_error: the current cause of a failure that needs a notification, or None.
    """

    can_work: bool = False
    has_succeeded: bool = False
    failing_since: float | None = None
    lasting_error: str | None = None


def assess_health(evidence: Evidence, failing_since: float | None = None) -> Health:
    """Return whether rotator can do its job, and whether a failure has lasted for an hour.

    A failure lasts only if it was observed again an hour later, so time alone raises no alert.
    Undelivered alerts only stop the ping: a notification about them would be outdated on arrival.
    """
    attempts = (evidence.store, evidence.audit, evidence.listing)
    failures = [attempt for attempt in attempts if attempt and attempt.error is not None]
    if not failures:
        if None in attempts:
            return Health(failing_since=failing_since)
        return Health(can_work=not evidence.has_undelivered_alerts, has_succeeded=True)
    # The store comes first, because its failure can cause the others.
    failure = failures[0]
    since = failure.at if failing_since is None else min(failing_since, failure.at)
    needs_alert = failure.at - since >= LASTING_FAILURE_SECONDS and not failure.has_own_alert
    return Health(failing_since=since, lasting_error=failure.error if needs_alert else None)
