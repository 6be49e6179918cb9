"""Alerts and their deduplication: operators are notified once each time that a problem begins.

Several processes, such as daemons and cron jobs, may watch the same targets, and each has its own
latest observation. They share a stored record of the alerts that were sent. An alert belongs to a
*subject*, which is a target or something that affects all targets.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from copy import replace
from datetime import datetime, timedelta
from enum import IntEnum, auto
from typing import Any

from rotator.core.formatting import short_hash
from rotator.core.ledger.model import FailureRecord
from rotator.core.reasons import Reason
from rotator.core.scheduling.timestamps import parse_timestamp
from rotator.core.target import Target, parse_customer_ref
from rotator.errors import STORE, VAULT, OutcomeUnknownError, ServiceError, TransientError
from rotator.structs import Frozen

SentAlerts = Mapping[str, Mapping[str, datetime]]
"""When each alert was sent, by subject and then by the alert's name."""

_FAILURE_ALERT_DELAY = timedelta(hours=1)
"""How long a target must keep failing before an alert is sent, so that brief faults send none."""

POLICY_UPDATE_WAIT = timedelta(days=1)
"""`rotator add` has printed the lines for the Vault policy, which may have to await a review."""

FAILURE_ALERT = "failing"
"""The name of the alert about a target's failure."""

QUESTION_SUBJECT = "*question"
"""The prefix of the subjects that have an instance's question to the operator."""

_QUESTION_RETENTION = timedelta(days=1)
"""Nobody resolves the question of a mistyped instance, and a repeated mistake must be notified."""

_SENT_ALERT_RETENTION = timedelta(days=90)
"""How long a sent alert stays on record if its subject is no longer observed."""


class NotificationType(IntEnum):
    """Apprise's types, by which a paging service decides whom to wake. The most severe is last."""

    INFO = auto()
    WARNING = auto()
    FAILURE = auto()


class AlertSeverity(IntEnum):
    """Decides an alert's type, and the order of lines. A long notification drops the last ones."""

    BLOCKING = auto()
    """No key can be used or changed."""
    OUTAGE = auto()
    """An application's requests are rejected."""
    RECOVERY = auto()
    FAULT = auto()
    """A target or rotator itself needs an operator."""
    APPLICATION_AT_LIMIT = auto()
    """An application's spent limit that rejects no requests, or whose `notify_at` lacks 100."""
    DISABLED = auto()
    AT_LIMIT = auto()
    """Customers and unmanaged keys reach their limits routinely, which must page nobody."""
    OVERSPENDING = auto()
    NEARLY_SPENT = auto()
    THRESHOLD = auto()
    NOTICE = auto()

    @property
    def notification_type(self) -> NotificationType:
        return _TYPE_BY_SEVERITY.get(self, NotificationType.INFO)


_TYPE_BY_SEVERITY = {
    AlertSeverity.BLOCKING: NotificationType.FAILURE,
    AlertSeverity.OUTAGE: NotificationType.FAILURE,
    AlertSeverity.FAULT: NotificationType.WARNING,
    AlertSeverity.APPLICATION_AT_LIMIT: NotificationType.WARNING,
    AlertSeverity.OVERSPENDING: NotificationType.WARNING,
}


class _AlertOptions(Frozen, kw_only=True):
    position: float = 0.0
    second_name: str = ""
    outage_name: str = ""
    notify_after: timedelta = timedelta()
    urgent_after: timedelta = timedelta()


