"""Alerts and their deduplication: operators are notified once each time that a problem begins.

Several processes, such as daemons and cron jobs, may watch the same targets, and each has its own
latest observation. They share a stored record of the alerts that were sent. An alert belongs to a
*subject*, which is a target or something that affects all targets.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import IntEnum, auto
from typing import Any

from rotator.core.formatting import short_hash
from rotator.core.ledger.model import FailureRecord
from rotator.core.model.actions import Finding
from rotator.core.reasons import Reason
from rotator.core.scheduling.timestamps import parse_timestamp
from rotator.errors import STORE, VAULT, OutcomeUnknownError, ServiceError, TransientError

SentAlerts = Mapping[str, Mapping[str, datetime]]
"""When each alert was sent, by subject and then by the alert's name."""

_FAILURE_ALERT_DELAY = timedelta(hours=1)
"""How long a target must keep failing before an alert is sent, so that brief faults send none."""

QUESTION_SUBJECT = "*question"
"""The prefix of the subjects that have an instance's question to the operator."""

_QUESTION_RETENTION = timedelta(days=1)
"""Nobody resolves the question of a mistyped instance, and a repeated mistake must be notified."""

_SENT_ALERT_RETENTION = timedelta(days=90)
"""How long a sent alert stays on record if its subject is no longer observed."""

_RETIRED_ALERTS = ("ends", "runaway")
"""The last words of the names of alerts that only 0.8.0 and earlier raise.

They stay on record for a day, because such a daemon beside this one would repeat them at each poll.
"""


class AlertSeverity(IntEnum):
    """The order of a notification's lines. A long notification drops the last ones."""

    BLOCKING = auto()
    """No key can be used or changed, or an application's served key is rejected."""
    FAULT = auto()
    """The default: a target or rotator itself needs an operator."""
    DISABLED = auto()
    AT_LIMIT = auto()
    OVERSPENDING = auto()
    NEARLY_SPENT = auto()
    THRESHOLD = auto()
    NOTICE = auto()


class NotificationType(IntEnum):
    """Apprise's types, by which a paging service decides whom to wake. The most severe is last."""

    INFO = auto()
    WARNING = auto()
    FAILURE = auto()


@dataclass(frozen=True, slots=True)
class AlertSet:
    """The active alerts of one subject at one time.

    Attributes:
        observed_at: when the subject was observed.
        alerts: each alert's text by its name. The name is stored and identifies the alert, so it
            must stay the same while the problem lasts, even if the text changes.
        legacy_names: by an alert's name, another name under which it counts as sent, such as the
            name that 0.3.0 stores for it.
        resolved_message: the notification to send when all sent alerts are resolved, or "".
        ranks: by an alert's text, its severity and its position among alerts of that severity.
        unchecked: the names of alerts that the observation can neither raise nor resolve.
        is_application: whether the subject is a target that is not a customer.
    """

    observed_at: datetime
    alerts: Mapping[str, str] = field(default_factory=dict)
    legacy_names: Mapping[str, str] = field(default_factory=dict)
    resolved_message: str = ""
    ranks: Mapping[str, tuple[AlertSeverity, float]] = field(default_factory=dict)
    unchecked: tuple[str, ...] = field(default=(), kw_only=True)
    is_application: bool = field(default=False, kw_only=True)

    def get_rank(self, text: str) -> tuple[AlertSeverity, float]:
        return self.ranks.get(text, (AlertSeverity.FAULT, 0.0))

    def get_notification_type(self, text: str) -> NotificationType:
        """Return the type that an alert, or the resolved message, needs."""
        severity = self.get_rank(text)[0] if self.alerts else AlertSeverity.NOTICE
        if severity is AlertSeverity.BLOCKING:
            return NotificationType.FAILURE
        is_fault = severity in (AlertSeverity.FAULT, AlertSeverity.OVERSPENDING)
        is_spent = severity in (AlertSeverity.DISABLED, AlertSeverity.AT_LIMIT)
        # Customers and unmanaged keys reach their limits routinely, which must page nobody.
        if is_fault or (is_spent and self.is_application):
            return NotificationType.WARNING
        return NotificationType.INFO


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


def build_target_alerts(
    findings: Iterable[Finding],
    failure: FailureRecord | None,
    now: datetime,
    consumer_impact: str,
) -> Iterator[tuple[str, str]]:
    """Yield the name and text of each of a target's alerts.

    Args:
        findings: the findings that require an operator to act. Each is an alert.
        failure: the current failure. It becomes an alert after an hour, or immediately if the store
            rejects the target's secret, because waiting does not fix that.
        consumer_impact: a sentence on whether applications have a working key during the failure.
    """
    for finding in findings:
        yield name_finding_alert(finding.reason, finding.key), finding.sentence
    if failure is not None and failure.reason is Reason.REFUSED and is_store_failure(failure):
        yield "failing", f"rotator cannot use its secret: {failure.detail}. {consumer_impact}"
    elif failure is not None and now - failure.since > _FAILURE_ALERT_DELAY:
        # A hook's error is the same for all targets. Other details name the target, and would keep
        # equal alerts from being grouped.
        detail = (
            failure.detail
            if failure.reason is Reason.HOOK_FAILED
            else "Run `rotator status` for details."
        )
        summary = f"a change has been failing for more than an hour: {failure.reason.meaning}"
        yield "failing", f"{summary} {consumer_impact} rotator keeps trying. {detail}"


def find_new_alerts(sent: SentAlerts, current: Mapping[str, AlertSet]) -> Iterator[tuple[str, str]]:
    """Yield the subject and text of each unsent alert, and of each subject's resolved message.

    A resolved message is yielded only if the subject has sent alerts on record and no active ones.
    An alert that is on record under its legacy name counts as sent.
    """
    for subject, alert_set in sorted(current.items()):
        sent_names = sent.get(subject, {})
        yield from dict.fromkeys(  # an outage has one text under two names
            (subject, text)
            for name, text in alert_set.alerts.items()
            if name not in sent_names and alert_set.legacy_names.get(name) not in sent_names
        )
        if sent_names and alert_set.resolved_message and not alert_set.alerts:
            yield subject, alert_set.resolved_message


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
            names = (*alert_set.alerts, *alert_set.legacy_names.values())
            # Another process may have sent an alert after this observation. The observation then
            # does not show that the alert is resolved.
            unresolved = {
                name: sent_at
                for name, sent_at in sent_times.items()
                if name in names
                or name in alert_set.unchecked
                or sent_at > alert_set.observed_at
                or (
                    name.rpartition(" ")[2] in _RETIRED_ALERTS and now - sent_at < timedelta(days=1)
                )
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
