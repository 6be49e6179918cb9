"""Sends the new alerts as one notification.

The sent alerts are recorded in the store, so that neither a cron job nor a second daemon repeats
them.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from datetime import datetime
from heapq import nlargest
from typing import NamedTuple

from rotator.adapters.notify import Notifier
from rotator.core.chat_text import escape_mentions_and_links
from rotator.core.formatting import format_names, pluralize
from rotator.core.model.alerts import (
    AlertSet,
    SentAlerts,
    decode_sent_alerts,
    encode_sent_alerts,
    find_new_alerts,
    mark_alerts_sent,
)
from rotator.core.spending.key_alerts import UNMANAGED_SUBJECT_PREFIX
from rotator.daemon.alerts import GLOBAL_SUBJECT_PREFIX, STORE_SUBJECT
from rotator.engine.context import Context
from rotator.engine.storage.chunking import read_chunked_document, write_chunked_document
from rotator.engine.storage.usage_reports import spend_document_name
from rotator.errors import AuditUnavailableError, ServiceError, TransientError

_log = logging.getLogger("rotator.daemon.notifications")  # the released name, for log filters


SENT_ALERTS_DOCUMENT = spend_document_name("told")
"""Stored with the spending reports, because the Vault policies of 0.2.0 allow that path."""

_MAX_MESSAGE_LINES = 20
_MAX_UNMANAGED_KEY_LINES = 5
_FAILURES_BEFORE_SHORT_MESSAGE = 3
"""Failed sends after which a destination that rejects the notification gets a short fallback."""


class _Line(NamedTuple):
    """A line of a notification, and the number of alerts that it stands for."""

    text: str
    alert_count: int = 1


def _format_lines(
    new_alerts: Iterable[tuple[str, str]], alert_sets: Mapping[str, AlertSet]
) -> list[_Line]:
    """Return the lines for the new alerts. Targets with the same alert share a line."""
    subjects_by_text: dict[str, list[str]] = {}
    unmanaged: dict[str, float] = {}
    for subject, text in new_alerts:
        if subject.startswith(UNMANAGED_SUBJECT_PREFIX):
            unmanaged[text] = alert_sets[subject].priorities.get(text, 0.0)
        else:
            subjects_by_text.setdefault(text, []).append(subject)
    lines = []
    for text, names in subjects_by_text.items():
        is_global = names[0].startswith(GLOBAL_SUBJECT_PREFIX)
        lines.append(_Line(text if is_global else f"{format_names(names)}: {text}", len(names)))
    # Last and summarized, so that unmanaged keys cannot displace an alert about a target.
    lines += map(_Line, nlargest(_MAX_UNMANAGED_KEY_LINES, unmanaged, key=unmanaged.__getitem__))
    if (omitted := len(unmanaged) - _MAX_UNMANAGED_KEY_LINES) > 0:
        summary = f"... and {omitted} more about unmanaged keys: run `rotator keys`"
        lines.append(_Line(summary, omitted))
    return lines


class AlertDispatcher:
    """Sends all new alerts as one notification, and records them as sent.

    An instance is not thread-safe, and belongs to one thread. Processes are coordinated by
    check-and-set writes of the sent-alerts document. While that document cannot be written, the
    instance keeps the record in memory, so that it can report a Vault outage exactly once.

    Attributes:
        has_undelivered_alerts: whether every destination refused alerts that are still pending.
    """

    def __init__(self, notifier: Notifier, instance: str, *, will_retry: bool = True) -> None:
        """Create a dispatcher that has not read the sent alerts yet.

        Args:
            instance: the name of this rotator instance, for the notification's title.
            will_retry: whether the caller retries soon after a failed send. If not, the first send
                already falls back to a short message.
        """
        self.has_undelivered_alerts = False
        self._notifier = notifier
        self._instance = instance
        self._consecutive_failures = 0 if will_retry else _FAILURES_BEFORE_SHORT_MESSAGE
        self._cached_sent_alerts: SentAlerts = {}
        self._resolved_subjects: set[str] = set()
        self._is_cache_saved = True
        self._sent_alerts_unknown = True

    def send_new_alerts(
        self, context: Context, alert_sets: Mapping[str, AlertSet], *, is_last_chance: bool = False
    ) -> None:
        """Send the alerts that no process has sent yet, and forget those that are resolved.

        The alerts are recorded with check-and-set before they are sent, so that only one of several
        processes sends them. If no destination accepts the notification, the record is reverted,
        and a later call tries again.

        Until the sent alerts have been read once, a transient Vault error defers all alerts except
        that of a Vault outage.

        The first call that can store a record that was kept in memory only stores it, and sends
        nothing.

        Args:
            alert_sets: the current alerts, by subject.
            is_last_chance: whether the process is about to fail, so that no alert is deferred.
        """
        sent_alerts, version = self._read_sent_alerts(context)
        outage = alert_sets.get(STORE_SUBJECT)
        if self._sent_alerts_unknown and not (is_last_chance or (outage and outage.alerts)):
            return  # another process may have sent these alerts; only an outage cannot wait
        has_unsaved_record = not self._is_cache_saved and version is not None
        if has_unsaved_record:
            # During the outage, every daemon sent its own alert. Each now stores its record and
            # sends nothing until the next call, so that only one of them reports the recovery.
            self._write_sent_alerts(context, sent_alerts, version)
        if has_unsaved_record and self._is_cache_saved:
            return
        lines = _format_lines(find_new_alerts(sent_alerts, alert_sets), alert_sets)
        updated = mark_alerts_sent(sent_alerts, alert_sets, context.clock.now())
        self._resolved_subjects |= sent_alerts.keys() - updated.keys()
        if not lines:
            self.has_undelivered_alerts = False
        if updated == sent_alerts and self._is_cache_saved:
            self._cached_sent_alerts = sent_alerts
        elif self._write_sent_alerts(context, updated, version) and lines and not self._send(lines):
            # The send failed, so restore the previous record on top of the version just written.
            self._write_sent_alerts(
                context, sent_alerts, version + 1 if version is not None else None
            )

    def list_subjects_sent_before(self, moment: datetime) -> list[str]:
        """Return the subjects whose open alerts are older than `moment`, as of the last send."""
        return [
            subject
            for subject, sent_times in self._cached_sent_alerts.items()
            if all(sent_at < moment for sent_at in sent_times.values())
        ]

    def _send(self, lines: list[_Line]) -> bool:
        """Send one notification, and return whether at least one destination accepted it.

        Only the first `_MAX_MESSAGE_LINES` of `lines` are sent. Failures are logged and counted,
        and repeated ones allow a short fallback message.
        """
        alert_count = sum(line.alert_count for line in lines)
        title = f"rotator {self._instance}: {pluralize(alert_count, 'new alert')}"
        texts = [line.text for line in lines[:_MAX_MESSAGE_LINES]]
        if omitted := sum(line.alert_count for line in lines[_MAX_MESSAGE_LINES:]):
            texts.append(f"... and {omitted} more: run `rotator status` to see all")
        text = "\n".join(map(escape_mentions_and_links, texts))
        try:
            failed_destinations = self._notifier.send(
                title,
                text,
                is_last_attempt=self._consecutive_failures >= _FAILURES_BEFORE_SHORT_MESSAGE,
            )
        except ServiceError as error:
            if not self.has_undelivered_alerts:
                _log.error("failed to send notification, will retry: %s", error)
            self.has_undelivered_alerts = True
            self._consecutive_failures += 1
            return False
        if failed_destinations:
            _log.error("notification did not reach all destinations: %s", failed_destinations)
        self._consecutive_failures = 0
        self.has_undelivered_alerts = False
        return True

    def _read_sent_alerts(self, context: Context) -> tuple[SentAlerts, int | None]:
        """Return the sent alerts, including unsaved ones, and the version of their document.

        If the document cannot be read, return the cached alerts and None.

        A damaged document counts as empty. This also updates `_sent_alerts_unknown`.
        """
        try:
            record = read_chunked_document(context.ledgers, SENT_ALERTS_DOCUMENT)
            stored = decode_sent_alerts(record.document) if record.document else {}
        except ServiceError as error:
            # Only a transient error is worth waiting out. After any other, rely on the cache.
            self._sent_alerts_unknown = self._sent_alerts_unknown and isinstance(
                error, TransientError
            )
            return self._cached_sent_alerts, None
        except (ValueError, TypeError, KeyError, AttributeError):
            stored = {}  # the document is damaged, so open alerts are sent again
        self._sent_alerts_unknown = False
        if self._is_cache_saved:
            self._resolved_subjects.clear()
            return stored, record.version
        # An unwritable document still has the resolved alerts, whose end must not be sent again.
        unresolved = {
            subject: stored[subject] for subject in stored.keys() - self._resolved_subjects
        }
        return {**unresolved, **self._cached_sent_alerts}, record.version

    def _write_sent_alerts(
        self, context: Context, sent_alerts: SentAlerts, version: int | None
    ) -> bool:
        """Record the sent alerts with check-and-set. Return False if another process wrote first.

        If `version` is None or the write fails, the alerts are only kept in memory. The result is
        then True, because a duplicate notification is better than none.
        """
        self._cached_sent_alerts = sent_alerts
        self._is_cache_saved = False
        if version is None:
            return True
        try:
            self._is_cache_saved = write_chunked_document(
                context, SENT_ALERTS_DOCUMENT, encode_sent_alerts(sent_alerts), version, "told"
            )
        except (ServiceError, AuditUnavailableError) as error:
            _log.warning("failed to record the sent alerts, which may be sent again: %s", error)
            return True
        if not self._is_cache_saved:
            # Another process wrote first. Drop the cache, so that its record applies next time.
            self._cached_sent_alerts = {}
            self._is_cache_saved = True
            return False
        return True