class Alert(_AlertOptions):
    """One problem that operators are notified of, or the end of a subject's problems.

    Attributes:
        name: identifies the alert within its subject. Both are stored, so they must stay the same
            while the problem lasts, even if the text changes.
        headline: a fixed phrase of at most 60 characters, after the target, group or key hash if
            there is one. It has no customer ID, key name or error text.
        position: orders the alerts of one severity.
        second_name: another name under which the alert counts as sent, or "".
        outage_name: the alert under `name_outage_subject` that reports the same outage earlier, or
            "". Urgent destinations get only the first of the two.
        notify_after: how long the problem must last before `notify.to` gets the alert.
        urgent_after: the same for `notify.urgent`.
    """

    subject: str
    name: str
    text: str
    severity: AlertSeverity
    headline: str

    @property
    def rank(self) -> tuple[AlertSeverity, float]:
        return self.severity, self.position

    @property
    def stored_names(self) -> tuple[str, ...]:
        return (self.name, self.second_name) if self.second_name else (self.name,)


class _AlertSetOptions(Frozen, kw_only=True):
    recovery: Alert | None = None
    unchecked: tuple[str, ...] = ()
    marks: tuple[str, ...] = ()


class AlertSet(_AlertSetOptions):
    """The active alerts of one subject at one time.

    Attributes:
        observed_at: when the subject was observed.
        recovery: what to send when all sent alerts are resolved, or None.
        unchecked: the names of alerts that the observation can neither raise nor resolve.
        marks: names that are recorded like alerts, but not sent, to time a problem across processes.
    """

    observed_at: datetime
    alerts: tuple[Alert, ...] = ()


def name_outage_subject(subject: str) -> str:
    """Return the subject for outages of `subject`. It is stored, so a change would repeat alerts."""
    return f"*outage {subject}"


def build_recovery(subject: str, text: str, headline: str) -> Alert:
    """Return the message that a subject's problems have ended. It is not stored, so it has no name."""
    return Alert(subject, "", text, AlertSeverity.RECOVERY, headline)


def format_headline(target_name: str, phrase: str) -> str:
    """Return a headline about a target, if that is known. A customer's group replaces its ID."""
    customer = parse_customer_ref(target_name)
    return f"{customer.group if customer else target_name}: {phrase}" if target_name else phrase


def build_target_alert(
    target: Target, name: str, text: str, severity: AlertSeverity, phrase: str
) -> Alert:
    """Return an alert whose subject is a target. `phrase` is the fixed part of its headline."""
    return Alert(target.name, name, text, severity, format_headline(target.name, phrase))


def is_store_failure(failure: FailureRecord) -> bool:
    """Return whether a call to the store failed. Only the detail of a failure names the service."""
    return failure.detail.startswith((f"{STORE}: ", f"{VAULT}: "))


def classify_outage(error: ServiceError | None) -> str:
    """Return a name that the causes of an outage share if they need the same action.

    The name is "" for a cause that needs no known action, such as a cluster without a leader.
    """
    if error is None:
        return ""
    if not isinstance(error, TransientError | OutcomeUnknownError):
        return error.reason
    if not error.advice:
        return ""
    return "unreachable" if error.status is None or error.is_malformed else f"HTTP {error.status}"


def name_finding_alert(reason: Reason, key_hash: str | None) -> str:
    return f"{reason} {short_hash(key_hash or '')}".strip()


def build_failure_alert(
    target: Target, failure: FailureRecord, now: datetime, consumer_impact: str
) -> Alert | None:
    """Return the alert about a failure that has lasted an hour.

    If the store rejects the target's secret, the alert is immediate, because waiting does not help.

    Args:
        consumer_impact: a sentence on whether applications have a working key during the failure.
    """
    if failure.reason is Reason.REFUSED and is_store_failure(failure):
        text = f"rotator cannot use its secret: {failure.detail}. {consumer_impact}"
        phrase = "rotator cannot use the secret"
    elif now - failure.since > _FAILURE_ALERT_DELAY:
        # OpenRouter's errors name no target, so targets that fail alike share a line.
        cause = failure.reason.describe(failure.detail).rstrip(". ")
        text = (
            f"a change has been failing for more than an hour: {cause}. {consumer_impact} "
            "rotator keeps trying. Run `rotator status` for details."
        )
        phrase = "a change keeps failing"
    else:
        return None
    return build_target_alert(target, FAILURE_ALERT, text, AlertSeverity.FAULT, phrase)


def defer_alerts(
    alert_set: AlertSet,
    sent_times: Mapping[str, datetime],
    now: datetime,
    get_delay: Callable[[Alert], timedelta],
) -> AlertSet:
    """Return the set without the alerts whose delay is not over, and with the marks that time them."""
    marks = {alert: f"{alert.name} first seen" for alert in alert_set.alerts if get_delay(alert)}
    early = {
        alert for alert, mark in marks.items() if now - sent_times.get(mark, now) < get_delay(alert)
    }
    due = tuple(alert for alert in alert_set.alerts if alert not in early)
    return replace(alert_set, alerts=due, marks=tuple(marks.values())) if marks else alert_set


def find_new_alerts(sent: SentAlerts, current: Mapping[str, AlertSet]) -> Iterator[Alert]:
    """Yield each unsent alert, and the recovery of each subject whose sent alerts have all ended."""
    for subject, alert_set in sorted(current.items()):
        sent_names = sent.get(subject, {}).keys()
        # Two findings can have one name, and the store's outage has one text under two names.
        by_name = {alert.name: alert for alert in alert_set.alerts}
        unsent = (alert for alert in by_name.values() if sent_names.isdisjoint(alert.stored_names))
        yield from {alert.text: alert for alert in unsent}.values()
        if sent_names and alert_set.recovery is not None and not alert_set.alerts:
            yield alert_set.recovery


def find_most_severe(alerts: Iterable[Alert]) -> Alert:
    """Return the alert that gives a notification its type and its headline."""
    return min(
        alerts,
        key=lambda alert: (
            -alert.severity.notification_type,
            alert.severity is AlertSeverity.RECOVERY,
            alert.rank,
        ),
    )


def mark_alerts_sent(
    sent: SentAlerts, current: Mapping[str, AlertSet], now: datetime
) -> dict[str, dict[str, datetime]]:
    """Return the record of sent alerts after the current ones were sent.

    A resolved alert is dropped from the record, so that it is sent again if the problem returns. An
    alert that another process sent after the observation is kept. A subject that is missing from
    `current` keeps each alert for 90 days after it was sent, and a question for one day.
    """
    updated: dict[str, dict[str, datetime]] = {}
    for subject in sent.keys() | current.keys():
        sent_times = sent.get(subject, {})
        alert_set = current.get(subject)
        if alert_set is None:
            is_question = subject.startswith(QUESTION_SUBJECT)
            retention = _QUESTION_RETENTION if is_question else _SENT_ALERT_RETENTION
            kept = {
                name: sent_at for name, sent_at in sent_times.items() if now - sent_at < retention
            }
        else:
            names = [name for alert in alert_set.alerts for name in alert.stored_names]
            names += alert_set.marks
            # Another process may have sent an alert after this observation. The observation then
            # does not show that the alert is resolved.
            unresolved = {
                name: sent_at
                for name, sent_at in sent_times.items()
                if name in names or name in alert_set.unchecked or sent_at > alert_set.observed_at
            }
            kept = {**dict.fromkeys(names, now), **unresolved}
        if kept:
            updated[subject] = kept
    return updated


def encode_sent_alerts(sent: SentAlerts) -> dict[str, Any]:
    """Return the JSON document in which the record of sent alerts is stored."""
    return {
        "targets": {
            subject: {
                name: sent_at.isoformat(timespec="seconds") for name, sent_at in sent_times.items()
            }
            for subject, sent_times in sent.items()
        }
    }


def decode_sent_alerts(document: Mapping[str, Any]) -> SentAlerts:
    """Parse a document that `encode_sent_alerts` returned.

    Raises:
        ValueError, TypeError, KeyError, AttributeError: the document is damaged.
    """
    return {
        subject: {name: parse_timestamp(sent_at) for name, sent_at in sent_times.items()}
        for subject, sent_times in document["targets"].items()
    }
